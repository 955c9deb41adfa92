//! The tools of every nemesis: the cluster, the choice of a victim, and reports of faults.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use checker::Workload;
use checker::anomaly::{Anomaly, Kind};
use checker::names::{BURST_PREFIX, group_name};
use futures::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use sagedb_client::types::http::ReplicaStatus;
use tokio::sync::{Mutex, OwnedMutexGuard, RwLock, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Leader};
use crate::model::fault::{Effect, Fault};
use crate::model::setup::{Nemesis, Target};
use crate::nemesis::faketime::Clocks;
use crate::nemesis::slow_sync::SyncDelays;
use crate::net::Net;
use crate::net::router::Router;
use crate::recorder::Recorder;

/// With `--target leader`, the pause between the recovery of a group and the next fault.
const RECOVERED_PAUSE: Duration = Duration::from_millis(1_200);
/// How long a fault waits for all replicas to be up to date.
pub(super) const WHOLE_MAX: Duration = Duration::from_secs(20);
const FAILOVER_MAX: Duration = Duration::from_secs(10);
/// An outage that outlasts the timeout of clients that resend.
const LONG_OUTAGE: Range<Duration> = Duration::from_millis(5_200)..Duration::from_secs(9);
/// How long a client may go without an acknowledged write after a fault has ended.
const PROGRESS_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) net: Net,
    /// If present, the servers use no proxies of `net`.
    pub(crate) router: Option<Arc<Router>>,
    pub(crate) workload: Workload,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) target: Target,
    /// Missing if clocks can't be set.
    pub(crate) clocks: Option<Clocks>,
    /// Missing unless a nemesis slows disks.
    pub(crate) sync_delays: Option<SyncDelays>,
    /// True once the attack has ended.
    pub(crate) stop: watch::Receiver<bool>,
    /// Held while a group is out of the ring, and while a node is out of its groups.
    pub(crate) ring: Mutex<()>,
    /// Held for writing by a fault that must strike alone, and for reading by those that overlap.
    pub(crate) injecting: RwLock<()>,
    /// One lock for each process, held while a fault strikes it.
    pub(crate) locks: Vec<Arc<Mutex<()>>>,
}

impl Context {
    pub(super) fn stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Waits this long, or until the attack ends. Returns whether the attack has ended.
    pub(super) async fn stopped_within(&self, time: Duration) -> bool {
        let mut stop = self.stop.clone();
        timeout(time, stop.wait_for(|stop| *stop)).await.is_ok()
    }

    /// Draws the duration of an outage. If clients resend, most outlast their timeout.
    pub(super) fn outage(&self, usual: Range<Duration>, rng: &mut StdRng) -> Duration {
        let is_long = self.workload == Workload::Resend && rng.random_bool(0.75);
        rng.random_range(if is_long { LONG_OUTAGE } else { usual })
    }

    /// Waits until each key has another acknowledged write, and reports those that get none.
    pub(super) async fn check_progress(&self) {
        let healed = self.recorder.now();
        let end = Instant::now() + PROGRESS_MAX;
        let mut stalled = self.recorder.written_keys();
        stalled.retain(|key| !key.starts_with(BURST_PREFIX));
        while !stalled.is_empty() && Instant::now() < end {
            if self.stopped_within(POLL_INTERVAL).await {
                return;
            }
            stalled.retain(|key| !self.recorder.has_success_since(healed, key));
        }

        let healed = Duration::from_nanos(healed);
        for key in stalled {
            let detail =
                format!("no write for {PROGRESS_MAX:?} after a fault ended at {healed:.1?}");
            self.recorder.report(Anomaly::new(Kind::NotRecovered, &key, detail, []));
        }
    }

    /// Locks these processes against other faults. All faults take the locks in the same order, so
    /// that there is no deadlock.
    pub(super) async fn lock(&self, victims: &[usize]) -> Vec<OwnedMutexGuard<()>> {
        let mut guards = Vec::new();
        for at in BTreeSet::from_iter(victims) {
            guards.push(Arc::clone(&self.locks[*at]).lock_owned().await);
        }
        guards
    }

    /// A random process of the group. It hosts the leader in 75 % of the cases, or always with
    /// `--target leader`.
    pub(super) async fn victim(&self, group: usize, rng: &mut StdRng) -> (usize, Option<Leader>) {
        let any = rng.random_range(self.cluster.layout.group(group));
        let wants_leader = rng.random_bool(0.75) || self.target == Target::Leader;
        let leader = self.cluster.leader(group).await;
        let leader = leader.filter(|leader| wants_leader || leader.process == any);
        (leader.map_or(any, |leader| leader.process), leader)
    }

    /// With `--target leader`, reports a skipped fault and returns `true` if the group has no
    /// leader.
    pub(super) fn lacks_leader(
        &self,
        nemesis: Nemesis,
        group: usize,
        leader: Option<Leader>,
    ) -> bool {
        let lacks = self.target == Target::Leader && leader.is_none();
        if lacks {
            self.skip(nemesis, group, format!("{} has no leader to strike", group_name(group)));
        }
        lacks
    }

    /// `node-2 (leader of shard-1)`
    pub(super) fn describe(&self, process: usize, group: usize, leader: Option<Leader>) -> String {
        let mark = leader.map(|_| format!(" (leader of {})", group_name(group)));
        format!("{}{}", self.cluster.name(process), mark.unwrap_or_default())
    }

