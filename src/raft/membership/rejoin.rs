//! When a replica may discard corrupt data and rejoin its group as a new member.
//!
//! Entries that the replica has acknowledged may be lost, so it must not vote or lead under its old
//! identity. It rejoins like a replica that has lost its disk. But corruption can hit several
//! replicas at once, and discarding data removes one of the last copies. So the replica first waits
//! for proof that the group does not need its data: a leader that counts this replica as a voter,
//! and that a quorum has acknowledged since the replica started. The replica can't have been part
//! of that quorum. Such a leader has every committed entry (leader completeness, Raft thesis
//! §3.6.3), and so does a majority.
//!
//! See `docs/decisions/replication.md`.

use std::time::Duration;

use sagedb_base::limits::DIAL_TIMEOUT;
use sagedb_base::logs::Waiting;
use sagedb_base::runtime::join_all;
use sagedb_protocol::peer::{Request, Response};
use sagedb_rpc::{Caller, Dialer, RpcTarget};
use sagedb_types::deadline::Deadline;
use sagedb_types::host;
use sagedb_types::http::{ReplicaStatus, Role};
use sagedb_types::ids::GroupId;
use tokio::time::Instant;

use crate::raft::leadership::timing::Timing;

/// The interval at which a replica with corrupt data checks whether its group can do without it.
const REJOIN_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until `group` can do without the data of the replica at `url`. `peers` are the URLs of the
/// other members. There is no timeout: without its group, only an operator can decide.
///
/// The group is `None` if the metadata is corrupt, too. Then any group counts that has a vote for
/// the replica.
pub(crate) async fn wait_until_replaceable(
    url: &str,
    group: Option<GroupId>,
    peers: &[String],
    timing: Timing,
    dialer: &Dialer,
) {
    let callers: Vec<Caller> = peers
        .iter()
        .map(|peer| RpcTarget { url: peer.clone(), node: None, group: None })
        .map(|target| Caller::new(dialer.clone(), target))
        .collect();
    let started = Instant::now();
    let mut log = Waiting::since(host::now());

    loop {
        let asked = callers.iter().zip(peers).map(async |(caller, peer)| {
            match caller.call(&Request::Status, Deadline::after(DIAL_TIMEOUT)).await {
                Ok(Response::Status(status)) => Ok(*status),
                Ok(other) => Err(format!("{peer}: unexpected reply {other:?}")),
                Err(error) => Err(format!("{peer} does not answer: {error}")),
            }
        });
        let answers = join_all(asked).await;

        match can_rejoin(url, group, &answers, started.elapsed(), timing) {
            Ok(()) => return,
            Err(waiting) if log.admit(host::now(), &waiting) => {
                tracing::warn!(%waiting, "the data is corrupt");
            }
            Err(_) => {}
        }
        tokio::time::sleep(REJOIN_CHECK_INTERVAL).await;
    }
}

/// Decides from the answers of the other members whether the replica may rejoin. `waited` is the
/// time since it was last part of a quorum.
///
/// # Errors
/// What the replica has to wait for.
fn can_rejoin(
    url: &str,
    group: Option<GroupId>,
    answers: &[Result<ReplicaStatus, String>],
    waited: Duration,
    timing: Timing,
) -> Result<(), String> {
    let has_vote = |leader: &ReplicaStatus| {
        leader.members.iter().any(|member| member.voter && member.url == url)
    };

    // Find a leader of the group, preferably one that counts this replica as a voter.
    let leaders = answers.iter().flatten().filter(|status| status.role == Role::Leader);
    let leaders = leaders.filter(|leader| group.is_none() || leader.group == group);
    let Some(leader) = leaders.max_by_key(|leader| has_vote(leader)) else {
        let silent = answers.iter().find_map(|answer| answer.as_ref().err().cloned());
        return Err(silent.unwrap_or_else(|| "waiting for a leader among the others".into()));
    };
    if !has_vote(leader) {
        return Err(format!(
            "{} leads a shard in which {url} has no vote; if this replica was removed, start it with \
             an empty data directory; otherwise check --replicas and --advertise",
            leader.url
        ));
    }

    // The leader's last quorum must be so recent that this replica can't have been part of it.
    let silence_max = timing.election_timeout_max;
    let quorum_age = leader.lag_ms.map(Duration::from_millis);
    if waited <= silence_max * 2 || quorum_age.is_none_or(|age| age > silence_max) {
        return Err(format!("waiting until a quorum follows {} without this replica", leader.url));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sagedb_types::http::MemberStatus;
    use sagedb_types::ids::NodeId;

    use super::*;

    const URL: &str = "http://c";
    const GROUP: GroupId = GroupId(7);

    fn status(role: Role, lag_ms: Option<u64>) -> ReplicaStatus {
        let member = |node, url: &str, voter| MemberStatus {
            node: NodeId(node),
            url: url.into(),
            voter,
            ..MemberStatus::default()
        };
        ReplicaStatus {
            url: "http://a".into(),
            group: Some(GROUP),
            role,
            lag_ms,
            members: vec![member(1, "http://a", true), member(3, URL, true)],
            ..ReplicaStatus::default()
        }
    }

    fn decide(answers: &[Result<ReplicaStatus, String>], waited_ms: u64) -> Result<(), String> {
        can_rejoin(URL, Some(GROUP), answers, Duration::from_millis(waited_ms), Timing::default())
    }

    #[test]
    fn a_replica_rejoins_only_a_leader_with_a_quorum_of_others() {
        let leads = || Ok(status(Role::Leader, Some(50)));
        let follows = || Ok(status(Role::Follower, Some(50)));
        let silent = || Err("http://b does not answer".to_string());
        assert_eq!(decide(&[leads(), follows()], 5000), Ok(()));
        assert_eq!(decide(&[silent(), leads()], 5000), Ok(()));
        for (answers, waited_ms) in [
            // The leader's quorum may still include this replica.
            (vec![leads(), follows()], 1900),
            (vec![Ok(status(Role::Leader, Some(1001))), follows()], 5000),
            (vec![Ok(status(Role::Leader, None)), follows()], 5000),
            (vec![follows(), follows()], 5000),
            (vec![silent(), silent()], 5000),
            (vec![Ok(status(Role::Forming, None)), silent()], 5000),
        ] {
            assert!(decide(&answers, waited_ms).is_err(), "{answers:?} after {waited_ms} ms");
        }
    }

    #[test]
    fn a_leader_counts_only_if_its_group_has_a_vote_for_this_replica() {
        let leads = || status(Role::Leader, Some(0));
        // Another cluster, which had a member at this URL before.
        let foreign = ReplicaStatus { group: Some(GroupId(8)), ..leads() };
        assert!(decide(&[Ok(foreign.clone())], 5000).is_err(), "its shard may need the data");
        assert_eq!(decide(&[Ok(foreign.clone()), Ok(leads()), Ok(foreign)], 5000), Ok(()));
        let mut other = leads();
        other.members[1].voter = false;
        let decide = |answers: &[_]| {
            can_rejoin(URL, None, answers, Duration::from_secs(5), Timing::default())
        };
        assert!(decide(&[Ok(other.clone())]).unwrap_err().contains("no vote"));
        assert_eq!(decide(&[Ok(other.clone()), Ok(leads()), Ok(other)]), Ok(()));
    }
}
