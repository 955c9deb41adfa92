//! Moves leaders into the preferred zones, and balances them over the nodes. [`rule`] decides.
//!
//! One replica of each node does this for all of them. While it sees from its own node that no
//! leader there has to move, it sends nothing. Otherwise it polls the voters of the node's groups.
//! Nodes with the same groups compute the same next move, and only the node that leads that group
//! executes it. So one group moves at a time. See `docs/decisions/placement.md`.

pub(crate) mod rule;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use sagedb_types::http::is_in_zones;
use sagedb_types::ids::{NodeId, Term};
use sagedb_types::url::node_of;
use tokio::time::{Instant, sleep};

use crate::raft::replica::Replica;
use crate::raft::replica::siblings::Siblings;
use crate::raft::replica::succession::SAMPLE_INTERVAL;
use crate::raft::tasks::placement::rule::{IMBALANCE_MIN, Layout, Move};

/// How long a node that has taken over a group hands over none. This bounds the rate of changes,
/// and lets `sage member` complete a change that moves leaders.
const TENURE_MIN: Duration = Duration::from_secs(10);
/// The longest pause between two polls. The pause doubles while their result stays the same.
const POLL_PAUSE_MAX: Duration = Duration::from_secs(4);
/// The longest pause after a failed handover. It starts at [`TENURE_MIN`], and doubles.
const FAILURE_PAUSE_MAX: Duration = Duration::from_secs(600);

/// Runs for as long as the replica does.
pub(crate) async fn run(replica: Replica) {
    // Polls and handovers must not delay the samples.
    let sampling = async {
        loop {
            sleep(SAMPLE_INTERVAL).await;
            replica.is_fit_to_lead();
        }
    };
    let placing = async {
        let mut placer = Placer::new(replica.siblings.clone());
        loop {
            sleep(SAMPLE_INTERVAL).await;
            if replica.siblings.is_first(&replica) {
                placer.step().await;
            }
        }
    };
    tokio::join!(biased; sampling, placing);
}

/// Places the leaders of one node.
struct Placer {
    siblings: Siblings,
    /// The replicas that had taken over at the last check, with their terms.
    leaderships: BTreeSet<(NodeId, Term)>,
    /// The node hands over nothing before this time.
    held_until: Instant,
    failure_pause: Duration,
    /// The result of the last poll.
    last: Option<Move>,
    next_poll: Instant,
    poll_pause: Duration,
}

impl Placer {
    fn new(siblings: Siblings) -> Self {
        Self {
            siblings,
            leaderships: BTreeSet::new(),
            held_until: Instant::now(),
            failure_pause: TENURE_MIN,
            last: None,
            next_poll: Instant::now(),
            poll_pause: SAMPLE_INTERVAL,
        }
    }

    /// Hands over one group at most.
    async fn step(&mut self) {
        let replicas = self.siblings.running();
        if self.is_held(&replicas) || !may_have_to_move(&replicas) {
            self.poll_pause = SAMPLE_INTERVAL;
            return;
        }
        if Instant::now() < self.next_poll {
            return;
        }
        let next = poll(&replicas).await.and_then(|layout| layout.next_move());
        self.poll_pause = if next == self.last {
            POLL_PAUSE_MAX.min(2 * self.poll_pause)
        } else {
            SAMPLE_INTERVAL
        };
        self.next_poll = Instant::now() + self.poll_pause;
        self.last.clone_from(&next);
        let Some(next) = next else { return };
        let leader = replicas.iter().find(|replica| replica.group.me == next.from);
        // The poll took time.
        if let Some(leader) = leader.filter(|leader| leader.group.leads())
            && !self.is_held(&replicas)
        {
            self.hand_over(leader, &next).await;
        }
    }

    /// Whether the node keeps its leaders for now, wherever they belong.
    fn is_held(&mut self, replicas: &[Replica]) -> bool {
        // The founder of a group has not taken it over.
        let has_taken_over = |replica: &&Replica| {
            replica.group.leads() && replica.group_name().is_some() && !replica.is_in_new_group()
        };
        let leaders = replicas.iter().filter(has_taken_over);
        let leaderships: BTreeSet<_> =
            leaders.map(|leader| (leader.group.me.node, leader.group.term())).collect();
        if !leaderships.is_subset(&self.leaderships) {
            self.held_until = self.held_until.max(Instant::now() + TENURE_MIN);
        }
        self.leaderships = leaderships;
        Instant::now() < self.held_until
            || replicas.iter().any(|replica| replica.health.is_retiring())
    }

    async fn hand_over(&mut self, leader: &Replica, next: &Move) {
        let Move { group, to, reason, .. } = next;
        tracing::info!(shard = %group, to = %to.url, %reason, "moving the leader");
        leader.group.transfer_leadership_to(to.node).await;
        if leader.group.leader_id() == Some(to.node) {
            self.failure_pause = TENURE_MIN;
        } else {
            // Each attempt costs the group an election.
            self.held_until = Instant::now() + self.failure_pause;
            self.failure_pause = FAILURE_PAUSE_MAX.min(2 * self.failure_pause);
        }
    }
}

/// Whether the rule could move a leader of this node, as far as the node's own groups tell. Other
/// nodes may lead further groups, which is only a reason to move less.
fn may_have_to_move(replicas: &[Replica]) -> bool {
    let mut leads: BTreeMap<String, u32> = BTreeMap::new();
    let in_ring = |replica: &&Replica| replica.state.read(|state| state.claim.is_some());
    for leader in replicas.iter().filter(in_ring).filter_map(|replica| replica.group.leader()) {
        *leads.entry(node_of(&leader.url).to_owned()).or_default() += 1;
    }
    let count = |url: &str| leads.get(node_of(url)).copied().unwrap_or_default();
    replicas.iter().filter(|replica| replica.group.leads()).any(|leader| {
        let own = count(&leader.group.me.url);
        let is_lighter = |url: &str| count(url) + IMBALANCE_MIN <= own;
        !is_in_zones(leader.options.zone.as_deref(), &leader.leader_zones())
            || leader.group.members().iter().any(|member| is_lighter(&member.url))
    })
}

/// The layout of this node's groups; `None` while one of them changes its leader.
async fn poll(replicas: &[Replica]) -> Option<Layout> {
    // A group in a long outage must not block the others, nor must a replica that was removed.
    let had_leader = |replica: &&Replica| {
        let group = &replica.group;
        let silence = group.follower_staleness.silence();
        group.leader().is_some() || silence.is_some_and(|silence| silence < group.timing.stall())
    };
    let groups = replicas.iter().filter(had_leader).map(async |replica| {
        let mut statuses = replica.group.poll_voters().await;
        statuses.push(replica.status());
        statuses
    });
    let groups = join_all(groups).await;
    let layout = Layout::new(groups.iter().map(Vec::as_slice));
    layout.is_complete.then_some(layout)
}
