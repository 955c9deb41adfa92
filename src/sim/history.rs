//! Records the requests of clients and their results as a history that the harness's checker
//! understands.
//!
//! Every write has a unique number. A write with a time to live is two operations: the write, and a
//! deletion of this value, which may happen at any time after the value is due to expire, or never.
//! The same deletion may also happen once a leader has logged the key's eviction.

use std::collections::BTreeSet;
use std::sync::Arc;

use checker::Workload;
use checker::event::{Action, Event, NS_PER_MS, Stage};
use checker::value::Value;
use sagedb_types::item::Version;

use crate::sim::config::Evictions;

/// A key may expire this much too early, in milliseconds. Each new leader's time may be half a
/// second ahead of the last one's.
const EARLY_MS_MAX: u64 = 1500;
/// The number of all expiries. Requests have positive numbers.
const EXPIRY: u32 = 0;

/// The kind of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::sim) enum KvOpKind {
    Put,
    /// With a value of this many bytes.
    PutLarge(usize),
    /// With a time to live, in milliseconds.
    PutFor(u64),
    /// Only if the key has this version, which is that of the write with the number `from`.
    PutIf {
        from: u64,
        version: Version,
    },
    Delete,
    Read,
}

/// The requests of a run.
#[derive(Debug, Default)]
pub(in crate::sim) struct KvHistory {
    events: Vec<Event>,
    /// For each write, the deletion of its value at the time of the write, and its time to live.
    deletions: Vec<(Event, Option<u64>)>,
    /// The number of requests.
    pub(in crate::sim) requests: u32,
    /// When a group has stepped its time forward. Keys may expire early then.
    pub(in crate::sim) time_steps: Vec<u64>,
    /// The time, in milliseconds since the start.
    pub(in crate::sim) now: u64,
}

impl KvHistory {
    /// Records a new request, and returns an event for each of its keys. Its number is that of
    /// their process.
    pub(in crate::sim) fn begin(&mut self, ops: &[(usize, KvOpKind)]) -> Vec<Event> {
        self.requests += 1;
        ops.iter().map(|(key, kind)| self.begin_one(*key, *kind)).collect()
    }

    fn begin_one(&mut self, key: usize, kind: KvOpKind) -> Event {
        let to = u64::from(self.requests);
        let (action, value) = match kind {
            KvOpKind::Put | KvOpKind::PutLarge(_) | KvOpKind::PutFor(_) => {
                (Action::Write, Value::Number(to))
            }
            KvOpKind::PutIf { from, .. } => (Action::Cas, Value::Cas { from, to }),
            KvOpKind::Delete => (Action::Delete, Value::Number(0)),
            KvOpKind::Read => (Action::Read, Value::None),
        };

        let key: Arc<str> = name(key).into();
        let invocation = Event { process: self.requests, action, value, key, ..Event::default() };
        self.record(invocation.clone());

        if matches!(action, Action::Write | Action::Cas) {
            let ttl_ms = if let KvOpKind::PutFor(ttl_ms) = kind { Some(ttl_ms) } else { None };
            let process = EXPIRY;
            let value = Value::Cas { from: to, to: 0 };
            let time = self.now * NS_PER_MS;
            let expiry = Event { process, action: Action::Cas, value, time, ..invocation.clone() };
            self.deletions.push((expiry, ttl_ms));
        }
        invocation
    }

    /// Records an event that happens now.
    pub(in crate::sim) fn record(&mut self, event: Event) {
        self.events.push(Event { time: self.now * NS_PER_MS, ..event });
    }

    fn successes(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.events.iter().filter(|event| event.stage == Stage::Ok)
    }

    /// The number of successful requests.
    pub(in crate::sim) fn answered(&self) -> usize {
        self.successes().map(|event| event.process).collect::<BTreeSet<_>>().len()
    }

    /// The last successful request for a key.
    pub(in crate::sim) fn last(&self, key: usize) -> Option<&Event> {
        self.successes().rfind(|event| *event.key == *name(key))
    }

    /// The consistency violations, with the numbers of the requests that show them.
    pub(in crate::sim) fn violations(&self, evictions: &Evictions) -> Vec<String> {
        let mut events = self.events.clone();
        for (deletion, ttl_ms) in &self.deletions {
            let written = deletion.time / NS_PER_MS;
            let expires = ttl_ms.map(|ttl_ms| written + ttl_ms - EARLY_MS_MAX);
            let evicted = evictions.first_since(&deletion.key, ttl_ms.is_some(), written);
            let stepped = ttl_ms.and(self.time_steps.iter().copied().find(|at| *at >= written));
            if let Some(at) = expires.into_iter().chain(evicted).chain(stepped).min() {
                events.push(Event { time: at * NS_PER_MS, ..deletion.clone() });
            }
        }
        events.sort_by_key(|event| (event.time, event.process != EXPIRY));

        let checked = checker::check(Workload::Register, true, &events);
        let anomalies = checked.anomalies.iter().map(|anomaly| {
            let requests: BTreeSet<_> =
                anomaly.events.iter().map(|at| events[*at].process).collect();
            format!("{anomaly}; see requests {requests:?}")
        });
        anomalies.chain(checked.unknown).collect()
    }
}

/// The name of a key.
pub(in crate::sim) fn name(key: usize) -> String {
    format!("key-{key}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_lives_for_its_time_to_live() {
        const TTL_MS: u64 = 5000;
        let violations = |read_after_ms| {
            let mut history = KvHistory::default();
            let put = history.begin(&[(0, KvOpKind::PutFor(TTL_MS))]).remove(0);
            history.record(Event { stage: Stage::Ok, version: Some(1), ..put });
            history.now = read_after_ms;
            let read = history.begin(&[(0, KvOpKind::Read)]).remove(0);
            history.record(Event { stage: Stage::Ok, value: Value::Number(0), ..read });
            history.violations(&Evictions::default())
        };
        assert_ne!(violations(TTL_MS - EARLY_MS_MAX - 1), [""; 0]);
        assert_eq!(violations(TTL_MS - EARLY_MS_MAX), [""; 0]);
    }
}
