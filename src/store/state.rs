//! The state of a group: an ordered map of keys, and the group's metadata.
//!
//! Only `store::apply` changes a state; a snapshot replaces it as a whole. A clone takes O(1) and
//! shares its content, so a snapshot or a long scan works on a frozen clone and takes no lock.
//!
//! Clients are answered from [`State::read`] and [`State::span`] only: these check that the group
//! owns the key and that the value has not expired.

use std::sync::Arc;

use keyspace::effect::Predecessors;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use sagedb_base::limits::VNODES_DEFAULT;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::backup::GroupState;
use sagedb_protocol::command::BatchId;
use sagedb_protocol::cross_shard::TxnId;
use sagedb_protocol::log::StoredMembership;
use sagedb_protocol::moves::replacement::{Holdings, Replacements};
use sagedb_protocol::moves::{Incoming, Moves, Ranges};
use sagedb_protocol::watch::{Change, Event, HistoryEvent, KeysMoved};
use sagedb_types::clock::TimestampMs;
use sagedb_types::error::Error;
use sagedb_types::ids::{GroupId, Index, LogId, StateHash};
use sagedb_types::item::{Item, Version};
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::ring::hash::Token;
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::ranges;
use sagedb_types::ring::topology::{Claim, WrongShard};

use crate::store::dedup::Dedup;
use crate::store::digest::hash_with_seed;
use crate::store::floors::Floors;
use crate::store::history::EntryChanges;
use crate::store::lost::Lost;
use crate::store::map::{Map, Stored};
use crate::store::open_txns::OpenTxns;

/// The most that an item takes in a snapshot besides its key and value, in bytes.
const RECORD_OVERHEAD_BYTES: u64 = 48;
/// See [`State::overdue_flush`].
const FLUSH_OVERDUE_MS: u64 = 1000;
/// See [`State::unlogged_expiry`].
const DUE_KEYS_MAX: usize = 1024;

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
    /// The version of the protocol that the log may use. Changes to an action's behaviour are gated
    /// on this level, so that replicas of different versions apply it identically.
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
    /// The version floor of each hash bucket. Shows whether an absent key has existed in the
    /// meantime.
    pub floors: Floors,
    /// The latest group time of any command. Monotonic, even across leader changes.
    pub clock: TimestampMs,
    /// The entries of other groups that the transactions and moves so far depend on.
    pub dependencies: Arc<Predecessors>,
    /// The users of the cluster.
    pub users: ClusterMetadata,
    /// The stored settings of the cluster.
    pub settings: ClusterMetadata,
    /// The definitions of the cluster's search indexes.
    pub catalog: ClusterMetadata,
    /// The lost groups of the ring, and whether this one replaces one.
    pub replacements: Arc<Replacements>,
    /// The results of writes that may be retried, for deduplication.
    pub dedup: Dedup,
    /// Open cross-shard transactions and their key locks.
    pub open_txns: OpenTxns,
    /// All keys and their items.
    pub map: Map,
    /// The changes not yet taken for watchers, in order. `None` if changes are not collected.
    /// Snapshots and hashes exclude them.
    pub changes: Option<EntryChanges>,
    /// If the state has dropped its keys to load a snapshot, what it still reports about them.
    pub unloaded: Option<Unloaded>,
    /// If the state was salvaged from a corrupt snapshot, what it lacks. No replica serves such a
    /// state: it only becomes a backup.
    pub lost: Option<Arc<Lost>>,
}

/// The figures that a state had before it dropped its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Unloaded {
    hash: StateHash,
    client_keys: u64,
}

impl State {
    /// A state that has only these items and belongs to no group.
    pub fn of_items(items: impl IntoIterator<Item = (Key, Item)>) -> Self {
        Self { map: items.into_iter().collect(), ..Self::default() }
    }

    /// What a replica keeps of this state while it loads a newer one: the position and the
    /// metadata of the group and of the cluster.
    pub(crate) fn unload(&self) -> Self {
        Self {
            unloaded: Some(Unloaded { hash: self.hash(), client_keys: self.client_keys() }),
            // The executor must not take it for the state that it has worked on.
            head: BatchId::default(),
            map: Map::default(),
            dedup: Dedup::default(),
            ..self.clone()
        }
    }

    /// Fails if the state is [unloaded](Self::unload). Check it before any answer about keys.
    pub(crate) fn check_loaded(&self) -> Result<(), Error> {
        match self.unloaded {
            None => Ok(()),
            Some(_) => Err(Error::unavailable("this replica is loading a snapshot")),
        }
    }

