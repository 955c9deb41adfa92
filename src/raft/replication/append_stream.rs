//! Pipelined log replication to one follower: a stream of messages, many in flight, acknowledged in
//! order.
//!
//! [`pipeline`] is the leader's end, [`serve`] the follower's. The stream ends at the first reply
//! that is not a success, when either side closes it, or when the follower falls silent. openraft
//! then starts another stream after the last entry that it knows the follower has. If openraft has
//! no more requests, the stream stays open for later ones.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use openraft::EntryPayload;
use openraft::errors::{NetworkError, RPCError};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use sagedb_base::limits::APPEND_ENTRIES_MAX;
use sagedb_protocol::peer::{Append, AppendReply};
use sagedb_rpc::{
    FrameReceiver, FrameSender, StreamEvent, Watchdog, Working, from_frame, to_frame,
};
use sagedb_types::ids::{Index, Vote};
use sagedb_types::timeouts::progress;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::archive::progress::ArchiveProgress;
use crate::raft::adapter::convert;
use crate::raft::adapter::state_machine::Raft;
use crate::raft::adapter::type_config::{LogIdOf, TypeConfig};
use crate::raft::replication::commit_delay::CommitDelay;
use crate::raft::replication::follower_staleness::{FollowerStaleness, Mark};
use crate::raft::replication::leader_staleness::LeaderStaleness;
use crate::raft::replication::leadership_handle::LeadershipHandle;
use crate::raft::replication::peers::{OpenStream, Peer};
use crate::raft::replication::rollbacks::RollbackGuard;
use crate::raft::shared::group_time::GroupTime;
use crate::raft::shared::lease::{self, LeaderLease, SendStamp};
use crate::raft::shared::memory_budget::MemoryBudget;
use crate::store::apply::work;
use crate::store::wal::{WAL_CACHE_BYTES_MAX, Wal};

/// The most messages in flight to one follower.
const APPENDS_IN_FLIGHT_MAX: usize = 64;
/// How often a follower checks whether a paced message may pass.
const PACING_INTERVAL: Duration = Duration::from_millis(5);

/// A message in flight.
struct Sent {
    /// The entry before the first one in the message.
    prev: Option<LogIdOf>,
    /// The last entry in the message, or `prev` if it has none.
    last: Option<LogIdOf>,
    /// The size of the message, in bytes.
    bytes: usize,
    stamp: SendStamp,
}

/// What a leader adds to openraft's messages to one follower.
#[derive(Clone)]
pub(crate) struct Extras {
    pub(crate) staleness: Arc<LeaderStaleness>,
    pub(crate) time: Arc<GroupTime>,
    pub(crate) lease: Arc<LeaderLease>,
    pub(crate) archive: Arc<ArchiveProgress>,
    pub(crate) leadership: Arc<LeadershipHandle>,
    /// The log, which has encoded the newest entries already.
    pub(crate) wal: Wal,
    /// No message follows while those in flight have this many bytes.
    pub(crate) window_bytes: usize,
}

