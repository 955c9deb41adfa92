//! Decides which waiting units share a transaction, and when it begins.
//!
//! Waiters with a common key share one, because they would otherwise wait for each other's locks.
//! *Disjoint* waiters have no common key, but the same deciding group. They share one if they begin
//! together, which saves messages. On a saturated CPU, they [wait](BatchWindow) for each other.

use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sagedb_base::limits::{REQUEST_TIMEOUT_DEFAULT, WRITE_BYTES_MAX};
use sagedb_base::presence::{ClientLeft, Presence};
use sagedb_base::runtime::batch_window::{BatchWindow, Policy};
use sagedb_base::runtime::cpu_pressure;
use sagedb_protocol::cross_shard::TxnKey;
use sagedb_protocol::redis::{RedisClient, Unit};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use sagedb_types::timeouts::progress::LARGE_BYTES;
use tokio::sync::oneshot;

use super::{Purpose, TxnReplies, error};

/// The CPU counts as saturated for several commits. It is idle for a moment whenever all clients
/// wait for a sync, and the first one to return would then begin a transaction of its own.
const SATURATION_HOLD: Duration = Duration::from_millis(100);

/// The units of one connection, which wait for a transaction.
#[derive(Debug)]
pub(super) struct TxnWaiter {
    pub(super) client: Arc<RedisClient>,
    /// `None` for reads, and for the node's own writes.
    pub(super) presence: Option<Arc<Presence>>,
    pub(super) units: Vec<Unit>,
    /// Their size when they were queued.
    pub(super) bytes: usize,
    pub(super) purpose: Purpose,
    /// Their declared keys.
    pub(super) keys: BTreeSet<Key>,
    /// The group that would decide its own transaction, if it may share one with disjoint waiters.
    pub(super) deciding: Option<GroupId>,
    /// Whether another waiter of this coordinator has had one of those keys at the same time.
    pub(super) is_contended: bool,
    pub(super) deadline: Deadline,
    pub(super) queued_at: Instant,
    /// The most units of a transaction with this waiter. Failures lower it.
    pub(super) units_max: usize,
    /// Whether each unit gets steps of its own, in a transaction that begins with this waiter.
    pub(super) is_stepwise: bool,
    pub(super) sender: oneshot::Sender<TxnReplies>,
}

impl TxnWaiter {
    /// Whether both have the same rights, and a similar size. On a thin link, a small write would
    /// share the time in transit of a large one, and its client would time out.
    fn may_merge_with(&self, other: &Self) -> bool {
        self.idempotency_key().or(other.idempotency_key()).is_none()
            && self.client == other.client
            && (self.bytes >= LARGE_BYTES) == (other.bytes >= LARGE_BYTES)
    }

    pub(super) fn idempotency_key(&self) -> Option<&TxnKey> {
        if let Purpose::Once(key) = &self.purpose { Some(key) } else { None }
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.presence.as_ref().is_some_and(Presence::has_timed_out)
    }

    pub(super) fn only_needs_order(&self) -> bool {
        self.purpose == Purpose::Order
    }

    /// Answers all units with an error, without executing them.
    pub(super) fn refuse(self, why: Error) {
        self.sender.send((vec![error(why); self.units.len()], None)).ok();
    }
}

/// The waiters of one transaction.
#[derive(Default)]
pub(super) struct Merged {
    pub(super) waiters: Vec<TxnWaiter>,
    /// All their keys, and those of waiters that have left.
    pub(super) keys: BTreeSet<Key>,
    pub(super) has_disjoint: bool,
}

impl Merged {
    /// The key whose group should decide: the first one of a unit with an idempotency key, or else
    /// a key of all waiters, if there are several.
    pub(super) fn deciding_key(&self) -> Option<Key> {
        match &self.waiters[..] {
            [only] if only.idempotency_key().is_some() => only.units[0].keys().into_iter().next(),
            [] | [_] => None,
            [first, others @ ..] => {
                let is_common = |key: &&Key| others.iter().all(|other| other.keys.contains(*key));
                first.keys.iter().find(is_common).cloned()
            }
        }
    }

    /// Whether a further waiter has the same rights, and stays within the limits.
    fn accepts(&self, waiter: &TxnWaiter) -> bool {
        let all = || self.waiters.iter().chain([waiter]);
        let units: usize = all().map(|queued| queued.units.len()).sum();
        self.waiters.first().is_some_and(|first| first.may_merge_with(waiter))
            && all().all(|queued| units <= queued.units_max)
            && all().map(|queued| queued.bytes).sum::<usize>() <= WRITE_BYTES_MAX
    }

