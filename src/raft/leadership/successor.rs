//! Picks the next leader, whatever the reason of the handover.

use std::cmp::Reverse;

use sagedb_types::http::is_in_zones;

use crate::raft::leadership::health::MemberHealth;

/// The best of the candidates to take over from `leader`. One that does not respond, or is
/// stopping, is never picked.
pub(super) fn pick<'a>(
    leader: &MemberHealth,
    candidates: impl Iterator<Item = &'a MemberHealth>,
) -> Option<&'a MemberHealth> {
    let available = candidates.filter(|voter| voter.responds() && !voter.pong.stopping);

    // Tuples compare from left to right, so each criterion only breaks the ties of those before it.
    // The URL comes last, so that the choice does not depend on the order of the candidates.
    available.max_by_key(|voter| {
        let pong = &voter.pong;
        let can_win = (voter.contact, !voter.has_hung_disk());
        let can_serve = (!pong.lost_files, !pong.disk_full, !pong.stalled, voter.is_up_to_date());
        let is_fast = (!voter.has_slow_disk(), pong.indexes.rank());
        let will_stay = (pong.fit, is_preferred(voter, leader));
        let cost = (voter.lag.unwrap_or(u64::MAX), pong.node_leads, voter.distance);
        (can_win, can_serve, is_fast, will_stay, Reverse(cost), &voter.member.url)
    })
}

/// Whether `voter` is in one of the leader zones of `by`.
pub(super) fn is_preferred(voter: &MemberHealth, by: &MemberHealth) -> bool {
    is_in_zones(voter.pong.zone.as_deref(), &by.pong.leader_zones)
}
