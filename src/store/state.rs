//! The state of a group: an ordered map of keys, and what the group knows about itself.
//!
//! Only `store::apply` changes a state; a snapshot replaces it as a whole. A clone takes O(1) and
//! shares its content, so a snapshot or a long scan works on a frozen clone and delays no write.
//!
//! [`State::insert`] and [`State::remove`] keep the counters and hashes up to date. Clients are
//! answered from [`State::read`] and [`State::span`] only: these check that the group owns the key
//! and that the value has not expired.

use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};

use crate::planted::{self, Bug};
use crate::store::dedup::Dedup;
use crate::store::digest::{HashSum, hash_with_seed, item_hash};
use crate::store::floors::Floors;
use crate::store::open_txns::OpenTxns;
use crate::types::backup::GroupState;
use crate::types::clock::TimestampMs;
use crate::types::command::BatchId;
use crate::types::distributed::TxnId;
use crate::types::hash::Token;
use crate::types::ids::{GroupId, Index, LogId, StateHash};
use crate::types::item::{Item, Version};
use crate::types::key::Key;
use crate::types::log::StoredMembership;
use crate::types::moves::Moves;
use crate::types::ranges;
use crate::types::scan::Span;
use crate::types::topology::{Claim, WrongShard};
use crate::types::value::Value;
use crate::types::watch::{Event, HistoryEvent, KeysMoved};

/// The memory that an item takes beyond its key and value, in bytes: its place in the map and the
/// allocator's overhead.
const ITEM_OVERHEAD_BYTES: u64 = 256;

/// The state of a group after one entry. A clone takes O(1).
#[derive(Clone, PartialEq, Debug, Default)]
pub struct State {
    /// The last entry that was applied.
    pub applied: Option<LogId>,
    /// The last batch that took effect.
    pub head: BatchId,
    /// The membership in force.
    pub membership: Arc<StoredMembership>,
    /// The group's identity and name, once founded.
    pub group: Option<(GroupId, Arc<str>)>,
    /// The version of the protocol that the log may use. What an action does may change from a
    /// level on, so that replicas of different versions apply it in the same way.
    pub level: u8,
    /// The ring that the group is part of.
    pub claim: Option<Arc<Claim>>,
    /// Whether that claim is final.
    pub confirmed: bool,
    /// Moves of ranges to or from other groups, if there were any.
    pub moves: Option<Arc<Moves>>,
    /// The highest version of any deleted key. A key without an item continues above this version,
    /// so that versions rise through deletes without a tombstone for each key.
    pub version_floor: Version,
    /// The same for parts of the keys. It shows whether a key without a value has had one since.
    pub floors: Floors,
    /// The latest group time of any command. It never goes back, even if the leader changes.
    pub clock: TimestampMs,
    /// The results of writes that may be sent again.
    pub dedup: Dedup,
    /// Transactions that also concern other groups, and the keys that they lock.
    pub open_txns: OpenTxns,
    /// All keys and their items, including expired ones that were not removed yet.
    pub map: OrdMap<Key, Item>,
    /// The keys of items with a time to live, in the order in which they expire.
    pub by_expiry: OrdSet<(TimestampMs, Key)>,
    /// The size of all keys and values, in bytes.
    pub bytes: u64,
    /// The sum of the items' hashes.
    pub items_hash: HashSum,
    /// The changes since the last call that took them, in order, for watchers. `None` where nobody
    /// takes them. Snapshots and hashes leave them out.
    pub changes: Option<Vec<HistoryEvent>>,
}

impl State {
    /// A state that has only these items, and is no group's.
    pub fn of_items(items: impl IntoIterator<Item = (Key, Item)>) -> Self {
        let mut state = Self::default();
        for (key, item) in items {
            state.insert(&key, item);
        }
        state
    }

    /// Reports a change to watchers.
    pub(in crate::store) fn report(&mut self, event: impl FnOnce() -> Event) {
        let lost = planted::bug(Bug::LostEvent) && planted::one_of(100);
        if self.changes.is_none() || lost {
            return;
        }
        let event = event();
        // Only the group that serves a key reports its changes.
        let is_hidden = self.hidden().is_some_and(|hidden| hidden.hide(&event.key));
        if let Some(changes) = self.changes.as_mut().filter(|_| !is_hidden) {
            changes.push(HistoryEvent::Change(event));
        }
    }

