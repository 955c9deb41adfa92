//! Executes one move: copies the keys of some ranges from source to target, until the target serves
//! them.
//!
//! 1. The coordinator logs `Begin` at the target. The index of that entry identifies the move.
//! 2. It reads chunks of keys from the source's leader, and logs each at the target. The source
//!    still serves the keys.
//! 3. Near the end, the source *hands over*: it stops serving the ranges. The keys are unavailable
//!    until the target has the last chunk.
//!
//! After an error, the coordinator logs `Abandon` at the target, so that the source can take the
//! ranges back. Other coordinators do the same if a copy makes no progress. So a slow copy logs
//! empty chunks as a sign of life, and a [`Renewer`] covers the time until a chunk is committed.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sagedb_base::limits::{CLOCK_OFFSET_MS_MAX, DIAL_TIMEOUT, KEEP_ALIVE_INTERVAL, STALL_TIMEOUT};
use sagedb_protocol::command::{Action, Outcome};
use sagedb_protocol::cross_shard::Holder;
use sagedb_protocol::moves::replacement::ReplaceStep;
use sagedb_protocol::moves::{Copied, CopyReply, CopyRequest, HandedOver, MoveStep, Ranges};
use sagedb_protocol::peer::Lane;
use sagedb_rpc::{FrameReceiver, FrameSender, from_frame, to_frame};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::replace::KeyRanges;
use sagedb_types::ids::Index;
use sagedb_types::timeouts::progress;
use tokio::time::{Instant, sleep, timeout};

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::renewer::Renewer;
use crate::retry::RequestKind;

/// How long a target may take to accept a chunk. After that, the move is abandoned.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before a chunk is resent to a target that is out of capacity.
const CAPACITY_PAUSE: Duration = Duration::from_secs(1);

/// What is logged about a completed move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MoveResult {
    pub(crate) keys: u64,
    /// An upper bound on how long the keys were unavailable.
    pub(crate) pause: Duration,
}

/// Moves ranges with their keys.
///
/// # Errors
/// If a group refuses a step or does not respond in time. Then a new move has to start.
pub(crate) async fn transfer_keys(
    dispatcher: &Arc<Dispatcher>,
    source: &Arc<GroupView>,
    target: &Arc<GroupView>,
    ranges: Ranges,
) -> Result<MoveResult, Error> {
    let first = MoveStep::Begin { source: source.id, ranges: ranges.clone() };
    let started = propose(dispatcher, target, RequestKind::Write, &|| first.clone()).await?;
    let request = CopyRequest { target: target.id, started, ranges };
    complete(Copy { dispatcher, source, target, started, next: 0, only: None }, &request).await
}

/// Moves `keys` that the source has handed over to a lost group, to the replacement of that group.
/// The source takes the request for a repetition of that handover.
pub(crate) async fn transfer_handed_over(
    dispatcher: Arc<Dispatcher>,
    [source, target]: [Arc<GroupView>; 2],
    handed: HandedOver,
    keys: KeyRanges,
) {
    let (dispatcher, source, target) = (&dispatcher, &source, &target);
    let begin = MoveStep::Begin { source: source.id, ranges: Ranges(keys.ranges.clone()) };
    let begin = || Action::Replace(ReplaceStep::Move(begin.clone()));
    let deadline = Deadline::sliding(STEP_TIMEOUT);
    let Ok((started, Outcome::Done)) =
        dispatcher.propose(target, RequestKind::Write, &begin, deadline).await
    else {
        return;
    };

    let request =
        CopyRequest { target: handed.target, started: handed.started, ranges: handed.ranges };
    let copy = Copy { dispatcher, source, target, started, next: 0, only: Some(&keys) };
    if let Err(error) = complete(copy, &request).await {
        tracing::warn!(from = %source.name, to = %target.name, %error, "abandoned a move");
    }
}

/// Executes a move that the target has begun, or abandons it.
async fn complete(copy: Copy<'_>, request: &CopyRequest) -> Result<MoveResult, Error> {
    let Copy { dispatcher, source, target, started, .. } = copy;
    let holder = Holder::Move { target: target.id, started };
    let renewer = Renewer::start(dispatcher, holder, progress::DELAY_MAX);
    renewer.include(source);
    renewer.include(target);
    renewer.record_step();

    let result = copy_all(copy, request, &renewer).await;
    if result.is_err() {
        renewer.revoke(dispatcher, target).await;

        // If the source has handed the ranges over, it can take them back after this.
        let abandon = || MoveStep::Abandon { started };
        drop(propose(dispatcher, target, RequestKind::IdempotentWrite, &abandon).await);
    }
    result
}

/// Copies chunks from the source to the target, up to the last one.
async fn copy_all(
    mut copy: Copy<'_>,
    request: &CopyRequest,
    renewer: &Renewer,
) -> Result<MoveResult, Error> {
    let mut stream = CopyStream::open(copy.dispatcher, copy.source, request).await?;
    let mut keys = 0;
    let mut asked = Instant::now();
    // When the first chunk after the handover was requested from the source.
    let mut handing_over = None;
    let mut first_clock = None;

    loop {
        let mut chunk = copy.receive(&mut stream).await?;
        if let Some(only) = copy.only {
            chunk.copied.chunks.retain(|(key, _)| only.holds(key));
        }

        // The target shifts all deadlines by the difference between its time and the first chunk's.
        // The second chunk shows whether a step has falsified that difference.
        if copy.next == 0 {
            first_clock = Some(chunk.copied.clock);
        } else if let Some(first) = first_clock.take() {
            let passed_ms = chunk.copied.clock.saturating_sub(first);
            if u128::from(passed_ms.saturating_sub(CLOCK_OFFSET_MS_MAX))
                > asked.elapsed().as_millis()
            {
                return Err(Error::unavailable("the time of the source has stepped"));
            }
        }

        keys += chunk.copied.keys();
        if chunk.copied.handed_over.is_some() {
            handing_over.get_or_insert(asked);
        }

        copy.store(&chunk).await?;
        renewer.record_step();
        if chunk.copied.last.is_some() {
            let pause = handing_over.unwrap_or(asked).elapsed();
            return Ok(MoveResult { keys, pause });
        }

        // While the source prepares a chunk, it sends empty ones.
        if !chunk.copied.is_empty() {
            asked = Instant::now();
        }
    }
}