    /// Whether the state was salvaged from a snapshot whose header is corrupt.
    pub(crate) fn lacks_header(&self) -> bool {
        self.lost.as_ref().is_some_and(|lost| lost.lacks_header())
    }

    /// Takes the changes since the last call, for watchers. Call it after each entry.
    pub fn take_changes(&mut self) -> Vec<HistoryEvent> {
        match &mut self.changes {
            Some(changes) => std::mem::take(changes).events,
            None => Vec::new(),
        }
    }

    /// Reports a change to watchers.
    pub(in crate::store) fn report(&mut self, event: impl FnOnce() -> Event) {
        let lost = planted::bug(Bug::LostEvent) && planted::one_of(100);
        if self.changes.is_none() || lost {
            return;
        }
        let event = event();

        // Only the group that serves a key reports its changes. Staging keys are internal.
        let is_hidden = event.change.channel().is_none()
            && !matches!(event.change, Change::Flush { .. })
            && self.hidden().is_some_and(|hidden| hidden.hide(self.token(&event.key)));
        if is_hidden || names::staging_token(&event.key).is_some() {
            return;
        }

        if let Some(changes) = &mut self.changes {
            changes.events.push(HistoryEvent::Change(event));
        }
    }

    /// Reports a move of keys to watchers.
    pub(in crate::store) fn report_move(&mut self, moved: KeysMoved) {
        if let Some(changes) = &mut self.changes {
            changes.events.push(HistoryEvent::Moved(moved));
        }
    }

    /// The item of a key that the group owns.
    pub fn read(&self, key: &Key) -> Result<Option<Item>, WrongShard> {
        self.check_owned(key)?;
        Ok(self.map.get(key).filter(|item| !item.is_expired(self.clock)))
    }

    /// When the next key or field expires; `None` if the group owns nothing, because it then
    /// expires no keys.
    pub fn next_expiry(&self) -> Option<TimestampMs> {
        if self.owns_nothing() {
            return None;
        }
        if self.postpones_expiry() {
            // Expired keys stay in the map for now, so only future expiries count.
            return self.map.next_expiry(self.clock.saturating_add(1));
        }

        // A locked key is not removed before its transaction has ended.
        let is_free = |(_, key): &(_, Key)| !self.open_txns.locks(key);
        let first = [self.map.expiries().find(is_free), self.map.field_expiries().find(is_free)];
        first.into_iter().flatten().map(|(expires, _)| expires).min()
    }

    /// Whether no expired value may be removed now. A prepared flush has chosen a version above all
    /// of its database, and removing the fields of a hash would raise that of the hash.
    pub(in crate::store) fn postpones_expiry(&self) -> bool {
        self.open_txns.has_flush() || self.retains_expired()
    }

    /// Whether an import has asked the group to [keep expired values](names::retention).
    pub(crate) fn retains_expired(&self) -> bool {
        let span = Span::of_prefix(names::retention("").as_bytes());
        self.map
            .range(self.map.ranks(&span))
            .any(|stored| !stored.header.expires.has_passed(self.clock))
    }

    /// Whether the value of a key depends on an open transaction: one that may write the key, or
    /// one that has read its value, which has expired by `now`.
    pub(crate) fn is_undecided(&self, key: &Key, now: TimestampMs) -> bool {
        if planted::bug(Bug::IgnoreLocks) {
            return false;
        }

        let is_due = || self.map.header(key).is_some_and(|header| header.expires.has_passed(now));
        self.open_txns.may_write(key) || (self.open_txns.locks(key) && is_due())
    }

    /// The open transactions that a reader of the key has to wait for.
    pub(crate) fn txns_before_read(&self, key: &Key) -> Vec<TxnId> {
        if self.is_undecided(key, self.clock) { self.open_txns.holders(key) } else { Vec::new() }
    }

    /// The name of the group whose decision a prepared flush still lacks well after its timeout.
    pub(crate) fn overdue_flush(&self, now: TimestampMs) -> Option<String> {
        let (_, txn) = self.open_txns.flushes().next()?;
        if now < self.open_txns.prepared(&txn)?.timeout_at.saturating_add(FLUSH_OVERDUE_MS) {
            return None;
        }
        Some(self.claim.as_ref()?.topology.group(txn.decides)?.name.clone())
    }

