//! Writes the keys of a verified source to a cluster, with its indexes, settings, rules and users.

use std::process::ExitCode;

use anyhow::{Context, ensure};
use futures::future::BoxFuture;
use sagedb_base::limits::RESTORE_TIMEOUT_DEFAULT;
use sagedb_client::{Client, ClientError};
use sagedb_migrate::backup::BackupSummary;
use sagedb_protocol::backup::{BackupHeader, CatalogLine};
use sagedb_protocol::settings::REDELIVER_KEYS;
use sagedb_types::error::WriteOutcome;
use sagedb_types::http::RestoredBody;
use sagedb_types::http::ring::RingChange;
use sagedb_types::http::settings::SettingChanges;
use sagedb_types::http::users::UserChange;
use sagedb_types::kv::write::Merge;
use sagedb_users::{DEFAULT_USER, UserTable};

use crate::args::RemoteArgs;
use crate::output::{end_progress, key_count, remark};
use crate::signals::interrupted;
use crate::transfer::backup::CheckedSource;
use crate::transfer::preflight;
use crate::transfer::upload::{Upload, is_forbidden, send};

/// The version of the protocol from which a restore can name its source.
const SOURCE_LEVEL: u8 = 7;
const NO_USERS: &str = "the source has no users; only an administrator saves them, and \
                        --requirepass is never saved";

/// Where and how `sage restore` writes.
pub struct Restore<'a> {
    /// The cluster.
    pub client: Client,
    /// The timeout, and the form of the result.
    pub remote: &'a RemoteArgs,
    /// All keys of the source have this prefix.
    pub prefix: &'a str,
    /// Which value wins. Without it, the cluster must have no key with the prefix.
    pub merge: Option<Merge>,
    /// What the operator has chosen for the source's users.
    pub users: UsersChoice,
    /// Whether the cluster settings are restored, too.
    pub with_settings: bool,
    /// Whether the search indexes are left out.
    pub without_indexes: bool,
}

/// What happens to the users of the source.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UsersChoice {
    /// They are left out, unless the data would then lose its protection.
    Undecided,
    /// `--with-users`
    Restore,
    /// `--without-users`
    LeaveOut,
}