    /// The same for a waiter with one of its keys. It must not bring disjoint waiters another
    /// deciding group.
    fn accepts_contender(&self, waiter: &TxnWaiter) -> bool {
        (!self.has_disjoint || waiter.deciding >= self.deciding()) && self.accepts(waiter)
    }

    /// The same for a disjoint waiter. If the deciding group fails, the transaction is in doubt, so
    /// the waiter must need that group anyway. If another one fails, the waiters can still part.
    fn accepts_disjoint(&self, waiter: &TxnWaiter) -> bool {
        waiter.deciding.is_some() && waiter.deciding == self.deciding() && self.accepts(waiter)
    }

    /// The group with the lowest id, if all waiters accept disjoint ones.
    fn deciding(&self) -> Option<GroupId> {
        self.waiters.iter().map(|waiter| waiter.deciding).min().flatten()
    }
}

pub(super) struct MergeQueue {
    pub(super) waiters: VecDeque<TxnWaiter>,
    /// The declared keys of the transactions that are running.
    pub(super) busy: BTreeSet<Key>,
    pub(super) window: BatchWindow,
    is_saturated: Box<dyn FnMut() -> bool + Send>,
    /// When the wait for more waiters ends, if there is one.
    pub(super) timer: Option<tokio::time::Instant>,
}

impl MergeQueue {
    pub(super) fn new() -> Self {
        Self {
            waiters: VecDeque::new(),
            busy: BTreeSet::new(),
            window: BatchWindow::new(Policy::TRANSACTIONS, Arc::default()),
            is_saturated: Box::new(cpu_pressure::detector(SATURATION_HOLD)),
            timer: None,
        }
    }

    /// Until when the waiters that accept disjoint ones should wait for more of them.
    pub(super) fn wait_until(&mut self) -> Option<tokio::time::Instant> {
        let sharing = self.waiters.iter().filter(|waiter| waiter.deciding.is_some());

        // The wait begins only when one of them could begin. Blocked ones will follow it.
        let is_ready = |waiter: &TxnWaiter| waiter.keys.is_disjoint(&self.busy);
        if self.timer.is_none() && !sharing.clone().any(is_ready) {
            return None;
        }
        self.window.wait_until(sharing.count(), &mut self.is_saturated)
    }

    /// Keeps only the first `kept` units of a transaction. Waiters without any of those return to
    /// the front of the queue. A connection that gets only some replies sends the rest again.
    pub(super) fn put_back(&mut self, waiters: &mut Vec<TxnWaiter>, mut kept: usize) {
        let mut postponed = VecDeque::from(mem::take(waiters));
        while kept > 0
            && let Some(mut waiter) = postponed.pop_front()
        {
            waiter.units.truncate(kept);
            kept -= waiter.units.len();
            waiters.push(waiter);
        }

        postponed.append(&mut self.waiters);
        self.waiters = postponed;
    }

    /// Adds waiters to the running transactions in `ready`, and appends those that can begin now.
    /// While `is_gathering`, those that accept disjoint ones don't begin. No waiter overtakes one
    /// with the same key. Waiters that have timed out or left are refused.
    pub(super) fn take_ready(&mut self, ready: &mut Vec<Merged>, is_gathering: bool) {
        // The keys of the waiters that stay in the queue.
        let mut blocked = BTreeSet::new();
        let running = ready.len();
        for mut waiter in mem::take(&mut self.waiters) {
            if waiter.deadline.hard().has_passed() || waiter.sender.is_closed() {
                let late = Error::unavailable("other transactions have kept the keys for too long");
                waiter.refuse(late);
                continue;
            }

            // A transaction has one deadline, so a late waiter would make disjoint waiters time
            // out.
            if waiter.deadline.left() < REQUEST_TIMEOUT_DEFAULT * 9 / 10 {
                waiter.deciding = None;
            }

            let busy_keys: Vec<&Key> = waiter.keys.intersection(&self.busy).collect();
            let is_disjoint = busy_keys.is_empty();
            let index = if !waiter.keys.is_disjoint(&blocked) {
                None
            } else if !is_disjoint {
                // A later step could overtake a waiting write, which a plain command must not.
                let first = if waiter.only_needs_order() { running } else { 0 };
                let has_keys =
                    |merged: &Merged| busy_keys.iter().all(|key| merged.keys.contains(*key));
                (first..ready.len())
                    .find(|at| has_keys(&ready[*at]) && ready[*at].accepts_contender(&waiter))
            } else if is_gathering && waiter.deciding.is_some() {
                None
            } else {
                let shared = (running..ready.len()).find(|at| ready[*at].accepts_disjoint(&waiter));
                Some(shared.unwrap_or(ready.len()))
            };
            waiter.is_contended |= !is_disjoint;

            let Some(index) = index else {
                blocked.extend(waiter.keys.iter().cloned());
                self.waiters.push_back(waiter);
                continue;
            };

            // This takes a system call, so it is not repeated for the waiters that stay.
            if waiter.has_timed_out() {
                waiter.refuse(ClientLeft.into());
                continue;
            }

            if index == ready.len() {
                ready.push(Merged::default());
            }
            let merged = &mut ready[index];
            merged.has_disjoint |= is_disjoint && !merged.waiters.is_empty();
            self.busy.extend(waiter.keys.iter().cloned());
            merged.keys.extend(waiter.keys.iter().cloned());
            merged.waiters.push(waiter);
        }
    }
}