    /// Reports a move of keys to watchers.
    pub(in crate::store) fn report_move(&mut self, moved: KeysMoved) {
        if let Some(changes) = &mut self.changes {
            changes.push(HistoryEvent::Moved(moved));
        }
    }

    /// Inserts an item and returns the one that it replaces.
    pub(in crate::store) fn insert(&mut self, key: &Key, item: Item) -> Option<Item> {
        self.bytes += size_of(key, &item.value);
        self.items_hash.add(item_hash(key, &item));
        if let Some(expires) = item.expires.at() {
            self.by_expiry.insert((expires, key.clone()));
        }
        let old = self.map.insert(key.clone(), item)?;
        if let Some(expires) = old.expires.at()
            && self.map.get(key).is_some_and(|new| new.expires != old.expires)
        {
            self.by_expiry.remove(&(expires, key.clone()));
        }
        self.forget(key, &old);
        Some(old)
    }

    /// Changes an item in place, except for the time at which it expires. So an edit of few
    /// elements copies none of the others.
    pub(in crate::store) fn edit<T>(
        &mut self,
        key: &Key,
        edit: impl FnOnce(&mut Item) -> T,
    ) -> Option<T> {
        let item = self.map.get_mut(key)?;
        self.bytes -= size_of(key, &item.value);
        self.items_hash.remove(item_hash(key, item));
        let edited = edit(item);
        self.bytes += size_of(key, &item.value);
        self.items_hash.add(item_hash(key, item));
        Some(edited)
    }

    /// Removes an item and returns it.
    pub(in crate::store) fn remove(&mut self, key: &Key) -> Option<Item> {
        let old = self.map.remove(key)?;
        if let Some(expires) = old.expires.at() {
            self.by_expiry.remove(&(expires, key.clone()));
        }
        self.forget(key, &old);
        Some(old)
    }

    fn forget(&mut self, key: &Key, old: &Item) {
        self.bytes -= size_of(key, &old.value);
        self.items_hash.remove(item_hash(key, old));
    }

    /// Replaces all items by those of another state, in O(1).
    pub(crate) fn share_items(&mut self, other: &Self) {
        self.map.clone_from(&other.map);
        self.by_expiry.clone_from(&other.by_expiry);
        (self.bytes, self.items_hash) = (other.bytes, other.items_hash);
    }

    /// The item of a key that the group owns.
    pub fn read(&self, key: &Key) -> Result<Option<&Item>, WrongShard> {
        self.check_owned(key)?;
        Ok(self.map.get(key).filter(|item| !item.is_expired(self.clock)))
    }

    /// When the next key expires; `None` if the group owns nothing, because it then expires no
    /// keys.
    pub fn next_expiry(&self) -> Option<TimestampMs> {
        let mut keys = self.by_expiry.iter().filter(|(_, key)| !self.open_txns.locks(key));
        keys.next().filter(|_| !self.owns_nothing()).map(|(expires, _)| *expires)
    }

    /// Whether the value of a key depends on an open transaction: one that may write the key, or
    /// one that has read its value, which has expired by `now`.
    pub(crate) fn is_undecided(&self, key: &Key, now: TimestampMs) -> bool {
        let is_due = || self.map.get(key).is_some_and(|item| item.is_expired(now));
        !planted::bug(Bug::IgnoreLocks)
            && (self.open_txns.may_write(key) || self.open_txns.locks(key) && is_due())
    }

    /// The open transactions that a reader of the key has to wait for.
    pub(crate) fn txns_before_read(&self, key: &Key) -> Vec<TxnId> {
        if self.is_undecided(key, self.clock) { self.open_txns.holders(key) } else { Vec::new() }
    }

    /// The number of idempotency keys that the group remembers.
    pub fn idempotency_keys(&self) -> u64 {
        self.dedup.named().len() as u64
    }

    /// Whether a key can still be read although it expired before the time `now`, because the log
    /// has no entry with such a late time yet.
    pub fn has_overdue(&self, now: TimestampMs) -> bool {
        let Ok(smallest) = Key::new("\0") else { return false };
        let next = self.by_expiry.get_next(&(self.clock.saturating_add(1), smallest));
        next.is_some_and(|(expires, _)| *expires < now)
    }

