//! Scripts that increment a counter and read `TIME`. The time must rise with the counter, also
//! across leaders, because rate limiters use it as a unique member.
//!
//! Each group has its own time, so only scripts between the same two moves of keys are compared.
//! Once a group has converted dates, its `TIME` may go back with the wall clock.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::sim::random::{below, percent};
use crate::sim::redis::client::SimClient;
use crate::sim::redis::request::{Method, SimOutcome, numbers};

/// The commands of the scripts. The keys of the second one may be in two groups.
const SCRIPTS: [&[&str]; 2] = [&["INCR ticks", "TIME"], &["INCR tocks", "INCR other", "TIME"]];
/// The most scripts of a pipeline.
const PIPELINE_MAX: usize = 3;

/// The result of a script, in the order of execution.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct TimeSample {
    script: usize,
    moves: u64,
    count: u64,
    time_us: u64,
    id: u32,
    may_go_back: bool,
}

/// The workload and its history.
#[derive(Default)]
pub(super) struct Times {
    readings: Mutex<Vec<TimeSample>>,
    /// How often keys have moved between groups.
    pub(super) moves: AtomicU64,
    pub(super) may_go_back: AtomicBool,
}

impl Times {
    /// Runs a pipeline of scripts.
    pub(super) async fn act(&self, client: &mut SimClient<'_>) {
        let script = usize::from(percent(30));
        let moves = self.moves.load(Ordering::SeqCst);
        let commands: Vec<String> = SCRIPTS[script].iter().copied().map(String::from).collect();
        let request = |_| client.request(Method::Script(commands.len()), commands.clone());
        let requests: Vec<_> = (0..=below(PIPELINE_MAX)).map(request).collect();

        for (request, outcome) in requests.iter().zip(client.send(&requests).await) {
            if let SimOutcome::Done(replies) = outcome
                && let [count, .., seconds, us] =
                    replies.iter().flat_map(numbers).collect::<Vec<_>>()[..]
                && moves == self.moves.load(Ordering::SeqCst)
            {
                let time_us = seconds * 1_000_000 + us;
                let id = request.id;
                let may_go_back = self.may_go_back.load(Ordering::SeqCst);
                self.readings.lock().push(TimeSample {
                    script,
                    moves,
                    count,
                    time_us,
                    id,
                    may_go_back,
                });
            }
        }
    }

    pub(super) fn violations(&self) -> Vec<String> {
        let mut readings = self.readings.lock().clone();
        readings.sort_unstable();
        let pairs = readings.iter().zip(readings.iter().skip(1));
        let pairs =
            pairs.filter(|(one, next)| (one.script, one.moves) == (next.script, next.moves));
        let wrong = pairs.filter(|(one, next)| {
            one.count == next.count
                || one.time_us == next.time_us
                || (one.time_us > next.time_us && !next.may_go_back)
        });
        wrong
            .map(|(one, next)| {
                let what = if one.count == next.count { "counter" } else { "time" };
                format!("{what}-repeated: {one:?}, then {next:?}")
            })
            .collect()
    }
}
