//! Blocking commands that wait at their leader.
//!
//! ```text
//! coordinator                          leader
//!   Park(BLPOP q, id) ───────────────▶ finds nothing, and keeps the command in memory
//!   Poll ────────────────────────────▶ a sign of life; waits for results
//!                                      RPUSH q a: the same entry has the pop, under `id`
//!   ◀───────────────────────────────── (id, [q, a])
//! ```
//!
//! Parking is not logged, and doesn't consume the write id. So `Park` can be sent again at any
//! time, also to the next leader: it returns the result if there is one. `Cancel` ends the wait.
//! `docs/decisions/redis.md` has the reasons.

use std::sync::Arc;

use keyspace::encoding::bounded::bounded;
use sagedb_base::limits::PIPELINE_UNITS_MAX;
use sagedb_types::error::Error;
use sagedb_types::kv::write_id::SessionWriteId;
use serde::{Deserialize, Serialize};

use crate::kv::Written;
use crate::redis::Pipeline;

/// Identifies the polls of one coordinator to one group. A coordinator that has lost track of a
/// parked command ends these polls, and draws a new id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct PollerId(pub u64);

/// Identifies a leader's queue of results for one poller. Another id means that the leader may
/// have lost commands or results, so the coordinator parks its commands again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MailboxId(pub u64);

/// A request about parked commands, as it is encoded.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BlockingRequest {
    /// The reply is [`Parked`].
    Park(Park),
    /// The reply is [`Written`].
    Cancel(Cancel),
    /// The reply is [`Polled`].
    Poll(Poll),
}

/// The reply to a [`BlockingRequest`], as it is encoded.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BlockingReply {
    /// To `Park`.
    Parked(Parked),
    /// To `Cancel`.
    Cancelled(Written),
    /// To `Poll`.
    Polled(Polled),
}

/// Executes a blocking command, and parks it if it finds nothing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Park {
    /// The command, as the only unit.
    pub pipeline: Arc<Pipeline>,
    /// Its write id.
    pub id: SessionWriteId,
    /// Who collects its result.
    pub poller: PollerId,
}

/// The reply to [`Park`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Parked {
    /// The result of the command will be in this mailbox.
    Waiting(MailboxId),
    /// The command has ended. Its reply is nil if the leader can park no more commands.
    Done(Written),
}

/// Ends a parked command with nil, unless it has a result. No attempt can take effect afterwards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cancel {
    /// The write id of the command.
    pub id: SessionWriteId,
    /// Whether `Park` was sent only once. If the leader has that attempt, it logs nothing.
    pub was_sent_once: bool,
}

/// A sign of life. The leader replies after a fraction of a second, or when it has results.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Poll {
    /// The sender.
    pub poller: PollerId,
    /// Whether it wants results. A poll that doesn't stays in flight for its whole time, so that
    /// the leader notices at once if the connection breaks.
    pub collects: bool,
    /// The number of results that it has received from a mailbox.
    pub received: Option<(MailboxId, u64)>,
}

/// The reply to [`Poll`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Polled {
    /// The mailbox.
    pub mailbox: MailboxId,
    /// The number of its results before these.
    pub first: u64,
    /// The results. After an error, the command may have to be parked again.
    #[serde(deserialize_with = "bounded::<_, _, PIPELINE_UNITS_MAX>")]
    pub results: Vec<(SessionWriteId, Result<Written, Error>)>,
}