impl Extras {
    /// The message that goes to the follower, and the stamp for its reply.
    ///
    /// # Errors
    /// If the leader must be silent.
    pub(crate) fn message(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> io::Result<(Append, SendStamp)> {
        if self.leadership.stance_for(Some(convert::vote(&request.vote))).is_muted {
            return Err(io::Error::other("this leader reaches no majority"));
        }

        let entries = request.entries.len();
        assert!(entries <= APPEND_ENTRIES_MAX, "{entries} entries: no follower would accept them");

        let append = convert::append(request, self.staleness.as_of(), self.time.now().group_ms());
        let append = Append { archived: *self.archive.archived.lock(), ..append };
        let stamp = self.lease.sending(&append);
        Ok((append, stamp))
    }

    /// Waits until the leader with this vote may learn that a follower has the entry `last`.
    ///
    /// A new leader must not commit while its predecessor's lease may last. openraft has no way to
    /// delay a commit, but commits nothing until it learns that followers have an entry of this
    /// leader.
    pub(crate) async fn wait_to_commit(&self, last: Option<LogIdOf>, vote: Vote) {
        if last.is_some_and(|last| lease::is_of(convert::log_id(&last), vote)) {
            loop {
                let wait = self.lease.commit_wait();
                if wait.is_zero() {
                    break;
                }
                sleep(wait).await;
            }
        }
    }
}

type Reply = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// The leader's end of a stream.
struct AppendPipeline<S> {
    follower: Arc<Peer>,
    requests: S,
    sender: FrameSender,
    receiver: FrameReceiver,
    extras: Extras,
    commits: CommitDelay,
    /// The messages in flight, oldest first.
    sent: VecDeque<Sent>,
    /// The parts of the newest message, until the stream has capacity for them.
    unsent: Vec<Bytes>,
    watchdog: Watchdog,
    /// The last entry of the log when the follower last reported progress.
    appended_at_report: Option<Index>,
    /// Whether openraft may have more requests.
    has_more_requests: bool,
}

/// Sends each request and yields the replies in order.
pub(crate) fn pipeline(
    follower: Arc<Peer>,
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    (sender, receiver): OpenStream,
    extras: Extras,
    commits: CommitDelay,
    stall: Duration,
) -> impl Stream<Item = Reply> + Send {
    let watchdog = receiver.watchdog(stall);
    let pipeline = AppendPipeline {
        follower,
        requests,
        sender,
        receiver,
        extras,
        commits,
        sent: VecDeque::new(),
        unsent: Vec::new(),
        watchdog,
        appended_at_report: None,
        has_more_requests: true,
    };

    // After a refusal or an error, the state is `None`, which ends the stream of replies.
    stream::unfold(Some(pipeline), move |pipeline| async move {
        let mut pipeline = pipeline?;
        match pipeline.next().await {
            Ok(Some(Ok(upto))) => Some((Ok(Ok(upto)), Some(pipeline))),
            Ok(Some(Err(refusal))) => Some((Ok(Err(refusal)), None)),
            Ok(None) => {
                pipeline.follower.keep_stream((pipeline.sender, pipeline.receiver));
                None
            }
            Err(error) => Some((Err(network(&error)), None)),
        }
    })
}

impl<S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> AppendPipeline<S> {
    /// The next reply; `None` when there are no more requests and nothing is in flight.
    async fn next(&mut self) -> io::Result<Option<AppendResult<TypeConfig>>> {
        loop {
            let is_reply_owed = !self.sent.is_empty();
            if !is_reply_owed && !self.has_more_requests {
                return Ok(None);
            }

            let is_sending = !self.unsent.is_empty();
            let can_send = self.has_more_requests
                && !is_sending
                && may_follow(&self.sent, self.extras.window_bytes);
            let request = async {
                self.commits.wait(is_reply_owed).await;
                self.requests.next().await
            };

            tokio::select! {
                biased;
                sent = self.sender.send_parts(&mut self.unsent), if is_sending => sent?,
                // Replies come before requests: clients wait for them.
                event = self.receiver.next_event(), if is_reply_owed => match event? {
                    StreamEvent::Message(frame) => {
                        return self.reply(&from_frame::<AppendReply>(&frame)?).await.map(Some);
                    }
                    StreamEvent::Progress => self.record_progress(),
                    StreamEvent::KeepAlive => {}
                    StreamEvent::End => return Err(io::ErrorKind::UnexpectedEof.into()),
                },
                request = request, if can_send => match request {
                    Some(request) => self.encode(request)?,
                    None => self.has_more_requests = false,
                },
                error = self.watchdog.expired(), if is_reply_owed => return Err(error),
            }
        }
    }

    /// Gives requests more time if a commit may be waiting for this follower. A follower that
    /// gets old entries matters only if no other majority has committed the new ones meanwhile.
    fn record_progress(&mut self) {
        let committed = self.extras.wal.committed().map(|id| id.index);
        let arriving = self.sent.front().and_then(|oldest| oldest.last).map(|id| id.index);
        let appended = self.extras.wal.last().map(|id| id.index);

        let is_stuck = committed < self.appended_at_report;
        self.appended_at_report = appended;
        if committed < arriving || is_stuck {
            progress::record();
            progress::record_at_leader();
        }
    }

    /// Makes `request` the next message.
    fn encode(&mut self, request: AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        let prev = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id);
        if let Some(last) = last {
            self.commits.sent(last.index);
        } else if self.extras.wal.files().is_unreadable(prev.map_or(0, |prev| prev.index + 1)) {
            // An open stream would keep openraft from purging those entries.
            return Err(io::Error::other("the next entries can't be read"));
        }

        let (append, stamp) = self.extras.message(request)?;

        // The follower has owed no reply until now, so its silence so far does not count.
        if self.sent.is_empty() {
            self.watchdog.restart();
        }

        self.unsent = append.encode_parts(|id| self.extras.wal.encoding_of(id));
        let bytes = self.unsent.iter().map(Bytes::len).sum();
        self.sent.push_back(Sent { prev, last: last.or(prev), bytes, stamp });
        Ok(())
    }

