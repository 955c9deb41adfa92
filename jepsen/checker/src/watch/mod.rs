//! Checks watches: every watcher receives every change of the keys that it watches, once, in order.
//!
//! No number is written to a key twice, so a put identifies its write; a delete is identified by
//! its version. For each key that a watcher watches:
//!
//! 1. Versions rise, so nothing is received twice or out of order.
//! 2. What is received was sent to that key and not refused. One write has one version, and one
//!    version has one value, for all watchers, readers and writers alike.
//! 3. Nothing is missing: an acknowledged change is received before any later one if it was sent
//!    after the watch started, or is newer than what the watcher read or received since.
//! 4. A watcher that has finished has received everything, and last the result of a final read.
//! 5. The two changes of a transaction follow each other, with nothing of their group in between,
//!    unless keys move between groups.
//!
//! A watch that starts again after its position was compacted may miss what came before.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use crate::anomaly::{Anomaly, Kind};
use crate::event::{Action, Event, Operation, Stage, operations};
use crate::names::watches_one_key;
use crate::value::{Change, Value};

pub(super) fn check(history: &[Event]) -> Vec<Anomaly> {
    let mut checker = Checker::default();
    let mut watchers: BTreeMap<u32, Watcher<'_>> = BTreeMap::new();
    for operation in operations(history) {
        checker.learn(&operation);
        let process = operation.invocation.process;
        let Some((at, event)) = operation.ok() else { continue };
        if event.action == Action::WatchStart {
            watchers.entry(process).or_default().start(at, event);
        } else if let Some(watcher) = watchers.get_mut(&process) {
            watcher.observe(at, event);
        }
    }

    for (process, watcher) in &watchers {
        checker.check_watcher(*process, watcher);
    }
    checker.check_deletes(&watchers);
    checker.anomalies
}

#[derive(Default)]
struct Checker<'a> {
    keys: BTreeMap<&'a str, Key<'a>>,
    /// The keys of each transaction that writes two, by the number that it writes to both.
    pairs: HashMap<u64, [&'a str; 2]>,
    /// Whether a key was in two groups. If so, it is unknown which changes came from one group.
    keys_move: bool,
    anomalies: Vec<Anomaly>,
}

/// Everything that clients learned of a key.
#[derive(Default)]
struct Key<'a> {
    group: Option<&'a str>,
    /// The number of every write that was sent, and whether it was refused.
    sent: HashMap<u64, bool>,
    acknowledged: BTreeMap<u64, Acknowledged>,
    /// Deletes of unknown outcome.
    unknown_deletes: usize,
    /// The number of each version, and the version of each number, as first seen by any client.
    number_of: HashMap<u64, u64>,
    version_of: HashMap<u64, u64>,
    /// The number and the version that the final read found.
    last: Option<(u64, Option<u64>, usize)>,
}

#[derive(Clone, Copy)]
struct Acknowledged {
    number: u64,
    invoked_at: usize,
    at: usize,
}

#[derive(Default)]
struct Watcher<'a> {
    /// A key, or what stands for all keys, perhaps of one group.
    scope: &'a str,
    group: Option<&'a str>,
    /// Each start of the watch begins a session.
    sessions: Vec<Session<'a>>,
    /// The event with which the watcher reported that it has received everything.
    finished: Option<usize>,
}

struct Session<'a> {
    started: usize,
    /// The version of each key that the watcher read after the start.
    read: HashMap<&'a str, u64>,
    received: Vec<(usize, &'a Change)>,
}

impl Key<'_> {
    /// Records that a version has a number, and returns what was first recorded for each.
    fn note(&mut self, number: u64, version: u64) -> (u64, u64) {
        let first_number = *self.number_of.entry(version).or_insert(number);
        (first_number, *self.version_of.entry(number).or_insert(version))
    }
}

impl<'a> Watcher<'a> {
    fn start(&mut self, at: usize, event: &'a Event) {
        (self.scope, self.group) = (&event.key, event.group.as_deref());
        self.sessions.push(Session { started: at, read: HashMap::new(), received: Vec::new() });
    }

    fn observe(&mut self, at: usize, event: &'a Event) {
        let Some(session) = self.sessions.last_mut() else { return };
        match (event.action, &event.value) {
            (Action::WatchEnd, _) => self.finished = Some(at),
            (Action::WatchPoll, Value::Changes(changes)) => {
                session.received.extend(changes.iter().map(|change| (at, change)));
            }
            (Action::Read, _) => {
                session.read.extend(event.version.map(|version| (&*event.key, version)));
            }
            _ => {}
        }
    }

    fn watches(&self, name: &str, key: &Key<'_>) -> bool {
        if watches_one_key(self.scope) {
            return self.scope == name;
        }
        // The group of a key that was never answered is unknown.
        self.group.is_none() || key.group.is_none() || key.group == self.group
    }
}

