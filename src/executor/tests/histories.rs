//! Properties of HTTP writes over random histories, compared with a model that knows every version
//! that a key ever had.

use std::collections::BTreeMap;

use keyspace::redis::budget::Budget;
use proptest::collection::vec;
use proptest::prelude::*;
use sagedb_protocol::log::Membership;
use sagedb_protocol::output::Applied;
use sagedb_protocol::watch::{Change, Event, HistoryEvent};
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::ClusterId;
use sagedb_types::item::Version;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::txn::{Op, OpError, Txn};
use sagedb_types::kv::write::{KeyWrite, KeyWritten, Lifetime, Merge, Restored, Write};
use sagedb_types::value::Value;

use super::strategies::{condition, key, write};
use super::*;
use crate::store::history::EntryChanges;
use crate::store::testing::claim;

/// What makes one entry of the log.
#[derive(Clone, Debug)]
enum Input {
    Raft(Payload),
    Job(TimestampMs, Job),
}

fn run(state: &mut State, input: &Input) -> Outcome {
    match input {
        Input::Raft(payload) => {
            append(state, payload.clone());
            Outcome::Done
        }
        Input::Job(ts, job) => {
            submit(state, job, &Inputs { wall_ms: *ts, group_ms: *ts, ..Inputs::default() }).1
        }
    }
}

fn key_write() -> impl Strategy<Value = KeyWrite> {
    (key(), prop::option::of(condition()), write()).prop_map(|(key, condition, write)| KeyWrite {
        key,
        condition,
        write,
    })
}

/// Few ids, so that they collide.
fn write_id() -> impl Strategy<Value = SessionWriteId> {
    (1..4_u64, 0..3_u32, 1..5_u64).prop_map(|(session, slot, seq)| SessionWriteId {
        session: SessionId(session),
        slot,
        seq,
    })
}

fn once() -> impl Strategy<Value = WriteId> {
    prop_oneof![
        write_id().prop_map(WriteId::Session),
        "[k-m]".prop_map(|key| WriteId::Key(IdempotencyKey::new(&key).unwrap())),
    ]
}

fn client_write() -> impl Strategy<Value = ClientWrite> {
    prop_oneof![
        30 => key_write().prop_map(ClientWrite::Key),
        1 => ("[a-d]{0,1}", 0..5_u32).prop_map(|(prefix, limit)| {
            ClientWrite::DeleteSpan { span: Span::of_prefix(prefix.as_bytes()), limit, owner_since: None }
        }),
    ]
}

fn action() -> impl Strategy<Value = Action> {
    let range = prop::sample::select(vec!["all", "none", "low", "high"]);
    let cluster = || (1..3_u64).prop_map(ClusterId);
    prop_oneof![
        4 => Just(Action::Expire),
        2 => (1..4_u64).prop_map(|id| Action::OpenSession { session: SessionId(id) }),
        1 => (1..3_u64).prop_map(|id| Action::CreateGroup { group: GroupId(id), name: "name".into() }),
        2 => (1..3_u64, 1..4_u64, range).prop_map(|(cluster, epoch, range)| {
            Action::Claim(Box::new(claim(cluster, epoch, range)))
        }),
        1 => cluster().prop_map(|cluster| Action::Confirm { cluster }),
        2 => cluster().prop_map(|cluster| Action::Release { cluster }),
    ]
}

fn input() -> impl Strategy<Value = Input> {
    let write = (client_write(), prop::option::weighted(0.2, once()));
    let job = prop_oneof![
        5 => write.prop_map(|(write, write_id)| Job::Write(write, write_id)),
        1 => action().prop_map(Job::Action),
    ];
    prop_oneof![
        1 => Just(Input::Raft(Payload::Blank)),
        1 => Just(Input::Raft(Payload::Membership(Membership::default()))),
        30 => (0..40_u64, job).prop_map(|(ts, job)| Input::Job(ts, job)),
    ]
}

