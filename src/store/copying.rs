//! Reads the keys of a range move from the source group's state: first a full pass over the moved
//! ranges, then the changes since. Each part of the copy fits into one log entry. A newer state may
//! replace the current one at any time, which frees overwritten values.
//!
//! Two states of a group share their unchanged structure, so a diff takes time proportional to the
//! number of changes. The same is true within a large collection: it is sent in
//! [chunks](keyspace::chunk), and after that only its changes are sent.

use std::collections::{BTreeMap, VecDeque};
use std::iter::Peekable;
use std::ops::Bound;

use imbl::ordset::DiffItem;
use keyspace::chunk::{Chunk, Chunks};
use sagedb_base::knobs;
use sagedb_base::limits::{LOOKED_KEYS_MAX, MOVED_ITEMS_MAX};
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::moves::{Copied, LastPart, Ranges};
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::Index;
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::ring::ranges::contains;

use crate::store::dedup::record::KeyRecord;
use crate::store::map::key_of;
use crate::store::state::State;

/// Reads the keys of some ranges from successive states of a group.
#[derive(Clone, Debug)]
pub(crate) struct Copying {
    ranges: Ranges,
    /// The state that is being read.
    state: State,
    /// Where the first pass over all keys continues; `None` once it is complete.
    first_pass: Option<Bound<Key>>,
    /// The most items in a part of the first pass. Tests lower it.
    first_pass_items: usize,
    /// Keys that have changed since they were returned. They follow after the first pass.
    changed: BTreeMap<Key, ChangedKey>,
    /// The key whose chunks are being returned.
    current: Option<(Key, Peekable<Chunks>)>,
    /// The writes with idempotency keys that the target has yet to get.
    named: VecDeque<KeyRecord>,
    /// The entry that has handed the ranges over. No newer state follows then.
    handed_over: Option<Index>,
}

#[derive(Clone, Debug)]
struct ChangedKey {
    /// The large collection that the target has at this key.
    returned: Option<Item>,
    /// The chunks that transform that collection into the item in the current state.
    chunks: Chunks,
}

impl Copying {
    /// Begins with `state`.
    pub(crate) fn new(state: State, ranges: Ranges) -> Self {
        let named = state.dedup.named().iter().filter(|record| record.decode().concerns(&ranges));
        let named = named.cloned().collect();
        Self {
            ranges,
            state,
            first_pass: Some(Bound::Unbounded),
            first_pass_items: MOVED_ITEMS_MAX,
            changed: BTreeMap::new(),
            current: None,
            named,
            handed_over: None,
        }
    }

    /// Continues with a newer state. After entry `handed_over` the ranges can't change any more.
    pub(crate) fn continue_with(&mut self, state: State, handed_over: Option<Index>) {
        // Collect the changes of keys that the first pass has already visited. The first pass will
        // read the other keys from the new state anyway.
        let is_reached = |key: &Key| match &self.first_pass {
            None => true,
            Some(Bound::Excluded(last)) => key <= last,
            Some(Bound::Unbounded | Bound::Included(_)) => false,
        };
        let is_moved =
            |key: &Key| is_reached(key) && contains(&self.ranges.0, self.state.token(key));
        let changed = state.map.changed_since(&self.state.map, is_moved);
        let mut items = BTreeMap::new();
        for key in changed {
            let item = state.map.get(&key);
            items.insert(key, item);
        }
        if planted::bug(Bug::LostChange) {
            items.pop_last();
        }

        if handed_over.is_some() {
            // The target's clock may be behind, so a value that has expired here could come back
            // there. The target gets it as expired, removes it, and reports that to watchers.
            for key in state.map.expired(state.clock).filter(is_moved) {
                let item = state.map.get(&key).map(|item| Item { expires: Some(0).into(), ..item });
                items.insert(key, item);
            }
        }

        // Encode each change against what the target has. If an earlier change of the key is still
        // queued, the target has the item from before that change.
        for (key, item) in items {
            let returned = match self.changed.remove(&key) {
                Some(earlier) => earlier.returned,
                None => {
                    self.state.map.get_large(&key).filter(|item| Chunks::can_patch(item)).cloned()
                }
            };
            let chunks = Chunks::new(returned.as_ref(), item);
            self.changed.insert(key, ChangedKey { returned, chunks });
        }

        // Idempotency keys move, too, so that the target recognizes a retry.
        let named = self.state.dedup.named().diff(state.dedup.named());
        let named = named.filter_map(|change| match change {
            DiffItem::Add(record) => Some(record),
            // The target expires old idempotency keys by itself.
            DiffItem::Remove(..) => None,
        });
        self.named.extend(named.filter(|record| record.decode().concerns(&self.ranges)).cloned());

        self.state = state;
        self.handed_over = handed_over;
    }

