//! Records the events of a run, and checks each of them at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use checker::anomaly::Anomaly;
use checker::event::{Action, Counts, Event, Stage};
use checker::online::Online;

use crate::model::fault::Fault;
use crate::model::setup::Nemesis;

/// How long a process may take to notice that its clock was corrected, and to tell its followers.
const CLOCK_SETTLES_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Recorder {
    start: Instant,
    state: Mutex<Recorded>,
}

#[derive(Debug, Default)]
struct Recorded {
    events: Vec<Event>,
    online: Online,
    counts: Counts,
    /// Anomalies that no client's result shows.
    reported: Vec<Anomaly>,
    faults: Vec<Fault>,
    /// Faults that are not healed yet, by the time at which they began.
    active: BTreeMap<u64, Fault>,
    /// When the last clock fault ended.
    clock_corrected: Option<Instant>,
}

impl Recorder {
    /// Keys may move between groups during the run.
    pub(crate) fn new(keys_move: bool) -> Self {
        let state = Recorded { online: Online::new(keys_move), ..Recorded::default() };
        Self { start: Instant::now(), state: Mutex::new(state) }
    }

    /// Records an event; its time is now.
    pub(crate) fn record(&self, mut event: Event) {
        let mut state = self.lock();
        // The lock is held, so that later positions have later times.
        event.time = self.now();
        if event.action != Action::FinalRead {
            state.counts.add(event.stage);
        }
        let at = state.events.len();
        state.online.observe(at, &event);
        state.events.push(event);
    }

    /// Nanoseconds since the run started.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Completed operations, without final reads.
    pub(crate) fn counts(&self) -> Counts {
        self.lock().counts
    }

    /// Whether an operation has failed since `time` with an error that starts with one of `codes`.
    pub(crate) fn has_error_since(&self, time: u64, codes: &[&str]) -> bool {
        let state = self.lock();
        let recent = state.events.iter().rev().take_while(|event| event.time >= time);
        let mut errors = recent.filter_map(|event| event.error.as_deref());
        errors.any(|error| codes.iter().any(|code| error.starts_with(code)))
    }

    /// Whether an operation on `key` was invoked since `time`, and has succeeded. The key must have
    /// only one client.
    pub(crate) fn has_success_since(&self, time: u64, key: &str) -> bool {
        let state = self.lock();
        let recent = &state.events[state.events.partition_point(|event| event.time < time)..];
        let stages = recent.iter().filter(|event| &*event.key == key).map(|event| event.stage);
        stages.skip_while(|stage| *stage != Stage::Invoke).any(|stage| stage == Stage::Ok)
    }

    /// Records, once, an anomaly that no client's result shows.
    pub(crate) fn report(&self, anomaly: Anomaly) {
        let mut state = self.lock();
        if !state.reported.contains(&anomaly) {
            state.reported.push(anomaly);
        }
    }

    pub(crate) fn reported(&self) -> Vec<Anomaly> {
        self.lock().reported.clone()
    }

    /// The number of anomalies so far.
    pub(crate) fn anomalies(&self) -> usize {
        let state = self.lock();
        state.online.anomalies().len() + state.reported.len()
    }

    /// Shows a fault in the progress line until it is healed.
    pub(crate) fn fault_begins(&self, fault: &Fault) {
        self.lock().active.insert(fault.begin, fault.clone());
    }

    pub(crate) fn fault_healed(&self, fault: Fault) {
        let mut state = self.lock();
        state.active.remove(&fault.begin);
        if fault.nemesis == Nemesis::Clock {
            state.clock_corrected = Some(Instant::now());
        }
        state.faults.push(fault);
    }

    /// Whether all servers have the right time. Only then is the lag of a stale read a bound.
    pub(crate) fn clocks_agree(&self) -> bool {
        let state = self.lock();
        state.active.values().all(|fault| fault.nemesis != Nemesis::Clock)
            && state.clock_corrected.is_none_or(|at| at.elapsed() > CLOCK_SETTLES_WITHIN)
    }

    /// Whether a fault of this nemesis has begun, and not ended.
    pub(crate) fn is_active(&self, nemesis: Nemesis) -> bool {
        self.lock().active.values().any(|fault| fault.nemesis == nemesis)
    }

    /// The faults that have not ended.
    pub(crate) fn active_faults(&self) -> String {
        let active: Vec<String> = self.lock().active.values().map(|it| it.what.clone()).collect();
        if active.is_empty() { "no fault".into() } else { active.join(", ") }
    }

    pub(crate) fn faults(&self) -> Vec<Fault> {
        self.lock().faults.clone()
    }

    pub(crate) fn events(&self) -> Vec<Event> {
        self.lock().events.clone()
    }

    /// Every key that may have been written.
    pub(crate) fn written_keys(&self) -> Vec<Arc<str>> {
        let state = self.lock();
        let writes = state.events.iter().filter(|event| event.action.writes_its_key());
        let keys: BTreeSet<&Arc<str>> = writes.map(|event| &event.key).collect();
        keys.into_iter().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, Recorded> {
        self.state.lock().expect("no task panics while it records")
    }
}

#[cfg(test)]
mod tests {
    use checker::notation::history;

    use super::*;

    #[test]
    fn only_the_success_of_a_new_operation_on_the_key_is_progress() {
        for (steps, expected) in
            [("i- i1", true), ("i- i? i(", false), ("a/i1", false), ("i1)", false)]
        {
            let recorder = Recorder::new(false);
            for event in history(steps) {
                recorder.record(event);
            }
            assert_eq!(recorder.has_success_since(0, "k"), expected, "{steps}");
            assert!(!recorder.has_success_since(recorder.now() + 1, "k"), "{steps}");
        }
    }
}
