//! Users, with Redis's ACL rules.
//!
//! All users are one ACL file in the [cluster metadata](sagedb_base::metadata). Each process polls
//! one group, and authenticates from its own copy. Until it has read the users once, it serves no
//! keys: it can't know whether clients need a password. `docs/decisions/redis.md` has the reasons.

mod account;
pub mod channels;
pub mod commands;
pub mod denials;
pub mod seed;
mod selector;
mod table;
#[cfg(test)]
mod tests;
pub mod user;

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_base::runtime::next_tick;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::kv::consistency::Consistency;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

pub use self::account::{Account, DEFAULT_USER, Login};
pub use self::commands::Right;
pub use self::denials::Denial;
pub use self::selector::Selector;
pub use self::table::UserTable;
pub use self::user::User;

/// The pause between two polls, and the timeout of one. Together, they stay below a second.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// While polls fail, one in so many has the timeout of a request.
const POLLS_PER_LONG_ONE: u32 = 5;
/// The longest text of all users, in bytes.
const TABLE_BYTES_MAX: usize = 512 * 1024;

/// The groups, as a coordinator or a replica reaches them.
pub trait UserStore: Send + Sync {
    /// The users of some group, if their version is above `known`.
    fn read_users(
        &self,
        known: u64,
        consistency: Consistency,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Option<ClusterMetadata>, Error>>;

    /// Stores the next version. If another change came first, returns the current users instead.
    fn write_users(
        &self,
        users: ClusterMetadata,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Option<ClusterMetadata>, Error>>;
}

/// A server's copy of the users.
pub struct Users {
    table: watch::Sender<Arc<UserTable>>,
    /// The version of `table`. It changes only under the lock of that.
    version: AtomicU64,
    /// Cancelled after the first linearizable read.
    loaded: CancellationToken,
    /// The same, without a lock.
    is_loaded: AtomicBool,
    /// The users of `--users`. They apply while the cluster admits clients without a password.
    seed: Option<UserTable>,
    /// The users in a lone node's configuration, which may be none; see [`UserTable::configure`].
    configured: Option<UserTable>,
    /// Whether they come from an ACL file; see [`UserTable::configure_from_file`].
    is_acl_file: bool,
    /// Whether `table` includes the seed or a change of the configuration, which the cluster lacks.
    is_seed_pending: AtomicBool,
    /// The hash of `--requirepass`.
    startup_password: Option<String>,
    store: Mutex<Option<Weak<dyn UserStore>>>,
    /// Serializes the changes of this server, so that they don't conflict.
    changing: tokio::sync::Mutex<()>,
    /// Limits wrong passwords to one read at a time.
    rechecking: tokio::sync::Mutex<()>,
}

impl Default for Users {
    /// Unrestricted access, without a store.
    fn default() -> Self {
        Self { is_loaded: true.into(), ..Self::new(None) }
    }
}

impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Users").field("version", &self.version).finish_non_exhaustive()
    }
}

impl Users {
    /// Users that are not loaded yet. `seed` has those of `--users`.
    pub fn new(seed: Option<UserTable>) -> Self {
        Self {
            table: watch::Sender::new(Arc::new(seed.clone().unwrap_or_else(UserTable::open))),
            version: AtomicU64::new(0),
            loaded: CancellationToken::new(),
            is_loaded: false.into(),
            is_seed_pending: seed.is_some().into(),
            seed,
            configured: None,
            is_acl_file: false,
            startup_password: None,
            store: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            rechecking: tokio::sync::Mutex::default(),
        }
    }

    /// Users that are not loaded yet, with the SHA-256 of `--requirepass`. As in Redis, that is the
    /// default user's password at this server until a client sets another one.
    pub fn with_password(hash: String) -> Self {
        let mut table = UserTable::open();
        table.override_password(&hash);
        let table = watch::Sender::new(Arc::new(table));
        Self { table, startup_password: Some(hash), ..Self::new(None) }
    }

    /// Adds the users that a lone node's configuration defines. What has changed in it since the
    /// last start applies before the first client is served.
    #[must_use]
    pub fn with_configured(self, configured: UserTable, is_acl_file: bool) -> Self {
        self.table.send_modify(|table| {
            let has_changed = Arc::make_mut(table).configure(&configured);
            self.is_seed_pending.fetch_or(has_changed, Ordering::AcqRel);
        });
        Self { configured: Some(configured), is_acl_file, ..self }
    }

    /// Whether the server runs with `--requirepass`.
    pub fn has_startup_password(&self) -> bool {
        self.startup_password.is_some()
    }

    /// Sets where the users are read and changed.
    pub fn set_store(&self, store: Weak<dyn UserStore>) {
        *self.store.lock() = Some(store);
    }