    /// Whether the ranges were handed over. Then no newer state may follow.
    pub(crate) fn is_handed_over(&self) -> bool {
        self.handed_over.is_some()
    }

    /// Whether the first pass has keys left to visit.
    pub(crate) fn is_first_pass(&self) -> bool {
        self.first_pass.is_some()
    }

    /// Whether everything in the current state was returned.
    pub(crate) fn is_complete(&self) -> bool {
        self.first_pass.is_none()
            && self.current.is_none()
            && self.changed.is_empty()
            && self.named.is_empty()
    }

    /// Whether the changes fit into this many parts, or nearly so.
    pub(crate) fn fits(&self, parts: usize) -> bool {
        let changes = self.changed.values().flat_map(|change| change.chunks.clone());
        // A larger chunk fills a part alone.
        let chunks = changes.map(|chunk| chunk.bytes().min(knobs::MOVED_BYTES_MAX.get()) as u64);

        // Stop at the limit, so that a large backlog is not encoded just to measure it.
        let mut total = 0;
        let is_small =
            chunks.chain(self.named.iter().map(|record| record.decode().bytes())).all(|bytes| {
                total += bytes;
                total <= (parts * knobs::MOVED_BYTES_MAX.get()) as u64
            });

        let count = self.changed.len().max(self.named.len());
        self.first_pass.is_none() && count <= parts * MOVED_ITEMS_MAX && is_small
    }

    /// The next part, at the group's time `clock`. It may be empty while the first pass goes on,
    /// because each call visits a limited number of keys.
    pub(crate) fn next_part(&mut self, clock: TimestampMs) -> Copied {
        let mut copied = Copied { clock, handed_over: self.handed_over, ..Copied::default() };
        let mut bytes = 0;
        let mut visits_left = LOOKED_KEYS_MAX;
        let chunks_max = if self.is_first_pass() { self.first_pass_items } else { MOVED_ITEMS_MAX };

        let map = self.state.map.clone();
        let last =
            if let Some(Bound::Excluded(last)) = &self.first_pass { Some(last) } else { None };
        let mut unvisited = map.texts_after(last);

        // Fill the part with chunks. The first chunk is taken whatever its size.
        while let Some((key, mut chunks)) =
            self.current.take().or_else(|| self.next_key(&mut unvisited, &mut visits_left))
        {
            let size = |chunk: &Chunk| (key.as_bytes().len() + chunk.bytes()) as u64;
            while let Some(chunk) = chunks.next_if(|chunk| {
                let fits = bytes + size(chunk) <= knobs::MOVED_BYTES_MAX.get() as u64
                    && copied.chunks.len() < chunks_max;
                fits || copied.chunks.is_empty()
            }) {
                bytes += size(&chunk);
                copied.chunks.push((key.clone(), chunk));
            }

            // If the part is full, the next part continues with the same key.
            if chunks.peek().is_some() {
                self.current = Some((key, chunks));
                break;
            }
        }

        // Idempotency keys take the remaining space. A very large value leaves none.
        while copied.named.len() < MOVED_ITEMS_MAX
            && bytes <= knobs::MOVED_BYTES_MAX.get() as u64
            && let Some(named) = self.named.pop_front()
        {
            let named = named.decode();
            bytes += named.bytes();
            copied.named.push(named);
        }

        if self.handed_over.is_some() && self.is_complete() {
            let version_floor = self.state.highest_floor();
            copied.last = Some(LastPart { version_floor, keys_since: self.state.keys_since() });
        }
        copied
    }

