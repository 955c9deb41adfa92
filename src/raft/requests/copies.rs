//! Streams the keys that move to another group (see [`sagedb_protocol::moves`]).
//!
//! The coordinator that executes the move pulls one chunk after the other. When little has changed
//! since the last chunk, this replica stops serving the ranges (`HandOver`), and only the last
//! changes follow. Everything is read from frozen states, so that writes continue meanwhile. If the
//! stream ends, the coordinator starts a new copy.

use std::pin::pin;
use std::time::Duration;
use std::{io, mem};

use sagedb_base::limits::CONNECT_TIMEOUT;
use sagedb_base::runtime;
use sagedb_protocol::command::Outcome;
use sagedb_protocol::moves::{Copied, CopyReply, CopyRequest, MoveStep, Ranges};
use sagedb_rpc::{FrameReceiver, FrameSender, from_frame, to_frame};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::Index;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use crate::raft::replica::Replica;
use crate::raft::shared::memory_budget::MemoryBudget;
use crate::store::copying::Copying;
use crate::store::footprint::{self, Retention};
use crate::store::state::State;
use crate::store::threads::{in_background, on_thread};

/// How long the group may take to hand over. If it takes longer, the coordinator starts a new copy.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before the next attempt if transactions have locked keys in the ranges.
const LOCKED_PAUSE: Duration = Duration::from_secs(1);
/// If a chunk takes longer, an empty one is sent, so that the coordinator does not stop. After a
/// long first pass, it can take seconds to find what has changed.
const CHUNK_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the coordinator may wait for capacity at the target before it requests the next chunk.
const COPY_IDLE_MAX: Duration = Duration::from_secs(60 * 60);
/// How often a waiting copy checks how much memory it takes.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The ranges are handed over once their changes fit into one chunk. After this many rounds of
/// changes, [`LATE_CHUNKS`] are enough.
const ROUNDS_MAX: u32 = 10;
const LATE_CHUNKS: usize = 8;

impl Replica {
    /// Serves the stream of one move.
    pub(crate) async fn send_copy(
        &self,
        mut sender: FrameSender,
        mut receiver: FrameReceiver,
    ) -> io::Result<()> {
        let request = timeout(CONNECT_TIMEOUT, receiver.next()).await??;
        let request: CopyRequest = from_frame(&request.ok_or(io::ErrorKind::UnexpectedEof)?)?;

        let Ok(_permit) = self.backups.try_acquire() else {
            let queue = "the list of backups and moves in progress".into();
            sender.send(to_frame(&CopyReply::Err(Error::Overloaded { queue }))).await?;
            return sender.finish().await;
        };

        let retention = Retention::begin();
        let state = self.state.loaded().map_err(io::Error::other)?;
        let ranges = request.ranges.clone();
        let mut copying = on_thread(move || Copying::new(state, ranges)).await?;
        let served = self.send_chunks(&request, &mut copying, sender, receiver).await;

        // Dropping the copy can take long: it may be the last owner of many replaced values.
        drop(runtime::spawn(in_background(move || drop((copying, retention)))));
        served
    }

    /// Answers each request of the coordinator with a chunk, until the last chunk or an error.
    async fn send_chunks(
        &self,
        request: &CopyRequest,
        copying: &mut Copying,
        mut sender: FrameSender,
        mut receiver: FrameReceiver,
    ) -> io::Result<()> {
        let mut rounds = 0;
        let mut memory = footprint::used();

        // Keys live longer by the time that the first chunk takes to arrive, so it is empty.
        if self.wait_for_request(&mut receiver, copying, &mut memory).await? {
            sender.send(to_frame(&self.empty_chunk())).await?;
        }

        let mut started = Instant::now();
        let mut prefetched = Copied::default();
        while self.wait_for_request(&mut receiver, copying, &mut memory).await? {
            // Only the first pass is throttled. Later, keys might change faster than they are
            // copied. Even a timer for no time would take a millisecond.
            let pause = self.workload.move_pause(started.elapsed());
            if copying.is_first_pass() && !pause.is_zero() {
                sleep(pause).await;
            }
            started = Instant::now();

            let chunk = if prefetched.is_empty() {
                // While the chunk is computed, empty ones keep the coordinator from giving up.
                let mut chunk = pin!(self.next_chunk(request, copying, &mut rounds));
                loop {
                    if let Ok(chunk) = timeout(CHUNK_TIMEOUT, &mut chunk).await {
                        break chunk;
                    }
                    sender.send(to_frame(&self.empty_chunk())).await?;
                    if timeout(COPY_IDLE_MAX, receiver.next()).await??.is_none() {
                        return sender.finish().await;
                    }
                }
            } else {
                let part = mem::take(&mut prefetched);
                self.empty_chunk().map(|empty| Copied { clock: empty.clock, ..part })
            };

            let is_last = match &chunk {
                Ok(copied) => copied.last.is_some(),
                Err(_) => true,
            };
            sender.send(to_frame(&chunk)).await?;
            if is_last {
                break;
            }

            // Read on while the target stores this chunk. Later passes don't, because they may hand
            // over, and the target may still be waiting for capacity.
            if copying.is_first_pass() {
                yield_now().await;
                prefetched = copying.next_part(self.time.now().group_ms());
            }
        }

        sender.finish().await
    }

