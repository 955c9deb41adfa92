//! Checks that a slow cluster works.
//!
//! It must start, recover from the faults, serve writes and reads under one leader for each group,
//! bring all replicas up to date, and replace a silent leader. Each step has a [`Bound`] that grows
//! with the sync times and shrinks with the bandwidth.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sagedb_types::ids::Index;

use crate::sim::SimRun;
use crate::sim::node::SimNode;

/// The time that a step may take: the sum of these.
#[derive(Clone, Copy)]
struct Bound {
    fixed_ms: u64,
    /// Commits on the slowest disks.
    commits: u64,
    /// Transfers of the large value over the thinnest link.
    transfers: u64,
}

/// The groups form, and a coordinator claims the ring.
const START: Bound = Bound { fixed_ms: 20_000, commits: 30, transfers: 0 };
/// Replicas rejoin and install snapshots, and moves end.
const RECOVERY: Bound = Bound { fixed_ms: 60_000, commits: 100, transfers: 10 };
/// A few requests in a row. The large value goes to a leader, to its followers, and back.
const SERVICE: Bound = Bound { fixed_ms: 15_000, commits: 20, transfers: 6 };
/// A follower gets the entries or the snapshot that it lacks.
const CONVERGENCE: Bound = Bound { fixed_ms: 5_000, commits: 10, transfers: 4 };

/// The periods of service, of which one must be without an election. Before that, leaders may
/// still yield to members with faster disks.
const PERIODS_MAX: usize = 3;

impl SimRun {
    /// Runs the faults, and checks liveness before and after them. Returns the first violation.
    pub(in crate::sim) fn run_slowly(&mut self, faults_ms: u64) -> Result<(), String> {
        self.complete("the first write", START, Arc::clone(&self.clients).write_once())?;

        self.steps.spawn(Arc::clone(&self.clients).maybe_write_large());
        self.run_faults(faults_ms);

        self.recover()?;
        self.check_stable_service()?;
        self.check_convergence()?;
        self.check_failover();
        Ok(())
    }

    fn recover(&mut self) -> Result<(), String> {
        self.end_faults();
        self.nodes.iter().for_each(SimNode::cancel_power_loss);
        // On slow disks, the clients' transactions would keep their few keys locked all the time.
        self.clients.is_done.store(true, Ordering::SeqCst);

        self.wait_for("the recovery of all replicas", RECOVERY, |run| {
            run.operator.has_ended.load(Ordering::SeqCst)
                && (0..run.invariants.len()).all(|group| run.all_vote(group))
                && run.nodes.iter().all(SimNode::is_ready)
        })?;
        self.complete("a transaction on all keys", RECOVERY, Arc::clone(&self.clients).write_all())
    }

    fn check_stable_service(&mut self) -> Result<(), String> {
        for _ in 0..PERIODS_MAX {
            let elected = self.elected();
            self.complete("writes and reads", SERVICE, Arc::clone(&self.clients).work_steadily())?;
            if self.elected() == elected {
                return Ok(());
            }
        }
        Err(format!("liveness: leaders have changed in all {PERIODS_MAX} periods without faults"))
    }

    fn check_convergence(&mut self) -> Result<(), String> {
        for group in 0..self.invariants.len() {
            let newest = self.applied(group).max().flatten();
            self.wait_for("the convergence of replicas", CONVERGENCE, |run| {
                run.applied(group).all(|applied| applied >= newest)
            })?;
        }
        Ok(())
    }

    /// The applied index of each replica of a group.
    fn applied(&self, group: usize) -> impl Iterator<Item = Option<Index>> {
        let members = self.nodes.iter().filter(move |node| node.group() == Some(group));
        members.map(|node| Some(node.inspect(None)?.applied?.index))
    }

    /// Runs a task of the clients to its end.
    fn complete(
        &mut self,
        what: &str,
        bound: Bound,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), String> {
        let is_done = Arc::new(AtomicBool::new(false));
        let done = Arc::clone(&is_done);
        self.steps.spawn(async move {
            task.await;
            done.store(true, Ordering::SeqCst);
        });
        self.wait_for(what, bound, |_| is_done.load(Ordering::SeqCst))
    }

    /// Advances without faults until the goal is reached, or an invariant is violated.
    fn wait_for(
        &mut self,
        what: &str,
        bound: Bound,
        is_reached: impl Fn(&Self) -> bool,
    ) -> Result<(), String> {
        /// Inspecting the replicas costs more than advancing them.
        const INTERVAL_MS: u64 = 50;

        let bound_ms = bound.fixed_ms
            + bound.commits * self.conditions.commit_ms()
            + bound.transfers * self.conditions.transfer_ms();
        self.net.record(format_args!("waiting up to {bound_ms} ms for {what}"));
        let until = self.now + bound_ms;
        let elected = self.elected();

        while self.violations.is_empty() && !is_reached(self) {
            if self.now >= until {
                let leaders = self.elected() - elected;
                return Err(format!(
                    "liveness: still waiting for {what} after {bound_ms} ms and {leaders} new leaders"
                ));
            }
            for _ in 0..INTERVAL_MS {
                self.advance(false);
            }

            // A process may have finished its shutdown, or left its group.
            if self.nodes.iter().any(|node| !node.is_up()) {
                self.faults.stop(&self.net, &mut self.nodes);
            }
        }
        Ok(())
    }
}