    /// The next key of the first pass or, once that is complete, the next changed key. The first
    /// pass takes at most `visits_left` keys from `unvisited`.
    fn next_key<'a>(
        &mut self,
        unvisited: &mut impl Iterator<Item = &'a str>,
        visits_left: &mut usize,
    ) -> Option<(Key, Peekable<Chunks>)> {
        if self.first_pass.is_some() {
            let partitioner = self.state.partitioner();
            for text in unvisited {
                *visits_left = visits_left.checked_sub(1)?;
                let is_moved = contains(&self.ranges.0, partitioner.token_of_text(text));
                if is_moved || *visits_left == 0 {
                    let key = key_of(text);
                    self.first_pass = Some(Bound::Excluded(key.clone()));
                    let item = is_moved.then(|| self.state.map.get(&key))?;
                    return Some((key, Chunks::new(None, item).peekable()));
                }
            }
            self.first_pass = None;
        }

        self.changed.pop_first().map(|(key, change)| (key, change.chunks.peekable()))
    }
}

#[cfg(test)]
mod tests {
    use keyspace::collections::ListMutation;
    use keyspace::collections::list::End;
    use keyspace::effect::EffectOp;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use sagedb_types::ring::hash::{HashRange, Token};

    use super::*;
    use crate::store::testing::{apply_action, commit, next_effect, write};

    fn begin(state: &State) -> Copying {
        let everything = HashRange { after: Token(0), upto: Token(0) };
        Copying::new(state.clone(), Ranges(vec![everything]))
    }

    /// Pushes elements of 10 kB, and pops others.
    fn churn(state: &mut State, key: &str, pushed: usize, popped: usize) {
        let element = state.next_index().to_le_bytes().repeat(1250);
        let push = ListMutation::Push(End::Right, vec![element[..].into(); pushed]);
        for mutation in [push, ListMutation::pop(End::Left, popped)] {
            let effect = next_effect(state, key, EffectOp::Mutate(mutation.into()));
            apply_action(state, 1, commit(vec![effect]));
        }
    }

    /// Applies the next part, and returns its size.
    fn take(copying: &mut Copying, target: &mut BTreeMap<Key, Item>) -> usize {
        let chunks = copying.next_part(1).chunks;
        for (key, chunk) in &chunks {
            let item = chunk.apply(target.remove(key)).expect("the chunks fit");
            target.extend(item.map(|item| (key.clone(), item)));
        }
        chunks.iter().map(|(_, chunk)| chunk.bytes()).sum()
    }

    proptest! {
        #[test]
        fn the_target_gets_every_change_whenever_a_newer_state_follows(
            keys in vec("[a-c]{1,2}", 0..12),
            steps in vec(("[a-c]{1,2}", 0..6_u8, [0..40_usize, 0..20], any::<bool>()), 0..40),
        ) {
            let mut state = State::default();
            let mut target = BTreeMap::new();
            for key in &keys {
                write(&mut state, key, Some("v"));
            }
            churn(&mut state, "bz", 60, 0);
            let mut copying = begin(&state);
            copying.first_pass_items = 1;
            for (key, change, [pushed, popped], follows) in steps {
                match change {
                    0 => write(&mut state, &key, None),
                    1 => write(&mut state, &key, Some("w")),
                    2 => churn(&mut state, &key, pushed, popped),
                    3 => churn(&mut state, "bz", pushed, popped),
                    _ => prop_assert!(take(&mut copying, &mut target) <= knobs::MOVED_BYTES_MAX.get()),
                }
                if follows {
                    copying.continue_with(state.clone(), None);
                }
            }
            copying.continue_with(state.clone(), None);
            while !copying.is_complete() {
                take(&mut copying, &mut target);
            }
            prop_assert!(target.into_iter().eq(state.map.items()), "the target has other keys");
        }
    }

    #[test]
    fn only_the_changes_of_a_busy_list_are_sent_again() {
        let mut state = State::default();
        let mut target = BTreeMap::new();
        churn(&mut state, "jobs", 1000, 0);
        let mut copying = begin(&state);
        while !copying.is_complete() {
            take(&mut copying, &mut target);
            churn(&mut state, "jobs", 0, 5);
        }
        churn(&mut state, "jobs", 3, 0);
        copying.continue_with(state.clone(), None);
        assert!(copying.fits(1));
        assert!(take(&mut copying, &mut target) < 31_000 && copying.is_complete());
        assert!(target.into_iter().eq(state.map.items()));
    }
}