    /// A chunk that has only the group's time.
    fn empty_chunk(&self) -> CopyReply {
        if !self.group.leads() {
            return Err(Error::NotLeader { leader: self.group.leader() });
        }
        Ok(Copied { clock: self.time.now().group_ms(), ..Copied::default() })
    }

    /// Waits until the coordinator requests the next chunk. Returns false if it ends the stream.
    ///
    /// Meanwhile, the copy keeps the values of its frozen state alive. If the process uses much
    /// more `memory` than when that state was frozen, the copy continues with the newest state,
    /// which frees the values that were replaced.
    async fn wait_for_request(
        &self,
        receiver: &mut FrameReceiver,
        copying: &mut Copying,
        memory: &mut u64,
    ) -> io::Result<bool> {
        let started = Instant::now();
        loop {
            if !copying.is_handed_over() && MemoryBudget::has_grown(*memory) {
                self.read_newer_state(copying, None).await.map_err(io::Error::other)?;
                *memory = footprint::used();
            }

            match timeout(MEMORY_CHECK_INTERVAL, receiver.next()).await {
                Ok(next) => return Ok(next?.is_some()),
                Err(late) if started.elapsed() > COPY_IDLE_MAX => return Err(late.into()),
                Err(_) => {}
            }
        }
    }

    /// The next chunk that is not empty. Hands the ranges over once few changes are left.
    async fn next_chunk(
        &self,
        request: &CopyRequest,
        copying: &mut Copying,
        rounds: &mut u32,
    ) -> Result<Copied, Error> {
        loop {
            self.check_trusted()?;
            if !self.group.leads() {
                return Err(Error::NotLeader { leader: self.group.leader() });
            }

            // The frozen state is copied. The next round copies what has changed since.
            if copying.is_complete() {
                let measured = self.state.applied_index().unwrap_or(0);
                self.read_newer_state(copying, None).await?;
                *rounds += 1;

                // After the handover, no group serves the keys until the target has the last chunk.
                // So little must be left to copy.
                let chunks_max = if *rounds < ROUNDS_MAX { 1 } else { LATE_CHUNKS };
                if copying.fits(chunks_max) {
                    if let Some(handed_over) = self.hand_ranges_over(request, measured).await? {
                        self.read_newer_state(copying, Some(handed_over)).await?;
                    } else {
                        sleep(LOCKED_PAUSE).await;
                    }
                } else if rounds.is_multiple_of(ROUNDS_MAX) {
                    tracing::warn!("a move waits: its keys change faster than they can be copied");
                }
            }

            let copied = copying.next_part(self.time.now().group_ms());
            if !copied.is_empty() {
                return Ok(copied);
            }
            yield_now().await;
        }
    }

    /// Finds the changes, on a thread of its own: there can be many after a long first pass.
    async fn read_newer_state(
        &self,
        copying: &mut Copying,
        handed_over: Option<Index>,
    ) -> Result<(), Error> {
        let state = self.state.loaded()?;

        // The other thread must own the copy, so an empty placeholder stays here meanwhile.
        let mut next = mem::replace(copying, Copying::new(State::default(), Ranges::default()));
        let followed = on_thread(move || {
            next.continue_with(state, handed_over);
            next
        });
        *copying = followed.await.map_err(|error| Error::unavailable(error.to_string()))?;
        Ok(())
    }

    /// Stops serving the ranges, and returns the entry that did this, or `None` if transactions
    /// have locked keys there for too long, or a flush has followed the entry `measured`.
    async fn hand_ranges_over(
        &self,
        request: &CopyRequest,
        measured: Index,
    ) -> Result<Option<Index>, Error> {
        let CopyRequest { target, started, ranges } = request.clone();
        let step = MoveStep::HandOver { target, started, ranges };
        let deadline = Deadline::sliding(HAND_OVER_TIMEOUT);
        match self.propose_hand_over(step, &request.ranges.0, measured, deadline).await? {
            None => Ok(None),
            Some((index, Outcome::Done)) => Ok(Some(index)),
            Some((_, other)) => Err(Error::unavailable(format!("it can't hand over: {other:?}"))),
        }
    }
}