    /// The replicas and coordinators in these processes, for [`Fault::down`].
    pub(super) fn servers_in(&self, processes: &[usize]) -> Vec<String> {
        processes.iter().flat_map(|at| self.cluster.layout.servers_in(*at)).collect()
    }

    pub(super) fn names(&self, processes: &[usize]) -> Vec<String> {
        processes.iter().map(|at| self.cluster.name(*at).to_string()).collect()
    }

    /// Begins a fault of one group or of all.
    pub(super) fn begin(&self, nemesis: Nemesis, group: Option<usize>, what: String) -> Fault {
        let begin = self.recorder.now();
        let fault = Fault {
            nemesis,
            what,
            begin,
            end: begin,
            group: group.map(group_name),
            down: None,
            effect: Effect::Unobserved,
            leader: false,
            failover_ms: None,
        };
        self.recorder.fault_begins(&fault);
        fault
    }

    /// Reports a fault that was skipped because there was nothing to break.
    pub(super) fn skip(&self, nemesis: Nemesis, group: usize, what: String) {
        let fault = self.begin(nemesis, Some(group), what);
        self.recorder.fault_healed(Fault { effect: Effect::Skipped, ..fault });
    }

    /// Reports a fault that ends now.
    pub(super) fn end(&self, fault: Fault, effect: Effect) {
        self.recorder.fault_healed(Fault { end: self.recorder.now(), effect, ..fault });
    }

    /// Reports a fault that ended at `end`. A fault of a leader has had an effect only if another
    /// replica leads.
    pub(super) fn end_failover(
        &self,
        fault: Fault,
        end: u64,
        leader: Option<Leader>,
        failover_ms: Option<u64>,
        effect: Effect,
    ) {
        let replaced = leader.is_none() || failover_ms.is_some();
        let effect = if replaced { effect } else { Effect::Unobserved };
        let leader = leader.is_some();
        self.recorder.fault_healed(Fault { end, effect, leader, failover_ms, ..fault });
    }

    /// How long it takes until another replica leads the group, in milliseconds; `None` if none
    /// does.
    pub(super) async fn failover(&self, group: usize, old: Option<Leader>) -> Option<u64> {
        self.failover_within(group, old?, FAILOVER_MAX).await
    }

    /// As [`failover`](Self::failover), with another timeout.
    pub(super) async fn failover_within(
        &self,
        group: usize,
        old: Leader,
        within: Duration,
    ) -> Option<u64> {
        let start = Instant::now();
        let next = tokio::select! {
            next = self.cluster.leader_after(group, old) => next,
            _ = self.stopped_within(within) => return None,
        };
        let took = u64::try_from(start.elapsed().as_millis()).ok()?;
        (next.process != old.process).then_some(took)
    }

    /// As [`failover`](Self::failover), but only until the fault is healed: a leader that was
    /// paused or cut off may lead again after that.
    pub(super) async fn failover_until<T>(
        &self,
        group: usize,
        old: Option<Leader>,
        healed: impl Future<Output = T>,
    ) -> (Option<u64>, T) {
        let mut healed = std::pin::pin!(healed);
        tokio::select! {
            failover = self.failover(group, old) => (failover, healed.await),
            healed = &mut healed => (None, healed),
        }
    }

    /// With `--target leader`, waits until the group has recovered from the previous fault, so that
    /// failovers can be measured.
    pub(super) async fn until_recovered(&self, group: usize) {
        if self.target == Target::Leader {
            self.are_whole(self.cluster.layout.group(group).start, WHOLE_MAX).await;
            self.stopped_within(RECOVERED_PAUSE).await;
        }
    }

    /// Waits until all groups with a replica in this process are up to date. Returns `false` after
    /// a timeout.
    pub(super) async fn are_whole(&self, process: usize, within: Duration) -> bool {
        let replicas = self.cluster.layout.replicas_in(process);
        let all = join_all(replicas.map(|replica| self.until_whole(replica.group)));
        timeout(within, all).await.is_ok()
    }

    /// Waits until every replica votes, follows the same leader and has everything that was in the
    /// leader's log when all followed it for the first time.
    ///
    /// A replica that was replaced must have left the configuration by then. While that is joint,
    /// the lost disk still counts for one of its majorities.
    async fn until_whole(&self, group: usize) {
        let size = self.cluster.layout.group(group).len();
        let mut goal = None;
        loop {
            let leader = self.leader_of_all(group).await;
            if let Some(leader) = leader.filter(|leader| leader.members.len() == size) {
                let goal = *goal.get_or_insert(leader.last_index);
                let voters = leader.members.iter().filter(|member| member.voter);
                let up_to_date =
                    voters.filter(|member| member.node == leader.node || member.matched >= goal);
                if up_to_date.count() == size {
                    return;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The status of the leader, if every replica follows it.
    async fn leader_of_all(&self, group: usize) -> Option<ReplicaStatus> {
        let statuses: Option<Vec<_>> = self.cluster.group_status(group).await.into_iter().collect();
        let statuses = statuses?;
        let leader = statuses.first()?.leader?;
        if statuses.iter().any(|status| status.leader != Some(leader)) {
            return None;
        }
        statuses.into_iter().find(|status| status.node == leader)
    }
}

/// Repeats a check until it succeeds. Returns `false` after a timeout.
pub(super) async fn until<F>(within: Duration, ask: impl Fn() -> F) -> bool
where
    F: Future<Output = bool>,
{
    let asked = async {
        while !ask().await {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(within, asked).await.is_ok()
}