    /// Whether the group copies `key` from another group.
    pub fn is_copying(&self, key: &Key) -> bool {
        let incoming = self.moves.as_ref().and_then(|moves| moves.incoming.as_ref());
        incoming.is_some_and(|it| ranges::contains(&it.ranges.0, Token::of_key(key)))
    }

    /// Whether the group may have keys that it does not serve, because they move to another group
    /// or come from one.
    pub fn is_hiding(&self) -> bool {
        self.hidden().is_some()
    }

    /// The moves, if they hide keys. Without them, no key has to be hashed.
    fn hidden(&self) -> Option<&Moves> {
        self.moves.as_deref().filter(|moves| moves.is_hiding())
    }

    /// The items of a span that the group serves and that have not expired, in the order of their
    /// keys.
    pub fn span<'a>(
        &'a self,
        span: &'a Span,
    ) -> impl DoubleEndedIterator<Item = (&'a Key, &'a Item)> + Send {
        self.range(span).filter(|(_, item)| !item.is_expired(self.clock))
    }

    /// The items of a span that the group serves, in the order of their keys, including expired
    /// ones that were not removed yet.
    pub fn range<'a>(
        &'a self,
        span: &Span,
    ) -> impl DoubleEndedIterator<Item = (&'a Key, &'a Item)> + Send + use<'a> {
        let from = Bound::Included(span.from.clone());
        // A span whose end lies before its start is empty.
        let mut to = span.to.as_ref().map(|to| Bound::Excluded(to.max(&span.from).clone()));
        // A new group may have many keys that it does not serve yet.
        if self.owns_nothing() {
            to = Some(Bound::Excluded(span.from.clone()));
        }
        let items = self.map.range::<_, [u8]>(OwnedBounds(from, to.unwrap_or(Bound::Unbounded)));
        let hidden = self.hidden();
        items.filter(move |(key, _)| hidden.is_none_or(|hidden| !hidden.hide(key)))
    }

    /// Checks that the group owns `key`. A group without a claim owns every key.
    pub fn check_owned(&self, key: &Key) -> Result<(), WrongShard> {
        let Some(claim) = &self.claim else { return Ok(()) };
        let token = Token::of_key(key);
        if claim.owns(token) || planted::bug(Bug::IgnoreOwnership) {
            return Ok(());
        }
        let successor = self.moves.as_ref().and_then(|moves| moves.successor(token));
        if successor.is_some() && planted::bug(Bug::KeepServing) {
            return Ok(());
        }
        Err(WrongShard { epoch: claim.topology.epoch, successor })
    }

    /// The entry with which the group's ranges last changed; 0 without a claim.
    pub fn owner_since(&self) -> Index {
        self.claim.as_ref().map_or(0, |claim| claim.owner_since)
    }

    /// The last entry that changed the group's ranges or ended a move; `None` while a move from
    /// this group has not ended.
    pub fn last_ended_move(&self) -> Option<Index> {
        let moves = self.moves.as_deref();
        let last = moves.map_or(Some(0), |it| (!it.is_pending()).then_some(it.last_ended_move))?;
        Some(last.max(self.owner_since()))
    }

    /// See [`Moves::keys_since`].
    pub fn keys_since(&self) -> Index {
        self.moves.as_ref().map_or(0, |moves| moves.keys_since)
    }

    /// Whether the group is part of a ring and owns nothing of it.
    pub fn owns_nothing(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.owned.is_empty())
    }

    /// The number of keys in the map, including expired ones that were not removed yet.
    pub fn keys(&self) -> u64 {
        self.map.len() as u64
    }

    /// The number of keys that have a value, including those that the group does not serve. Takes
    /// O(n) of the expired keys.
    pub fn keys_with_value(&self) -> u64 {
        let expired = self.by_expiry.iter().take_while(|(expires, _)| *expires <= self.clock);
        self.keys() - expired.count() as u64
    }

    /// What a backup says about this state, of which it has `keys` keys.
    pub fn group_state(&self, keys: u64) -> GroupState {
        GroupState {
            name: self.group.as_ref().map(|(_, name)| name.to_string()).unwrap_or_default(),
            index: self.applied.map_or(0, |last| last.index),
            keys,
            version_floor: self.highest_floor(),
        }
    }

    /// The highest version of any key without a value, including those whose value has expired and
    /// was not removed yet. Takes O(n) of the expired keys.
    pub fn highest_floor(&self) -> Version {
        let expired = self.by_expiry.iter().take_while(|(expires, _)| *expires <= self.clock);
        let versions = expired.filter_map(|(_, key)| Some(self.map.get(key)?.version + 1));
        versions.fold(self.version_floor, Version::max)
    }

    /// About the memory that the state takes, in bytes. A snapshot of it is smaller.
    pub fn memory(&self) -> u64 {
        self.bytes + self.keys() * ITEM_OVERHEAD_BYTES + self.dedup.memory()
    }

    /// Moves nodes of the map to other places in memory: those of `count` keys. Returns where the
    /// next call continues.
    pub fn move_nodes(&mut self, from: Bound<Key>, count: usize) -> Option<Bound<Key>> {
        // A node that a clone shares is copied when it changes.
        let shared = self.map.clone();
        let mut last = None;
        for (key, _) in shared.range::<_, Key>((from, Bound::Unbounded)).take(count) {
            last = self.map.get_mut(key).map(|_| key);
        }
        last.cloned().map(Bound::Excluded)
    }

    /// The index of the entry to apply next.
    pub fn next_index(&self) -> Index {
        self.applied.map_or(0, |last| last.index + 1)
    }

    /// The hash of everything but the position in the log. Replicas that have applied the same
    /// entry have the same hash. Takes as long as encoding the claim and the membership.
    pub fn hash(&self) -> StateHash {
        let Self {
            applied: _,
            head,
            membership,
            group,
            level,
            claim,
            confirmed,
            moves,
            version_floor,
            floors,
            clock,
            dedup,
            open_txns,
            map: _,
            by_expiry: _,
            bytes: _,
            items_hash,
            changes: _,
        } = self;
        let (claim, version_floor) = ((claim, moves), (version_floor, floors));
        let records = (dedup.hash(), open_txns.hash());
        let rest =
            (head, membership, group, level, claim, confirmed, version_floor, clock, records);
        StateHash(hash_with_seed(items_hash.get(), &rest))
    }

    /// The number of keys that `claim` gives to other groups. Hashes every key.
    pub fn keys_foreign_to(&self, claim: &Claim) -> u64 {
        self.map.keys().filter(|key| !claim.owns(Token::of_key(key))).count() as u64
    }
}

