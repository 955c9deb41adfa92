//! Reads many keys of a script at once, before it asks for them.
//!
//! A script that handles a thousand jobs would wait for each of their keys. Instead, it *guesses*
//! that they have no value, only to show which keys it needs. Nothing else of that attempt is used.
//! The next one finds these keys in its draft. If a guess has led the script astray, the next
//! attempt doesn't ask for the wrong keys, and its transaction doesn't depend on them.

use crate::resp::draft::{Draft, read_small};
use crate::resp::fault::Missing;
use crate::types::clock::TimestampMs;
use crate::types::key::Key;
use crate::types::limits::{ATOMIC_OPS_MAX, TXN_BODY_BYTES_MAX};
use crate::types::txn::{Op, OpResult};

impl Draft {
    /// Takes missing keys as absent. Returns `false` if the draft lacks something else, or has no
    /// room for their names.
    pub(in crate::resp) fn guess(&mut self, missing: &Missing) -> bool {
        let Missing::Reads(ops) = missing else { return false };
        let fits = self.read.len() < ATOMIC_OPS_MAX && self.guessed_bytes < TXN_BODY_BYTES_MAX;
        if !fits || ops.iter().any(|op| self.has(op.key())) {
            return false;
        }
        for key in ops.iter().map(Op::key) {
            self.guessed_bytes += key.as_bytes().len();
            self.add_key(key.clone(), None);
        }
        true
    }

    /// Whether a script has guessed. Then only the names in `read` are of any use.
    pub(in crate::resp) fn has_guessed(&self) -> bool {
        self.guessed_bytes > 0
    }

    /// Keeps the result of [`read_small`] until a command needs the key.
    pub(in crate::resp) fn add_ahead(&mut self, key: Key, now: TimestampMs, result: OpResult) {
        self.ahead.insert(key, (now, result));
    }

    /// Adds those missing keys that were read ahead. Returns what is still missing.
    pub(in crate::resp) fn supply(&mut self, missing: Missing) -> Option<Missing> {
        let Missing::Reads(mut ops) = missing else { return Some(missing) };
        ops.retain(|op| {
            let is_first_read = *op == read_small(op.key().clone());
            let ahead = is_first_read.then(|| self.ahead.remove(op.key())).flatten();
            let Some((now, result)) = ahead else { return true };
            self.add(now, vec![(op.clone(), result)]);
            false
        });
        (!ops.is_empty()).then_some(Missing::Reads(ops))
    }
}