    fn store(&self) -> Result<Arc<dyn UserStore>, Error> {
        let store = self.store.lock().as_ref().and_then(Weak::upgrade);
        store.ok_or_else(|| Error::unavailable("the users are not available yet"))
    }

    /// The newest users that this process knows.
    pub fn table(&self) -> Arc<UserTable> {
        Arc::clone(&self.table.borrow())
    }

    /// A later call of [`Self::table`] returns this version or a newer one.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Subscribes to new versions of [`Self::table`].
    pub fn changes(&self) -> watch::Receiver<Arc<UserTable>> {
        self.table.subscribe()
    }

    /// Whether a linearizable read of the users has succeeded.
    #[inline]
    pub fn is_loaded(&self) -> bool {
        self.is_loaded.load(Ordering::Acquire)
    }

    /// Reads the users, unless that has happened. Stale users suffice for a stale read.
    pub async fn load(&self, consistency: Consistency, deadline: Deadline) -> Result<(), Error> {
        if self.is_loaded() {
            return Ok(());
        }
        let refreshed = self.loaded.run_until_cancelled(self.refresh(consistency, deadline));
        Box::pin(refreshed).await.unwrap_or(Ok(()))
    }

    /// Reads the users now.
    pub async fn refresh(&self, consistency: Consistency, deadline: Deadline) -> Result<(), Error> {
        if let Some(stored) =
            self.store()?.read_users(self.version(), consistency, deadline).await?
        {
            self.adopt(&stored)?;
        }

        if consistency == Consistency::Linearizable {
            self.is_loaded.store(true, Ordering::Release);
            self.loaded.cancel();
        }
        Ok(())
    }

    /// Checks a password. Before it refuses one, it looks for a change that has just been made, so
    /// that a new password works at all nodes at once.
    pub async fn log_in(&self, name: &str, password: &[u8]) -> Result<Option<Login>, Error> {
        if let Some(login) = self.table().log_in(name, password) {
            return Ok(Some(login));
        }

        if self.is_loaded() {
            let deadline = Deadline::after(POLL_INTERVAL);
            if let Ok(_turn) = timeout(POLL_INTERVAL, self.rechecking.lock()).await {
                Box::pin(self.refresh(Consistency::Linearizable, deadline)).await.ok();
            }
        }

        self.load(Consistency::Linearizable, Deadline::after(REQUEST_TIMEOUT_DEFAULT)).await?;
        Ok(self.table().log_in(name, password))
    }

    /// Switches to these users if they are newer.
    pub fn adopt(&self, stored: &ClusterMetadata) -> Result<(), Error> {
        if stored.version <= self.version() {
            return Ok(());
        }

        let mut new = UserTable::parse(&stored.text).map_err(|reason| {
            tracing::error!(reason, "the stored users are invalid; upgrade this node");
            Error::unavailable("this version can't read the users of the cluster")
        })?;

        let is_reconfigured = match &self.configured {
            Some(file) if self.is_acl_file => new.configure_from_file(file),
            Some(lines) => new.configure(lines),
            None => false,
        };

        // With a seed, the default user must not be open, whatever the cluster has stored.
        let seed = self.seed.as_ref().filter(|_| new.anonymous().is_some());
        if let Some(seed) = seed {
            new.close_with(seed);
        }

        // Compare the versions again under the lock: another task may have adopted newer users.
        self.table.send_if_modified(|table| {
            let is_newer =
                self.version.fetch_max(stored.version, Ordering::AcqRel) < stored.version;
            if is_newer {
                tracing::info!(version = stored.version, "the users have changed");
                self.is_seed_pending.store(seed.is_some() || is_reconfigured, Ordering::Release);
                self.keep_startup_password(table, &mut new);
                *table = Arc::new(new);
            }
            is_newer
        });
        Ok(())
    }

    /// Applies `--requirepass` to the next version of the users, unless a client has set another
    /// password since this server started.
    fn keep_startup_password(&self, old: &UserTable, new: &mut UserTable) {
        let Some(hash) = &self.startup_password else { return };
        let Some(stored) = new.get(DEFAULT_USER) else { return };

        // The changes that the first read finds are older than the flag.
        let is_replaced = old.overridden.as_ref().is_none_or(|before| {
            self.is_loaded()
                && (new.password_changes > old.password_changes
                    || before.passwords != stored.passwords)
        });
        if is_replaced && !stored.accepts_any_password {
            return;
        }

        if !stored.is_on {
            tracing::warn!("--requirepass admits no client, because the default user is off");
        } else if stored.passwords.iter().any(|other| other != hash) {
            tracing::warn!("--requirepass overrides the password that was set at runtime");
        }
        new.override_password(hash);
    }

