//! The results of parked commands, until their coordinators have received them.
//!
//! A mailbox also says whether its node is *ready* for further results. It is not if it has been
//! silent for [`SILENCE_MAX`], or if its mailbox is full. The executor asks before each pop, so a
//! mailbox exceeds its capacity by at most one result.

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
use tokio::sync::Notify;

use crate::executor::Pollers;

/// The commands of a node take nothing after this long without a sign of life.
const SILENCE_MAX: Duration = Duration::from_secs(1);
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
    results: VecDeque<Letter>,
    /// The memory of the results, including those that are not committed yet.
    bytes: u64,
    has_results: Arc<Notify>,
    /// When the last request of its poller has arrived.
    heard: Instant,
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
            mailbox.results.push_back(letter);
            mailbox.has_results.notify_waiters();
        }
    }

    /// Drops the results that a poll acknowledges, and returns the next ones if it collects any.
    /// `None` if the mailbox was closed.
    pub(crate) fn collect(&self, poll: &Poll) -> Option<Polled> {
        let mut open = self.open.lock();
        let mailbox = open.get_mut(&poll.poller)?;

        // Drop the acknowledged results. A count for an earlier mailbox acknowledges nothing.
        let was_full = mailbox.bytes > self.capacity;
        let received = match poll.received {
            Some((id, count)) if id == mailbox.id => count,
            _ => 0,
        };
        while mailbox.first < received
            && let Some(letter) = mailbox.results.pop_front()
        {
            mailbox.first += 1;
            // Its bytes may have been reserved in an earlier mailbox of the poller.
            mailbox.bytes = mailbox.bytes.saturating_sub(letter.bytes);
        }
        if was_full && mailbox.bytes <= self.capacity {
            self.resumed.notify_one();
        }

        // The results stay here until a later poll acknowledges them, because the reply may be
        // lost.
        let mut results = Vec::new();
        let mut bytes = 0;
        for letter in mailbox.results.iter().take(PIPELINE_UNITS_MAX) {
            bytes += letter.bytes;
            let fits = results.is_empty() || bytes <= knobs::POLL_BYTES.get() as u64;
            if !poll.collects || !fits {
                break;
            }
            results.push((letter.id, letter.result.clone()));
        }
        Some(Polled { mailbox: mailbox.id, first: mailbox.first, results })
    }

    /// The outputs that wait for nodes which are polling.
    pub(crate) fn undelivered(&self) -> Vec<Output> {
        let mut outputs = Vec::new();
        for mailbox in self.open.lock().values().filter(|mailbox| !mailbox.is_silent()) {
            let results = mailbox.results.iter().flat_map(|letter| &letter.result);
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
        !mailbox.is_silent() && mailbox.bytes <= self.capacity && !self.is_draining.load(Relaxed)
    }

    fn reserve(&self, poller: PollerId, bytes: u64) {
        if let Some(mailbox) = self.open.lock().get_mut(&poller) {
            mailbox.bytes += bytes;
        }
    }
}
