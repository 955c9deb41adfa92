//! `NOLOOP`: tells a connection's own changes from those of others.
//!
//! The log names no writer. So with its replies, the leader returns a [`Receipt`]: the versions
//! that the request has given to its keys. **Only a change in a receipt is suppressed.** Without
//! one, as after a cross-shard transaction or a lost reply, the client gets its invalidations.
//!
//! The relay may read a change before its receipt arrives. So while a write is in flight, the
//! changes of its client's keys are *held*, and judged when the write ends.

use std::collections::BTreeSet;
use std::mem;
use std::time::{Duration, Instant};

use keyspace::event::KeyEvent;
use sagedb_protocol::redis::Receipt;
use sagedb_protocol::watch::{Change, Event};
use sagedb_types::host;
use sagedb_types::item::Version;
use sagedb_types::key::Key;

/// The most memory of one set of changes, in bytes. Further changes cause invalidations.
const CHANGES_BYTES_MAX: usize = 1024 * 1024;
/// The memory charged for a change besides its key, in bytes.
const CHANGE_OVERHEAD_BYTES: usize = 64;
/// After this time, a held change is overdue.
const HOLD_MAX: Duration = Duration::from_millis(250);

/// What is known about the writes of one connection.
#[derive(Debug, Default)]
pub(in crate::resp) struct OwnWrites {
    is_writing: bool,
    /// The changes in its receipts.
    proved: ChangeSet,
    held: ChangeSet,
    held_since: Option<Instant>,
}

#[derive(Debug, Default)]
struct ChangeSet {
    changes: BTreeSet<(Key, Version)>,
    bytes: usize,
}

impl OwnWrites {
    /// Starts to hold changes.
    pub(super) fn begin(&mut self) {
        self.is_writing = true;
    }

    /// Suppresses or holds a change. Returns `false` if its key must be invalidated now.
    pub(super) fn absorb(&mut self, event: &Event) -> bool {
        // A bare event, such as the `expire` of `SET k v EX 9`, changes nothing. A renewal over
        // HTTP repeats the version of the key's last write.
        if event.change == Change::Notice {
            return event.version == 0;
        }
        // As in Redis, an expiry is no client's write, even if a write has noticed it.
        if matches!(event.notice, Some(KeyEvent::Expired | KeyEvent::Hexpired)) {
            return false;
        }

        let change = (event.key.clone(), event.version);
        if self.proved.changes.contains(&change) {
            return true;
        }
        if !self.is_writing {
            return false;
        }
        self.held_since.get_or_insert_with(host::now);
        self.held.insert(change)
    }

    /// Ends a write. Returns the keys that must be invalidated.
    pub(super) fn end(&mut self, receipt: Receipt) -> Vec<Key> {
        self.is_writing = false;
        for change in receipt.0 {
            if !self.held.changes.remove(&change) {
                self.proved.insert(change);
            }
        }
        self.release()
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.held_since.is_some_and(|since| host::now() - since > HOLD_MAX)
    }

    /// Takes the keys of the held changes, which must be invalidated.
    pub(super) fn release(&mut self) -> Vec<Key> {
        self.held_since = None;
        mem::take(&mut self.held).changes.into_iter().map(|(key, _)| key).collect()
    }

    /// Drops the receipts, once the relay has passed their changes.
    pub(super) fn forget(&mut self) {
        self.proved = ChangeSet::default();
    }
}

impl ChangeSet {
    /// Returns `false` if the set is full, or has the change already.
    fn insert(&mut self, change: (Key, Version)) -> bool {
        if self.bytes >= CHANGES_BYTES_MAX {
            return false;
        }
        self.bytes += change.0.as_bytes().len() + CHANGE_OVERHEAD_BYTES;
        self.changes.insert(change)
    }
}
