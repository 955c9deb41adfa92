//! Refused calls and logins: their errors, and the entries of `ACL LOG`.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use keyspace::redis::error::CommandError;
use parking_lot::Mutex;
use sagedb_types::clock::{Clock, SystemClock, TimestampMs};
use sagedb_types::error::{Error, NotAllowed};

/// Equal denials within this time share an entry.
const GROUPING_MS: u64 = 60_000;
/// The number of recent entries that a denial is compared with.
const GROUPING_ENTRIES: usize = 10;
/// Longer names of keys, channels and users are cut.
const NAME_BYTES_MAX: usize = 256;

/// `acllog-max-len`
pub static LOG_ENTRIES: AtomicI64 = AtomicI64::new(128);
/// The log of this process. Scripts run where no connection is at hand.
pub static LOG: Mutex<DenialLog> =
    Mutex::new(DenialLog { entries: VecDeque::new(), next_id: 0, counts: [0; 4] });

/// What was denied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DenialReason {
    /// A wrong name or password.
    Auth,
    /// The user may not call the command.
    Command,
    /// The user lacks a right on a key.
    Key,
    /// The user may not use a channel.
    Channel,
}

/// A user lacks a right.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Denial {
    /// The name of the user, or the one that the client claimed.
    pub user: String,
    /// What kind of thing was denied.
    pub reason: DenialReason,
    /// The command, key or channel.
    pub object: String,
}

/// The recent denials of this process.
pub struct DenialLog {
    /// The newest first.
    pub entries: VecDeque<DenialEntry>,
    next_id: u64,
    /// The number of all denials for each [`DenialReason`].
    pub counts: [u64; 4],
}

/// A denial and its repetitions, as `ACL LOG` shows them.
pub struct DenialEntry {
    /// Increases with each new entry.
    pub id: u64,
    /// What was denied, and to whom.
    pub denial: Denial,
    /// `toplevel`, `multi`, `lua` or `http`.
    pub context: &'static str,
    /// As in `CLIENT LIST`.
    pub client: String,
    /// How often it has happened.
    pub count: u64,
    /// When it first happened.
    pub created: TimestampMs,
    /// When it last happened.
    pub updated: TimestampMs,
}

impl DenialReason {
    /// The word for it in `ACL LOG`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auth => "auth",
            Self::Command => "command",
            Self::Key => "key",
            Self::Channel => "channel",
        }
    }
}

impl Denial {
    /// `object` is the command, key or channel that was denied.
    pub fn new(user: &str, reason: DenialReason, object: &[u8]) -> Self {
        let cut = |name: &[u8]| {
            let name = String::from_utf8_lossy(&name[..name.len().min(NAME_BYTES_MAX)]);
            name.replace(char::is_control, " ")
        };
        Self { user: cut(user.as_bytes()), reason, object: cut(object) }
    }

    /// The text for `ACL DRYRUN` and HTTP.
    pub fn explain(&self) -> String {
        let Self { user, reason, object } = self;
        let verb = if *reason == DenialReason::Command { "run" } else { "access" };
        format!("User {user} has no permissions to {verb} the '{object}' {}", reason.name())
    }

    /// The text for a Redis client, which names no key or channel.
    pub fn brief(&self) -> String {
        match self.reason {
            DenialReason::Command => self.explain(),
            reason => format!("No permissions to access a {}", reason.name()),
        }
    }

    /// Adds it to [`LOG`].
    pub fn log(&self, context: &'static str, client: String) {
        let now = SystemClock.now_ms();
        let log = &mut *LOG.lock();
        log.counts[self.reason as usize] += 1;

        let is_same = |old: &DenialEntry| {
            old.denial == *self && old.context == context && now < old.updated + GROUPING_MS
        };
        let same = log.entries.iter().take(GROUPING_ENTRIES).position(is_same);
        let entry = if let Some(old) = same.and_then(|at| log.entries.remove(at)) {
            DenialEntry { client, count: old.count + 1, updated: now, ..old }
        } else {
            let id = log.next_id;
            log.next_id += 1;
            let denial = self.clone();
            DenialEntry { id, denial, context, client, count: 1, created: now, updated: now }
        };

        log.entries.push_front(entry);
        log.entries.truncate(LOG_ENTRIES.load(Relaxed).try_into().unwrap_or(0));
    }
}

impl From<Denial> for Error {
    fn from(denial: Denial) -> Self {
        Self::NotAllowed(NotAllowed::Forbidden { reason: denial.explain() })
    }
}

impl From<Denial> for CommandError {
    fn from(denial: Denial) -> Self {
        Self::Refused(format!("NOPERM {}", denial.brief()))
    }
}
