//! Checks the groups' times against the clocks of their machines.
//!
//! While all clocks have always been right, every leader's time is within a second of them.
//!
//! Some runs end with a lasting step of wall clocks: of one machine or of all, in either direction.
//! Half a minute later, each group must have done what `docs/decisions/reads.md` promises:
//!
//! - It has stepped forward only if it is behind by up to seven days, and its cluster has no other
//!   replica. The time of any other group has kept the pace of the steady clocks.
//! - Once an operator has asked for the remaining steps, a key that is set to expire at the current
//!   date is due now.

use std::mem;
use std::sync::atomic::Ordering;

use rand::RngExt;
use rand::rngs::StdRng;
use sagedb_base::limits::{AUTOMATIC_STEP_MS_MAX, CLOCK_OFFSET_MS_MAX, CLOCKS_OFF_AFTER_MS};

use crate::raft::Inspection;
use crate::sim::SimRun;
use crate::sim::invariants::Invariants;
use crate::sim::node::SimNode;

/// The sizes of steps, in milliseconds. The last one is too long to be followed automatically.
const STEPS_MS: [i64; 5] = [10_000, 7_200_000, 28_800_000, 604_000_000, 900_000_000];
/// The time for replicas to hear of each other's clocks, and for a step to be logged.
const REACTION_MS: u64 = 5_000;
/// How often the operator asks for the step. A repetition must change nothing.
const OPERATOR_REQUESTS: u32 = 2;
/// How much a group's time may differ from the expected one, in milliseconds.
const ERROR_MS_MAX: u64 = 2_500;
/// One of this many runs has a lasting step. It takes longer than all faults of the run.
const RUNS_ONE_IN: u32 = 3;

/// A step of wall clocks that is not corrected.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim) struct LastingStep {
    by_ms: i64,
    /// The only machine whose clock steps; `None` for all.
    only: Option<usize>,
}

impl LastingStep {
    /// A random step in a cluster of this many replicas, or none.
    pub(in crate::sim) fn draw(rng: &mut StdRng, replicas: usize) -> Option<Self> {
        let size_ms = STEPS_MS[rng.random_range(0..STEPS_MS.len())];
        let by_ms = if rng.random() { size_ms } else { -size_ms };
        let only = rng.random_bool(0.4).then(|| rng.random_range(0..replicas));
        rng.random_ratio(1, RUNS_ONE_IN).then_some(Self { by_ms, only })
    }
}

impl SimRun {
    /// Checks that no pause, delay or election has made a group's time wrong.
    pub(super) fn check_right_clocks(&mut self) {
        if !self.nodes.iter().all(SimNode::has_right_clocks) {
            return;
        }

        for Inspection { node, time, .. } in self.invariants.iter().flat_map(Invariants::leaders) {
            let offset_ms = time.offset_ms;
            if offset_ms.unsigned_abs() > CLOCK_OFFSET_MS_MAX {
                let what = format!("the leader {node} has the offset {offset_ms}");
                self.violations.push(format!("right clocks: {what}"));
            }
        }
    }