    /// Changes the users of the cluster atomically. `edit` is called again after a conflict.
    ///
    /// # Errors
    /// [`Error::BadRequest`] with the error of `edit`, or an error of the home group.
    pub async fn change<T>(
        &self,
        deadline: Deadline,
        edit: impl Fn(&mut UserTable) -> Result<T, String>,
    ) -> Result<T, Error> {
        let _changing = self.changing.lock().await;
        self.refresh(Consistency::Linearizable, deadline).await?;

        while !deadline.hard().has_passed() {
            // If the table is newer than this version, the write conflicts.
            let version = self.version().saturating_add(1);
            let mut table = UserTable::clone(&self.table());
            let output = edit(&mut table).map_err(Error::BadRequest)?;
            let stored = ClusterMetadata { version, text: table.stored_text().into() };

            if stored.text.len() > TABLE_BYTES_MAX {
                let reason = format!("all users together can have at most {TABLE_BYTES_MAX} bytes");
                return Err(Error::BadRequest(reason));
            }
            let requires_password = self.seed.is_some()
                || self.startup_password.is_some()
                || self.configured.as_ref().is_some_and(UserTable::closes_default_user);
            if requires_password && table.anonymous().is_some() {
                let reason = "with --requirepass or --users, the default user must be off or have a password";
                return Err(Error::BadRequest(reason.into()));
            }

            match self.store()?.write_users(stored.clone(), deadline).await? {
                Some(current) => self.adopt(&current)?,
                None => return self.adopt(&stored).map(|()| output),
            }
        }
        Err(Error::unavailable("other changes of the users came first"))
    }

    /// Polls for changes. Never returns.
    pub async fn poll(&self) {
        let mut failures = 0_u32;
        loop {
            // Short timeouts get past a group that is down. A slow network needs a long one.
            let is_patient = failures % POLLS_PER_LONG_ONE == POLLS_PER_LONG_ONE - 1;
            let limit = if is_patient { REQUEST_TIMEOUT_DEFAULT } else { POLL_INTERVAL };
            let polled = self.refresh(Consistency::Linearizable, Deadline::after(limit)).await;
            failures = if polled.is_ok() { 0 } else { failures.wrapping_add(1) };
            if failures == POLLS_PER_LONG_ONE && self.version() > 0 {
                tracing::warn!("the users can't be read; changes of them don't reach this node");
            }
            next_tick(POLL_INTERVAL).await;
        }
    }

    /// Stores the seed if the cluster has no users yet, or if that is forced. Stores the changes of
    /// the configuration, too.
    pub async fn store_seed(&self, is_forced: bool) {
        self.loaded.cancelled().await;
        let differs = self.seed.as_ref().is_some_and(|seed| *seed != *self.table());
        if differs && !is_forced && !self.is_seed_pending.load(Ordering::Acquire) {
            tracing::info!("the cluster has its own users; --users only seeds a new one");
        }
        self.warn_of_differences();

        while is_forced || self.is_seed_pending.load(Ordering::Acquire) {
            let edit = |table: &mut UserTable| {
                if is_forced && let Some(seed) = &self.seed {
                    table.merge(seed);
                }
                Ok(())
            };
            match self.change(Deadline::after(REQUEST_TIMEOUT_DEFAULT), edit).await {
                Ok(()) => return tracing::info!("the given users are stored in the cluster"),
                Err(error) => tracing::warn!(%error, "the given users are not stored yet"),
            }
            sleep(REQUEST_TIMEOUT_DEFAULT).await;
        }
    }

    /// Redis would forget these changes at a restart, so its operators don't expect them.
    fn warn_of_differences(&self) {
        let Some(configured) = &self.configured else { return };
        let table = self.table();
        let users = table.differences(configured);
        if configured.accounts().next().is_some() && !users.is_empty() {
            tracing::warn!(
                ?users,
                "these users differ from the configuration, and stay as they are stored; change \
                 their lines, or use ACL SETUSER"
            );
        }

        let is_off = table.get(DEFAULT_USER).is_some_and(|account| !account.is_on);
        let has_password = table.anonymous().is_none() && self.startup_password.is_none();
        let is_defined = configured.get(DEFAULT_USER).is_some() || self.seed.is_some();
        if !is_defined && (is_off || has_password) {
            tracing::warn!(
                "the default user stays closed, as it is stored; to open it, start once with the \
                 line `user default on nopass ~* &* +@all`"
            );
        }
    }

    /// Waits until a login is revoked, or its rights change. `None` is an unrestricted client
    /// without credentials.
    pub fn until_changed(&self, login: Option<Login>) -> impl Future<Output = ()> + use<> {
        let mut changes = self.changes();
        async move {
            changes.wait_for(|table| table.check_unchanged(login.as_ref()).is_err()).await.ok();
        }
    }
}