/// Bounds that an iterator can outlive the span of.
struct OwnedBounds(Bound<Bytes>, Bound<Bytes>);

impl RangeBounds<[u8]> for OwnedBounds {
    fn start_bound(&self) -> Bound<&[u8]> {
        self.0.as_ref().map(|bytes| &bytes[..])
    }

    fn end_bound(&self) -> Bound<&[u8]> {
        self.1.as_ref().map(|bytes| &bytes[..])
    }
}

/// The size of a key and its value in [`State::bytes`].
pub fn size_of(key: &Key, value: &Value) -> u64 {
    (key.as_bytes().len() + value.data.len()) as u64
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_set;
    use proptest::prelude::*;

    use super::*;
    use crate::types::item::Expiry;

    proptest! {
        #[test]
        fn a_span_has_the_keys_between_its_ends_in_both_directions(
            keys in btree_set("[a-c]{1,4}", 0..80),
            start in "[a-c]{0,3}",
            end in "[a-c]{0,3}",
        ) {
            let mut state = State::default();
            for key in &keys {
                let item = Item { value: Value::text("v"), ts: 0, version: 1, expires: Expiry::NEVER };
                state.insert(&Key::new(key.clone()).expect("a key"), item);
            }
            let span = Span::new(&start, &end);
            let inside = |key: &&String| **key >= start && (end.is_empty() || **key < end);
            let mut expected: Vec<&String> = keys.iter().filter(inside).collect();
            let found: Vec<String> = state.span(&span).map(|(key, _)| key.to_string()).collect();
            prop_assert_eq!(found.iter().collect::<Vec<_>>(), expected.clone());
            prop_assert!(found.is_empty() || !span.is_empty());
            expected.reverse();
            let found: Vec<String> = state.span(&span).rev().map(|(key, _)| key.to_string()).collect();
            prop_assert_eq!(found.iter().collect::<Vec<_>>(), expected);
        }
    }
}
