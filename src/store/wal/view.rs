//! The log as its callers see it: the vote, the commit position, and the newest entries in memory.
//!
//! A view changes as soon as a request is queued, before it is on disk. Recovery replays records
//! into the same type. The cache drops its oldest entries beyond a limit, but never an entry that
//! is not on disk yet. This file does no I/O.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use sagedb_protocol::log::Entry;
use sagedb_types::ids::{Index, LogId, Vote};

/// An entry in memory.
#[derive(Debug)]
struct CachedEntry {
    entry: Entry,
    /// The length of its encoding.
    bytes: usize,
    /// That encoding, until the entry is committed. The writer and the streams to followers share
    /// it, so it does not count toward the limit of the cache.
    encoding: Option<Bytes>,
    /// The request that appended it.
    request: u64,
}

impl CachedEntry {
    /// The cache cost of the entry, in bytes.
    fn memory(&self) -> usize {
        size_of::<Self>() + self.bytes + self.entry.keys() * KEY_OVERHEAD
    }
}

/// The cache cost of each key of an entry in addition to its encoding, in bytes. A key takes about
/// 160. It is charged more, because the cache only needs to cover recent writes, and small writes
/// would otherwise take more memory here than in the map.
const KEY_OVERHEAD: usize = 1024;

/// The content of a log.
#[derive(Debug, Default)]
pub struct LogView {
    /// The last vote.
    pub vote: Option<Vote>,
    /// The last commit position.
    pub committed: Option<LogId>,
    purged: Option<LogId>,
    /// The last entry, if `span` is not empty.
    last: Option<LogId>,
    /// The indexes of all entries.
    span: Range<Index>,
    /// The newest entries: `span` ends with them.
    cached: VecDeque<CachedEntry>,
    /// The cost of all cached entries, in bytes.
    bytes: usize,
    bytes_max: usize,
    /// Requests up to this one are on disk.
    written: u64,
}

impl LogView {
    /// Limits the entries in memory to about this many bytes.
    pub(super) fn set_cache_limit(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        self.evict();
    }

    /// The last entry that was purged.
    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// The last entry, purged or not.
    pub fn last(&self) -> Option<LogId> {
        if self.span.is_empty() { self.purged } else { self.last }
    }

    /// The indexes of all entries.
    pub fn span(&self) -> Range<Index> {
        self.span.clone()
    }

    /// The index of the first entry in memory, or the end of `span` if there is none.
    pub(super) fn cached_from(&self) -> Index {
        self.span.end - self.cached.len() as u64
    }

    /// The index of the next entry. `None` for a log without history, which may start anywhere.
    pub(super) fn next(&self) -> Option<Index> {
        if self.span.is_empty() {
            self.purged.map(|purged| purged.index + 1)
        } else {
            Some(self.span.end)
        }
    }

    /// Appends an entry whose encoding has this many bytes. An empty log may start anywhere, since
    /// recovery may begin in the middle of a log's life.
    ///
    /// # Panics
    /// If it leaves a hole after the existing entries.
    pub(super) fn append(&mut self, entry: Entry, bytes: usize, request: u64) {
        self.push(CachedEntry { entry, bytes, encoding: None, request });
    }

    /// As [`append`](Self::append), but keeps the encoding.
    pub(super) fn append_encoded(&mut self, entry: Entry, encoding: Bytes, request: u64) {
        self.push(CachedEntry { entry, bytes: encoding.len(), encoding: Some(encoding), request });
    }

    fn push(&mut self, cached: CachedEntry) {
        let entry = &cached.entry;
        let index = entry.id.index;
        if self.span.is_empty() {
            self.span = index..index;
        }
        assert!(index == self.span.end, "hole in log: {:?} then {}", self.last(), entry.id);

        self.span.end = index + 1;
        self.last = Some(entry.id);
        self.bytes += cached.memory();
        self.cached.push_back(cached);
        self.evict();
    }

    /// Sets the commit position, and frees the encodings of the entries up to it.
    pub(super) fn commit(&mut self, committed: Option<LogId>) {
        self.committed = committed;

        // Go backwards, and stop at the first entry without an encoding: older ones have none
        // either.
        let end = self.offset_of(index_after(committed)).unwrap_or(0).min(self.cached.len());
        for cached in self.cached.range_mut(..end).rev() {
            if cached.encoding.take().is_none() {
                break;
            }
        }
    }

    /// The encoding of an entry, if it is kept.
    pub(super) fn encoding_of(&self, id: &LogId) -> Option<Bytes> {
        let cached = self.cached.get(self.offset_of(id.index)?)?;
        if cached.entry.id == *id { cached.encoding.clone() } else { None }
    }

    /// The distance of an index from the first entry in memory.
    fn offset_of(&self, index: Index) -> Option<usize> {
        index.checked_sub(self.cached_from())?.try_into().ok()
    }

