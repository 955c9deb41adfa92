//! The results of parked commands, until their coordinators have received them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sagedb_base::knobs;
use sagedb_base::limits::PIPELINE_UNITS_MAX;
use sagedb_protocol::blocking::{MailboxId, Poll, Polled, PollerId};
use sagedb_protocol::kv::Written;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::kv::write_id::SessionWriteId;
use tokio::sync::Notify;

/// A mailbox is dropped after this long without a request of its poller.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// One mailbox for each poller.
#[derive(Debug, Default)]
pub(crate) struct Mailboxes(Mutex<BTreeMap<PollerId, Mailbox>>);

#[derive(Debug)]
struct Mailbox {
    id: MailboxId,
    /// The number of results that were received, and dropped.
    first: u64,
    results: VecDeque<Letter>,
    has_results: Arc<Notify>,
    used: Instant,
}

/// The result of one command.
#[derive(Debug)]
pub(crate) struct Letter {
    pub(crate) id: SessionWriteId,
    pub(crate) result: Result<Written, Error>,
    pub(crate) bytes: u64,
}

impl Mailboxes {
    /// The mailbox of a poller, and a signal for its results. Opens one if there is none.
    pub(crate) fn open(&self, poller: PollerId) -> (MailboxId, Arc<Notify>) {
        let now = host::now();
        let mut mailboxes = self.0.lock();
        if !mailboxes.contains_key(&poller) {
            mailboxes.retain(|_, mailbox| now < mailbox.used + IDLE_MAX);
        }
        let mailbox = mailboxes.entry(poller).or_insert_with(|| Mailbox {
            id: MailboxId(host::random()),
            first: 0,
            results: VecDeque::new(),
            has_results: Arc::default(),
            used: now,
        });
        mailbox.used = now;
        (mailbox.id, Arc::clone(&mailbox.has_results))
    }

    pub(crate) fn close(&self, poller: PollerId) {
        self.0.lock().remove(&poller);
    }

    /// Adds a result. Without a mailbox, the poller parks the command again, and gets it then.
    pub(crate) fn post(&self, poller: PollerId, letter: Letter) {
        if let Some(mailbox) = self.0.lock().get_mut(&poller) {
            mailbox.results.push_back(letter);
            mailbox.has_results.notify_waiters();
        }
    }

    /// Drops the results that a poll acknowledges, and returns the next ones if it collects any.
    /// `None` if the mailbox was closed.
    pub(crate) fn collect(&self, poll: &Poll) -> Option<Polled> {
        let mut mailboxes = self.0.lock();
        let mailbox = mailboxes.get_mut(&poll.poller)?;
        let received =
            poll.received.filter(|(id, _)| *id == mailbox.id).map_or(0, |(_, count)| count);
        while mailbox.first < received && mailbox.results.pop_front().is_some() {
            mailbox.first += 1;
        }
        let mut bytes = 0;
        let fits = |letter: &&Letter| {
            let is_first = bytes == 0;
            bytes += letter.bytes.max(1);
            poll.collects && (is_first || bytes <= knobs::POLL_BYTES.get() as u64)
        };
        let letters = mailbox.results.iter().take(PIPELINE_UNITS_MAX).take_while(fits);
        let results = letters.map(|letter| (letter.id, letter.result.clone())).collect();
        Some(Polled { mailbox: mailbox.id, first: mailbox.first, results })
    }
}
