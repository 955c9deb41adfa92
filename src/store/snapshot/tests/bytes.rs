//! Corrupt files: they are read as they were written, or not at all.

use keyspace::chunk::{Chunk, Chunks};
use keyspace::collections::{List, ListMutation, Mutation};
use sagedb_base::limits::{COUNTER_MAX, SNAPSHOT_BLOCK_BYTES, VERSION_MAX};

use super::write::SectionWriter;
use super::*;

proptest! {
    #[test]
    fn a_state_comes_back_as_it_was_written(state in states()) {
        let read = decoded(&encoded(&state)).unwrap();
        prop_assert_eq!(&read, &state);
        prop_assert_eq!(read.hash(), state.hash());
    }
}

#[test]
fn a_value_longer_than_a_block_comes_back() {
    let mut state = state_at(3, 10, 1000);
    put(&mut state, "large", vec![5; 3 * SNAPSHOT_BLOCK_BYTES]);
    put(&mut state, "zzz", vec![]);
    assert_eq!(decoded(&encoded(&state)).unwrap(), state);
}

#[test]
fn every_single_flipped_bit_is_detected() {
    let file = encoded(&small());
    assert_eq!(decoded(&file).unwrap(), small());
    for (at, bit) in (0..file.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
        let mut corrupt = file.clone();
        corrupt[at] ^= 1 << bit;
        assert!(decoded(&corrupt).is_err(), "bit {bit} of byte {at}");
    }
}

#[test]
fn a_file_of_another_length_is_detected() {
    let mut file = encoded(&small());
    for len in 0..file.len() {
        assert!(decoded(&file[..len]).is_err(), "{len} of {} bytes", file.len());
        // The file system may report a length whose bytes were never written.
        let read = read_state(&file[..len], file.len() as u64);
        assert!(read.is_err(), "{len} bytes");
    }
    file.push(0);
    assert!(decoded(&file).unwrap_err().to_string().contains("goes on after its end"));
}

/// The offsets of all sections, and the end of the file.
pub(super) fn sections(file: &[u8]) -> Vec<usize> {
    let len = |at: usize| u32::from_le_bytes(file[at..at + 4].try_into().unwrap()) as usize;
    let mut starts = vec![0, 16 + len(12) + 4];
    while let Some(&at) = starts.last().filter(|&&at| at < file.len()) {
        starts.push(at + 8 + len(at + 4) + 4);
    }
    starts
}

#[test]
fn a_missing_repeated_or_moved_block_is_detected() {
    let state = state_at(4, 12, SNAPSHOT_BLOCK_BYTES / 3);
    let file = encoded(&state);
    assert_eq!(decoded(&file).unwrap(), state);
    let starts = sections(&file);
    let parts: Vec<_> = starts.windows(2).map(|ends| &file[ends[0]..ends[1]]).collect();
    assert!(parts.len() > 5, "a header, several blocks and an end mark");
    for at in 1..parts.len() - 1 {
        let mut missing = parts.clone();
        missing.remove(at);
        let mut repeated = parts.clone();
        repeated.insert(at, parts[at]);
        let mut moved = parts.clone();
        moved.swap(at, at % (parts.len() - 2) + 1);
        for corrupt in [missing, repeated, moved] {
            assert!(decoded(&corrupt.concat()).is_err(), "block {at}");
        }
    }
}

/// Writes a file with correct checksums over any content. Returns why it is refused.
fn forged(
    header: &[u8],
    write: impl FnOnce(&mut SectionWriter<&mut Vec<u8>>) -> io::Result<()>,
) -> Result<State, ReadError> {
    let mut file = Vec::new();
    let mut sections = SectionWriter::new(&mut file);
    sections.section(&[header]).and_then(|()| write(&mut sections)).unwrap();
    sections.finish().unwrap();
    decoded(&file)
}

fn header_of_two_keys() -> Header {
    let mut state = State::default();
    put(&mut state, "a", vec![1]);
    put(&mut state, "b", vec![1]);
    Header::of(&state)
}