impl<'a> Checker<'a> {
    fn report(&mut self, kind: Kind, key: &str, detail: String, events: &[usize]) {
        self.anomalies.push(Anomaly::new(kind, key, detail, events.iter().copied()));
    }

    /// Records what an operation says about a key.
    fn learn(&mut self, operation: &Operation<'a>) {
        let sent = operation.invocation;
        let event = operation.last_event();
        let writes: Vec<(&str, u64, Option<u64>)> = match (&sent.value, &event.value) {
            (Value::Pair(pair), answer) => {
                let [first, second] = pair;
                self.pairs.insert(first.number, [&first.key, &second.key]);
                let pair = if let Value::Pair(answer) = answer { answer } else { pair };
                pair.iter().map(|one| (&*one.key, one.number, one.version)).collect()
            }
            (Value::Number(number) | Value::Cas { to: number, .. }, _) => {
                vec![(&sent.key, *number, event.version)]
            }
            (_, Value::Number(number)) if event.action.is_read() => {
                let Some((at, _)) = operation.ok() else { return };
                let key = self.keys.entry(&event.key).or_default();
                if event.action == Action::FinalRead {
                    key.last = Some((*number, event.version, at));
                }
                if let Some(version) = event.version {
                    key.note(*number, version);
                }
                return;
            }
            _ => return,
        };

        for (name, number, version) in writes {
            let key = self.keys.entry(name).or_default();
            self.keys_move |= key.group.is_some_and(|group| event.group.as_deref() != Some(group))
                && event.group.is_some();
            key.group = key.group.or(event.group.as_deref());
            key.sent.insert(number, operation.stage() == Stage::Fail);

            match (operation.ok(), version) {
                // A delete of nothing is no change.
                (Some((at, _)), Some(version)) if number > 0 || event.existed == Some(true) => {
                    let invoked_at = operation.invoked_at;
                    key.acknowledged.insert(version, Acknowledged { number, invoked_at, at });
                    key.note(number, version);
                }
                _ if number == 0 && operation.stage() == Stage::Info => key.unknown_deletes += 1,
                _ => {}
            }
        }
    }

    fn check_watcher(&mut self, process: u32, watcher: &Watcher<'a>) {
        let mut newest: HashMap<&str, (u64, usize)> = HashMap::new();
        let mut received: HashSet<(&str, u64)> = HashSet::new();
        for (at, change) in watcher.sessions.iter().flat_map(|session| &session.received) {
            let Change { key, version, .. } = *change;
            if let Err((kind, detail)) = self.check_change(watcher, change) {
                let detail = format!("watcher {process} received {detail}");
                self.report(kind, key, detail, &[*at]);
            }

            if let Some((last, before)) = newest.insert(key, (*version, *at))
                && *version <= last
            {
                let detail = format!("watcher {process} received version {version} after {last}");
                self.report(Kind::WatchBroken, key, detail, &[before, *at]);
            }
            received.insert((key, *version));
        }

        for (at, session) in watcher.sessions.iter().enumerate() {
            let is_last = at + 1 == watcher.sessions.len();
            let finished = watcher.finished.filter(|_| is_last);
            self.check_missing(process, watcher, session, finished, &received);
            if !watches_one_key(watcher.scope) && !self.keys_move {
                self.check_pairs(process, session);
            }
        }
    }

    /// Compares a received change with everything else that is known of its key.
    fn check_change(
        &mut self,
        watcher: &Watcher<'_>,
        change: &'a Change,
    ) -> Result<(), (Kind, String)> {
        let Change { key: name, kind, value, version } = change;
        let number = match (&**kind, value) {
            ("put", Value::Number(number)) if *number > 0 => *number,
            ("delete", Value::Number(0)) => 0,
            (_, Value::Foreign(_)) => return Err((Kind::ForeignValue, value.to_string())),
            _ => return Err((Kind::WatchBroken, format!("{kind} {value}"))),
        };

        let key = self.keys.entry(name).or_default();
        if !watcher.watches(name, key) {
            return Err((Kind::WatchBroken, format!("it, but watches {}", watcher.scope)));
        }

        // Deletes are identified by their version, see `check_deletes`.
        let refused = if number > 0 { key.sent.get(&number) } else { Some(&false) };
        match refused {
            None => return Err((Kind::ForeignValue, format!("{number}, which was never sent"))),
            Some(true) => {
                return Err((Kind::FailedWriteSeen, format!("{number}, which was refused")));
            }
            Some(false) => {}
        }

        let (first_number, first_version) = key.note(number, *version);
        if first_number != number {
            let detail = format!("{number} as version {version}, which is that of {first_number}");
            return Err((Kind::WatchBroken, detail));
        }
        if number > 0 && first_version != *version {
            let detail = format!("{number} as version {version}, others as {first_version}");
            return Err((Kind::AppliedTwice, detail));
        }
        Ok(())
    }

