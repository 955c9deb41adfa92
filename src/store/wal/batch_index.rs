//! Where on disk each entry is.
//!
//! The index has one element for each batch with entries of the log. Later batches contain higher
//! indexes, so a binary search finds the batch, and the batch knows its entries.

use std::collections::VecDeque;

use sagedb_types::ids::Index;

/// The position of a batch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct BatchPosition {
    /// The number of its segment.
    pub(super) segment: u64,
    /// Its offset in the segment, in bytes.
    pub(super) offset: u64,
}

/// A batch and its first entry that is still in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct IndexedBatch {
    position: BatchPosition,
    first: Index,
}

/// The batches that contain the entries of a log.
#[derive(Debug, Default)]
pub(super) struct BatchIndex {
    batches: VecDeque<IndexedBatch>,
    /// The index after the last entry.
    end: Index,
}

impl BatchIndex {
    /// Adds the entries from `first` until `end`, in the newest batch. They replace the entry at
    /// `first` and all later ones.
    pub(super) fn append(&mut self, first: Index, end: Index, position: BatchPosition) {
        self.truncate(first);

        // A batch is indexed only once, with its first entry.
        if self.batches.back().is_none_or(|back| back.position < position) {
            self.batches.push_back(IndexedBatch { position, first });
        }
        self.end = end;
    }

    /// Removes the entries from `end` on.
    pub(super) fn truncate(&mut self, end: Index) {
        self.end = self.end.min(end);
        while self.batches.back().is_some_and(|back| back.first >= end) {
            self.batches.pop_back();
        }
    }

    /// Removes the entries before `start`.
    pub(super) fn purge(&mut self, start: Index) {
        if start >= self.end {
            self.batches.clear();
        }

        // The oldest batch has no entry left if its successor begins at or before `start`.
        while self.batches.get(1).is_some_and(|second| second.first <= start) {
            self.batches.pop_front();
        }
    }

    /// The oldest segment that contains an entry.
    pub(super) fn oldest_segment(&self) -> Option<u64> {
        self.batches.front().map(|front| front.position.segment)
    }

    /// The first entry in a later segment than `segment`, or the index after the last entry.
    pub(super) fn first_beyond(&self, segment: u64) -> Index {
        let until = self.batches.partition_point(|batch| batch.position.segment <= segment);
        self.batches.get(until).map_or(self.end, |batch| batch.first)
    }

    /// At most `batches_max` batches that contain the entries from `start` until `end`, each with
    /// the index after its last entry.
    pub(super) fn lookup(
        &self,
        start: Index,
        end: Index,
        batches_max: usize,
    ) -> Vec<(BatchPosition, Index)> {
        // The last batch that begins at or before `start` contains that entry.
        let from = self.batches.partition_point(|batch| batch.first <= start);
        let batches = self.batches.iter().skip(from.saturating_sub(1));

        // The entries of a batch end where those of the next batch begin.
        let ends = self.batches.iter().skip(from.max(1)).map(|next| next.first);
        let found = batches.zip(ends.chain([self.end]));

        let found = found.take_while(|(batch, _)| batch.first < end).take(batches_max);
        found.map(|(batch, until)| (batch.position, until.min(end))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(segment: u64, offset: u64) -> BatchPosition {
        BatchPosition { segment, offset }
    }

    #[test]
    fn a_batch_is_found_by_any_of_its_entries_until_they_are_removed() {
        let mut index = BatchIndex::default();
        index.append(1, 4, at(1, 0));
        index.append(4, 5, at(1, 80));
        index.append(5, 9, at(1, 80));
        index.append(9, 12, at(2, 0));
        assert_eq!(index.lookup(1, 2, 9), [(at(1, 0), 2)]);
        assert_eq!(index.lookup(3, 5, 9), [(at(1, 0), 4), (at(1, 80), 5)]);
        assert_eq!(index.lookup(8, 100, 9), [(at(1, 80), 9), (at(2, 0), 12)]);
        assert_eq!(index.lookup(1, 100, 2).len(), 2);
        assert_eq!([0, 1, 2, 3].map(|segment| index.first_beyond(segment)), [1, 9, 12, 12]);

        index.truncate(6);
        assert_eq!(index.lookup(0, 100, 9), [(at(1, 0), 4), (at(1, 80), 6)]);
        index.append(2, 3, at(2, 160));
        assert_eq!(index.lookup(0, 100, 9), [(at(1, 0), 2), (at(2, 160), 3)]);
        index.truncate(0);
        assert_eq!(index.lookup(0, 100, 9), []);
    }
}
