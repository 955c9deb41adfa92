//! Conversions between `types` and openraft's types.
//!
//! Files and messages use `types`, because openraft's types change between its versions.
//! A function named `x` converts from openraft's type, and `raft_x` converts back.

use std::collections::BTreeMap;

use openraft::impls::BasicNode;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership as RaftMembership};
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::log::{Entry, Membership, Payload, StoredMembership};
use sagedb_protocol::peer;
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::{Index, LogId, Vote};

use crate::raft::adapter::type_config::{
    EntryOf, LogIdOf, MembershipOf, SnapshotMetaOf, StoredMembershipOf, TypeConfig, VoteOf,
};
use crate::store::state::State;

type LeaderId = openraft::alias::LeaderIdOf<TypeConfig>;

pub(crate) fn log_id(theirs: &LogIdOf) -> LogId {
    LogId { term: theirs.leader_id.term, leader: theirs.leader_id.node_id, index: theirs.index }
}

pub(crate) fn raft_log_id(ours: &LogId) -> LogIdOf {
    LogIdOf::new(LeaderId::new(ours.term, ours.leader), ours.index)
}

pub(crate) fn vote(theirs: &VoteOf) -> Vote {
    Vote {
        term: theirs.leader_id.term,
        node: theirs.leader_id.node_id,
        committed: theirs.committed,
    }
}

pub(crate) fn raft_vote(ours: &Vote) -> VoteOf {
    VoteOf { leader_id: LeaderId::new(ours.term, ours.node), committed: ours.committed }
}

pub(crate) fn membership(theirs: &MembershipOf) -> Membership {
    let mut urls = BTreeMap::new();
    for (id, node) in theirs.nodes() {
        urls.insert(*id, node.addr.clone());
    }
    Membership { voters: theirs.get_joint_config().clone(), urls }
}

/// Fails on a membership that openraft refuses. Memberships come from peers and files.
pub(crate) fn raft_membership(ours: &Membership) -> std::io::Result<MembershipOf> {
    let mut nodes = BTreeMap::new();
    for (id, url) in &ours.urls {
        nodes.insert(*id, BasicNode::new(url.clone()));
    }
    if ours.voters.is_empty() && nodes.is_empty() {
        return Ok(MembershipOf::default());
    }

    RaftMembership::new(ours.voters.clone(), nodes)
        .map_err(|error| std::io::Error::new(std::io::ErrorKind::InvalidData, error.to_string()))
}

pub(crate) fn raft_stored_membership(
    ours: &StoredMembership,
) -> std::io::Result<StoredMembershipOf> {
    let id = ours.id.as_ref().map(raft_log_id);
    Ok(StoredMembershipOf::new(id, raft_membership(&ours.membership)?))
}

pub(crate) fn entry(theirs: EntryOf) -> Entry {
    let payload = match theirs.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(batch) => Payload::Batch(batch),
        EntryPayload::Membership(config) => Payload::Membership(membership(&config)),
    };
    Entry { id: log_id(&theirs.log_id), payload }
}

pub(crate) fn raft_entry(ours: Entry) -> std::io::Result<EntryOf> {
    let payload = match ours.payload {
        Payload::Blank => EntryPayload::Blank,
        Payload::Membership(config) => EntryPayload::Membership(raft_membership(&config)?),
        Payload::Batch(batch) => EntryPayload::Normal(batch),
    };
    Ok(EntryOf { log_id: raft_log_id(&ours.id), payload })
}

pub(crate) fn append(
    theirs: AppendEntriesRequest<TypeConfig>,
    as_of: Option<(Index, TimestampMs)>,
    group_ms: TimestampMs,
) -> peer::Append {
    peer::Append {
        vote: vote(&theirs.vote),
        prev: theirs.prev_log_id.as_ref().map(log_id),
        entries: theirs.entries.into_iter().map(entry).collect(),
        committed: theirs.leader_commit.as_ref().map(log_id),
        as_of,
        group_ms,
        archived: None,
    }
}

pub(crate) fn raft_append(ours: peer::Append) -> std::io::Result<AppendEntriesRequest<TypeConfig>> {
    Ok(AppendEntriesRequest {
        vote: raft_vote(&ours.vote),
        prev_log_id: ours.prev.as_ref().map(raft_log_id),
        entries: ours.entries.into_iter().map(raft_entry).collect::<Result<_, _>>()?,
        leader_commit: ours.committed.as_ref().map(raft_log_id),
    })
}