/// Transactions that succeed, and some that fail halfway.
fn txn() -> impl Strategy<Value = Txn> {
    let op = prop_oneof![
        1 => key().prop_map(|key| Op::Get { key }),
        4 => (key(), write()).prop_map(|(key, write)| Op::write(key, write)),
    ];
    (vec(op, 1..4), any::<bool>()).prop_map(|(ops, batch)| {
        let compare = Vec::new();
        let otherwise = Vec::new();
        if batch {
            Txn::Batch { ops: ops.into() }
        } else {
            Txn::Atomic { compare, then: ops, otherwise }
        }
    })
}

fn with_transactions() -> impl Strategy<Value = Vec<Input>> {
    let job = txn().prop_map(|txn| Job::Write(ClientWrite::Txn(txn), None));
    let txn = (0..40_u64, job).prop_map(|(ts, job)| Input::Job(ts, job));
    vec(prop_oneof![3 => input(), 1 => txn], 0..60)
}

fn history() -> impl Strategy<Value = Vec<Input>> {
    vec(input(), 0..200)
}

fn bytes_of(state: &State) -> u64 {
    state.map.items().map(|(key, item)| (key.as_bytes().len() + item.value.data.len()) as u64).sum()
}

/// The keys as a client knows them.
#[derive(Default)]
struct Model {
    values: BTreeMap<Key, (Value, TimestampMs, Option<TimestampMs>)>,
    versions: BTreeMap<Key, Version>,
    clock: TimestampMs,
}

impl Model {
    /// Moves the time on. It never goes back.
    fn at(&mut self, clock: TimestampMs) {
        assert!(clock >= self.clock, "from {} to {clock}", self.clock);
        self.clock = clock;
        self.values.retain(|_, (_, _, expires)| expires.is_none_or(|expires| expires > clock));
    }

    /// When a value with this time to live expires. The last millisecond means "never".
    fn after(&self, ttl_ms: u64) -> TimestampMs {
        self.clock.saturating_add(ttl_ms).min(TimestampMs::MAX - 1)
    }

    /// Checks the result of a write of one key and repeats the write.
    fn key_write(&mut self, write: &KeyWrite, ts: TimestampMs, result: &Result<Output, Decline>) {
        let KeyWrite { key, condition, write } = write;
        let held = self.values.get(key).cloned();
        let version = held.is_some().then(|| self.versions[key]);
        let holds = condition.as_ref().is_none_or(|condition| condition.holds(version));
        let expires = |lifetime: &Lifetime| match *lifetime {
            Lifetime::Forever => None,
            Lifetime::Ms(ttl_ms) => Some(self.after(ttl_ms)),
            Lifetime::Keep => unreachable!("no strategy makes it"),
        };
        let sum = |by: &i64| {
            let held = held.as_ref().map_or(Some(0), |(value, _, _)| value.as_integer());
            held.and_then(|held| held.checked_add(*by))
        };
        let new = match (result, write) {
            (Err(Decline::VersionMismatch { version: reported }), _) => {
                assert!(!holds, "{condition:?}");
                return assert_eq!(*reported, version);
            }
            (Err(Decline::Impossible(failure)), Write::Touch { .. }) => {
                return assert_eq!((failure.error, version), (OpError::NoValue, None));
            }
            (Err(Decline::Impossible(failure)), Write::Add { by, .. }) => {
                let counts = held.as_ref().is_none_or(|held| held.0.as_integer().is_some());
                let overflows = failure.error == OpError::Overflow;
                return assert!(overflows == counts && sum(by).is_none());
            }
            (Err(Decline::Impossible(failure)), Write::Restore { restored, .. }) => {
                let is_over = restored.expires.is_some_and(|expires| expires <= self.clock);
                assert!(restored.ttl_ms.is_none() && is_over, "{restored:?}");
                return assert_eq!(failure.error, OpError::Expired);
            }
            (Ok(Output::Written(_)), Write::Put { value, lifetime }) => {
                Some((value.clone(), ts, expires(lifetime)))
            }
            (Ok(Output::Written(written)), Write::Restore { restored, merge }) => {
                return self.restore(key, restored, *merge, ts, written);
            }
            (Ok(Output::Written(_)), Write::Delete) => None,
            (Ok(Output::Written(written)), Write::Touch { lifetime }) => {
                assert_eq!(Some(written.version), version, "a touch keeps the version");
                assert_eq!(written.expires, expires(lifetime));
                self.values.get_mut(key).expect("a value").2 = written.expires;
                return;
            }
            (Ok(Output::Written(written)), Write::Add { by, .. }) => {
                assert_eq!(written.value, sum(by));
                let sum = Value::integer(written.value.expect("the sum"));
                Some((sum, ts, held.and_then(|held| held.2)))
            }
            _ => panic!("{result:?} of {write:?}"),
        };
        assert!(holds, "{condition:?}");
        let Ok(Output::Written(KeyWritten { version, existed, expires, .. })) = *result else {
            return;
        };
        assert_eq!(existed, self.values.contains_key(key));
        assert_eq!(expires, new.as_ref().and_then(|new| new.2));
        let last = self.versions.entry(key.clone()).or_default();
        if existed || new.is_some() {
            assert!(version > *last, "{key} went from {last} to {version}");
            *last = version;
        } else {
            assert!(version >= *last, "{key} had {last}, and the floor is {version}");
        }
        match new {
            Some(new) => self.values.insert(key.clone(), new),
            None => self.values.remove(key),
        };
    }