#[cfg(test)]
mod tests {
    use sagedb_types::host;

    use super::*;

    /// Queues a waiter for each word, and returns the transactions that begin. A letter is a key,
    /// and a digit a group. A word without digits accepts no disjoint waiters.
    fn ready(words: &str, busy: &str, is_gathering: bool) -> Vec<Merged> {
        let keys = |word: &str| -> BTreeSet<Key> {
            word.matches(char::is_alphabetic).map(|key| Key::new(key).expect("a key")).collect()
        };
        let client = Arc::new(RedisClient { user: None, value_bytes_max: 1, is_importing: false });
        let mut queue = MergeQueue { busy: keys(busy), ..MergeQueue::new() };
        let mut receivers = Vec::new();
        for word in words.split(' ') {
            let (sender, receiver) = oneshot::channel();
            receivers.push(receiver);
            let digits = word.chars().filter_map(|digit| digit.to_digit(10));
            queue.waiters.push_back(TxnWaiter {
                client: Arc::clone(&client),
                presence: None,
                units: vec![Unit::Receipt],
                bytes: 0,
                purpose: Purpose::Atomicity,
                keys: keys(word),
                deciding: digits.min().map(|id| GroupId(id.into())),
                is_contended: false,
                deadline: Deadline::after(Duration::from_secs(60)),
                queued_at: host::now(),
                units_max: 3,
                is_stepwise: false,
                sender,
            });
        }

        let mut ready = Vec::new();
        queue.take_ready(&mut ready, is_gathering);
        ready
    }

    /// The keys of those transactions.
    fn begun(words: &str, busy: &str, is_gathering: bool) -> Vec<String> {
        let ready = ready(words, busy, is_gathering);
        ready.iter().map(|merged| merged.keys.iter().map(Key::as_str).collect()).collect()
    }

    #[test]
    fn a_hot_key_is_one_whose_group_every_waiter_needs() {
        let hot_key =
            |words| ready(words, "", false)[0].deciding_key().map(|key| key.as_str().to_owned());
        assert_eq!(hot_key("aq13 bq23 cq13").as_deref(), Some("q"));
        assert_eq!(hot_key("aq13 bq13 cd12"), None);
        assert_eq!(hot_key("aq13"), None);
    }

    #[test]
    fn disjoint_waiters_share_a_transaction_only_if_they_have_the_same_deciding_group() {
        assert_eq!(begun("ab12 cd23 ef13 gh123 ij", "", false), ["abefgh", "cd", "ij"]);
        assert_eq!(begun("a12 b12 c12 d12", "", false), ["abc", "d"]);
        assert_eq!(begun("ab23 bc12 de23", "", false), ["abc", "de"]);
        assert_eq!(begun("ab23 de23 bc12 ef", "", false), ["abde"]);
        assert_eq!(begun("ab12 de13 bc23", "", false), ["abcde"]);
    }

    #[test]
    fn no_waiter_overtakes_one_that_gathers_or_waits_for_a_key() {
        assert_eq!(begun("ab12 bc de", "", true), ["de"]);
        assert_eq!(begun("ab12 bc12 de12", "a", false), ["de"]);
    }
}
