//! Read-only cross-shard transactions, by optimistic concurrency control. They take no locks and
//! write nothing to a log.
//!
//! The coordinator reads all keys twice. If none has changed, the transaction is serialized at any
//! instant between the two rounds:
//!
//! - Writes that took effect before that instant are in the second round, because its reads are
//!   linearizable and wait for unfinished transactions. So they are in the first round, too.
//! - Later writes are not in the first round, which was over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::try_join_all;
use sagedb_base::limits::ROUTE_PAUSE_MAX;
use sagedb_base::planted::{self, Bug};
use sagedb_base::small::SmallMap;
use sagedb_protocol::kv::{Acks, GetAll, ReadAll, Written};
use sagedb_protocol::output::Output;
use sagedb_types::clock::TimestampMs;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Decline, Error};
use sagedb_types::ids::GroupId;
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::txn::Txn;
use sagedb_types::kv::txn::TxnOutcome;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::ring_snapshot::RingSnapshot;
use crate::executor::Inputs;
use crate::executor::read;
use crate::store::state::State;

/// The maximum number of rounds. If keys still change, the transaction falls back to locking.
const ROUNDS_MAX: usize = 3;

/// The items of some keys at one instant.
struct KeySnapshot {
    items: BTreeMap<Key, Option<Item>>,
    /// The state of each group that was read.
    positions: Vec<GroupIndex>,
    /// The latest time of these groups.
    now: TimestampMs,
}

/// Executes a read-only transaction. Returns `None` if [`read_snapshot`] does.
pub(super) async fn read_txn(
    dispatcher: &Dispatcher,
    txn: &Txn,
    deadline: Deadline,
) -> Result<Option<Written>, Error> {
    let keys = txn.keys().collect();
    let snapshot = read_snapshot(dispatcher, &keys, deadline).await?;
    snapshot.map(|snapshot| answer(txn, snapshot)).transpose()
}

/// Reads keys atomically. Returns `None` if they keep changing, or if their values exceed the size
/// of one reply.
async fn read_snapshot(
    dispatcher: &Dispatcher,
    keys: &BTreeSet<&Key>,
    deadline: Deadline,
) -> Result<Option<KeySnapshot>, Error> {
    let mut active = dispatcher.ring.active_by(deadline).await?;
    loop {
        match read_rounds(dispatcher, &active, keys, deadline).await {
            Err(Error::WrongShard(_)) => {
                active = dispatcher.ring.refresh(&active, ROUTE_PAUSE_MAX, deadline).await?;
            }
            result => return result,
        }
    }
}

/// Reads all keys until two consecutive rounds agree, at most [`ROUNDS_MAX`] times.
async fn read_rounds(
    dispatcher: &Dispatcher,
    active: &RingSnapshot,
    keys: &BTreeSet<&Key>,
    deadline: Deadline,
) -> Result<Option<KeySnapshot>, Error> {
    let mut groups: SmallMap<GroupId, (&Arc<GroupView>, Vec<Key>)> = SmallMap::new();
    for &key in keys {
        let group = active.owner(key);
        let (_, own) = groups.entry(group.id).or_insert_with(|| (group, Vec::new()));
        own.push(key.clone());
    }
    let groups: Vec<_> = groups.into_values().collect();

    let mut last: Option<Vec<ReadAll>> = None;
    for _ in 0..ROUNDS_MAX {
        let reads =
            groups.iter().map(|(group, keys)| read_group(dispatcher, group, keys, deadline));
        let round = match try_join_all(reads).await {
            // For example, the values exceed the size of one reply.
            Err(Error::Declined { .. }) => return Ok(None),
            round => round?,
        };

        let is_stable =
            last.is_some_and(|last| last.iter().zip(&round).all(|(old, new)| agree(old, new)));
        if is_stable || planted::bug(Bug::ReadOnce) {
            let positions = round.iter().map(|read| read.at.clone()).collect();
            let now = round.iter().map(|read| read.now).max().unwrap_or_default();
            let keys = groups.into_iter().flat_map(|(_, keys)| keys);
            let items = keys.zip(round.into_iter().flat_map(|read| read.items)).collect();
            return Ok(Some(KeySnapshot { items, positions, now }));
        }
        last = Some(round);
    }
    Ok(None)
}

async fn read_group(
    dispatcher: &Dispatcher,
    group: &GroupView,
    keys: &[Key],
    deadline: Deadline,
) -> Result<ReadAll, Error> {
    dispatcher.send(group, &GetAll { keys: keys.to_vec() }, deadline).await
}

/// Whether no key has changed between two reads of the same keys.
fn agree(old: &ReadAll, new: &ReadAll) -> bool {
    // Compare the expiries too, because a new time to live changes no version. (One that is set and
    // taken back goes unnoticed.)
    let item = |item: &Option<Item>| item.as_ref().map(|item| (item.version, item.expires));
    let unchanged = old.items.iter().map(item).eq(new.items.iter().map(item));

    // A key without a value may have had one in between.
    unchanged && old.absence == new.absence
}

/// Executes the transaction on a state that contains only its keys.
fn answer(txn: &Txn, snapshot: KeySnapshot) -> Result<Written, Error> {
    let KeySnapshot { items, mut positions, now } = snapshot;
    let state = State::of_items(items.into_iter().filter_map(|(key, item)| Some((key, item?))));

    let at = positions.remove(0);
    let result = read::txn(&state, txn, &Inputs::default());
    let outcome = result.unwrap_or(Err(Decline::Abandoned)).map_err(|why| why.at(at.clone()))?;
    let output = Output::Txn(Arc::new(TxnOutcome { now, elsewhere: positions, ..outcome }));
    // `ts` is the time of a write, and 0 means that the request has only read.
    Ok(Written { at, ts: 0, output, acks: Acks::default() })
}

#[cfg(test)]
mod tests {
    use sagedb_types::item::{Expiry, Version};
    use sagedb_types::value::Value;

    use super::*;

    /// One key, with this version and expiry time if it has a value.
    fn read(item: Option<(Version, u64)>, absence: u64) -> ReadAll {
        let item = item.map(|(version, expires)| Item {
            value: Value::text("v"),
            ts: 0,
            version,
            expires: Expiry::after(0, expires),
        });
        let at = GroupIndex { group: "g".into(), index: 7 };
        ReadAll { at, now: 0, items: vec![item], absence }
    }

    #[test]
    fn two_reads_agree_only_if_no_key_has_changed_in_between() {
        let key = Some((3, 60));
        for (old, new, expected, case) in [
            (read(key, 2), read(key, 2), true, "nothing has changed"),
            (read(key, 2), read(Some((4, 60)), 2), false, "the key was written"),
            (read(key, 2), read(Some((3, 61)), 2), false, "it lives longer"),
            (read(key, 2), read(None, 4), false, "it was deleted"),
            (read(None, 2), read(Some((3, 60)), 2), false, "it was created"),
            (read(None, 2), read(None, 2), true, "it has stayed away"),
            (read(None, 2), read(None, 4), false, "it may have come and gone"),
        ] {
            assert_eq!(agree(&old, &new), expected, "{case}");
        }
    }
}
