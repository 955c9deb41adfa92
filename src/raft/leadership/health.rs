//! The health of each voter, as one replica knows it. Every decision is made from this table.
//!
//! [`Health`] has one row per voter, a [`MemberHealth`]. A row combines what the voter reports in
//! its reply to a ping, such as the time of a disk sync, with what this replica observes: whether
//! the voter answers, how fast, and how far its log lags.
//!
//! The table is plain data, so the rules that read it need no I/O. It also estimates how long an
//! election or a handover takes, so that timeouts can allow for slow disks and networks.

use std::collections::BTreeSet;
use std::iter;
use std::time::Duration;

use sagedb_base::limits::SLOW_SYNC;
use sagedb_protocol::peer::Pong;
use sagedb_types::ids::{Index, NodeId, Vote};
use sagedb_types::ring::topology::Member;

/// A member that lags by at most this many entries is up to date. Under load, each lags by a few.
pub(crate) const LAG_MAX: Index = 1000;
/// A disk whose sync takes this long is not slow, but hangs. No timeout waits for it.
const HUNG_SYNC: Duration = Duration::from_secs(5);

/// The table, and the Raft state beside it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    pub(crate) raft: RaftState,
    pub(crate) me: MemberHealth,
    /// The other voters.
    pub(crate) others: Vec<MemberHealth>,
    /// One set of voters, or the old and the new one during a joint change.
    pub(crate) voters: Vec<BTreeSet<NodeId>>,
    /// The state of the clients' writes. Only the driver fills this in.
    pub(crate) clients: ClientWrites,
}

/// The writes of the Redis clients that follow this replica's leadership.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum ClientWrites {
    /// There are no such clients: Sentinel's primary is another replica.
    #[default]
    NotPrimary,
    /// The clients are not paused, or some writes are not answered yet.
    InFlight,
    /// The clients are paused, and all writes are answered.
    Drained,
}

/// The Raft of this replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct RaftState {
    /// The newest vote, even if it is not on disk yet.
    pub(crate) vote: Option<Vote>,
    pub(crate) role: Role,
    /// The time since the last message from a leader.
    pub(crate) silence: Option<Duration>,
    pub(crate) last: Option<Index>,
    pub(crate) applied: Option<Index>,
    /// Whether the replica is a voter in contact with the leader, and has applied what is
    /// committed.
    pub(crate) is_caught_up: bool,
    /// Whether the group has its first members and its first leader, and this replica has run since
    /// the group was founded.
    pub(crate) is_new_group: bool,
    /// Whether the leader may move for balance: the group is in the ring, and not its home group.
    pub(crate) is_balanced: bool,
}

/// What a replica does with its vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Role {
    /// The replica may not vote yet, or its vote is on the way to the disk.
    #[default]
    Waiting,
    /// The replica knows no leader. It may be a candidate, or have voted for one.
    Electing,
    Follower,
    Leader,
}

/// One row of the table.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemberHealth {
    pub(crate) member: Member,
    pub(crate) contact: Contact,
    /// What the member has reported about itself, if it responds.
    pub(crate) pong: Pong,
    /// The round-trip time to the member.
    pub(crate) distance: Duration,
    /// The number of entries that the member lacks. Only a leader knows, and only once the member
    /// has an entry of its term.
    pub(crate) lag: Option<Index>,
}

/// How well a member can be reached, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Contact {
    /// The last ping has failed.
    Unreachable,
    /// No ping has ended yet, or heartbeats show that a failed one is outdated.
    #[default]
    Unknown,
    /// The member has answered the last ping.
    Responds,
    /// The member also answers the heartbeats of this leader.
    Follows,
}

/// Whether a member's disk hangs. It still answers heartbeats, but counts for no commit.
pub(crate) fn has_hung_disk(pong: &Pong) -> bool {
    pong.sync_ms.is_some_and(|ms| Duration::from_millis(ms.into()) >= HUNG_SYNC)
}

impl RaftState {
    /// The vote of the leader, which may be this replica.
    pub(super) fn leader(&self) -> Option<Vote> {
        match self.role {
            Role::Follower | Role::Leader => self.vote,
            Role::Waiting | Role::Electing => None,
        }
    }
}

impl MemberHealth {
    pub(crate) fn responds(&self) -> bool {
        self.contact >= Contact::Responds
    }