    /// Checks the result of restoring a key and repeats that.
    fn restore(
        &mut self,
        key: &Key,
        restored: &Restored,
        merge: Merge,
        ts: TimestampMs,
        written: &KeyWritten,
    ) {
        let value = &restored.value;
        let at = restored.ts.unwrap_or(ts);
        let expires = restored.ttl_ms.map_or(restored.expires, |ttl_ms| Some(self.after(ttl_ms)));
        assert!(expires.is_none_or(|expires| expires > self.clock), "{restored:?}");
        let last = self.versions.entry(key.clone()).or_default();
        if let Some((held, held_at, held_until)) = self.values.get(key) {
            let is_same = (held, held_until) == (value, &expires);
            let wins = match merge {
                Merge::Cluster => true,
                Merge::File | Merge::Lost(_) => false,
                Merge::Newest => *held_at >= at,
            };
            if is_same || wins {
                return assert_eq!((written.version, written.existed), (*last, !is_same));
            }
        }
        assert!(!written.existed && written.version > *last, "{key} had {last}: {written:?}");
        *last = written.version;
        self.values.insert(key.clone(), (value.clone(), at, expires));
    }

    /// The first keys of the span are gone. Expired values may have used up a part of the limit.
    fn delete_span(&mut self, span: &Span, limit: u32, result: &Result<Output, Decline>) {
        let Ok(Output::Deleted { keys, more }) = *result else { panic!("{result:?}") };
        let inside: Vec<Key> = self.values.keys().filter(|key| span.holds(key)).cloned().collect();
        assert!(keys <= limit && keys as usize <= inside.len(), "{result:?}");
        assert!(more || keys as usize == inside.len(), "{result:?}");
        for key in &inside[..keys as usize] {
            self.values.remove(key);
            *self.versions.get_mut(key).expect("a version") += 1;
        }
    }
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn the_same_inputs_give_the_same_state_and_outcomes(history in history()) {
        let mut one = State::default();
        let mut two = State::default();
        for (index, input) in (0_u64..).zip(&history) {
            // Readers hold clones: these must not change anything, nor change themselves.
            let frozen = two.clone();
            let before = bytes_of(&frozen);
            prop_assert_eq!(run(&mut one, input), run(&mut two, input));
            prop_assert_eq!(bytes_of(&frozen), before);
            prop_assert_eq!(frozen.next_index(), index);
        }
        prop_assert_eq!(one, two);
    }