impl Restore<'_> {
    /// Fails if the cluster holds keys, and no winner was chosen.
    pub fn check_target(&self) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            if self.merge.is_none() {
                let held = self.client.count(self.prefix).await?;
                let scope = if self.prefix.is_empty() { "" } else { " with this prefix" };
                ensure!(
                    held == 0,
                    "the cluster holds {}{scope}; --merge says which value wins, such as cluster or file",
                    key_count(held)
                );
            }
            Ok(())
        })
    }

    /// Writes `source`, and prints the result. If the source is a `point` in an archive, an error
    /// tells the user to repeat that point.
    pub fn run(
        &self,
        source: CheckedSource,
        point: Option<String>,
    ) -> BoxFuture<'_, anyhow::Result<ExitCode>> {
        Box::pin(self.restore(source, point))
    }

    async fn restore(
        &self,
        source: CheckedSource,
        point: Option<String>,
    ) -> anyhow::Result<ExitCode> {
        self.check_target().await?;
        let client = self.client.clone();
        let client = match self.remote.timeout {
            Some(timeout) => client.with_timeout(timeout.max(RESTORE_TIMEOUT_DEFAULT)),
            None => client,
        };

        let content = &source.content;
        match &content.header {
            Some(header) => self.check_users(&client, header).await?,
            None => ensure!(self.users != UsersChoice::Restore, NO_USERS),
        }
        let users = content.header.as_ref().map(|header| header.users.clone()).unwrap_or_default();

        let settings = content.header.as_ref().map(|header| header.settings.clone());
        let settings = settings.unwrap_or_default();
        if self.with_settings {
            // Only a backup of everything has users. Then its cluster has stored no settings.
            let is_saved = !settings.is_empty() || !users.is_empty();
            ensure!(is_saved, "the source has no stored settings; nothing was written");
            // Only an administrator may change settings, or list the users.
            client.users().await.context("--with-settings")?;
        } else if settings.keys().any(|name| name != REDELIVER_KEYS || self.merge.is_some()) {
            remark("the source has cluster settings; --with-settings restores them, too");
        }

        let (merge, again) = match (self.merge, &content.header) {
            (Some(merge), _) => (merge, ""),
            (None, Some(_)) => (Merge::Cluster, " with --merge cluster"),
            // In the lines of another program, the last one of a key counts.
            (None, None) => (Merge::File, " with --merge file"),
        };
        let checked = preflight::check(&client, &source.input, content).await;
        checked.context("nothing was written")?;
        if merge == Merge::Newest {
            remark_undated(&source);
        }

        // The indexes come first, so that a conflict with those of the cluster changes nothing.
        if !self.without_indexes {
            let restored = restore_indexes(&client, content.header.as_ref()).await;
            restored.context("no key was written; --without-indexes skips the search indexes")?;
        }
        if self.with_settings && settings.is_empty() {
            remark("the source has no stored settings");
        } else if self.with_settings {
            let changes = settings.into_iter().map(|(name, value)| (name, Some(value))).collect();
            client.change_settings(&SettingChanges { changes }).await.context("--with-settings")?;
            remark("the settings are restored");
        } else if self.merge.is_none()
            && self.prefix.is_empty()
            && let Some(patterns) = settings.get(REDELIVER_KEYS)
        {
            match restore_redelivery(&client, patterns).await {
                Err(error) if error.downcast_ref().is_some_and(is_forbidden) => tracing::warn!(
                    "jobs can be lost until an administrator sets {REDELIVER_KEYS}, as in the source"
                ),
                restored => restored.context("no key was written")?,
            }
        }
        if self.prefix.is_empty() {
            restore_rules(&client, content, self.merge.is_none()).await?;
        }

        let upload = self.prepare_upload(&client, content, merge).await;
        let written = write(&client, &source, upload, self.remote).await;
        // The newest point moves, and so does "10m ago".
        let point = point.map(|point| format!(", for the same point: --at {point}"));
        let code = written.with_context(|| {
            let point = point.unwrap_or_default();
            format!(
                "the restore is incomplete (to go on, run the same command again{again}{point})"
            )
        })?;

        // Last, because it may revoke the token of this command.
        if self.users == UsersChoice::Restore {
            restore_users(&client, &users)
                .await
                .context("the keys are written, but not the users")?;
        }
        Ok(code)
    }

    /// Fails unless the users can be restored as chosen, or the data is as safe without them.
    async fn check_users(&self, client: &Client, header: &BackupHeader) -> anyhow::Result<()> {
        if header.users_lost {
            check_protected(client).await?;
        }

        let has_users = !header.users.is_empty();
        let users_restrict = has_users && restricts_clients(&header.users);
        match self.users {
            UsersChoice::LeaveOut => return Ok(()),
            UsersChoice::Restore => {
                ensure!(has_users, NO_USERS);
                client.users().await.context("--with-users")?;
                if users_restrict {
                    return Ok(());
                }
            }
            UsersChoice::Undecided => {}
        }

        // The password of a flag is in no backup.
        let remedy = if users_restrict && self.prefix.is_empty() {
            "add --with-users to restore its users"
        } else {
            "give the cluster a password"
        };
        ensure!(
            !(header.needs_password || users_restrict) || needs_password(client).await?,
            "the source needed a password, but this cluster would serve its data without one; \
             {remedy}, or use --without-users to leave it open; nothing was written"
        );

        if has_users && self.users == UsersChoice::Undecided {
            remark("the source has users; --with-users restores them, too");
        }
        Ok(())
    }

    async fn prepare_upload<'a>(
        &self,
        client: &'a Client,
        content: &'a BackupSummary,
        merge: Merge,
    ) -> Upload<'a> {
        let replicas = preflight::replicas(client).await;
        let mut upload = Upload::new(client, content, merge);

        // Servers refuse a source until the upgrade to its version is finalized.
        if !replicas.is_empty() && replicas.iter().all(|(_, own)| own.level >= SOURCE_LEVEL) {
            upload.source = Some(content.plan.digest());
        }

        // A merge from another cluster may be the second attempt of a restore into an empty one.
        let saved = content.header.as_ref().and_then(|header| header.cluster);
        let is_own = saved.is_none() || replicas.iter().any(|(_, own)| own.cluster == saved);
        upload.is_recovery = self.merge.is_none() || !is_own;
        upload
    }
}

/// Creates all indexes and aliases that the cluster lacks, or none.
async fn restore_indexes(client: &Client, header: Option<&BackupHeader>) -> anyhow::Result<()> {
    let Some(header) = header.filter(|header| !header.catalog.is_empty()) else { return Ok(()) };
    let line = serde_json::to_vec(&CatalogLine { catalog: header.catalog.clone() })?;
    send(client, line.into(), Merge::Cluster).await?;
    remark("the search indexes are restored");
    Ok(())
}

/// Says what `--merge newest` assumes about keys without a time of writing.
fn remark_undated(source: &CheckedSource) {
    if source.is_rdb {
        remark("an RDB file doesn't date its keys; they count as written when it was saved");
    } else if source.content.undated > 0 {
        let keys = key_count(source.content.undated);
        remark(&format!("keys without a `ts` count as written now, so they win: {keys}"));
    }
}

/// Gives an empty cluster the colocation rules of a backup. The keys don't depend on that.
async fn restore_rules(
    client: &Client,
    content: &BackupSummary,
    is_empty: bool,
) -> anyhow::Result<()> {
    for rule in content.header.iter().flat_map(|header| &header.rules) {
        if !is_empty {
            if !client.ring().await.is_ok_and(|ring| ring.rules.contains(&rule.to_string())) {
                remark(&format!("not restored with --merge: the colocation rule {rule}"));
            }
            continue;
        }

        match client.change_ring(&RingChange::Colocate(rule.clone())).await {
            Err(error @ ClientError::Api { .. }) => {
                tracing::warn!(
                    "the rule {rule} is not restored; a new cluster takes it from --colocate: {error}"
                );
            }
            changed => drop(changed?),
        }
    }
    Ok(())
}

