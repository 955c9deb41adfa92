//! The entries of a log that can be read, also after its corruption.
//!
//! Recovery stops at the first corrupt batch. Each later batch still has its own checksum and
//! sequence number, so the readable entries form *runs* of consecutive indexes:
//!
//! ```text
//! batches   [entries 10 to 12] [corrupt] [entries 15 to 20] [corrupt] [entries 21 to 30]
//! runs       10 to 12                     15 to 30
//! ```
//!
//! The second corrupt batch had no entry, but perhaps a vote. So a replica that has peers must
//! never continue with a run: it could vote twice in a term.

use std::ops::Range;

use sagedb_base::metadata::ClusterMetadata;
use sagedb_protocol::command::Action;
use sagedb_protocol::log::{Entry, Payload};
use sagedb_types::ids::{Index, LogId};

use crate::store::wal::batch_index::BatchPosition;
use crate::store::wal::dump::{SegmentPiece, SegmentPieces};
use crate::store::wal::recovery::Recovery;
use crate::store::wal::segments::format::WalRecord;
use crate::store::wal::view::index_after;

/// The readable entries of a log.
#[derive(Debug, Default)]
pub struct Readable {
    /// The runs, in ascending order, without purged entries.
    pub runs: Vec<Range<Index>>,
    /// Whether no batch is lost after the last readable entry. Otherwise, the log may have had more
    /// entries.
    pub has_end: bool,
    /// The newest users in the entries after the corruption.
    pub users: ClusterMetadata,
    /// The last readable entry.
    pub last: Option<LogId>,
    /// The number of batches that are lost since that entry.
    lost_batches: u64,
    /// The sequence number of the next batch.
    next_sequence: u64,
}

impl Readable {
    /// The entries that recovery has replayed so far. The end counts as lost.
    pub(super) fn of(recovery: &Recovery) -> Self {
        let span = recovery.view.span();
        Self {
            runs: if span.is_empty() { Vec::new() } else { vec![span] },
            last: recovery.view.last(),
            next_sequence: recovery.end.map_or(1, |end| end.sequence),
            ..Self::default()
        }
    }

    /// Adds the intact batches of segment `number` that recovery has not replayed. `recovery` gets
    /// their positions, and the newest vote, commit position, purge and membership.
    pub(super) fn add_segment(&mut self, recovery: &mut Recovery, number: u64, bytes: &[u8]) {
        for piece in SegmentPieces::new(bytes) {
            match piece {
                SegmentPiece::Header { node, .. } => {
                    if *recovery.node.get_or_insert(node) != node {
                        self.has_end = false;
                        return;
                    }
                }
                SegmentPiece::Batch { offset, sequence, records, .. } => {
                    if sequence < self.next_sequence {
                        continue;
                    }
                    self.has_end &= sequence == self.next_sequence;
                    self.lost_batches += sequence - self.next_sequence;
                    self.next_sequence = sequence.saturating_add(1);

                    for record in records {
                        self.add_record(
                            recovery,
                            record,
                            BatchPosition { segment: number, offset },
                        );
                    }
                }
                SegmentPiece::Unreadable { offset: 0, .. } => self.has_end = false,
                // As in recovery, only a later batch or the sync marker proves that it is not torn.
                SegmentPiece::Unreadable { .. } => {}
            }
        }
    }

    /// Compares the end with the sync marker, after the last segment.
    pub(super) fn finish(&mut self, synced: Option<u64>) {
        self.has_end &= synced.is_none_or(|synced| synced < self.next_sequence);
    }

    fn add_record(&mut self, recovery: &mut Recovery, record: WalRecord, position: BatchPosition) {
        match record {
            WalRecord::Entry(entry) => {
                // The record that has truncated the log before this entry may be lost.
                let index = entry.id.index;
                self.retain(0..index);

                // A truncation is synced before the entries that replace the old ones. So two lost
                // batches can hide that another leader has overwritten the end of the run.
                let leader = |id: LogId| (id.term, id.leader);
                let follows =
                    self.lost_batches < 2 || self.last.map(leader) == Some(leader(entry.id));
                match self.runs.last_mut() {
                    Some(run) if run.end == index && follows => run.end += 1,
                    Some(_) | None => self.runs.push(index..index + 1),
                }
                self.has_end = true;
                self.last = Some(entry.id);
                self.lost_batches = 0;

                self.note_users(&entry);
                recovery.note_membership(&entry);
                recovery.index.append(index, index + 1, position);
            }
            WalRecord::Vote(vote) => recovery.view.vote = Some(vote),
            WalRecord::Committed(committed) => recovery.view.committed = committed,
            WalRecord::Truncate(last) => {
                self.retain(0..index_after(last));
                self.last = last;
            }
            WalRecord::Purge(upto) => {
                self.retain(upto.index + 1..Index::MAX);
                recovery.view.purge(upto);
            }
        }
    }

    /// Removes all entries outside of `kept` from the runs.
    fn retain(&mut self, kept: Range<Index>) {
        for run in &mut self.runs {
            *run = run.start.max(kept.start)..run.end.min(kept.end);
        }
        self.runs.retain(|run| !run.is_empty());
    }

    /// As in `store::apply`, the first change of each version wins.
    fn note_users(&mut self, entry: &Entry) {
        let Payload::Batch(batch) = &entry.payload else { return };
        for command in &batch.commands {
            if let Action::ChangeUsers(users) | Action::CopyUsers(users) = &command.action
                && users.version > self.users.version
            {
                self.users.clone_from(users);
            }
        }
    }
}
