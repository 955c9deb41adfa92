//! The fuzz target for the log: segment headers, batches, records, and their recovery.

use std::path::Path;

use sagedb_protocol::fuzz::{AllocationGuard, Decoded, allowed, round_trip};
use sagedb_protocol::log::Entry;
use sagedb_types::ids::{LogId, NodeId, Vote};

use crate::store::wal::recovery::Recovery;
use crate::store::wal::segments::format::{
    BatchBuilder, HEADER_BYTES, SEGMENT_START, SegmentHeader, WalRecord,
};

#[derive(PartialEq, Debug, Default)]
struct DecodedLog {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    entries: Vec<Entry>,
}

/// Recovers a log of several segments. The input is one byte for the sync marker (0 for none), then
/// for each segment four bytes of length, the header without its zeros, and the batches.
///
/// # Panics
/// If the decoder breaks a rule.
pub fn wal(bytes: &[u8], watch: AllocationGuard<'_>) -> Option<Decoded> {
    let len = segments(bytes).iter().map(Vec::len).sum();
    round_trip(bytes, watch, allowed(len), decode, encode)
}

/// Splits the input into segment files, and pads each header to a whole page.
fn segments(bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut bytes = bytes.get(1..).unwrap_or_default();
    let mut segments = Vec::new();
    while let Some((len, rest)) = bytes.split_first_chunk() {
        let len = usize::try_from(u32::from_le_bytes(*len)).unwrap_or(usize::MAX).min(rest.len());
        let (segment, rest) = rest.split_at(len);

        let (header, batches) = segment.split_at(len.min(HEADER_BYTES));
        let mut file = header.to_vec();
        file.resize(SEGMENT_START, 0);
        file.extend_from_slice(batches);
        segments.push(file);
        bytes = rest;
    }
    segments
}

/// Recovers the log as `ReadLog` does. The first file has the number in its header as its name.
fn decode(bytes: &[u8]) -> Option<DecodedLog> {
    let synced = *bytes.first()?;
    let segments = segments(bytes);
    let mut recovery = Recovery::new(Path::new("wal"));
    recovery.view.set_cache_limit(usize::MAX);

    let first = segments.first().and_then(|segment| SegmentHeader::decode(segment).ok());
    for (number, segment) in (first.map_or(1, |header| header.number)..).zip(&segments) {
        recovery.segment(number, segment).ok()?;
    }
    let sync_marker = if synced > 0 { Some(u64::from(synced)) } else { None };
    recovery.finish(sync_marker).ok()?;

    let log = recovery.view;
    let entries = log.cached(log.span()).map(|(entry, _)| entry.clone()).collect();
    Some(DecodedLog { vote: log.vote, committed: log.committed, purged: log.purged(), entries })
}

/// Encodes the log as one batch.
fn encode(log: &DecodedLog) -> Vec<u8> {
    let mut records = vec![WalRecord::Committed(log.committed)];
    records.extend(log.vote.map(WalRecord::Vote));
    records.extend(log.purged.map(WalRecord::Purge));
    records.extend(log.entries.iter().map(WalRecord::Entry));
    [vec![1], segment(1, 1, &[&records])].concat()
}

/// Encodes one segment of the input. Its batches have sequence numbers from `first` on.
fn segment(number: u64, first: u64, batches: &[&[WalRecord<&Entry>]]) -> Vec<u8> {
    let header = SegmentHeader { number, node: NodeId(2), identity: 3 + number };
    let mut segment = header.encode()[..HEADER_BYTES].to_vec();

    for (sequence, records) in (first..).zip(batches) {
        let mut batch = BatchBuilder::default();
        let mut encoded = Vec::new();
        for record in *records {
            record.encode(&mut encoded);
        }
        batch.push(encoded.into());
        segment.extend(batch.seal(sequence, header.identity).concat());
    }

    let len = u32::try_from(segment.len()).expect("a small segment");
    [&len.to_le_bytes()[..], &segment].concat()
}

/// Valid logs, as a seed corpus.
#[cfg(test)]
pub(crate) fn wal_seeds() -> Vec<Vec<u8>> {
    use crate::store::wal::tests::{entry, id};

    let [a, b, c] = [1, 2, 3].map(|index| entry(1, index, 9));
    let [a, b, c] = [&a, &b, &c].map(WalRecord::Entry);
    let vote = WalRecord::Vote(Vote { term: 2, node: NodeId(2), committed: true });
    let cut = WalRecord::Truncate(Some(id(1, 1)));
    let purge = WalRecord::Purge(id(1, 1));
    let batches: &[&[WalRecord<&Entry>]] = &[&[vote, a, b], &[c], &[cut, b]];
    let segments = [segment(4, 7, batches), segment(5, 10, &[&[purge, c]])].concat();
    vec![
        encode(&DecodedLog::default()),
        [vec![0], segment(1, 1, batches)].concat(),
        [vec![9], segments].concat(),
    ]
}