/// Whether these lines of `ACL LIST` admit a client without a password.
fn is_open(lines: &[String]) -> bool {
    UserTable::parse(&lines.join("\n")).is_ok_and(|table| table.anonymous().is_some())
}

/// Whether these lines of `ACL LIST` deny anything to a client without a password.
fn restricts_clients(lines: &[String]) -> bool {
    UserTable::parse(&lines.join("\n")).ok().is_none_or(|table| table.restricts_clients())
}

/// Whether the cluster restricts clients without a password.
async fn needs_password(client: &Client) -> anyhow::Result<bool> {
    match client.users().await {
        Ok(listed) => Ok(restricts_clients(&listed.users)),
        // Only an administrator may list the users, but every user may read the status.
        Err(error) if is_forbidden(&error) => {
            let replicas = preflight::replicas(client).await;
            let mut access = replicas.iter().filter_map(|(_, replica)| replica.access);
            Ok(access.all(|access| access.authenticates_clients))
        }
        Err(error) => Err(error.into()),
    }
}

/// Restores `redeliver-keys`, because a new cluster could lose jobs without it.
async fn restore_redelivery(client: &Client, patterns: &str) -> anyhow::Result<()> {
    let current = client.settings().await?.settings;
    if current.get(REDELIVER_KEYS).is_some_and(|setting| setting.stored) {
        return Ok(());
    }

    let changes = [(REDELIVER_KEYS.to_owned(), Some(patterns.to_owned()))].into();
    client.change_settings(&SettingChanges { changes }).await?;
    remark(&format!("the setting {REDELIVER_KEYS} is restored"));
    Ok(())
}

/// Checks that the cluster needs a password, for a source that has lost its users.
async fn check_protected(client: &Client) -> anyhow::Result<()> {
    let users =
        client.users().await.context("the source has lost its users; nothing was written")?;
    ensure!(
        !is_open(&users.users),
        "the source has lost its users, and this cluster admits clients without a password; start \
         it with --requirepass or --users, and restore again; nothing was written"
    );
    remark("the source has lost its users; create them again");
    Ok(())
}

async fn restore_users(client: &Client, lines: &[String]) -> anyhow::Result<()> {
    let change = |line: &String| {
        let mut words = line.split(' ').skip(1).map(String::from);
        let name = words.next().unwrap_or_default();
        let rules = ["reset".into()].into_iter().chain(words).collect();
        UserChange { name, rules, ..UserChange::default() }
    };
    let mut changes: Vec<_> =
        lines.iter().filter(|line| !line.starts_with('#')).map(change).collect();

    if is_open(lines) && !is_open(&client.users().await?.users) {
        remark("the default user is not restored, because it would need no password");
        changes.retain(|change| change.name != DEFAULT_USER);
    }

    client.change_users(&changes).await?;
    remark("the users are restored, with the passwords that they had then");

    if let Err(ClientError::Api { status: 401 | 403, .. }) = client.users().await {
        remark(
            "with the restored users, the token of this command is no longer an administrator's, \
             or it needs one; use a token from the time of the backup",
        );
    }
    Ok(())
}

/// Sends all keys of a file to the cluster, and prints the result.
async fn write(
    client: &Client,
    source: &CheckedSource,
    mut upload: Upload<'_>,
    remote: &RemoteArgs,
) -> anyhow::Result<ExitCode> {
    let mut written = tokio::select! {
        written = upload.run(&source.input) => written,
        _ = interrupted() => Err(anyhow::anyhow!("interrupted")),
    };
    end_progress();
    upload.discard_incomplete().await;

    let confirmed = upload.confirmed;
    let RestoredBody { restored, kept, expired, .. } = confirmed.keys;
    // The error describes only the last request, not what the command has done.
    if restored + confirmed.internal > 0
        && let Err(error) = &mut written
        && let Some(ClientError::Api { outcome, .. }) = error.downcast_mut()
    {
        *outcome = WriteOutcome::Unknown;
    }
    written.with_context(|| format!("{restored} keys are written"))?;

    confirmed.remark();
    preflight::remark_if_full(client).await;

    let counts = RestoredBody { ok: true, restored, kept, expired, ..RestoredBody::default() };
    remote.form.output.print(&counts, |_| {
        let more = [(kept, "kept the value of the cluster"), (expired, "had expired")];
        let more = more.iter().filter(|(keys, _)| *keys > 0);
        let more = more.map(|(keys, what)| format!("; {keys} {what}"));
        format!("{}{}", key_count(restored), more.collect::<String>())
    })?;
    Ok(ExitCode::SUCCESS)
}