    #[test]
    #[ignore = "slow"]
    fn versions_rise_through_deletes_and_values_are_the_last_written(history in history()) {
        let mut state = State::default();
        let mut model = Model::default();
        for (index, input) in (0_u64..).zip(&history) {
            let outcome = run(&mut state, input);
            model.at(state.clock);
            if let Input::Job(ts, Job::Write(write, _)) = input
                && let Outcome::Applied(applied) = outcome
                && applied.index == index
                && !matches!(applied.result, Err(Decline::WrongShard(_)))
            {
                match write {
                    ClientWrite::Key(write) => model.key_write(write, *ts, &applied.result),
                    ClientWrite::DeleteSpan { span, limit, .. } => {
                        model.delete_span(span, *limit, &applied.result);
                    }
                    _ => {}
                }
            }
            model.at(state.clock); // a new lifetime may have ended already
            let held: BTreeMap<_, _> = state
                .span(&Span::default())
                .map(|stored| (stored.key.clone(), (stored.item().value, stored.header.ts, stored.header.expires.at())))
                .collect();
            let count = state.count(&Span::default(), state.clock, &Budget::until(None));
            prop_assert!(count.expect("the budget has no end").is_none_or(|keys| keys == held.len()));
            prop_assert_eq!(&held, &model.values);
        }
    }

    /// A watcher that applies every change ends up with the same keys. A touch changes no value.
    #[test]
    fn the_changes_for_watchers_lead_to_the_same_keys(history in with_transactions()) {
        let mut state = State { changes: Some(EntryChanges::default()), ..State::default() };
        let mut told = BTreeMap::new();
        let mut versions = BTreeMap::new();
        for input in &history {
            run(&mut state, input);
            for change in state.take_changes() {
                let HistoryEvent::Change(Event { key, change, ts, version, .. }) = change else {
                    panic!("nothing moves")
                };
                if change == Change::Notice {
                    continue;
                }
                prop_assert!(versions.insert(key.clone(), version) < Some(version), "{key} goes back");
                match change {
                    Change::Put { value, .. } => told.insert(key, (value, ts, version)),
                    Change::Delete | Change::Expire => {
                        let before = told.remove(&key);
                        prop_assert!(before.is_some(), "{key} had no value");
                        before
                    }
                    Change::Collection { .. } => {
                        // A later write of the same entry may have removed it.
                        let held = state.map.get(&key).map(|item| item.value.clone());
                        told.insert(key, (held.unwrap_or(Value::text("")), ts, version))
                    }
                    other => panic!("no client causes {other:?}"),
                };
            }
            let held = state.map.items().map(|(key, item)| {
                (key, (item.value, item.ts, item.version))
            });
            prop_assert_eq!(&told, &held.collect());
        }
    }

    #[test]
    #[ignore = "slow"]
    fn bytes_are_exact_and_every_key_is_owned(history in history()) {
        let mut state = State::default();
        for (index, input) in (0_u64..).zip(&history) {
            let before = state.clone();
            let outcome = run(&mut state, input);
            prop_assert_eq!(state.map.bytes(), bytes_of(&state));
            prop_assert_eq!(state.next_index(), index + 1);
            if let Some(claim) = &state.claim {
                prop_assert_eq!(state.keys_foreign_to(claim), 0);
            }
            prop_assert!(state.claim.is_some() || !state.confirmed);
            if matches!(outcome, Outcome::Refused(_)) {
                // Time moves on, and old results are forgotten.
                let State { applied, head, clock, ref dedup, .. } = before;
                prop_assert!(state.dedup.memory() <= dedup.memory());
                let dedup = dedup.clone();
                prop_assert_eq!(State { applied, head, clock, dedup, ..state.clone() }, before);
            }
        }
    }
}

#[test]
#[should_panic(expected = "hole in log")]
fn a_hole_in_the_log_ends_the_process() {
    let id = LogId { term: 1, leader: NodeId(1), index: 1 };
    apply(&mut State::default(), &Entry { id, payload: Payload::Blank });
}

