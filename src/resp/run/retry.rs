//! What a draft learns from its attempts that have failed.

use std::collections::BTreeSet;

use crate::resp::draft::{Draft, SCRIPT_TIME_MAX};
use crate::types::key::Key;
use crate::types::limits::{RESERVED_MAX, TXN_OPS_MAX};

/// How often a script waits for keys before it [guesses](Draft::guess). Each guess doubles this,
/// because a script may find its next key only in the last one.
const WAITS_MAX: usize = 64;

pub(super) struct Retry {
    /// The keys that the attempts have used. The next one reads them at once.
    pub(super) keys: BTreeSet<Key>,
    /// How often a script may wait for keys in the next attempt.
    pub(super) waits_max: usize,
    /// Whether the scripts have taken longer than a reservation lasts.
    is_slow: bool,
}

impl Retry {
    pub(super) fn new() -> Self {
        Self { keys: BTreeSet::new(), waits_max: WAITS_MAX, is_slow: false }
    }

    /// Notes an attempt that has failed. It wanted to read `keys` first.
    pub(super) fn learn(&mut self, keys: BTreeSet<Key>, draft: Draft) {
        self.is_slow |= draft.script_time + RESERVED_MAX < SCRIPT_TIME_MAX;
        if self.is_slow {
            // There is no time for another guess.
            self.waits_max = usize::MAX;
        } else if draft.has_guessed() {
            self.waits_max = self.waits_max.saturating_mul(2);
        }
        self.keys.extend(keys.into_iter().chain(draft.read.into_keys()));
    }

    /// The keys that the next attempt reads first, and may reserve: all, if one request can name
    /// them, and otherwise those that the client has declared.
    pub(super) fn first_keys(&self, mut declared: BTreeSet<Key>) -> BTreeSet<Key> {
        if declared.union(&self.keys).count() <= TXN_OPS_MAX {
            declared.extend(self.keys.iter().cloned());
        }
        declared
    }

    /// Whether it should reserve them. If others write the keys all the time, no attempt succeeds
    /// without that. But they would wait in vain for one that outlasts its reservation.
    pub(super) fn reserves(&self, keys: &BTreeSet<Key>) -> bool {
        !self.keys.is_empty() && !self.is_slow && keys.len() <= TXN_OPS_MAX
    }
}
