//! Detects whether an absent key may have been created and deleted in the meantime (ABA problem).

use std::sync::Arc;

use sagedb_types::item::Version;
use sagedb_types::key::Key;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// The number of hash buckets that the keys are divided into.
const BUCKETS: usize = 1024;

/// For each bucket of keys, the [version floor](crate::store::state::State::version_floor) at the
/// last deletion in it. Creating and deleting a key raises its bucket's floor. A clone takes O(1).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Floors(Arc<Vec<Version>>);

impl Floors {
    /// The floor of this key's bucket. It rises if the key is created and deleted, and seldom
    /// otherwise.
    pub fn of(&self, key: &Key) -> Version {
        self.0.get(bucket(key)).copied().unwrap_or(0)
    }

    /// Records that a key was deleted.
    pub(in crate::store) fn note(&mut self, key: &Key, version_floor: Version) {
        let floors = Arc::make_mut(&mut self.0);
        floors.resize(BUCKETS, 0);
        floors[bucket(key)] = version_floor;
    }

    /// Records that any key may have been deleted.
    pub(in crate::store) fn note_all(&mut self, version_floor: Version) {
        self.0 = Arc::new(vec![version_floor; BUCKETS]);
    }
}

fn bucket(key: &Key) -> usize {
    usize::try_from(xxh3_64(key.as_bytes()) % BUCKETS as u64).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use keyspace::effect::EffectOp;
    use sagedb_types::item::Expiry;
    use sagedb_types::value::Value;

    use super::*;
    use crate::store::state::State;
    use crate::store::testing::{apply_action, commit, next_effect, write};

    #[test]
    fn a_key_that_came_and_went_below_the_version_floor_is_noticed() {
        let keys = [Key::new("job").expect("a key")];
        for expires in [Expiry::NEVER, Expiry::after(0, 5)] {
            // A transaction chooses its version, and then another key raises the floor.
            let mut state = State::default();
            let put = EffectOp::Put { value: Value::text("1"), expires };
            let late = next_effect(&state, "job", put);
            let before = state.absence(&keys);
            for text in [Some("1"), Some("2"), Some("3"), Some("4"), None] {
                write(&mut state, "other", text);
            }
            assert_eq!(state.absence(&keys), before, "only another key was deleted");

            let floor = state.version_floor;
            apply_action(&mut state, 1, commit(vec![late]));
            if expires == Expiry::NEVER {
                write(&mut state, "job", None);
            } else {
                state.clock = 10;
            }
            assert_eq!(state.version_floor, floor);
            assert_ne!(state.absence(&keys), before, "{expires:?}");
        }
    }

    #[test]
    fn only_a_value_that_came_and_went_changes_the_floor_of_a_key() {
        let job = Key::new("job").expect("a key");
        let floor = |writes: &[(&str, Option<&str>)]| {
            let mut state = State::default();
            for (key, text) in writes {
                write(&mut state, key, *text);
            }
            state.floors.of(&job)
        };
        let others = [("old", Some("1")), ("old", Some("2")), ("new", Some("1")), ("new", None)];
        assert_eq!(floor(&others), floor(&[]));
        for last in [&[("job", None)][..], &[("job", Some("2")), ("job", None)]] {
            let writes = [&others[..], &[("job", Some("1"))], last].concat();
            assert!(floor(&writes) > floor(&others), "{writes:?}");
        }
    }
}