    /// Reports acknowledged changes that should have been received in this session.
    fn check_missing(
        &mut self,
        process: u32,
        watcher: &Watcher<'_>,
        session: &Session<'_>,
        finished: Option<usize>,
        received: &HashSet<(&str, u64)>,
    ) {
        let mut found = Vec::new();
        for (name, key) in self.keys.iter().filter(|(name, key)| watcher.watches(name, key)) {
            let changes: Vec<&Change> = session
                .received
                .iter()
                .map(|(_, change)| *change)
                .filter(|change| *change.key == **name)
                .collect();
            let first = changes.first();
            let last = changes.last();
            let read = session.read.get(name).copied();
            let from = read.into_iter().chain(first.map(|change| change.version)).min();
            // A watcher does not wait for keys without a final read.
            let finished = finished.filter(|_| key.last.is_some());

            for (version, change) in &key.acknowledged {
                let is_due =
                    change.invoked_at > session.started || from.is_some_and(|from| *version > from);
                let is_late = last.is_some_and(|last| *version < last.version)
                    || finished.is_some_and(|finished| change.at < finished);
                if is_due && is_late && !received.contains(&(name, *version)) {
                    let number = Value::Number(change.number);
                    let detail = format!("watcher {process} missed {number}, version {version}");
                    found.push((name.to_string(), detail, vec![change.invoked_at, change.at]));
                }
            }

            if let (Some(_), Some((number, version, at))) = (finished, key.last)
                && !is_current(key, last.copied(), (number, version))
            {
                let last = last.map(|change| change.value.to_string()).unwrap_or_default();
                let read = Value::Number(number);
                let detail = format!("watcher {process} received {last:?} last, {read} was read");
                found.push((name.to_string(), detail, vec![at]));
            }
        }

        for (key, detail, events) in found {
            self.report(Kind::WatchBroken, &key, detail, &events);
        }
    }

    /// Both changes of a transaction must follow each other among those of their group.
    fn check_pairs(&mut self, process: u32, session: &Session<'_>) {
        let mut groups: BTreeMap<Option<&str>, Vec<&(usize, &Change)>> = BTreeMap::new();
        for received in &session.received {
            let group = self.keys.get(&*received.1.key).and_then(|key| key.group);
            groups.entry(group).or_default().push(received);
        }

        for changes in groups.values() {
            for (place, (at, Change { key, value, .. })) in changes.iter().enumerate() {
                let Value::Number(number) = value else { continue };
                let Some([first, second]) = self.pairs.get(number).copied() else { continue };

                let is = |place: usize, key: &str| {
                    changes.get(place).map(|(_, next)| *next.key == *key && next.value == *value)
                };
                let whole = if **key == *first {
                    // The second change may still be under way.
                    is(place + 1, second) != Some(false)
                } else {
                    place > 0 && is(place - 1, first) == Some(true)
                };
                if !whole {
                    let detail = format!("watcher {process} received half of transaction {number}");
                    self.report(Kind::WatchBroken, key, detail, &[*at]);
                }
            }
        }
    }

    /// Deletes that were received and not acknowledged must be among those of unknown outcome.
    fn check_deletes(&mut self, watchers: &BTreeMap<u32, Watcher<'_>>) {
        let mut strange: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
        let sessions = watchers.values().flat_map(|watcher| &watcher.sessions);
        for (_, change) in sessions.flat_map(|session| &session.received) {
            let key = self.keys.get(&*change.key);
            let acknowledged =
                key.is_some_and(|key| key.acknowledged.contains_key(&change.version));
            if change.value == Value::Number(0) && !acknowledged {
                strange.entry(&change.key).or_default().insert(change.version);
            }
        }

        for (name, versions) in strange {
            let possible = self.keys.get(name).map_or(0, |key| key.unknown_deletes);
            if versions.len() > possible {
                let detail =
                    format!("deletes {versions:?} were received, {possible} were possible");
                self.report(Kind::WatchBroken, name, detail, &[]);
            }
        }
    }
}

/// Whether the last change of a key that a watcher received is what the final read found, or comes
/// from a write of unknown outcome that took effect later still.
fn is_current(key: &Key<'_>, last: Option<&Change>, read: (u64, Option<u64>)) -> bool {
    match (last, read) {
        (Some(last), (number, Some(version))) => {
            last.version > version
                || (last.version == version && last.value == Value::Number(number))
        }
        (Some(last), (_, None)) => {
            last.value == Value::Number(0) || !key.acknowledged.contains_key(&last.version)
        }
        (None, (_, version)) => version.is_none(),
    }
}