/// Random histories have few keys. This one has a tree of several levels, whose nodes are split,
/// merged and shared with clones.
#[test]
fn frozen_clones_of_a_large_state_never_change() {
    let mut state = State::default();
    let mut model = BTreeMap::new();
    let mut frozen = vec![];
    let mut random = 1_u64;
    for index in 0..20_000 {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let key = Key::new(format!("key{}", (random >> 33) % 5_000)).unwrap();
        // Grows at first, shrinks later.
        let write = if (random >> 20) % 20_000 >= index {
            let value = Value::text(index.to_string());
            model.insert(key.clone(), value.clone());
            KeyWrite::put(key, value)
        } else {
            model.remove(&key);
            KeyWrite::delete(key)
        };
        run(&mut state, &Input::Job(index, Job::Write(ClientWrite::Key(write), None)));
        if index % 2_000 == 0 {
            frozen.push((state.clone(), model.clone()));
        }
    }
    frozen.push((state, model));
    assert!(frozen.iter().any(|(state, _)| state.keys() > 2_000));
    for (state, model) in frozen {
        let held = state.map.items().map(|(key, item)| (key, item.value));
        assert!(held.eq(model), "as of entry {:?}", state.applied);
        assert_eq!(state.map.bytes(), bytes_of(&state));
    }
}

/// Writes that are sent several times within minutes.
fn repeated() -> impl Strategy<Value = Vec<(u64, WriteId, ClientWrite)>> {
    vec((once(), key_write().prop_map(ClientWrite::Key)), 1..12).prop_flat_map(|writes| {
        vec((0..500_u64, prop::sample::select(writes)), 0..120).prop_map(|sent| {
            let mut now = 0;
            let at = |(pause, (write_id, write))| {
                now += pause;
                (now, write_id, write)
            };
            sent.into_iter().map(at).collect()
        })
    })
}

proptest! {
    #[test]
    fn a_write_with_an_id_takes_effect_once_and_always_has_the_same_result(sent in repeated()) {
        let mut state = State::default();
        for session in 1..3 {
            let open = Action::OpenSession { session: SessionId(session) };
            run(&mut state, &Input::Job(0, Job::Action(open)));
        }
        let mut first = Vec::<(WriteId, ClientWrite, Applied)>::new();
        let mut newest = BTreeMap::new();
        for (index, (ts, write_id, write)) in (2..).zip(sent) {
            let before = state.clone();
            let job = Job::Write(write.clone(), Some(write_id.clone()));
            let outcome = run(&mut state, &Input::Job(ts, job));
            let known = first.iter().find(|(name, _, _)| *name == write_id);
            let is_new = matches!(&outcome, Outcome::Applied(applied) if applied.index == index);
            if !is_new {
                prop_assert_eq!(&state.map, &before.map);
            }
            match (&write_id, outcome) {
                (_, Outcome::Applied(applied)) if is_new => {
                    prop_assert!(known.is_none(), "{:?} took effect twice", write_id);
                    if let WriteId::Session(id) = write_id {
                        let seq = newest.entry((id.session, id.slot)).or_insert(0);
                        prop_assert!(id.seq > *seq, "{:?} came too late", write_id);
                        *seq = id.seq;
                    }
                    first.push((write_id, write, applied));
                }
                (_, Outcome::Applied(applied)) => {
                    prop_assert_eq!(&applied, &known.expect("there was a first time").2);
                }
                (WriteId::Session(id), Outcome::NoSession) => prop_assert_eq!(id.session, SessionId(3)),
                (WriteId::Session(id), Outcome::Superseded) => {
                    prop_assert!(newest[&(id.session, id.slot)] > id.seq);
                }
                (WriteId::Key(_), Outcome::Declined(Decline::IdempotencyKeyReused)) => {
                    prop_assert!(known.is_some_and(|(_, first, _)| *first != write));
                }
                (_, outcome) => prop_assert!(false, "{:?}", outcome),
            }
        }
    }
}
