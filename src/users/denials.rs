//! Refused calls and logins: their errors, and the entries of `ACL LOG`.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use keyspace::redis::error::CommandError;
use parking_lot::Mutex;

use crate::types::clock::{Clock, SystemClock, TimestampMs};
use crate::types::error::{Error, NotAllowed};

/// Equal denials within this time share an entry.
const GROUPING_MS: u64 = 60_000;
/// The number of recent entries that a denial is compared with.
const GROUPING_ENTRIES: usize = 10;
/// Longer names of keys, channels and users are cut.
const NAME_BYTES_MAX: usize = 256;

/// `acllog-max-len`
pub(crate) static LOG_ENTRIES: AtomicI64 = AtomicI64::new(128);
/// The log of this process. Scripts run where no connection is at hand.
pub(crate) static LOG: Mutex<DenialLog> =
    Mutex::new(DenialLog { entries: VecDeque::new(), next_id: 0, counts: [0; 4] });

/// What was denied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DenialReason {
    Auth,
    Command,
    Key,
    Channel,
}

/// A user lacks a right.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Denial {
    pub(crate) user: String,
    pub(crate) reason: DenialReason,
    /// The command, key or channel.
    pub(crate) object: String,
}

pub(crate) struct DenialLog {
    /// The newest first.
    pub(crate) entries: VecDeque<DenialEntry>,
    next_id: u64,
    /// The number of all denials for each [`DenialReason`].
    pub(crate) counts: [u64; 4],
}

pub(crate) struct DenialEntry {
    pub(crate) id: u64,
    pub(crate) denial: Denial,
    /// `toplevel`, `multi`, `lua` or `http`.
    pub(crate) context: &'static str,
    /// As in `CLIENT LIST`.
    pub(crate) client: String,
    pub(crate) count: u64,
    pub(crate) created: TimestampMs,
    pub(crate) updated: TimestampMs,
}

impl DenialReason {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Auth => "auth",
            Self::Command => "command",
            Self::Key => "key",
            Self::Channel => "channel",
        }
    }
}

impl Denial {
    pub(crate) fn new(user: &str, reason: DenialReason, object: &[u8]) -> Self {
        let cut = |name: &[u8]| {
            let name = String::from_utf8_lossy(&name[..name.len().min(NAME_BYTES_MAX)]);
            name.replace(char::is_control, " ")
        };
        Self { user: cut(user.as_bytes()), reason, object: cut(object) }
    }

    /// The text for `ACL DRYRUN` and HTTP.
    pub(crate) fn explain(&self) -> String {
        let Self { user, reason, object } = self;
        let verb = if *reason == DenialReason::Command { "run" } else { "access" };
        format!("User {user} has no permissions to {verb} the '{object}' {}", reason.name())
    }

    /// The text for a Redis client, which names no key or channel.
    pub(crate) fn brief(&self) -> String {
        match self.reason {
            DenialReason::Command => self.explain(),
            reason => format!("No permissions to access a {}", reason.name()),
        }
    }

    /// Adds it to [`LOG`].
    pub(crate) fn log(&self, context: &'static str, client: String) {
        let now = SystemClock.now_ms();
        let log = &mut *LOG.lock();
        log.counts[self.reason as usize] += 1;
        let is_same = |it: &DenialEntry| {
            it.denial == *self && it.context == context && now < it.updated + GROUPING_MS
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
