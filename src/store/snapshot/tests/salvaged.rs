//! What is salvaged from a corrupt file.

use std::sync::Arc;

use keyspace::effect::EffectOp;
use sagedb_base::limits::SNAPSHOT_BLOCK_BYTES;
use sagedb_protocol::cross_shard::{Decided, Prepared, TxnId};
use sagedb_protocol::output::{Applied, Output};
use sagedb_types::ids::{GroupId, SessionId};
use sagedb_types::kv::write_id::SessionWriteId;

use super::bytes::sections;
use super::*;
use crate::store::dedup::Remembered;
use crate::store::open_txns::OpenTxn;
use crate::store::testing::next_effect;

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
    /// No block is corrupt. Without the header, only their content tells the records apart.
    #[test]
    fn keys_results_and_transactions_are_told_apart(state in states(), has_header: bool) {
        let file = encoded(&state);
        let file = flipped(&file, &[if has_header { file.len() - 1 } else { 20 }]);
        let salvaged = salvage(io::Cursor::new(&file), file.len() as u64).unwrap();
        prop_assert_eq!(&salvaged.map, &state.map);
        prop_assert_eq!(&salvaged.open_txns, &state.open_txns);
    }
}

#[test]
fn a_remembered_result_is_not_taken_for_a_decision() {
    let session = SessionId(10);
    let write = SessionWriteId { session, slot: 0, seq: 1 };

    let mut one_decision = State::default();
    let decided_write = SessionWriteId { session: SessionId(11), slot: 3, seq: 9 };
    let decided = Decided { groups: vec![GroupId(70), GroupId(80)], timeout_at: 3000 };
    one_decision.open_txns.restore(OpenTxn::Decided(decided_write, decided)).unwrap();

    // Read as a decision, the index is a length. So some of these end exactly where a record does.
    let bases = [small(), one_decision];
    for (base, index) in bases.iter().flat_map(|base| (0..200).map(move |index| (base, index))) {
        let mut state = base.clone();
        let applied = Applied { index, ts: 990, result: Ok(Output::Done) };
        state.dedup.restore(Remembered::Session { session, used_min: 29_000_000 }).unwrap();
        state.dedup.restore(Remembered::Slot { write, applied }).unwrap();
        let intact = encoded(&state);

        for (corrupt, offset) in [("end mark", intact.len() - 1), ("header", 20)] {
            let file = flipped(&intact, &[offset]);
            let salvaged = salvage(io::Cursor::new(&file), file.len() as u64).unwrap();
            assert_eq!(salvaged.open_txns, state.open_txns, "index {index}, corrupt {corrupt}");
        }
    }
}

/// A state whose keys, remembered results and transactions each take more than one block.
fn busy(session: SessionId) -> State {
    let mut state = state_at(4, 3, SNAPSHOT_BLOCK_BYTES / 3);
    let ts = 1_755_248_123_456;
    let write = |slot| SessionWriteId { session, slot, seq: 7 };

    state.dedup.restore(Remembered::Session { session, used_min: ts / 60_000 }).unwrap();
    for slot in 0..16_000 {
        let applied = Applied { index: 5 + u64::from(slot), ts, result: Ok(Output::Done) };
        state.dedup.restore(Remembered::Slot { write: write(slot), applied }).unwrap();
    }

    for slot in 0..5 {
        let value = Value::bytes(vec![0; SNAPSHOT_BLOCK_BYTES / 3]);
        let put = EffectOp::Put { value, expires: Expiry::NEVER };
        let effects = vec![next_effect(&state, &format!("locked{slot}"), put)];
        let prepared = Arc::new(Prepared { effects, read: [].into(), ts, timeout_at: ts });
        let txn = TxnId { decides: GroupId(8), write: write(slot) };
        state.open_txns.restore(OpenTxn::Prepared(txn, prepared)).unwrap();

        let decided = Decided { groups: vec![GroupId(8), GroupId(3)], timeout_at: ts };
        state.open_txns.restore(OpenTxn::Decided(write(slot), decided)).unwrap();
    }
    state
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn a_corrupt_block_invents_no_transaction_and_hides_no_loss(session: u64, has_header: bool) {
        let state = busy(SessionId(session));
        let written: Vec<OpenTxn> = state.open_txns.records().collect();
        let intact = encoded(&state);
        let starts = sections(&intact);
        let [_, blocks @ .., _end_mark, _] = &starts[..] else { panic!("no blocks") };

        let mut missing_by_block = Vec::new();
        for block in blocks {
            let offsets = if has_header { vec![block + 20] } else { vec![20, block + 20] };
            let file = flipped(&intact, &offsets);
            lost_keys(&state, &file);

            let salvaged = salvage(io::Cursor::new(&file), file.len() as u64).unwrap();
            prop_assert!(salvaged.open_txns.records().all(|txn| written.contains(&txn)));

            // Only the header says how many are missing.
            let missing = state.open_txns.count() - salvaged.open_txns.count();
            let reported = salvaged.lost.unwrap().txns;
            if has_header {
                prop_assert_eq!(reported, missing);
            } else {
                prop_assert!(reported > 0 || missing == 0);
            }
            missing_by_block.push(missing);
        }

        // Each transaction is lost with its own block, and with no other.
        prop_assert_eq!(missing_by_block.iter().sum::<u64>(), state.open_txns.count());
        prop_assert!(missing_by_block.iter().filter(|missing| **missing > 0).count() > 1);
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
