//! Backups: streams the keys of this group in the line format of a backup. They are read from a
//! frozen state (snapshot isolation), so writes continue meanwhile. All groups are frozen at one
//! point in time: see `coordinator::requests::backup`.
//!
//! To *freeze* a state is to clone it. That is cheap, because the clone shares its memory with the
//! live state. Each group takes these steps:
//!
//! 1. On the coordinator's signal, it pauses its executor, and freezes its state.
//! 2. Once all groups are frozen, it checks that it has committed nothing meanwhile. Writes resume.
//! 3. It completes the clone: it applies the open transactions that have committed in other groups,
//!    and returns popped elements whose delivery is unconfirmed (*kept pops*) to their lists.
//! 4. A thread renders the clone as lines of text, which are sent in chunks.
//!
//! The clone keeps replaced values alive, so the backup is aborted if memory gets short.

use std::pin::pin;
use std::time::Duration;
use std::{io, iter};

use bytes::Bytes;
use sagedb_base::limits::{BACKUP_CHUNK_BYTES, CONNECT_TIMEOUT};
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::backup::{
    BackupReply, BackupRequest, BackupStart, Decisions, expiry_shift_ms, pages, render_line,
    shift_expiry,
};
use sagedb_protocol::command::Action;
use sagedb_protocol::cross_shard::Decision;
use sagedb_rpc::{FrameReceiver, FrameSender, exchange, from_frame, to_frame};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::item::Item;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::Span;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::executor::Job;
use crate::raft::replica::Replica;
use crate::raft::requests::reads::position;
use crate::raft::requests::scans::count;
use crate::store::apply::{finish, return_kept};
use crate::store::footprint::Retention;
use crate::store::state::State;
use crate::store::threads::in_background;

/// The most messages that wait to be sent.
const CHUNKS_READY_MAX: usize = 16;
/// How often a backup whose reader is slow checks for memory pressure.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(20);

impl Replica {
    /// Serves one backup stream: freezes the state, and sends its keys in chunks.
    pub(crate) async fn back_up(
        &self,
        sender: FrameSender,
        mut receiver: FrameReceiver,
    ) -> io::Result<()> {
        let request = timeout(CONNECT_TIMEOUT, receiver.next()).await??;
        let request = request.ok_or(io::ErrorKind::UnexpectedEof)?;
        let BackupRequest { span, deadline } = from_frame(&request)?;
        let deadline = Deadline::from_wire(deadline);

        let _retention = Retention::begin();
        let permit = self.backups.try_acquire();
        let mut stream = (sender, receiver);
        let frozen = match permit {
            Ok(_) => self.freeze(&span, deadline, &mut stream).await,
            Err(_) => Err(Error::Overloaded { queue: "the list of backups in progress".into() }),
        };
        let (mut sender, receiver) = stream;

        // On a busy machine, a large value takes long to render.
        let _working = receiver.working();
        match frozen {
            Ok((state, start)) => {
                sender.send(to_frame(&BackupReply::Ok(start))).await?;

                // A simulation renders all chunks before it sends one.
                let ready_max =
                    if host::is_simulated() { usize::from(u16::MAX) } else { CHUNKS_READY_MAX };
                let (chunks, rendered) = mpsc::channel(ready_max);
                let now = self.time.now();
                let shift_ms = expiry_shift_ms(self.majority_offset_ms().unwrap_or(now.offset_ms));
                let export = move |item| shift_expiry(now.dates.export(item), shift_ms);
                let rendering = in_background(move || render(&state, &span, export, &chunks));
                let sending = async {
                    // Moved here, so that the thread ends if sending fails.
                    let mut rendered = rendered;
                    while let Some(chunk) = rendered.recv().await {
                        self.send_within_budget(&mut sender, chunk).await?;
                    }
                    io::Result::Ok(())
                };
                let (rendering, sent) = tokio::join!(rendering, sending);
                if let Err(error) = rendering.and(sent) {
                    // Unsent chunks would count against the memory limit once the retention ends.
                    sender.abort().await;
                    return Err(error);
                }

                // The replica may have been quarantined meanwhile. Then the backup must fail.
                self.check_trusted().map_err(io::Error::other)?;
            }
            Err(error) => sender.send(to_frame(&BackupReply::Err(error))).await?,
        }
        sender.finish().await
    }