    /// The reply to the oldest message in flight.
    async fn reply(&mut self, reply: &AppendReply) -> io::Result<AppendResult<TypeConfig>> {
        let oldest = self.sent.pop_front().expect("a reply is read only when one is owed");
        let had_entries = oldest.last != oldest.prev;
        if had_entries {
            self.commits.record_reply();
        }
        self.commits.has_readers = *reply == AppendReply::SuccessWithReaders;

        self.extras.lease.record_reply(self.follower.node, oldest.stamp, reply);
        self.extras.wait_to_commit(oldest.last, oldest.stamp.vote).await;
        convert::raft_append_reply(reply, oldest.prev, oldest.last)
    }
}

/// Whether another message may follow those in flight. Entries that are too large for the cache of
/// the log are read, decoded and encoded again for a slow follower, so it gets one at a time.
fn may_follow(sent: &VecDeque<Sent>, window_bytes: usize) -> bool {
    sent.len() < APPENDS_IN_FLIGHT_MAX
        && sent.iter().map(|message| message.bytes).sum::<usize>() < window_bytes
        && sent.back().is_none_or(|newest| newest.bytes <= WAL_CACHE_BYTES_MAX)
}

/// Serves a leader's stream: passes the messages to Raft and sends the replies in order.
pub(crate) async fn serve(
    raft: &Raft,
    wal: Wal,
    memory_budget: Arc<MemoryBudget>,
    staleness: &FollowerStaleness,
    rollbacks: Arc<RollbackGuard>,
    (mut sender, receiver): (FrameSender, FrameReceiver),
) -> io::Result<()> {
    // What the reply needs to know about each message, while Raft works on it.
    let (queue, mut pending) = mpsc::channel::<(Mark, Working)>(APPENDS_IN_FLIGHT_MAX * 2);
    let input = (receiver, queue, rollbacks);
    let requests = stream::unfold(input, |(mut receiver, queue, rollbacks)| async move {
        // A broken stream ends like a closed one: earlier messages still get their replies.
        let frame = receiver.next().await.ok().flatten()?;
        let working = receiver.working();
        let append = from_frame::<Append>(&frame);
        let append =
            append.inspect_err(|error| tracing::warn!(%error, "invalid message from a leader"));
        let append = append.ok()?;
        rollbacks.check_append(&append).ok()?;

        queue.send((Mark::new(&append), working)).await.ok()?;
        let request = convert::raft_append(append).ok()?;
        Some((request, (receiver, queue, rollbacks)))
    });

    // If the queue of the log is full, the stream waits here. If openraft waited instead, it would
    // answer no heartbeats. Pacing waits here, too: openraft reads committed entries into memory
    // ahead of the state machine, so delaying them there would save none.
    let requests = requests.then(move |request| {
        let wal = wal.clone();
        let memory_budget = Arc::clone(&memory_budget);
        async move {
            while memory_budget.must_pace() && adds_data(&request) {
                sleep(PACING_INTERVAL).await;
            }
            wal.until_capacity().await;
            request
        }
    });

    // Raft's results come in the order of the messages, and so of the marks in the queue.
    let mut results = std::pin::pin!(raft.stream_append(requests));
    while let Some(result) = results.next().await {
        let Some((mark, _working)) = pending.recv().await else { break };
        let result = result.map_err(io::Error::other)?;
        let mut reply = convert::append_reply(&result);
        if result.is_ok() {
            staleness.record_accepted(mark);
            if staleness.reports_readers() {
                reply = AppendReply::SuccessWithReaders;
            }
        }
        sender.send(to_frame(&reply)).await?;
    }
    sender.finish().await
}

fn adds_data(request: &AppendEntriesRequest<TypeConfig>) -> bool {
    request.entries.iter().any(|entry| match &entry.payload {
        EntryPayload::Normal(batch) => work::adds_data(batch),
        EntryPayload::Blank | EntryPayload::Membership(_) => false,
    })
}

fn network(error: &(impl std::error::Error + 'static)) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(error))
}

#[cfg(test)]
mod tests {
    use sagedb_protocol::log::{Entry, Payload};
    use sagedb_types::ids::{LogId, NodeId};

    use super::*;

    #[test]
    fn the_parts_of_a_message_are_its_encoding() {
        let id = |index| LogId { term: 300, leader: NodeId(1), index };
        let entry = |index| Entry { id: id(index), payload: Payload::Blank };
        let append = Append {
            vote: Vote { term: 300, node: NodeId(1), committed: true },
            prev: Some(id(0)),
            entries: (1..200).map(entry).collect(),
            committed: Some(id(7)),
            as_of: Some((6, 1234)),
            group_ms: 5678,
            archived: None,
        };
        let shared = to_frame(&entry(9));
        let parts = append.encode_parts(|id| (id.index == 9).then(|| shared.clone()));
        assert_eq!(parts.concat(), to_frame(&append));
        assert!(parts.iter().any(|part| part.as_ptr() == shared.as_ptr()), "it was copied");
    }
}
