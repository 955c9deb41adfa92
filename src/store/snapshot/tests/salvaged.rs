//! What is salvaged from a corrupt file.

use sagedb_base::limits::SNAPSHOT_BLOCK_BYTES;
use sagedb_protocol::output::{Applied, Output};
use sagedb_types::ids::SessionId;
use sagedb_types::kv::write_id::SessionWriteId;

use super::bytes::sections;
use super::*;
use crate::store::dedup::Remembered;

/// Salvages a file of `state`. Each key must be right or lost. Returns the names of the lost ones.
fn lost_keys(state: &State, file: &[u8]) -> Vec<String> {
    let salvaged = salvage(io::Cursor::new(file), file.len() as u64).unwrap();
    for (key, item) in salvaged.map.items() {
        assert!(state.map.get(&key) == Some(item), "{key} is wrong");
    }

    let lost = salvaged.lost.as_ref().unwrap();
    let missing: Vec<Key> =
        state.map.keys().filter(|key| salvaged.map.get(key).is_none()).collect();
    assert!(missing.iter().all(|key| lost.contains(key)), "{missing:?}: {lost:?}");
    assert!(lost.count.is_none_or(|count| count == missing.len() as u64), "{lost:?}");
    missing.iter().map(|key| key.as_str().to_owned()).collect()
}

fn flipped(file: &[u8], offsets: &[usize]) -> Vec<u8> {
    let mut file = file.to_vec();
    for at in offsets {
        file[*at] ^= 4;
    }
    file
}

proptest! {
    /// The end mark is corrupt, so nothing is lost.
    #[test]
    fn keys_results_and_transactions_are_told_apart(state in states()) {
        let file = encoded(&state);
        let file = flipped(&file, &[file.len() - 1]);
        let salvaged = salvage(io::Cursor::new(&file), file.len() as u64).unwrap();
        prop_assert_eq!(&salvaged.map, &state.map);
        prop_assert_eq!(&salvaged.open_txns, &state.open_txns);
    }
}

#[test]
fn a_remembered_result_is_not_taken_for_a_decision() {
    let session = SessionId(10);
    let write = SessionWriteId { session, slot: 0, seq: 1 };

    // Read as a decision, the index is a length. So some of these end exactly where a record does.
    for index in 1..200 {
        let mut state = small();
        let applied = Applied { index, ts: 990, result: Ok(Output::Done) };
        state.dedup.restore(Remembered::Session { session, used_min: 0 }).unwrap();
        state.dedup.restore(Remembered::Slot { write, applied }).unwrap();
        let intact = encoded(&state);

        for (corrupt, offset) in [("end mark", intact.len() - 1), ("header", 20)] {
            let file = flipped(&intact, &[offset]);
            let salvaged = salvage(io::Cursor::new(&file), file.len() as u64).unwrap();
            assert_eq!(salvaged.open_txns, state.open_txns, "index {index}, corrupt {corrupt}");
        }
    }
}

#[test]
fn a_flipped_bit_costs_at_most_the_keys_of_its_block() {
    // One key in each block.
    let state = state_at(4, 4, SNAPSHOT_BLOCK_BYTES / 2);
    let file = encoded(&state);
    let [_, first, second, third, fourth, end_mark, _] = sections(&file)[..] else { panic!() };

    for (offsets, lost) in [
        // The header: its magic number, its length, a field and its checksum.
        (&[0][..], &[][..]),
        (&[12], &[]),
        (&[20], &[]),
        (&[first - 1], &[]),
        // A block: both lengths, the payload and the checksum.
        (&[second], &["key000001"]),
        (&[second + 4], &["key000001"]),
        (&[second + 7], &["key000001"]),
        (&[second + 100], &["key000001"]),
        (&[third - 1], &[]),
        (&[end_mark], &[]),
        (&[end_mark + 4], &[]),
        (&[20, first + 100], &["key000000"]),
        (&[first + 100, third + 100], &["key000000", "key000002"]),
        (&[third + 100, fourth + 100], &["key000002", "key000003"]),
    ] {
        assert_eq!(lost_keys(&state, &flipped(&file, offsets)), lost, "{offsets:?}");
    }

    assert_eq!(lost_keys(&state, &file[..fourth]), ["key000003"]);
    assert_eq!(lost_keys(&state, &file[..fourth + 100]), ["key000003"]);
    assert_eq!(lost_keys(&state, &[]).len(), 4);
}

#[test]
fn a_snapshot_in_a_value_is_not_taken_for_blocks() {
    let mut inner = State::default();
    put(&mut inner, "b", b"never stored".to_vec());
    let inner = encoded(&inner);
    let state = State::of_items([(Key::new("c").unwrap(), item(vec![1]))]);
    let intact = encoded(&state);

    // LZ4 stores what it can't compress verbatim. The length of this block is corrupt.
    let (header, blocks) = intact.split_at(sections(&intact)[1]);
    let checksum = &header[header.len() - 4..];
    let file = [header, &[0xff; 8], &inner, checksum, blocks].concat();
    assert_eq!(lost_keys(&state, &file), [""; 0]);
}
