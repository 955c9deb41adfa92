//! Bounds the staleness of a follower's state.
//!
//! Each message from the leader contains a commit index, and a time as of which a state with this
//! index is current (`raft::replication::leader_staleness`). A follower that has accepted the
//! message and applied everything up to the index is current as of that time, too. It computes the
//! staleness both by the wall clocks and by its own monotonic clock since the message arrived, and
//! reports the greater one. So a wall clock that is behind can't make the state look newer than the
//! last message. It can still hide how old that message was on arrival.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_protocol::peer::Append;
use sagedb_types::clock::{Clock, TimestampMs};
use sagedb_types::ids::Index;
use tokio::time::Instant;

use crate::raft::shared::shared_state::SharedState;

/// The most messages that wait for their commit index to be applied.
const MARKS_MAX: usize = 64;
/// After this long without a message from a leader, a follower may have missed many entries.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// A follower that applies a commit index so soon after its message has caught up.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(1);
/// For this long after a replica read, the follower asks its leader to announce commits at once.
const READERS_LINGER: Duration = Duration::from_secs(60);

/// What one message implies about the staleness of the state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    /// The commit index, and the time as of which a state with this index is current.
    as_of: Option<(Index, TimestampMs)>,
    /// When the message arrived.
    pub(crate) received: Instant,
}

impl Mark {
    /// The mark of a message that has just arrived.
    pub(crate) fn new(append: &Append) -> Self {
        Self { as_of: append.as_of, received: Instant::now() }
    }
}

/// What a follower knows about the staleness of its state.
pub(crate) struct FollowerStaleness {
    clock: Arc<dyn Clock>,
    state: SharedState,
    marks: Mutex<Marks>,
}

#[derive(Default)]
struct Marks {
    /// The newest mark whose commit index is applied.
    applied: Option<Mark>,
    /// When the last message arrived.
    last_heard: Option<Instant>,
    /// Later marks, oldest first.
    waiting: VecDeque<Mark>,
    /// Whether the follower has caught up since it started or was last partitioned.
    caught_up: bool,
    /// `last_heard` as of the last replica read, which thus needs no clock.
    last_read: Option<Instant>,
}

impl FollowerStaleness {
    pub(crate) fn new(clock: Arc<dyn Clock>, state: SharedState) -> Self {
        Self { clock, state, marks: Mutex::default() }
    }

    /// Records a message that Raft has accepted.
    pub(crate) fn record_accepted(&self, mark: Mark) {
        let mut marks = self.marks.lock();
        let heard = marks.last_heard;
        // Entries are accepted after their sync, so later heartbeats overtake them.
        if heard > Some(mark.received) {
            return;
        }

        marks.last_heard = Some(mark.received);
        if heard.is_some_and(|heard| mark.received - heard > SILENCE_MAX) {
            marks.caught_up = false;
        }

        if mark.as_of.is_none() {
            return;
        }
        self.advance(&mut marks);
        if marks.waiting.len() < MARKS_MAX {
            marks.waiting.push_back(mark);
        }

        // The new mark may be applied already, which shows that the follower has caught up.
        if !marks.caught_up {
            self.advance(&mut marks);
        }
    }

    /// Records a replica read by a Redis client.
    pub(crate) fn record_read(&self) {
        let mut marks = self.marks.lock();
        marks.last_read = marks.last_heard;
    }

    /// Whether the follower serves replica reads.
    pub(crate) fn reports_readers(&self) -> bool {
        let last_read = self.marks.lock().last_read;
        last_read.is_some_and(|read| read.elapsed() < READERS_LINGER)
    }

    /// Whether the replica has caught up since it started or was last partitioned. A replica that
    /// `leads` is recorded as caught up.
    pub(crate) fn has_caught_up(&self, leads: bool) -> bool {
        let mut marks = self.marks.lock();
        marks.caught_up |= leads;
        marks.caught_up
    }

    /// The time since the last message from a leader; `None` if there was none.
    pub(crate) fn silence(&self) -> Option<Duration> {
        self.marks.lock().last_heard.map(|heard| heard.elapsed())
    }

    /// The time since the leader sent the newest commit index that is applied. Unlike
    /// [`Self::lag_ms`], it does not depend on wall clocks.
    pub(crate) fn age(&self) -> Option<Duration> {
        Some(self.newest_applied()?.received.elapsed())
    }

    /// An upper bound on the staleness of the state, in milliseconds; `None` if unknown.
    pub(crate) fn lag_ms(&self) -> Option<u64> {
        let mark = self.newest_applied()?;
        let (_, as_of) = mark.as_of?;
        let by_wall_clock = self.clock.now_ms().saturating_sub(as_of);
        Some(by_wall_clock.max(ms(mark.received.elapsed())))
    }

    fn newest_applied(&self) -> Option<Mark> {
        let mut marks = self.marks.lock();
        self.advance(&mut marks);
        marks.applied
    }

    /// Removes the waiting marks whose commit index is applied, and remembers the newest of them.
    fn advance(&self, marks: &mut Marks) {
        let applied = self.state.applied_index();
        let is_applied = |mark: &&Mark| mark.as_of.map(|(committed, _)| committed) <= applied;
        while let Some(mark) = marks.waiting.front().filter(is_applied) {
            marks.caught_up |= mark.received.elapsed() <= CAUGHT_UP_WITHIN;
            marks.applied = Some(*mark);
            marks.waiting.pop_front();
        }
    }
}

fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
