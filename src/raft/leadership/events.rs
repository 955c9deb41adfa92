//! The inputs and outputs of the state machine.

use std::fmt;
use std::time::Duration;

use sagedb_types::ids::{NodeId, Term, Vote};

use crate::raft::leadership::timing::Time;

/// Why the state machine takes a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Event {
    /// Time has passed, or the health has changed.
    Tick,
    /// The stream from the leader has ended, or another replica asks for a pre-vote.
    LeaderSuspected,
    /// An [`Action::Probe`] has found that this leadership is over.
    LeaderEnded { leader: Vote, end: LeaderEnd },
    /// The leader of this term has named a successor.
    HandoverBegun { term: Term, successor: NodeId },
    /// If this replica leads, it should hand over: to this voter, or else to the best one.
    HandOver { to: Option<NodeId>, reason: Reason },
}

/// What the driver does after a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    /// Finds out whether the leader's process has exited, or no longer leads.
    Probe { leader: Vote },
    /// Ends openraft's lease for the leader, during which this replica would grant no vote.
    EndLease { leader: Vote },
    /// Asks for pre-votes (Raft thesis §9.6). If a majority agrees, an election follows.
    Stand,
    /// Transfers leadership. From then on, this leader takes no writes and sends no heartbeats.
    Transfer { successor: NodeId },
    /// Reports a new leader, and how the previous leadership has ended.
    Announce { leader: Vote, end: LeaderEnd },
    /// Logs the start of a handover.
    ReportHandover { successor: NodeId, reason: Reason },
    /// Logs that the successor has not taken over.
    ReportFailedHandover { successor: NodeId },
    /// Logs that this leader has stalled.
    ReportStall { penalty: Duration },
}

/// How a replica behaves between two steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Stance {
    /// The replica's vote at the step.
    pub(crate) vote: Option<Vote>,
    /// When the next step is due.
    pub(crate) next_step: Time,
    /// How long a majority needs for a sync, if that is slow; otherwise zero.
    pub(crate) slow_sync: Duration,

    /// The replica may ask for pre-votes.
    pub(crate) stands: bool,
    /// The leader has exited or stepped down, although openraft still names that leader.
    pub(crate) is_leader_gone: bool,
    /// The replica has ended the lease of a leader that is alive after all, and keeps that leader.
    pub(crate) refuses_pre_votes: bool,

    /// The replica leads, but sends nothing, so that its followers elect another leader.
    pub(crate) is_muted: bool,
    /// The replica waits for its successor to take over.
    pub(crate) is_handing_over: bool,
    /// The node holds back Redis clients' writes, because the primary changes.
    pub(crate) client_pause: Option<ClientPause>,
    /// A handover has failed, and only a new term lets this leader take writes again.
    pub(crate) resigns: bool,
    /// The group depends on a disk that is full.
    pub(crate) refuses_puts: bool,
    /// Since when the leader's oldest pending entry has been waiting to be applied.
    pub(crate) pending_since: Option<Time>,

    /// The replica leads, and another voter is better placed.
    pub(crate) is_misplaced: bool,
    /// The node keeps its leaders for now, even those that are misplaced.
    pub(crate) holds_placement: bool,
    /// The replica has been healthy for long enough to take over.
    pub(crate) is_fit: bool,
    /// The replica has recently had to yield, because it stalled or its disk was slow.
    pub(crate) has_penalty: bool,
    /// That penalty is for a stall.
    pub(crate) has_stalled: bool,
}

/// When a pause begins for a connection whose pipeline has written. For others, it begins at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClientPause {
    /// Once all commands that have arrived are answered.
    AfterPipeline,
    /// Once the commands that are executing together are answered.
    AfterBatch,
    /// Like `AfterPipeline`, but a write ends its connection instead of waiting. A pipeline that
    /// `AfterBatch` has interrupted continues.
    Closing,
}

/// Why a leader hands over, from the least urgent reason to the most urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Reason {
    Balance,
    Zone,
    SlowDisk,
    FullDisk,
    LostFiles,
    Requested,
    Stopping,
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Balance => "its node leads at least two more shards than another",
            Self::Zone => "it is outside the leader zones",
            Self::SlowDisk => "its disk is slow",
            Self::FullDisk => "its disk is full",
            Self::LostFiles => "it has lost files",
            Self::Requested => "an operator has asked for it",
            Self::Stopping => "its process is stopping",
        })
    }
}

/// How a leadership has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LeaderEnd {
    /// The process refuses or closes connections.
    Exited,
    /// It answers, but no longer leads.
    HandedOver,
    /// No message has arrived for an election timeout.
    Silent,
    /// Its entries reached no majority.
    Stalled,
}

impl fmt::Display for LeaderEnd {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Exited => "the previous leader refuses connections",
            Self::HandedOver => "the previous leader has handed over",
            Self::Silent => "the previous leader was silent for an election timeout",
            Self::Stalled => "the entries of the previous leader reached no majority",
        })
    }
}