    /// Whether there is an entry after `last`.
    pub(super) fn has_after(&self, last: Option<LogId>) -> bool {
        !self.span.is_empty() && index_after(last) < self.span.end
    }

    /// Removes the entries after `last`.
    pub(super) fn truncate_after(&mut self, last: Option<LogId>) {
        if !self.has_after(last) {
            return;
        }

        self.span.end = index_after(last).max(self.span.start);
        self.last = last;
        while self.cached.back().is_some_and(|back| back.entry.id.index >= self.span.end) {
            self.forget(VecDeque::pop_back);
        }
    }

    /// Removes the entries up to and including `upto`.
    pub(super) fn purge(&mut self, upto: LogId) {
        if self.purged.is_some_and(|purged| upto.index <= purged.index) {
            return;
        }

        self.purged = Some(upto);
        let start = upto.index + 1;
        self.span.start = self.span.start.max(start);
        self.span.end = self.span.end.max(self.span.start);
        while self.cached.front().is_some_and(|front| front.entry.id.index < start) {
            self.forget(VecDeque::pop_front);
        }
    }

    /// Records that requests up to this one are on disk.
    pub(super) fn set_written(&mut self, request: u64) {
        self.written = request;
        self.evict();
    }

    /// The entries of `range` that are in memory, each with the length of its encoding.
    pub fn cached(&self, range: Range<Index>) -> impl Iterator<Item = (&Entry, usize)> {
        let from = usize::try_from(range.start.saturating_sub(self.cached_from()));
        let entries = self.cached.iter().skip(from.unwrap_or(usize::MAX));
        let entries = entries.map(|cached| (&cached.entry, cached.bytes));
        entries.take_while(move |(entry, _)| entry.id.index < range.end)
    }

    fn evict(&mut self) {
        self.shrink_cache(1);
    }

    /// Drops the oldest entries from the cache, down to its limit divided by `divisor`. Entries
    /// that are not on disk yet stay.
    pub(super) fn shrink_cache(&mut self, divisor: usize) {
        let written = self.written;
        while self.bytes > self.bytes_max / divisor
            && self.cached.front().is_some_and(|front| front.request <= written)
        {
            self.forget(VecDeque::pop_front);
        }
    }

    /// Drops the cached entry that `pop` takes from either end.
    fn forget(&mut self, pop: impl FnOnce(&mut VecDeque<CachedEntry>) -> Option<CachedEntry>) {
        if let Some(cached) = pop(&mut self.cached) {
            self.bytes -= cached.memory();
        }
    }
}

/// The index after `last`.
pub(super) fn index_after(last: Option<LogId>) -> Index {
    last.map_or(0, |last| last.index.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::wal::tests::{entry, id};

    fn filled(range: Range<Index>) -> LogView {
        let mut view = LogView::default();
        view.set_cache_limit(1 << 20);
        for index in range {
            view.append(entry(1, index, 0), 10, 0);
        }
        view
    }

    #[test]
    fn an_empty_log_ends_where_it_was_purged() {
        let mut view = filled(1..4);
        view.purge(id(1, 2));
        assert_eq!((view.last(), view.span()), (Some(id(1, 3)), 3..4));
        view.truncate_after(None);
        assert_eq!((view.last(), view.next()), (Some(id(1, 2)), Some(3)));
        view.purge(id(2, 20));
        assert_eq!((view.last(), view.next()), (Some(id(2, 20)), Some(21)));
    }

    #[test]
    fn an_encoding_is_kept_until_its_entry_is_committed() {
        let mut view = filled(0..2);
        for index in 2..6 {
            view.append_encoded(entry(1, index, 0), Bytes::from(index.to_string()), 0);
        }
        view.commit(Some(id(1, 3)));
        let kept: Vec<_> = (0..9).filter_map(|index| view.encoding_of(&id(1, index))).collect();
        assert_eq!(kept, ["4", "5"]);
        assert_eq!(view.encoding_of(&id(2, 4)), None, "another entry with the same index");
        view.commit(Some(id(1, 8)));
        assert_eq!(view.encoding_of(&id(1, 5)), None);
    }

    #[test]
    fn entries_stay_in_memory_until_they_are_on_disk() {
        let mut view = LogView::default();
        view.set_cache_limit(3 * (10 + size_of::<CachedEntry>() + KEY_OVERHEAD));
        for index in 0..10 {
            view.append(entry(1, index, 0), 10, index + 1);
        }
        assert_eq!(view.cached_from(), 0);
        view.set_written(4);
        assert_eq!(view.cached_from(), 4);
        view.set_written(10);
        assert_eq!(view.cached_from(), 7);
        let read: Vec<_> = view.cached(8..99).map(|(entry, _)| entry.id.index).collect();
        assert_eq!(read, [8, 9]);
        view.truncate_after(Some(id(1, 2)));
        assert_eq!((view.cached_from(), view.span(), view.bytes), (3, 0..3, 0));
    }
}
