//! Remembers which voters confirm reads first, so that most rounds need to ask no others.
//!
//! With three voters, that saves half of the messages. A round asks the others after a short delay,
//! so a voter that fails or becomes slow delays only the rounds that are in flight.

use std::time::Duration;

use sagedb_types::ids::NodeId;

/// How long a round waits for the nearest quorum before it asks the other voters.
const HEDGE_DELAY: Duration = Duration::from_millis(1);
/// One of this many rounds asks all voters at once, because another may have become the nearest.
const SURVEY_ROUNDS: u32 = 16;

/// The other voters that have made a quorum with the leader in the last round.
#[derive(Clone, Debug, Default)]
pub(crate) struct NearestQuorum {
    voters: Vec<NodeId>,
    rounds: u32,
}

impl NearestQuorum {
    /// How long the next round waits before it asks this voter, if at all.
    pub(super) fn delay(&self, voter: NodeId) -> Option<Duration> {
        let is_survey = self.rounds.is_multiple_of(SURVEY_ROUNDS);
        if is_survey || self.voters.contains(&voter) { None } else { Some(HEDGE_DELAY) }
    }

    /// Records the voters that have completed a round.
    pub(super) fn record(&mut self, voters: impl Iterator<Item = NodeId>) {
        self.voters.clear();
        self.voters.extend(voters);
        self.rounds = self.rounds.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_rounds_ask_only_the_last_quorum_at_once() {
        let [near, far] = [NodeId(1), NodeId(2)];
        let mut nearest = NearestQuorum::default();
        let mut surveys = 0;
        for _ in 0..2 * SURVEY_ROUNDS {
            assert_eq!(nearest.delay(near), None);
            surveys += u32::from(nearest.delay(far).is_none());
            nearest.record([near].into_iter());
        }
        assert_eq!(surveys, 2);

        nearest.record([far].into_iter());
        assert_eq!([nearest.delay(near), nearest.delay(far)], [Some(HEDGE_DELAY), None]);
    }
}
