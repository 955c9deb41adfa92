//! Finds the units that must not share a transaction with an earlier push.
//!
//! In Redis, a push serves its blocked clients before the next unit runs. Here, they are served
//! when the merged transaction commits. So if a client is blocked on `q`, a transaction with the
//! units `RPUSH q a`, `RPUSH q b` and `DEL q` must end before the third.
//!
//! Further pushes take nothing from a blocked client, and don't end the transaction. Otherwise a
//! queue with idle workers would need a two-phase commit for each job.

use std::collections::{BTreeMap, HashMap};
use std::mem;

use sagedb_protocol::redis::Invocation;
use sagedb_types::key::Key;

/// The commands that only add to their key.
const PUSHES: &[&str] = &["geoadd", "lpush", "rpush", "zadd"];
/// The other commands that can serve a blocked client.
#[rustfmt::skip]
const MAY_SERVE: &[&str] = &[
    "blmove", "brpoplpush", "copy", "georadius", "georadiusbymember", "geosearchstore", "lmove",
    "lmovem", "move", "rename", "renamenx", "restore", "rpoplpush", "sort", "xadd", "xgroup",
    "xsetid", "zdiffstore", "zincrby", "zinterstore", "zmove", "zmovemember", "zrangestore",
    "zunionstore",
];

/// The position of a unit in its transaction.
pub(super) type UnitIndex = usize;

/// The pushes of one attempt.
#[derive(Default)]
pub(super) struct Pushes {
    /// The first unit that has pushed to each key; `None` once the key has had a conflict.
    first_push: HashMap<Key, Option<UnitIndex>>,
    /// See [`Pushes::take_conflicts`].
    conflicts: BTreeMap<Key, UnitIndex>,
}

impl Pushes {
    /// Records that a unit executes a command on its declared keys.
    pub(super) fn record(&mut self, unit: UnitIndex, call: &Invocation) {
        let mut keys = Vec::new();
        call.add_keys(&mut keys);
        self.record_keys(unit, call, &keys);
    }

    /// Records that a unit executes a command on these keys.
    pub(super) fn record_keys<'k>(
        &mut self,
        unit: UnitIndex,
        call: &Invocation,
        keys: impl IntoIterator<Item = &'k Key>,
    ) {
        let Ok(command) = call.command() else { return };
        let is_push = PUSHES.contains(&command.name);
        let may_serve = is_push || MAY_SERVE.contains(&command.name);
        let keeps_new_entries = matches!(command.name, "xadd" | "xtrim") && !trims_exactly(call);
        let is_harmless = is_push || keeps_new_entries;

        for key in keys {
            match self.first_push.get(key) {
                None if may_serve => {
                    self.first_push.insert(key.clone(), Some(unit));
                }
                Some(Some(pusher)) if *pusher < unit && !is_harmless => {
                    self.first_push.insert(key.clone(), None);
                    self.conflicts.insert(key.clone(), unit);
                }
                None | Some(_) => {}
            }
        }
    }

    /// Drops the conflicts of the keys on which no client is blocked.
    pub(super) fn dismiss_conflicts(&mut self, is_unawaited: impl Fn(&Key) -> bool) {
        self.conflicts.retain(|key, _| !is_unawaited(key));
    }

    /// The keys that were used after the push of an earlier unit, each with the first unit that did
    /// so. Each key is returned only once.
    pub(super) fn take_conflicts(&mut self) -> BTreeMap<Key, UnitIndex> {
        mem::take(&mut self.conflicts)
    }
}

/// Whether a command trims a stream without `~`. Approximate trimming is meant for old entries, but
/// exact trimming may remove the entry that a blocked client waits for.
fn trims_exactly(call: &Invocation) -> bool {
    call.args.windows(2).any(|pair| {
        let trims =
            pair[0].eq_ignore_ascii_case(b"maxlen") || pair[0].eq_ignore_ascii_case(b"minid");
        trims && pair[1] != "~"
    })
}
