//! The fuzz target for snapshot files.

use sagedb_protocol::fuzz::{AllocationGuard, Decoded, allowed, round_trip};

use crate::store::snapshot::{read, write};
use crate::store::state::State;

/// The memory that a byte of input may take: LZ4 can make 255 bytes of one, and a small record
/// takes more in the map than in the file.
const PER_BYTE: usize = 4096;

/// Reads a whole file.
///
/// # Panics
/// If the decoder breaks a rule.
pub fn snapshot(bytes: &[u8], watch: AllocationGuard<'_>) -> Option<Decoded> {
    let limit = allowed(bytes.len()) + PER_BYTE * bytes.len();
    let decode = |bytes: &[u8]| read::read_state(bytes, bytes.len() as u64).ok();
    round_trip(bytes, watch, limit, decode, encode)
}

fn encode(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    write::write_state(state, &mut bytes).expect("a vector takes everything");
    bytes
}

/// Snapshots after random histories, as a seed corpus.
#[cfg(test)]
pub(crate) fn snapshot_seeds() -> Vec<Vec<u8>> {
    use proptest::strategy::{Strategy, ValueTree};
    use sagedb_protocol::moves::Moves;

    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut states: Vec<State> = (0..4)
        .map(|_| super::tests::states().new_tree(&mut runner).expect("a state").current())
        .collect();
    states[0].moves = Some(Moves { last_ended_move: 3, ..Moves::default() }.into());
    states.iter().map(encode).collect()
}
