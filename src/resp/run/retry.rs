//! What a draft learns from its attempts that have failed.

use std::collections::BTreeSet;

use crate::api::Kv;
use crate::resp::draft::{Draft, SCRIPT_TIME_MAX, read_small};
use crate::resp::run::Runner;
use crate::types::key::Key;
use crate::types::kv::Access;
use crate::types::limits::{RESERVED_MAX, TXN_OPS_MAX};
use crate::types::txn::OpResult;

/// How often a script waits for keys before it [guesses](Draft::guess). Each guess doubles this,
/// because a script may find its next key only in the last one.
const WAITS_MAX: usize = 64;

pub(super) struct Retry {
    /// The keys to reserve. If others write them all the time, no attempt succeeds without that.
    pub(super) contended: BTreeSet<Key>,
    /// The keys of the last attempt. The next one reads them at once.
    used: BTreeSet<Key>,
    /// How often a script may wait for keys in the next attempt.
    pub(super) waits_max: usize,
    /// Whether the scripts outlast a reservation, so that others would wait in vain.
    pub(super) is_slow: bool,
}

impl Retry {
    pub(super) fn new() -> Self {
        let (contended, used) = Default::default();
        Self { contended, used, waits_max: WAITS_MAX, is_slow: false }
    }
}

impl<K: Kv> Runner<'_, K> {
    /// Notes an attempt that has failed. It wanted to read `first` before all other keys.
    pub(super) async fn learn(&self, retry: &mut Retry, first: BTreeSet<Key>, draft: &Draft) {
        // Otherwise, others had reserved a key, and nothing was read.
        if !draft.read.is_empty() {
            retry.used = draft.read.keys().cloned().collect();
        }
        if draft.has_guessed() {
            retry.waits_max = retry.waits_max.saturating_mul(2);
            return;
        }
        retry.is_slow |= draft.script_time + RESERVED_MAX < SCRIPT_TIME_MAX;
        if draft.read.len() <= TXN_OPS_MAX {
            retry.contended = first.into_iter().chain(draft.read.keys().cloned()).collect();
            return;
        }
        // One request can't reserve so many keys, so it reserves those that have changed.
        let reads = retry.used.iter().cloned().map(read_small).collect();
        let results = self.send(reads, Some(Access::Any)).await;
        for ((key, read), result) in draft.read.iter().zip(results) {
            let Ok((_, OpResult::Read(item))) = result else { continue };
            if item.map_or((0, None), |item| (item.version, item.expires.at())) != *read {
                retry.contended.insert(key.clone());
            }
        }
    }

    /// Reads the keys of the last attempt. A key that fails here is read again if it is needed.
    pub(super) async fn read_ahead(&self, retry: &Retry, draft: &mut Draft) {
        let keys: Vec<Key> = retry.used.iter().filter(|key| !draft.has(key)).cloned().collect();
        let reads = keys.iter().cloned().map(read_small).collect();
        for (key, result) in keys.into_iter().zip(self.send(reads, Some(Access::Any)).await) {
            if let Ok((now, result @ OpResult::Read(_))) = result {
                draft.add_ahead(key, now, result);
            }
        }
    }
}
