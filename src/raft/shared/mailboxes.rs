//! The results of parked commands, until their coordinators have received them.
//!
//! A mailbox also says whether its node is *ready* for further results. It is not if it has been
//! silent for [`SILENCE_MAX`], if it is late with the acknowledgement of a result, or if its
//! mailbox is full. The executor asks before each pop, so a mailbox exceeds its capacity by at most
//! one result, and a dead machine takes only the results of a few round trips.
//!
//! A node that is merely slow loses nothing by this. Its commands keep their places, and all of
//! them are served again when its acknowledgement arrives.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sagedb_base::knobs;
use sagedb_base::limits::PIPELINE_UNITS_MAX;
use sagedb_base::small::SmallMap;
use sagedb_protocol::blocking::{MailboxId, Poll, Polled, PollerId};
use sagedb_protocol::kv::Written;
use sagedb_protocol::output::Output;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::kv::write_id::SessionWriteId;
use sagedb_types::timeouts::distance;
use tokio::sync::Notify;

use crate::executor::Pollers;

/// The commands of a node take nothing after this long without a sign of life.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// An acknowledgement is overdue after this many round trips. A result may have to wait for the
/// next poll, so two are normal.
const OVERDUE_ROUND_TRIPS: u32 = 4;
/// The least such time, because a node's thread may have to wait for a processor.
const OVERDUE_MIN: Duration = Duration::from_millis(15);
/// A mailbox holds at most this fraction of `--max-memory`.
const MEMORY_DIVISOR: u64 = 16;

/// One mailbox for each poller.
#[derive(Debug)]
pub(crate) struct Mailboxes {
    open: Mutex<SmallMap<PollerId, Mailbox>>,
    /// The capacity of each, in bytes.
    capacity: u64,
    /// Whether the process is about to stop. No node is ready then.
    is_draining: AtomicBool,
    /// Signals that a node is ready again.
    pub(crate) resumed: Notify,
}

#[derive(Debug)]
struct Mailbox {
    id: MailboxId,
    /// The sequence number of the first of `results`. The poller has received all earlier results.
    first: u64,
    /// Each with the time at which it was posted.
    results: VecDeque<(Letter, Instant)>,
    /// The memory of the results, including those that are not committed yet.
    bytes: u64,
    has_results: Arc<Notify>,
    /// When the last request of its poller has arrived.
    heard: Instant,
    /// How long its poller needs to acknowledge a result.
    round_trip: Duration,
}

/// The result of one command.
#[derive(Debug)]
pub(crate) struct Letter {
    pub(crate) id: SessionWriteId,
    pub(crate) result: Result<Written, Error>,
    /// What was [reserved](Pollers::reserve) for it.
    pub(crate) bytes: u64,
}

impl Mailbox {
    fn is_silent(&self) -> bool {
        host::now() >= self.heard + SILENCE_MAX
    }

    fn is_overdue(&self) -> bool {
        let Some((_, posted)) = self.results.front() else { return false };
        host::now() >= *posted + OVERDUE_MIN.max(self.round_trip * OVERDUE_ROUND_TRIPS)
    }

    /// Drops the results before number `received`.
    fn acknowledge(&mut self, received: u64) {
        let mut newest = None;
        while self.first < received
            && let Some((letter, posted)) = self.results.pop_front()
        {
            self.first += 1;
            // Its bytes may have been reserved in an earlier mailbox of the poller.
            self.bytes = self.bytes.saturating_sub(letter.bytes);
            newest = Some(posted);
        }

        // The estimate falls at once, but rises slowly, so that a pause or a large result doesn't
        // count as distance.
        if let Some(posted) = newest {
            let most = (2 * self.round_trip).max(OVERDUE_MIN / OVERDUE_ROUND_TRIPS);
            self.round_trip = most.min(host::now() - posted);
        }
    }
}

impl Mailboxes {
    /// The mailboxes of a process with this `--max-memory`.
    pub(crate) fn within(max_memory: Option<u64>) -> Self {
        let share = max_memory.unwrap_or(u64::MAX) / MEMORY_DIVISOR;
        Self {
            open: Mutex::default(),
            capacity: share.min(knobs::MAILBOX_BYTES_MAX.get() as u64),
            is_draining: AtomicBool::new(false),
            resumed: Notify::new(),
        }
    }