    /// The number of idempotency keys that the group remembers.
    pub fn idempotency_keys(&self) -> u64 {
        self.dedup.named().len() as u64
    }

    /// Whether a key can still be read although it expired before the time `now`, because the log
    /// has no entry with such a late time yet.
    pub fn has_overdue(&self, now: TimestampMs) -> bool {
        self.map.next_expiry(self.clock.saturating_add(1)).is_some_and(|expires| expires < now)
    }

    /// Whether a key expires, or has a field that does, between the time of the log and `now`.
    #[inline]
    pub(crate) fn is_expiring(&self, key: &Key, now: TimestampMs) -> bool {
        now > self.clock
            && self.map.has_expired(now)
            && self.map.get(key).is_some_and(|item| self.expires_by(&item, now))
    }

    /// The same for an item.
    pub(crate) fn expires_by(&self, item: &Item, now: TimestampMs) -> bool {
        !item.is_expired(self.clock) && item.next_expiry(self.clock).is_some_and(|at| at <= now)
    }

    /// As [`State::unlogged_expiry`], for a read that only lists keys, and so sees no fields.
    pub(crate) fn expiring_key(&self, span: &Span, now: TimestampMs) -> Option<Key> {
        let due = self.map.expiries_after(self.clock).take_while(|(at, _)| *at <= now);
        for (seen, (_, key)) in due.enumerate() {
            if seen == DUE_KEYS_MAX || span.holds(&key) {
                return Some(key);
            }
        }
        None
    }

    /// A key of these spans that expires, or has a field that does, between the time of the log and
    /// `now`. If more than [`DUE_KEYS_MAX`] keys are due, it may be any of those.
    pub(crate) fn unlogged_expiry(&self, spans: &[Span], now: TimestampMs) -> Option<Key> {
        if now <= self.clock || self.owns_nothing() || !self.map.has_expired(now) {
            return None;
        }

        let keys = self.map.expiries_after(self.clock).take_while(|(at, _)| *at <= now);
        // A hash is listed by its first field, which may have expired before.
        let hashes = self.map.field_expiries().take_while(|(at, _)| *at <= now);
        let is_due = |key: &Key| {
            let next = self.map.get(key).and_then(|item| item.next_expiry(self.clock));
            next.is_some_and(|at| at <= now)
        };

        for (seen, (_, key)) in keys.chain(hashes).enumerate() {
            if seen == DUE_KEYS_MAX || (spans.iter().any(|span| span.holds(&key)) && is_due(&key)) {
                return Some(key);
            }
        }
        None
    }

    /// Whether the group serves a key that is in its map.
    pub(crate) fn serves(&self, key: &Key) -> bool {
        !self.owns_nothing() && self.hidden().is_none_or(|hidden| !hidden.hide(self.token(key)))
    }

    /// Whether the group copies `key` from another group.
    pub fn is_copying(&self, key: &Key) -> bool {
        let incoming = self.moves.as_ref().and_then(|moves| moves.incoming.as_ref());
        incoming.is_some_and(|incoming| ranges::contains(&incoming.ranges.0, self.token(key)))
    }

    /// The copy in progress, if its source is a lost group. Its keys come from a backup.
    pub(crate) fn incoming_from_lost(&self) -> Option<&Incoming> {
        let incoming = self.moves.as_ref()?.incoming.as_ref();
        incoming.filter(|incoming| self.replacements.fenced.contains(&incoming.source))
    }