    /// Executes the lasting step of this run, if it has one, and checks how the groups react.
    pub(super) fn check_lasting_step(&mut self) {
        let Some(step) = self.lasting_step.filter(|_| self.violations.is_empty()) else { return };

        // Earlier faults may have left a group's time off. That adds to the step.
        self.faults.stop(&self.net, &mut self.nodes);
        self.clients.is_quiet.store(true, Ordering::SeqCst);
        self.run_for(REACTION_MS);
        self.net.record(format_args!("{step:?}"));
        for node in self.nodes.iter().filter(|node| step.only.is_none_or(|at| at == node.addr)) {
            node.step_clock(step.by_ms);
        }

        let Some(before) = self.group_offsets() else { return };
        let began = self.incarnations();
        self.run_for(CLOCKS_OFF_AFTER_MS + REACTION_MS);
        let Some(after) = self.group_offsets() else { return };

        // A machine may have lost its power since, and has booted with another clock.
        if began != self.incarnations() {
            return;
        }

        for (group, (before_ms, after_ms)) in before.into_iter().zip(after).enumerate() {
            let steps = self.is_alone(group)
                && before_ms < 0
                && before_ms.unsigned_abs() <= AUTOMATIC_STEP_MS_MAX;
            let expected_ms = if steps { 0 } else { before_ms };
            if after_ms.abs_diff(expected_ms) > ERROR_MS_MAX {
                let what = format!("group {group} has the offset {after_ms}, not {expected_ms}");
                self.violations.push(format!("lasting step: {what}"));
            }
        }

        self.net.record(format_args!("the operator steps the time"));
        self.is_step_requested = true;

        // Requests are in flight during the step.
        self.clients.is_quiet.store(false, Ordering::SeqCst);
        for _ in 0..OPERATOR_REQUESTS {
            self.run_for(1000);
            self.nodes.iter().for_each(SimNode::step_time);
        }
        self.clients.is_quiet.store(true, Ordering::SeqCst);
        self.run_for(REACTION_MS);
        if began == self.incarnations() {
            self.check_dates();
        }
    }

    /// Checks that every replica maps the current date to about the group's time.
    fn check_dates(&mut self) {
        for group in 0..self.invariants.len() {
            let replicas = self.replicas_of(group);
            let Some(date) = median(replicas.iter().map(|seen| seen.time.wall_ms)) else {
                continue;
            };

            for Inspection { node, time, .. } in replicas {
                let error_ms = time.dates.deadline(date).abs_diff(time.group_ms());
                if error_ms > ERROR_MS_MAX {
                    self.violations
                        .push(format!("lasting step: dates at {node} are {error_ms} ms off"));
                }
            }
        }
    }

    /// Records the steps of the groups' times, which excuse early expiries. Without an operator,
    /// only the single replica of a cluster may step.
    pub(super) fn record_time_steps(&mut self) {
        for group in 0..self.invariants.len() {
            if self.invariants[group].converts_dates() {
                self.redis.record_conversion();
            }
            if !mem::take(&mut self.invariants[group].has_stepped) {
                continue;
            }

            self.clients.history().time_steps.push(self.now);
            self.net.record(format_args!("group {group} steps its time"));
            if !self.is_alone(group) && !self.is_step_requested {
                self.violations.push(format!("group {group} has stepped by itself"));
            }
        }
    }

    /// Whether a group has one replica, and its ring no other group. The others may have left.
    fn is_alone(&self, group: usize) -> bool {
        let members = self.nodes.iter().filter(|node| node.group() == Some(group));
        let [node] = members.collect::<Vec<_>>()[..] else { return false };

        let Some(claim) = self.invariants[group].claim(node.addr) else { return true };
        matches!(&claim.topology.groups[..], [only] if only.name == format!("sim-{group}"))
    }

    /// For each group, the median of its time minus its replicas' wall clocks. `None` if a group
    /// has no replica that runs.
    fn group_offsets(&self) -> Option<Vec<i64>> {
        let offset = |group| median(self.replicas_of(group).iter().map(|seen| seen.time.offset_ms));
        (0..self.invariants.len()).map(offset).collect()
    }

    fn replicas_of(&self, group: usize) -> Vec<Inspection> {
        let members = self.nodes.iter().filter(|node| node.group() == Some(group));
        members.filter_map(|node| node.inspect(None)).collect()
    }

    /// The number of each machine's process, if it has one.
    fn incarnations(&self) -> Vec<Option<u64>> {
        self.nodes.iter().map(|node| node.is_up().then_some(node.incarnation)).collect()
    }

    fn run_for(&mut self, ms: u64) {
        for _ in 0..ms {
            self.advance(false);
        }
    }
}

fn median<T: Ord + Copy>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}
