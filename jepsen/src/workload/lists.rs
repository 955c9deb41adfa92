//! Sets of lists that grow: a client reads all lists of a set in one transaction, and in another
//! appends a number to some of them if these have not changed. After Jepsen's list-append test.
//!
//! A transaction that conflicts reads the lists instead. Other clients read and write single lists
//! meanwhile.

use std::collections::HashMap;
use std::sync::Arc;

use checker::event::{Action, Event};
use checker::value::{Append, LISTS, List, Value, part_key};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::client::{Compare, Op, OpResult, Reply, Request, Txn};
use crate::workload::actor::Actor;
use crate::workload::keys::Keys;
use crate::workload::payload::{decode, read_all};

#[derive(Clone, Debug)]
pub(super) struct Lists {
    sets: Arc<Keys>,
    /// The lists that this client knows.
    known: HashMap<Arc<str>, Vec<List>>,
}

impl Default for Lists {
    fn default() -> Self {
        Self { sets: sets(), known: HashMap::new() }
    }
}

impl Lists {
    pub(super) async fn step(&mut self, actor: &mut Actor) -> bool {
        let set = self.sets.draw(&mut actor.rng);
        let known = self.known.remove(&set.name);
        let at = actor.rng.random_range(0..LISTS);
        let event = match (actor.rng.random_range(0..10), known) {
            (0..6, Some(lists)) => append(actor, &set.name, lists).await,
            (6, Some(lists)) => append_to_one(actor, &set.name, at, &lists[at]).await,
            (7, _) => actor.read(Action::Read, &part_key(&set.name, at).into()).await,
            _ => actor.read(Action::Read, &set.name).await,
        };
        if let Value::Lists(lists) = &event.value {
            self.known.insert(Arc::clone(&set.name), lists.clone());
        }
        set.completed(&event)
    }
}

/// The sets of a run.
pub(super) fn sets() -> Arc<Keys> {
    Arc::new(Keys::new("lists", 12, 400))
}

/// The lists of a set that one transaction appends to.
pub(super) fn draw_lists(rng: &mut StdRng) -> Vec<usize> {
    let first = rng.random_range(0..LISTS);
    let count = rng.random_range(1..LISTS);
    (first..first + count).map(|list| list % LISTS).collect()
}

/// Appends a number to some lists of a set if they are still as `known`; otherwise reads the set.
async fn append(actor: &mut Actor, set: &Arc<str>, known: Vec<List>) -> Event {
    let number = actor.next_number();
    let lists = draw_lists(&mut actor.rng);

    let compare = |list: &usize| Compare::Version {
        key: part_key(set, *list),
        version: known[*list].version,
    };
    let put = |list: &usize| {
        let numbers = [&known[*list].numbers[..], &[number]].concat();
        Op::Put { key: part_key(set, *list), value: numbers.into() }
    };
    let txn = Txn {
        compare: lists.iter().map(compare).collect(),
        then: lists.iter().map(put).collect(),
        otherwise: read_all(set).unwrap_or_default().then,
    };

    let appends = |versions: &dyn Fn(usize) -> Option<u64>| {
        let append = |(at, list): (usize, &usize)| Append { list: *list, version: versions(at) };
        Value::Appends { number, to: lists.iter().enumerate().map(append).collect() }
    };
    let result = |reply: &Reply| {
        if reply.mismatch {
            return Some(decode(set, reply));
        }
        Some(appends(&|at| match reply.results.get(at) {
            Some(OpResult::Written(version)) => Some(*version),
            Some(OpResult::Read(_)) | None => None,
        }))
    };

    actor.perform(Action::Append, set, appends(&|_| None), Request::Txn(txn), result).await
}

async fn append_to_one(actor: &mut Actor, set: &str, at: usize, known: &List) -> Event {
    let number = actor.next_number();
    let key = part_key(set, at).into();
    let numbers = [&known.numbers[..], &[number]].concat();
    let request = Request::put(&key, numbers, Some(known.version));
    actor.write(Action::Append, &key, Value::Number(number), request).await
}