    /// The ranges of the group; `None` until it is founded.
    pub(crate) fn holdings(&self) -> Option<Holdings> {
        Some(Holdings {
            group: self.group.as_ref()?.0,
            owned: Ranges(self.claim.as_ref().map(|claim| claim.owned.clone()).unwrap_or_default()),
            owner_since: self.owner_since(),
            moves: self.moves.as_deref().cloned().unwrap_or_default(),
        })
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
    pub fn span(
        &self,
        span: &Span,
    ) -> impl DoubleEndedIterator<Item = Stored<'_>> + Send + use<'_> {
        self.range(span).filter(|stored| !stored.header.expires.has_passed(self.clock))
    }

    /// The items of a span that the group serves, in the order of their keys, including expired
    /// ones that were not removed yet.
    pub fn range(
        &self,
        span: &Span,
    ) -> impl DoubleEndedIterator<Item = Stored<'_>> + Send + use<'_> {
        // A new group may have received many keys that it does not serve yet. Skip them all at
        // once, instead of filtering them one by one.
        let ranks = if self.owns_nothing() { 0..0 } else { self.map.ranks(span) };
        let hidden = self.hidden();
        self.map.range(ranks).filter(move |Stored { key, .. }| {
            hidden.is_none_or(|hidden| !hidden.hide(self.token(key)))
                && names::staging_token(key).is_none()
        })
    }

    /// The number of keys in [`State::range`] that have not expired by `now`; `None` if a move
    /// hides keys or the group owns nothing. Takes O(log n), and O(n) of the expired keys.
    ///
    /// # Errors
    /// A timeout of the budget.
    pub fn count(
        &self,
        span: &Span,
        now: TimestampMs,
        budget: &Budget,
    ) -> Result<Option<usize>, CommandError> {
        if self.is_hiding() || self.owns_nothing() {
            return Ok(None);
        }

        let stored = self.map.ranks(span).len();
        if stored == 0 {
            return Ok(Some(0));
        }

        let mut expired = 0;
        for key in self.map.expired(now) {
            budget.step(key.as_bytes().len())?;
            expired += usize::from(span.holds(&key) && names::staging_token(&key).is_none());
        }
        Ok(Some(stored - expired - self.staging_keys(span).count()))
    }

    /// The [staging keys](names::staging) of a span.
    pub(crate) fn staging_keys(&self, span: &Span) -> impl Iterator<Item = Key> + use<'_> {
        let stored = self.map.range(self.map.ranks(&names::staging_keys().within(span.clone())));
        stored.map(|stored| stored.key).filter(|key| names::staging_token(key).is_some())
    }