    /// Records a sign of life, and opens a mailbox if the poller has none. Returns the mailbox, and
    /// a signal for its results.
    pub(crate) fn hear(&self, poller: PollerId) -> (MailboxId, Arc<Notify>) {
        let now = host::now();
        let mut open = self.open.lock();
        let mailbox = open.entry(poller).or_insert_with(|| Mailbox {
            id: MailboxId(host::random()),
            first: 0,
            results: VecDeque::new(),
            bytes: 0,
            has_results: Arc::default(),
            heard: now,
            round_trip: distance::farthest(),
        });

        // The executor has skipped the commands of a silent node, and must now try them again.
        if mailbox.is_silent() {
            self.resumed.notify_one();
        }
        mailbox.heard = now;
        (mailbox.id, Arc::clone(&mailbox.has_results))
    }

    /// The pollers that have been silent for this long.
    pub(crate) fn silent_for(&self, time: Duration) -> Vec<PollerId> {
        let now = host::now();
        let open = self.open.lock();
        let silent = open.iter().filter(|(_, mailbox)| now >= mailbox.heard + time);
        silent.map(|(poller, _)| *poller).collect()
    }

    /// Whether any node is polling.
    pub(crate) fn are_polled(&self) -> bool {
        self.open.lock().values().any(|mailbox| !mailbox.is_silent())
    }

    pub(crate) fn close(&self, poller: PollerId) {
        self.open.lock().remove(&poller);
    }

    /// Adds a result. Without a mailbox, the poller parks the command again, and gets it then.
    pub(crate) fn post(&self, poller: PollerId, letter: Letter) {
        if let Some(mailbox) = self.open.lock().get_mut(&poller) {
            mailbox.results.push_back((letter, host::now()));
            mailbox.has_results.notify_waiters();
        }
    }

    /// Drops the results that a poll acknowledges, and returns the next ones if it collects any.
    /// `None` if the mailbox was closed.
    pub(crate) fn collect(&self, poll: &Poll) -> Option<Polled> {
        let mut open = self.open.lock();
        let mailbox = open.get_mut(&poll.poller)?;

        // Drop the acknowledged results. A count for an earlier mailbox acknowledges nothing.
        if let Some((id, received)) = poll.received
            && id == mailbox.id
        {
            let was_behind = !self.keeps_up(mailbox);
            mailbox.acknowledge(received);
            if was_behind && self.keeps_up(mailbox) {
                self.resumed.notify_one();
            }
        }

        // The results stay here until a later poll acknowledges them, because the reply may be
        // lost.
        let mut results = Vec::new();
        let mut bytes = 0;
        for (letter, _) in mailbox.results.iter().take(PIPELINE_UNITS_MAX) {
            bytes += letter.bytes;
            let fits = results.is_empty() || bytes <= knobs::POLL_BYTES.get() as u64;
            if !poll.collects || !fits {
                break;
            }
            results.push((letter.id, letter.result.clone()));
        }
        Some(Polled { mailbox: mailbox.id, first: mailbox.first, results })
    }

    /// Whether a node has acknowledged enough of its results to get more.
    fn keeps_up(&self, mailbox: &Mailbox) -> bool {
        mailbox.bytes <= self.capacity && !mailbox.is_overdue()
    }

    /// The outputs that wait for nodes which are polling.
    pub(crate) fn undelivered(&self) -> Vec<Output> {
        let mut outputs = Vec::new();
        for mailbox in self.open.lock().values().filter(|mailbox| !mailbox.is_silent()) {
            let results = mailbox.results.iter().flat_map(|(letter, _)| &letter.result);
            outputs.extend(results.map(|written| written.output.clone()));
        }
        outputs
    }

    /// Lets no parked command take anything from now on, because the process is about to stop.
    pub(crate) fn drain(&self) {
        self.is_draining.store(true, Relaxed);
    }

    /// The memory of the results that polling nodes have yet to receive, in bytes.
    pub(crate) fn undelivered_bytes(&self) -> u64 {
        let open = self.open.lock();
        open.values().filter(|mailbox| !mailbox.is_silent()).map(|mailbox| mailbox.bytes).sum()
    }
}

impl Pollers for Mailboxes {
    fn is_ready(&self, poller: PollerId) -> bool {
        let open = self.open.lock();
        let Some(mailbox) = open.get(&poller) else { return false };
        !mailbox.is_silent() && self.keeps_up(mailbox) && !self.is_draining.load(Relaxed)
    }

    fn reserve(&self, poller: PollerId, bytes: u64) {
        if let Some(mailbox) = self.open.lock().get_mut(&poller) {
            mailbox.bytes += bytes;
        }
    }
}