    /// Sends a chunk of a backup. The reader may be slow.
    ///
    /// # Errors
    /// If memory gets short meanwhile.
    async fn send_within_budget(&self, sender: &mut FrameSender, chunk: Bytes) -> io::Result<()> {
        let mut sent = pin!(sender.send(chunk));
        loop {
            if self.memory_budget.must_end_backup() {
                tracing::warn!(
                    "ended a backup: its reader is too slow for the memory that replaced values take"
                );
                return Err(io::ErrorKind::OutOfMemory.into());
            }
            if let Ok(sent) = timeout(MEMORY_CHECK_INTERVAL, &mut sent).await {
                return sent;
            }
        }
    }

    /// The state of the group at a moment at which all groups of the backup are frozen.
    async fn freeze(
        &self,
        span: &Span,
        deadline: Deadline,
        stream: &mut (FrameSender, FrameReceiver),
    ) -> Result<(State, BackupStart), Error> {
        let broken = |error: io::Error| Error::unavailable(format!("the stream broke: {error}"));
        let is_unpaused = planted::bug(Bug::UnpausedBackup);
        let fresh = || self.make_fresh(Consistency::Linearizable, deadline);
        self.with_leader(deadline, fresh).await?;

        // A backup of this group alone can't ask other groups whether the open transactions have
        // committed. So it waits until those transactions have ended.
        let open = self.state.frozen().open_txns;
        self.wait_for_txns(open.locked(), deadline).await?;

        // Report that this group is ready, and wait for the coordinator's signal to pause.
        let () = exchange(stream, &Ok::<_, Error>(()), deadline).await.map_err(broken)?;

        self.check_restored()?;

        // Pause the executor, and freeze the state. Dropping `end_pause` resumes the writes.
        let (end_pause, pause) = oneshot::channel::<()>();
        let pause = if is_unpaused { None } else { Some(pause) };
        self.ask_executor(Job::Action(Action::Expire), pause, deadline).await?;
        let mut state = State { changes: None, ..self.state.loaded()? };
        position(&state)?;

        // The coordinator replies with the open transactions that have committed in other groups.
        let open = state.open_txns.frozen(self.group.id().unwrap_or_default());
        let decisions = exchange(stream, &Ok::<_, Error>(open), deadline).await;
        let Decisions(decided) = decisions.map_err(broken)?;

        // Now all groups are frozen. Their states form a consistent cut only if this group has
        // committed nothing in the meantime.
        self.make_fresh(Consistency::Linearizable, deadline).await?;
        if self.state.next_index() != state.next_index() && !is_unpaused {
            return Err(Error::unavailable("the shard did not pause for long enough; try again"));
        }
        drop(end_pause);

        // Only the frozen copy changes: it gets the committed transactions and the kept pops.
        for txn in decided {
            finish(&mut state, txn, Decision::Commit);
        }
        return_kept(&mut state);

        let start = BackupStart {
            state: state.group_state(count(&state, span, deadline).await?),
            cluster: state.claim.as_ref().map(|claim| claim.topology.cluster),
            owner_since: state.owner_since(),
            rules: state.partitioner().rules().unwrap_or_default().to_vec(),
        };
        self.check_trusted()?;
        Ok((state, start))
    }
}

/// Renders the lines of all keys. Runs on a thread of its own, because it would delay other
/// requests on the runtime's threads.
fn render(state: &State, span: &Span, export: impl Fn(Item) -> Item, chunks: &mpsc::Sender<Bytes>) {
    let mut lines = Vec::new();
    let items = state
        .span(span)
        .flat_map(|stored| iter::repeat(stored.key.clone()).zip(pages(stored.item())));
    let mut items = items.peekable();

    while let Some((key, (item, page))) = items.next() {
        render_line(&key, (export(item), page), &mut lines);
        if lines.len() < BACKUP_CHUNK_BYTES && items.peek().is_some() {
            continue;
        }

        // A line can be longer than a message, so the lines are cut into parts by size.
        let mut chunk = Bytes::from(std::mem::take(&mut lines));
        while !chunk.is_empty() {
            let part = chunk.split_to(chunk.len().min(2 * BACKUP_CHUNK_BYTES));
            // Block only if the channel is full. A simulation has one thread, and must never block.
            let is_sent = match chunks.try_send(part) {
                Err(TrySendError::Full(part)) => chunks.blocking_send(part).is_ok(),
                sent => sent.is_ok(),
            };
            if !is_sent {
                return;
            }
        }
        lines.reserve(BACKUP_CHUNK_BYTES + BACKUP_CHUNK_BYTES / 8);
    }
}