    /// The keys of the [kept pops](keyspace::KeptPop) that the group owns, in ascending order.
    pub(crate) fn kept_pops(&self) -> impl Iterator<Item = Key> + use<'_> {
        let staged = self.staging_keys(&Span::default());
        staged.filter(|key| names::is_kept(key) && self.check_owned(key).is_ok())
    }

    /// The partitioner of the group's ring.
    pub fn partitioner(&self) -> &Partitioner {
        static UNCLAIMED: Partitioner = Partitioner::Sha256 { vnodes: VNODES_DEFAULT };
        self.claim.as_ref().map_or(&UNCLAIMED, |claim| &claim.topology.partitioner)
    }

    /// The token of a key in the group's ring.
    pub fn token(&self, key: &Key) -> Token {
        self.partitioner().token(key)
    }

    /// Checks that the group owns `key`. A group without a claim owns every key.
    pub fn check_owned(&self, key: &Key) -> Result<(), WrongShard> {
        let Some(claim) = self.claim.as_ref().filter(|claim| !claim.owns_all()) else {
            return Ok(());
        };

        let token = self.token(key);
        if claim.owns(token) {
            return Ok(());
        }
        if planted::bug(Bug::IgnoreOwnership) {
            return Ok(());
        }

        // If the key was handed over, the error names the group that gets it.
        let successor = self.moves.as_ref().and_then(|moves| moves.successor(token));
        if successor.is_some() && planted::bug(Bug::KeepServing) {
            return Ok(());
        }
        Err(WrongShard { epoch: claim.topology.epoch, successor })
    }

    /// The refusal of a request whose coordinator has an outdated view of the ring.
    pub(crate) fn wrong_shard(&self) -> WrongShard {
        let epoch = self.claim.as_ref().map_or(0, |claim| claim.topology.epoch);
        WrongShard { epoch, successor: None }
    }

    /// The entry with which the group's ranges last changed; 0 without a claim.
    pub fn owner_since(&self) -> Index {
        self.claim.as_ref().map_or(0, |claim| claim.owner_since)
    }

    /// The last entry that changed the group's ranges or ended a move; `None` while a move from
    /// this group has not ended.
    pub fn last_ended_move(&self) -> Option<Index> {
        match self.moves.as_deref() {
            Some(moves) if moves.is_pending() => None,
            Some(moves) => Some(moves.last_ended_move.max(self.owner_since())),
            None => Some(self.owner_since()),
        }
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

    /// As [`State::keys`], without stored scripts and other internal keys.
    pub fn client_keys(&self) -> u64 {
        if let Some(unloaded) = self.unloaded {
            return unloaded.client_keys;
        }

        let internal = self.map.ranks(&names::internal_keys()).len();
        self.keys() - (internal + self.staging_keys(&Span::default()).count()) as u64
    }

    /// The backup metadata for this state, given that the backup contains `keys` of its keys.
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
        let versions =
            self.map.expired(self.clock).filter_map(|key| Some(self.map.header(&key)?.version + 1));
        versions.fold(self.version_floor, Version::max)
    }

    /// The highest version of any key, with or without a value. Takes O(n) of the keys.
    pub(crate) fn highest_version(&self) -> Version {
        let versions = self.map.range(0..self.map.len()).map(|stored| stored.header.version);
        versions.fold(self.version_floor, Version::max)
    }

    /// A hash that changes if one of `keys` that has no value gets one and loses it again.
    ///
    /// [`State::version_floor`] can't show that. A cross-shard transaction may have chosen the
    /// key's version while the floor was lower, and then the deletion doesn't raise it.
    pub fn absence(&self, keys: &[Key]) -> u64 {
        let mut hash = 0;
        for key in keys {
            let header = self.map.header(key);
            if header.as_ref().is_none_or(|header| header.expires.has_passed(self.clock)) {
                // An expired value raises the floor only when an entry removes it.
                let expired = header.map(|header| header.version);
                hash = hash_with_seed(hash, &(self.floors.of(key), expired));
            }
        }
        hash
    }

    /// An upper bound on the size of a snapshot before compression, in bytes.
    pub fn snapshot_bytes_max(&self) -> u64 {
        self.map.bytes() + self.keys() * RECORD_OVERHEAD_BYTES + self.dedup.memory()
    }

    /// The index of the entry to apply next.
    pub fn next_index(&self) -> Index {
        self.applied.map_or(0, |last| last.index + 1)
    }

    /// The hash of everything but the position in the log. Replicas that have applied the same
    /// entry have the same hash. Takes as long as encoding the claim and the membership.
    pub fn hash(&self) -> StateHash {
        // Every field is named, so that the compiler points here when a field is added.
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
            dependencies,
            users,
            settings,
            catalog,
            replacements,
            dedup,
            open_txns,
            map,
            changes: _,
            unloaded,
            lost: _,
        } = self;
        if let Some(Unloaded { hash, .. }) = unloaded {
            return *hash;
        }

        let claim = (claim, moves);
        let version_floor = (version_floor, floors);
        let records = (dedup.hash(), open_txns.hash(), dependencies, users);
        let rest =
            (head, membership, group, level, claim, confirmed, version_floor, clock, records);
        let hash = hash_with_seed(map.hash(), &rest);

        // Later fields count only once they are used. Replicas of other releases hash in the same
        // way, and compare their hashes during an upgrade.
        let hash = if settings.is_initial() { hash } else { hash_with_seed(hash, settings) };
        let hash = if catalog.is_initial() { hash } else { hash_with_seed(hash, catalog) };
        StateHash(if replacements.is_initial() { hash } else { hash_with_seed(hash, replacements) })
    }

    /// The number of keys that `claim` gives to other groups. Hashes every key.
    pub fn keys_foreign_to(&self, claim: &Claim) -> u64 {
        let is_foreign = |key: &Key| !claim.owns(claim.topology.partitioner.token(key));
        self.map.keys().filter(is_foreign).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_set;
    use proptest::prelude::*;
    use sagedb_types::item::Expiry;
    use sagedb_types::value::Value;

    use super::*;

    #[test]
    fn counting_charges_the_budget_only_for_expired_keys() {
        let mut state = State::default();
        for at in 1..=1000 {
            let item =
                Item { value: Value::text("v"), ts: 0, version: 1, expires: Some(at).into() };
            state.map.insert(&Key::new(at.to_string()).expect("a key"), item);
        }

        let count = |now| state.count(&Span::default(), now, &Budget::of_steps(100)).ok();
        assert_eq!(count(50), Some(Some(950)));
        assert_eq!(count(500), None);
    }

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
                state.map.insert(&Key::new(key.clone()).expect("a key"), item);
            }
            let span = Span::new(&start, &end);
            let inside = |key: &&String| **key >= start && (end.is_empty() || **key < end);
            let mut expected: Vec<&String> = keys.iter().filter(inside).collect();
            let found: Vec<String> = state.span(&span).map(|stored| stored.key.to_string()).collect();
            prop_assert_eq!(found.iter().collect::<Vec<_>>(), expected.clone());
            prop_assert!(found.is_empty() || !span.is_empty());
            expected.reverse();
            let found: Vec<String> = state.span(&span).rev().map(|stored| stored.key.to_string()).collect();
            prop_assert_eq!(found.iter().collect::<Vec<_>>(), expected);
        }
    }
}