    pub(super) fn is_up_to_date(&self) -> bool {
        self.lag.is_some_and(|lag| lag <= LAG_MAX)
    }

    pub(super) fn sync_time(&self) -> Duration {
        Duration::from_millis(self.pong.sync_ms.unwrap_or_default().into())
    }

    pub(super) fn has_slow_disk(&self) -> bool {
        self.sync_time() >= SLOW_SYNC
    }

    pub(super) fn has_hung_disk(&self) -> bool {
        has_hung_disk(&self.pong)
    }

    /// Whether the member would make a poor leader.
    pub(super) fn is_impaired(&self) -> bool {
        self.has_slow_disk() || self.pong.disk_full || self.pong.lost_files || self.pong.stopping
    }
}

impl Health {
    /// This replica and the other voters.
    pub(crate) fn all(&self) -> impl Iterator<Item = &MemberHealth> {
        iter::once(&self.me).chain(&self.others)
    }

    pub(crate) fn of(&self, node: NodeId) -> Option<&MemberHealth> {
        self.all().find(|voter| voter.member.node == node)
    }

    pub(super) fn is_me(&self, voter: &MemberHealth) -> bool {
        voter.member.node == self.me.member.node
    }

    /// The other voters that are not leaving the group.
    pub(super) fn staying(&self) -> impl Iterator<Item = &MemberHealth> {
        let newest = self.voters.last();
        self.others
            .iter()
            .filter(move |voter| newest.is_some_and(|newest| newest.contains(&voter.member.node)))
    }

    /// Whether `condition` is true for a majority of each set of voters.
    pub(super) fn majority(&self, condition: impl Fn(&MemberHealth) -> bool) -> bool {
        if self.voters.is_empty() {
            return false;
        }

        for set in &self.voters {
            let known = set.iter().filter_map(|node| self.of(*node));
            let count = known.filter(|voter| condition(voter)).count();
            if 2 * count <= set.len() {
                return false;
            }
        }
        true
    }

    /// The greatest round-trip time to a voter.
    pub(super) fn round_trip(&self) -> Duration {
        self.others.iter().map(|voter| voter.distance).max().unwrap_or_default()
    }

    /// The time within which a majority completes a sync: 40 ms if three voters take 2, 40 and 900
    /// ms. Without a majority that responds, this replica's own time counts.
    pub(super) fn sync_time(&self) -> Duration {
        let time = self.majority_time(MemberHealth::sync_time);
        time.unwrap_or(self.me.sync_time()).min(HUNG_SYNC)
    }

    /// Whether each majority has a disk that hangs.
    pub(crate) fn is_blocked_by_disks(&self) -> bool {
        !self.majority(|voter| !voter.has_hung_disk())
    }

    /// Whether a commit would need a voter that has lost files.
    pub(crate) fn depends_on_lost_files(&self) -> bool {
        self.all().any(|voter| voter.pong.lost_files)
            && !self.majority(|voter| voter.responds() && !voter.pong.lost_files)
    }

    /// The least time that suffices for a majority, if a majority responds.
    fn majority_time(&self, time_of: fn(&MemberHealth) -> Duration) -> Option<Duration> {
        let suffices =
            |time: &Duration| self.majority(|voter| voter.responds() && time_of(voter) <= *time);
        self.all().map(time_of).filter(suffices).min()
    }

    /// The time that an election spends on the network and on disks: the candidate syncs its vote,
    /// and then its voters do.
    pub(super) fn election_time(&self) -> Duration {
        2 * self.round_trip() + 2 * self.sync_time()
    }

    /// The time that a handover spends on the network and on disks. Before the election, the
    /// successor completes its sync in progress, and then syncs the last entries. Only the
    /// successor, if it is known, and the fastest majority count.
    pub(crate) fn handover_time(&self, successor: Option<NodeId>) -> Duration {
        let farthest = self.round_trip();
        let mut round_trip = self.majority_time(|voter| voter.distance).unwrap_or(farthest);
        let mut sync_time = self.sync_time();

        if let Some(successor) = successor.and_then(|node| self.of(node)) {
            // The successor's way to that majority is no longer than the way via this replica.
            round_trip = farthest.min(round_trip + successor.distance);
            if !successor.has_hung_disk() {
                sync_time = sync_time.max(successor.sync_time());
            }
        }
        2 * round_trip + 4 * sync_time
    }
}
