//! Keys that are watched: clients put and delete them, and write two of them in one transaction,
//! sometimes under conditions.

use std::collections::HashMap;
use std::sync::Arc;

use checker::event::{Action, Event, Stage};
use checker::names::WATCH_PREFIX;
use checker::value::{KeyWrite, Value};
use rand::RngExt;

use crate::client::{Compare, Op, OpResult, Reply, Request, Txn};
use crate::workload::actor::Actor;
use crate::workload::payload::text;

/// Pairs for each group: of two thousand clusters with two groups, one has a group without a key.
const PAIRS: u16 = 6;

#[derive(Clone, Debug)]
pub(super) struct Watched {
    pairs: Arc<[[Arc<str>; 2]]>,
    /// The number and the version that this client last saw of a key; 0 and 0 for no value.
    known: HashMap<Arc<str>, (u64, u64)>,
}

/// Pairs of keys. Only the braces of a key are hashed, so a pair is in one group.
pub(super) fn pairs(groups: u16) -> impl Iterator<Item = [Arc<str>; 2]> {
    let pair = |pair| ["a", "b"].map(|key| format!("{WATCH_PREFIX}{pair}}}-{key}").into());
    (0..PAIRS * groups).map(pair)
}

impl Watched {
    pub(super) fn new(groups: u16) -> Self {
        Self { pairs: pairs(groups).collect(), known: HashMap::new() }
    }

    pub(super) async fn step(&mut self, actor: &mut Actor) -> bool {
        let mut pair = self.pairs[actor.rng.random_range(0..self.pairs.len())].clone();
        if actor.rng.random_bool(0.5) {
            pair.reverse();
        }
        let key = &pair[0];
        let conditional = actor.rng.random_bool(0.3);
        let known = self.known.remove(key).filter(|_| conditional);
        let version = known.map(|(_, version)| version);

        let event = match actor.rng.random_range(0..100) {
            0..45 => actor.put(key, known).await,
            // There is nothing to delete at version 0.
            45..60 => actor.delete(key, version.filter(|version| *version > 0)).await,
            60..80 => write_pair(actor, &pair, version).await,
            _ => actor.read(Action::Read, key).await,
        };

        if event.stage == Stage::Ok {
            self.learn(&event);
        }
        event.stage == Stage::Ok
    }

    fn learn(&mut self, event: &Event) {
        let version = event.version.unwrap_or(0);
        match &event.value {
            // The version of a deleted key is not that of a key without a value.
            Value::Number(_) if event.action == Action::Delete => {}
            Value::Number(number) | Value::Cas { to: number, .. } => {
                self.known.insert(Arc::clone(&event.key), (*number, version));
            }
            Value::Pair(pair) => {
                for KeyWrite { key, number, version } in pair {
                    self.known.insert(Arc::clone(key), (*number, version.unwrap_or(0)));
                }
            }
            _ => {}
        }
    }
}

/// Writes both keys in this order, if the first one still has this version.
async fn write_pair(actor: &mut Actor, keys: &[Arc<str>; 2], if_version: Option<u64>) -> Event {
    let number = actor.next_number();
    let put = |key: &Arc<str>| Op::Put { key: key.to_string(), value: text(key, number).into() };
    let key = keys[0].to_string();
    let compare = if_version.map(|version| Compare::Version { key, version });
    let txn = Txn {
        compare: compare.into_iter().collect(),
        then: keys.iter().map(put).collect(),
        otherwise: Vec::new(),
    };

    let pair = |versions: [Option<u64>; 2]| {
        let write =
            |at: usize| KeyWrite { key: Arc::clone(&keys[at]), number, version: versions[at] };
        Value::Pair([write(0), write(1)])
    };
    let result = |reply: &Reply| match reply.results[..] {
        [OpResult::Written(first), OpResult::Written(second)] => {
            Some(pair([Some(first), Some(second)]))
        }
        _ => None,
    };

    let (name, _) = keys[0].rsplit_once('-').expect("a key ends in its letter");
    actor.perform(Action::WritePair, &name.into(), pair([None; 2]), Request::Txn(txn), result).await
}
