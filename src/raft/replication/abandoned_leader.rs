//! Remembers the leader that this follower has abandoned because its process seemed to have exited
//! (`raft::tasks::leader_failure`).
//!
//! openraft still reports that leader until there is another one. So clients would be sent to it,
//! and the follower would keep trying to replace it even if it turned out to be alive.

use std::time::Duration;

use parking_lot::Mutex;
use sagedb_types::ids::Vote;
use tokio::time::Instant;

#[derive(Debug)]
struct Abandoned {
    /// The vote by which the leader led.
    leader: Vote,
    at: Instant,
    /// When the newest message from that leader arrived after that.
    heard: Option<Instant>,
}

/// The newest leader that one replica has abandoned.
#[derive(Debug)]
pub(crate) struct AbandonedLeader {
    /// How long the leader counts as alive after a message.
    timeout: Duration,
    newest: Mutex<Option<Abandoned>>,
}

impl AbandonedLeader {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { timeout, newest: Mutex::default() }
    }

    /// Abandons the leader that has this vote.
    pub(crate) fn abandon(&self, leader: Vote) {
        *self.newest.lock() = Some(Abandoned { leader, at: Instant::now(), heard: None });
    }

    /// Records a message from a leader that Raft has accepted.
    pub(crate) fn heard(&self, leader: &Vote, received: Instant) {
        if let Some(abandoned) = &mut *self.newest.lock()
            && abandoned.leader == *leader
            && received > abandoned.at
        {
            abandoned.heard = abandoned.heard.max(Some(received));
        }
    }

    /// Whether the leader is abandoned, and has been silent since.
    pub(crate) fn is_gone(&self, leader: &Vote) -> bool {
        self.has_returned(leader) == Some(false)
    }

    /// Whether the leader was abandoned, but has just sent a message.
    pub(crate) fn is_back(&self, leader: &Vote) -> bool {
        self.has_returned(leader) == Some(true)
    }

    /// `None` if the leader was not abandoned.
    fn has_returned(&self, leader: &Vote) -> Option<bool> {
        let newest = self.newest.lock();
        let abandoned = newest.as_ref().filter(|abandoned| abandoned.leader == *leader)?;
        Some(abandoned.heard.is_some_and(|heard| heard.elapsed() < self.timeout))
    }
}

#[cfg(test)]
mod tests {
    use sagedb_types::ids::NodeId;
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_leader_is_back_after_a_new_message() {
        let vote = |term| Vote { term, node: NodeId(5), committed: true };
        let leader = vote(3);
        let timeout = Duration::from_millis(250);
        let abandoned = AbandonedLeader::new(timeout);
        let state = || (abandoned.is_gone(&leader), abandoned.is_back(&leader));
        assert_eq!(state(), (false, false));
        abandoned.abandon(leader);
        abandoned.heard(&leader, Instant::now());
        assert_eq!(state(), (true, false), "the message had arrived before");
        advance(timeout).await;
        abandoned.heard(&vote(4), Instant::now());
        assert_eq!(state(), (true, false), "another leader sent the message");
        abandoned.heard(&leader, Instant::now());
        assert_eq!(state(), (false, true));
        advance(timeout).await;
        assert_eq!(state(), (true, false), "the leader is silent again");
    }
}