pub(crate) fn append_reply(theirs: &AppendResult<TypeConfig>) -> peer::AppendReply {
    match theirs {
        Ok(_) => peer::AppendReply::Success,
        Err(AppendError::Conflict { .. }) => peer::AppendReply::Conflict,
        Err(AppendError::HigherVote(_)) if planted::bug(Bug::SkipTermCheck) => {
            peer::AppendReply::Success
        }
        Err(AppendError::HigherVote(higher)) => peer::AppendReply::HigherVote(vote(higher)),
    }
}

/// The reply to a message with the entries after `prev`, up to `last`.
///
/// # Errors
/// If no correct follower gives this reply to that message.
pub(crate) fn raft_append_reply(
    ours: &peer::AppendReply,
    prev: Option<LogIdOf>,
    last: Option<LogIdOf>,
) -> std::io::Result<AppendResult<TypeConfig>> {
    let result = match ours {
        peer::AppendReply::Success | peer::AppendReply::SuccessWithReaders => Some(Ok(last)),
        peer::AppendReply::Partial { upto } => {
            let upto = upto.as_ref().map(raft_log_id);
            if (prev..=last).contains(&upto) { Some(Ok(upto)) } else { None }
        }
        peer::AppendReply::Conflict => {
            // A message that starts at the beginning of the log can't conflict.
            prev.map(|log_id| Err(AppendError::Conflict { log_id, hint: None }))
        }
        peer::AppendReply::HigherVote(higher) => {
            Some(Err(AppendError::HigherVote(raft_vote(higher))))
        }
    };

    result.ok_or_else(|| std::io::Error::other(format!("{ours:?} does not match the message")))
}

pub(crate) fn vote_request(theirs: &VoteRequest<TypeConfig>) -> peer::VoteRequest {
    peer::VoteRequest {
        vote: vote(&theirs.vote),
        last: theirs.last_log_id.as_ref().map(log_id),
        leadership_transfer: theirs.leadership_transfer_from.is_some(),
    }
}

/// The request as a replica with the vote `own` sees it. A transfer overrides only the leader of
/// the term before the candidate's, so a delayed request can't depose a later leader. For example,
/// a transfer to a candidate of term 8 counts as one only at a replica in term 7.
pub(crate) fn raft_vote_request(
    ours: &peer::VoteRequest,
    own: Option<Vote>,
) -> VoteRequest<TypeConfig> {
    let is_previous_term = |own: &Vote| own.term.checked_add(1) == Some(ours.vote.term);
    let predecessor = if ours.leadership_transfer { own.filter(is_previous_term) } else { None };

    VoteRequest {
        vote: raft_vote(&ours.vote),
        last_log_id: ours.last.as_ref().map(raft_log_id),
        leadership_transfer_from: predecessor.as_ref().map(raft_vote),
    }
}

pub(crate) fn vote_reply(
    theirs: &VoteResponse<TypeConfig>,
    group_ms: TimestampMs,
) -> peer::VoteReply {
    peer::VoteReply {
        vote: vote(&theirs.vote),
        granted: theirs.vote_granted,
        last: theirs.last_log_id.as_ref().map(log_id),
        group_ms,
    }
}

pub(crate) fn raft_vote_reply(ours: &peer::VoteReply) -> VoteResponse<TypeConfig> {
    VoteResponse {
        vote: raft_vote(&ours.vote),
        vote_granted: ours.granted,
        last_log_id: ours.last.as_ref().map(raft_log_id),
    }
}

pub(crate) fn transfer(theirs: &TransferLeaderRequest<TypeConfig>) -> peer::TransferLeader {
    peer::TransferLeader {
        from: vote(theirs.from_leader()),
        to: *theirs.to_node_id(),
        last: theirs.last_log_id().map(log_id),
        is_released: false,
    }
}

pub(crate) fn raft_transfer(ours: &peer::TransferLeader) -> TransferLeaderRequest<TypeConfig> {
    let last = ours.last.as_ref().map(raft_log_id);
    TransferLeaderRequest::new(raft_vote(&ours.from), ours.to, last)
}

/// The metadata of a snapshot.
pub(crate) fn snapshot_meta(
    last: Option<&LogId>,
    membership: &StoredMembership,
) -> std::io::Result<SnapshotMetaOf> {
    Ok(SnapshotMetaOf {
        last_log_id: last.map(raft_log_id),
        last_membership: raft_stored_membership(membership)?,
    })
}

/// The last entry that a state has applied, and its membership.
pub(crate) fn applied_state(
    state: &State,
) -> std::io::Result<(Option<LogIdOf>, StoredMembershipOf)> {
    let applied = state.applied.as_ref().map(raft_log_id);
    Ok((applied, raft_stored_membership(&state.membership)?))
}