/// The chunks of a copy, streamed from the leader of the source.
struct CopyStream {
    url: String,
    sender: FrameSender,
    receiver: FrameReceiver,
}

struct CopyChunk {
    copied: Copied,
    arrived: Instant,
}

impl CopyStream {
    async fn open(
        dispatcher: &Dispatcher,
        source: &GroupView,
        request: &CopyRequest,
    ) -> Result<Self, Error> {
        let leader = source.leader();
        let leader = leader.ok_or_else(|| Error::unavailable("the source has no leader"))?;
        let deadline = Deadline::after(DIAL_TIMEOUT);
        let opened =
            dispatcher.connections.open(&source.target(&leader), Lane::Copy, deadline).await;
        let (sender, receiver) = opened.map_err(|error| Error::unavailable(error.to_string()))?;

        let mut stream = Self { url: leader.url.to_string(), sender, receiver };
        let sent = stream.sender.send(to_frame(request)).await;
        sent.map_err(|error| stream.lost(&error))?;
        Ok(stream)
    }

    async fn next(&mut self) -> Result<CopyChunk, Error> {
        let reply = self.ask().await.map_err(|error| self.lost(&error))?;
        Ok(CopyChunk { copied: reply?, arrived: Instant::now() })
    }

    async fn ask(&mut self) -> io::Result<CopyReply> {
        // An empty message requests the next chunk.
        self.sender.send(Bytes::new()).await?;
        let reply = self.receiver.next_within(STALL_TIMEOUT).await?;
        from_frame(&reply.ok_or(io::ErrorKind::UnexpectedEof)?)
    }

    fn lost(&self, error: &io::Error) -> Error {
        Error::unavailable(format!("{}: {error}", self.url))
    }
}

/// The target's side of a copy.
struct Copy<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    source: &'a Arc<GroupView>,
    target: &'a Arc<GroupView>,
    /// The entry of `Begin` in the target's log, which identifies the move.
    started: Index,
    /// The number of the next chunk.
    next: u64,
    /// The keys that the target takes, if the source sends others, too.
    only: Option<&'a KeyRanges>,
}

impl Copy<'_> {
    /// Waits for the next chunk. While that arrives slowly, the target gets empty ones: otherwise,
    /// other coordinators would abandon the copy.
    async fn receive(&mut self, stream: &mut CopyStream) -> Result<CopyChunk, Error> {
        let mut next = pin!(stream.next());
        loop {
            if let Ok(chunk) = timeout(KEEP_ALIVE_INTERVAL, &mut next).await {
                return chunk;
            }

            // The first chunk must have the source's time. That of later ones is not used.
            if self.next > 0 && progress::is_transferring() {
                let empty = CopyChunk { copied: Copied::default(), arrived: Instant::now() };
                self.propose(&empty, &empty.copied).await?;
            }
        }
    }

    /// Stores a chunk as soon as the target has capacity for it.
    async fn store(&mut self, chunk: &CopyChunk) -> Result<(), Error> {
        let mut is_waiting = false;
        loop {
            match self.propose(chunk, &chunk.copied).await {
                Err(Error::NoCapacity(space)) => {
                    if !is_waiting {
                        let from = &self.source.name;
                        let to = &self.target.name;
                        tracing::warn!(%from, %to, "the move waits: {space}");
                    }
                    is_waiting = true;
                }
                result => return result,
            }

            sleep(CAPACITY_PAUSE).await;
            // Progress without keys: otherwise, other coordinators would abandon the copy.
            self.propose(chunk, &Copied::default()).await?;
        }
    }

    /// Proposes `copied` as the next chunk, with the source's time according to `chunk`.
    async fn propose(&mut self, chunk: &CopyChunk, copied: &Copied) -> Result<(), Error> {
        let started = self.started;
        let number = self.next;
        let step = || {
            // The target compares the source's time with its own, so each attempt needs the current
            // one.
            let waited = u64::try_from(chunk.arrived.elapsed().as_millis()).unwrap_or(u64::MAX);
            let clock = chunk.copied.clock.saturating_add(waited);
            let copied = Box::new(Copied { clock, ..copied.clone() });
            MoveStep::Copy { started, number, copied }
        };

        propose(self.dispatcher, self.target, RequestKind::IdempotentWrite, &step).await?;
        self.next += 1;
        Ok(())
    }
}

/// Proposes one step of a move. Returns its entry.
async fn propose(
    dispatcher: &Dispatcher,
    group: &GroupView,
    kind: RequestKind,
    step: &(dyn Fn() -> MoveStep + Sync),
) -> Result<Index, Error> {
    let action = || Action::Move(step());
    match dispatcher.propose(group, kind, &action, Deadline::sliding(STEP_TIMEOUT)).await? {
        (index, Outcome::Done) => Ok(index),
        (_, other) => Err(Error::unavailable(format!("shard {}: {other:?}", group.name))),
    }
}