#[test]
fn records_that_can_not_be_are_refused() {
    let read = |records: &[(&[u8], u64)]| {
        forged(&header_of_two_keys().encode(), |file| {
            let mut records = records.iter();
            records.try_for_each(|(key, version)| {
                // As a key is encoded, but it may be invalid.
                let key = ::bytes::Bytes::copy_from_slice(key);
                file.record(&(key, Chunk::Put(Item { version: *version, ..item(vec![1]) })))
            })
        })
    };
    assert_eq!(read(&[(b"a", 1), (b"b", 1)]).unwrap().keys(), 2);
    for (records, why) in [
        (&[(&b"b"[..], 1), (b"a", 1)][..], "out of order"),
        (&[(b"a", 1), (b"a", 1)], "out of order"),
        (&[(b"", 1), (b"b", 1)], "malformed"),
        (&[(b"\xff", 1), (b"b", 1)], "malformed"),
        (&[(b"a", 1), (b"b", VERSION_MAX + 1)], "too high"),
        (&[(b"a", 1)], "its header says"),
        (&[(b"a", 1), (b"b", 1), (b"c", 1)], ""),
    ] {
        let refused = read(records).unwrap_err().to_string();
        assert!(refused.contains(why), "{records:?}: {refused}");
    }
}

/// The checksums are valid, as after a bug in the writer.
#[test]
fn a_collection_with_a_missing_repeated_or_truncated_chunk_is_refused() {
    let key = Key::new("jobs").unwrap();
    let list = List::from_iter(vec![&[7; 1000][..]; 500]);
    let item = Item { value: Value::collection(list.into()), ..item(vec![]) };
    let state = State::of_items([(key.clone(), item.clone())]);
    let read = |chunks: &[Chunk]| {
        let mut records = chunks.iter().map(|chunk| (&key, chunk));
        forged(&Header::of(&state).encode(), |file| {
            records.try_for_each(|record| file.record(&record))
        })
    };
    let chunks: Vec<_> = Chunks::new(None, Some(item)).collect();
    assert!(chunks.len() > 4 && read(&chunks).unwrap() == state);
    for at in 0..chunks.len() {
        assert!(read(&[&chunks[..at], &chunks[at + 1..]].concat()).is_err(), "without {at}");
        assert!(read(&[&chunks[..=at], &chunks[at..]].concat()).is_err(), "{at} twice");
        let mut truncated = chunks.clone();
        if let Chunk::Mutate(mutations) = &mut truncated[at]
            && let [Mutation::List(ListMutation::Push(_, elements))] = &mut mutations[..]
        {
            elements.pop();
            assert!(read(&truncated).is_err(), "{at} truncated");
        }
    }
}

#[test]
fn lengths_are_checked_before_memory_is_reserved() {
    let header = Header::of(&State::default()).encode();
    let refused = |header: &[u8], section: &[u8]| {
        forged(header, |file| file.section(&[section])).unwrap_err().to_string()
    };
    for (len, why) in [(u32::MAX, "too long"), (1 << 20, "are left")] {
        let mut header = header.clone();
        header[12..16].copy_from_slice(&len.to_le_bytes());
        let refused = refused(&header, &[]);
        assert!(refused.contains(why), "a header of {len} bytes: {refused}");
    }
    for (raw, packed, why) in [
        (u32::MAX, 4, "too long"),
        (1 << 26, u32::MAX, "are left"),
        (1 << 26, 4, "can't be compressed"),
        (3, 4, "decompress"),
    ] {
        let head = [raw, packed].map(u32::to_le_bytes).concat();
        let refused = refused(&header, &[&head[..], b"abcd"].concat());
        assert!(refused.contains(why), "{raw} bytes in {packed}: {refused}");
    }
    let impossible = Header { last: Some(log_id(1, COUNTER_MAX + 1)), ..header_of_two_keys() };
    let refused = refused(&impossible.encode(), &[]);
    assert!(refused.starts_with("its header is "), "an index that no log reaches: {refused}");
}

#[test]
fn a_file_of_another_version_is_not_called_corrupt() {
    let mut header = Header::of(&State::default()).encode();
    header[8] = 4;
    let refused = forged(&header, |_| Ok(())).unwrap_err();
    assert!(matches!(&refused, ReadError::Unsupported(why) if why.contains("format version 4")));
    let refused = SnapshotError::read(Path::new("file"), refused).to_string();
    assert!(refused.contains("start the version that wrote the data"), "{refused}");
}
