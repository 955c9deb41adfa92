//! Tells the leaders which kept pops have reached their clients; see `docs/decisions/redis.md`.
//!
//! A pop from a list in `redeliver-keys` is *kept*: the leader logs a copy of its elements, and
//! returns them to the list unless this node confirms their delivery.
//!
//! A reply counts as *delivered* once its last byte is flushed, and then
//!
//! - the client sends a command, or
//! - a probe finds the connection open after [`DELIVERED_AFTER`], or
//! - a probe finds it open after [`CLOSE_CONFIRMS_AFTER`], and an orderly close follows.
//!
//! Time alone confirms nothing, because this process may have been paused. If the connection ends
//! in another way, the elements return at once. If this node says nothing, the leader returns them.
//!
//! Until then, the node extends the leader's timeout. That ends with the connection, which is
//! closed if its client stops reading (`connection/sending.rs`).
//!
//! A probe asks the kernel, because after a pause, the runtime fires timers before it sees a close.
//!
//! The pops of an HTTP request outlive its [`Client`], as a [`Delivery`]. The HTTP server collects
//! the evidence for them.
//!
//! Other pops have no copy. One that has served a client who had already left is undone by a push.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::redis::reply::{Reply, show_double};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use sagedb_base::limits::VALUE_BYTES_MAX;
use sagedb_base::planted::{self, Bug};
use sagedb_base::presence;
use sagedb_base::runtime;
use sagedb_base::socket::SocketProbe;
use sagedb_protocol::redis::{Invocation, RedisClient, Unit, UnitResult};
use sagedb_types::deadline::Deadline;
use sagedb_types::host;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::timeouts::slow_disks::request_timeout;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::backend::{Delivery, Origin};
use crate::coordinator::Coordinator;
use crate::resp::NodeState;
use crate::resp::commands::Client;

/// A reply counts as delivered if its connection is still open this long after the flush.
pub(crate) const DELIVERED_AFTER: Duration = Duration::from_secs(1);
/// The close of a client that has left before its reply arrives within this time, also through
/// a proxy.
pub(crate) const CLOSE_CONFIRMS_AFTER: Duration = Duration::from_millis(250);
/// The confirmations of this interval share a request. If the node dies meanwhile, their elements
/// are delivered twice.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(20);
/// How often pops that have been pending for [`DELIVERED_AFTER`] are extended. The sum of both is
/// below the age at which a leader returns a pop together with an overdue one.
const EXTEND_INTERVAL: Duration = Duration::from_millis(500);

/// Pushes popped elements back, with the command in its first argument. Unlike that command, the
/// script is allowed when memory or the disk is full. It adds nothing that the pop has not removed.
const PUT_BACK: &str = "#!lua flags=allow-oom
local step = 1000 -- `unpack` has a limit. An even number keeps scores with their members.
for first = 2, #ARGV, step do
    local last = math.min(first + step - 1, #ARGV)
    if ARGV[1] == 'zadd' then
        redis.call('zadd', KEYS[1], 'nx', unpack(ARGV, first, last))
    else
        redis.call(ARGV[1], KEYS[1], unpack(ARGV, first, last))
    end
end";

/// The kept pops of this node's clients.
#[derive(Default)]
pub(in crate::resp) struct Deliveries {
    pops: Mutex<Pops>,
    has_pops: Notify,
}

#[derive(Default)]
struct Pops {
    /// By the id of the client.
    pending: FxHashMap<u64, PendingPops>,
    delivered: Vec<Key>,
    undelivered: Vec<Key>,
}

/// The pops of one connection whose fate is still open, the oldest first.
struct PendingPops {
    probe: SocketProbe,
    /// When the probe has last found the connection open.
    open_at: Option<Instant>,
    unsent: Vec<Pop>,
    sent: VecDeque<Pop>,
}

struct Pop {
    /// The hidden key with the copy of the elements.
    kept: Key,
    /// When its reply was flushed, or else when it has arrived at this node.
    since: Instant,
}

impl Deliveries {
    /// Reports the fate of pops as it becomes known. Never returns.
    pub(in crate::resp) async fn report(&self, kv: &Arc<Coordinator>) {
        let mut extended_at = host::now();
        loop {
            if self.pops.lock().pending.is_empty() {
                self.has_pops.notified().await;
            }
            sleep(CONFIRM_INTERVAL).await;

            let now = host::now();
            spawn_settling(kv, self.take_units());
            if now >= extended_at + EXTEND_INTERVAL {
                extended_at = now;
                spawn_settling(kv, self.extensions(now));
            }
        }
    }

    /// Reports what is known now, because the node stops.
    pub(in crate::resp) async fn flush(&self, kv: &Arc<Coordinator>) {
        let settling = Box::pin(settle(Arc::clone(kv), self.take_units()));
        tokio::time::timeout(DELIVERED_AFTER, settling).await.ok();
    }

    /// Takes the pops whose fate is known, as units that confirm or return them.
    fn take_units(&self) -> Vec<Unit> {
        let now = host::now();
        let mut pops = self.pops.lock();
        let mut delivered = mem::take(&mut pops.delivered);
        let mut undelivered = mem::take(&mut pops.undelivered);
        pops.pending.retain(|_, pending| {
            pending.probe_if_due(now);
            delivered.extend(pending.take_open_after(DELIVERED_AFTER));
            !pending.sent.is_empty() || !pending.unsent.is_empty()
        });
        drop(pops);

        delivered.sort_unstable();
        undelivered.sort_unstable();
        let returns = Unit::of_same_list(&undelivered).rev().map(Unit::Return);
        Unit::of_same_list(&delivered).map(Unit::Confirm).chain(returns).collect()
    }

    /// The units that restart the leader's timer for pops that have been pending for long.
    fn extensions(&self, now: Instant) -> Vec<Unit> {
        let mut slow = Vec::new();
        for pending in self.pops.lock().pending.values() {
            let all = pending.sent.iter().chain(&pending.unsent);
            let old = all.filter(|pop| pop.since + DELIVERED_AFTER <= now);
            slow.extend(old.map(|pop| pop.kept.clone()));
        }

        slow.sort_unstable();
        Unit::of_same_list(&slow).map(Unit::Extend).collect()
    }

    fn record_sent(&self, client: u64) {
        let since = host::now();
        self.update(|pops| {
            let Some(pending) = pops.pending.get_mut(&client) else { return };
            pending.sent.extend(pending.unsent.drain(..).map(|pop| Pop { since, ..pop }));
        });
    }

    fn confirm_sent(&self, client: u64) {
        self.update(|pops| {
            let Some(pending) = pops.pending.get_mut(&client) else { return };
            pops.delivered.extend(pending.sent.drain(..).map(|pop| pop.kept));
        });
    }

    fn return_all(&self, client: u64) {
        self.update(|pops| {
            let Some(pending) = pops.pending.remove(&client) else { return };
            let all = pending.sent.into_iter().chain(pending.unsent);
            pops.undelivered.extend(all.map(|pop| pop.kept));
        });
    }

    fn update(&self, change: impl FnOnce(&mut Pops)) {
        change(&mut self.pops.lock());
        self.has_pops.notify_one();
    }
}

impl PendingPops {
    fn new(probe: SocketProbe) -> Self {
        Self { probe, open_at: None, unsent: Vec::new(), sent: VecDeque::new() }
    }

    /// Probes the connection if that can change the fate of a pop. `now` precedes the probe, so a
    /// pause in between makes the evidence no newer than it is.
    fn probe_if_due(&mut self, now: Instant) {
        let is_due = |age| self.count_aged(age, now) > self.count_open_after(age);
        if (is_due(CLOSE_CONFIRMS_AFTER) || is_due(DELIVERED_AFTER)) && self.probe.is_open() {
            self.open_at = Some(now);
        }
    }

    /// The number of replies that were flushed at least `age` before `time`.
    fn count_aged(&self, age: Duration, time: Instant) -> usize {
        self.sent.partition_point(|pop| pop.since + age <= time)
    }

    /// The number of replies that were flushed at least `age` before the last successful probe.
    fn count_open_after(&self, age: Duration) -> usize {
        self.open_at.map_or(0, |open_at| self.count_aged(age, open_at))
    }

    fn take_open_after(&mut self, age: Duration) -> impl Iterator<Item = Key> {
        let count = self.count_open_after(age);
        self.sent.drain(..count).map(|pop| pop.kept)
    }
}

/// Settles in a task, because a group that is down must not delay those of other groups.
fn spawn_settling(kv: &Arc<Coordinator>, units: Vec<Unit>) {
    if !units.is_empty() {
        runtime::spawn(settle(Arc::clone(kv), units));
    }
}

/// Executes units once each, and returns their results. After a failure, the leader returns the
/// elements that it keeps.
async fn settle(kv: Arc<Coordinator>, mut units: Vec<Unit>) -> Vec<UnitResult> {
    let client = RedisClient { user: None, value_bytes_max: VALUE_BYTES_MAX, is_importing: false };
    let origin = Origin {
        client: &Arc::new(client),
        published: &Mutex::default(),
        receipt: None,
        idempotency_key: None,
        group: None,
        is_routed: false,
        order: None,
        consistency: Consistency::Linearizable,
        deadline: Deadline::sliding(request_timeout()).soft(),
    };

    // A request may execute only some of the units. Send the others again.
    let mut all_results = Vec::new();
    while !units.is_empty() {
        let results = kv.router.execute(origin, &units).await;
        let mut executed = results.iter().map(Option::is_some);
        units.retain(|_| executed.next() != Some(true));
        all_results.extend(results.into_iter().flatten());
    }
    all_results
}

/// The call of [`PUT_BACK`] that undoes a blocking pop, such as an `LPUSH jobs a` after
/// `BLPOP jobs 0` has taken `a`. `None` for commands that leave their element in a key.
fn undoing(pop: &Invocation, reply: &Reply) -> Option<Invocation> {
    fn add_words(reply: &Reply, words: &mut Vec<Bytes>) {
        match reply {
            Reply::Array(parts) => parts.iter().for_each(|part| add_words(part, words)),
            Reply::Bulk(word) => words.push(word.clone()),
            Reply::Double(score) => words.push(show_double(*score).into()),
            _ => {}
        }
    }

    // The syntax is `BLMPOP timeout numkeys key... LEFT | RIGHT`.
    let pops_left = || {
        let keys: usize = str::from_utf8(pop.args.get(2)?).ok()?.parse().ok()?;
        Some(pop.args.get(3 + keys)?.eq_ignore_ascii_case(b"left"))
    };
    let push = match pop.command().ok()?.name {
        "blpop" => "lpush",
        "blmpop" if pops_left()? => "lpush",
        "brpop" | "blmpop" => "rpush",
        "bzpopmin" | "bzpopmax" | "bzmpop" => "zadd",
        _ => return None,
    };

    let mut words = Vec::new();
    add_words(reply, &mut words);
    let (key, popped) = words.split_first()?;

    // In reverse, the last element returns first, and each score precedes its member.
    let sha = sagedb_scripts::sha1(PUT_BACK.as_bytes());
    let args = ["evalsha".into(), sha.into(), "1".into(), key.clone(), push.into()];
    let args = args.into_iter().chain(popped.iter().rev().cloned()).collect();
    Some(Invocation { script: Some(PUT_BACK.into()), ..Invocation::new(pop.database, args) })
}

impl Client {
    /// Puts back what a blocked command has taken, because its reply will never be sent.
    pub(super) async fn undo_pop(&self, pop: &Invocation, reply: &Reply) {
        // A kept pop needs no push, because the leader returns its copy.
        let is_kept = self.has_unsent_pops.load(Relaxed);
        if !is_kept && let Some(push) = undoing(pop, reply) {
            let pushing = settle(Arc::clone(&self.server.kv), vec![Unit::Call(push)]);
            for result in Box::pin(presence::detached(pushing)).await {
                if let Reply::Error(error) = result.unwrap_or_else(Reply::from) {
                    tracing::warn!(error, "could not put back the pop of a client that has left");
                }
            }
        }
    }

    /// If the reply is that of a kept pop, takes out the key of the copy, and records the pop as
    /// unsent. Returns whether it was.
    pub(in crate::resp) fn receive_pop(&self, reply: &mut Reply) -> bool {
        let Reply::Several(parts) = reply else { return false };
        if let Some(Reply::Bulk(kept)) = parts.pop()
            && let Ok(kept) = Key::new(&kept[..])
        {
            if planted::bug(Bug::ConfirmEarly) {
                self.server.node.deliveries.update(|pops| pops.delivered.push(kept.clone()));
            }
            self.has_unsent_pops.store(true, Relaxed);
            self.server.node.deliveries.update(|pops| {
                let new = || PendingPops::new(self.about.endpoint.probe.clone());
                let pending = pops.pending.entry(self.about.id).or_insert_with(new);
                pending.unsent.push(Pop { kept, since: host::now() });
            });
        }

        *reply = parts.pop().unwrap_or(Reply::Nil);
        true
    }

    /// Returns the pop that was received last, because its reply won't be sent.
    pub(in crate::resp) fn return_last_pop(&self) {
        self.server.node.deliveries.update(|pops| {
            let Some(pending) = pops.pending.get_mut(&self.about.id) else { return };
            pops.undelivered.extend(pending.unsent.pop().map(|pop| pop.kept));
        });
    }

    /// Returns the pops of a client that has left before their replies are sent. The client's last
    /// command, such as `QUIT`, may still be unread, and must not confirm the pops.
    pub(in crate::resp) fn return_unsent_if_closed(&mut self) {
        if !*self.has_unsent_pops.get_mut() || self.about.endpoint.probe.is_open() {
            return;
        }

        *self.has_unsent_pops.get_mut() = false;
        self.server.node.deliveries.update(|pops| {
            let Some(pending) = pops.pending.get_mut(&self.about.id) else { return };
            pops.undelivered.extend(pending.unsent.drain(..).map(|pop| pop.kept));
        });
    }

    /// Records that all replies so far are sent.
    pub(in crate::resp) fn record_sent(&mut self) {
        if !*self.has_unsent_pops.get_mut() {
            return;
        }

        *self.has_unsent_pops.get_mut() = false;
        self.has_sent_pops = true;
        self.server.node.deliveries.record_sent(self.about.id);
    }

    /// Whether the client has been sent kept pops since its last command.
    pub(in crate::resp) fn has_sent_pops(&self) -> bool {
        self.has_sent_pops
    }

    /// Records that the client has got the replies that are sent.
    pub(in crate::resp) fn record_delivered(&mut self) {
        if self.has_sent_pops {
            self.has_sent_pops = false;
            self.server.node.deliveries.confirm_sent(self.about.id);
        }
    }

    /// Records that the client has closed its connection without a reset.
    pub(in crate::resp) fn record_orderly_close(&self) {
        if self.has_sent_pops {
            self.server.node.deliveries.update(|pops| {
                let Some(pending) = pops.pending.get_mut(&self.about.id) else { return };
                pops.delivered.extend(pending.take_open_after(CLOSE_CONFIRMS_AFTER));
            });
        }
    }

    /// Returns what may not have reached a client whose connection has ended.
    pub(super) fn return_pops(&mut self) {
        if self.has_sent_pops || *self.has_unsent_pops.get_mut() {
            self.server.node.deliveries.return_all(self.about.id);
        }
    }

    /// Hands the pops of an HTTP request over to its response.
    pub(in crate::resp) fn take_delivery(&mut self) -> Option<Arc<dyn Delivery>> {
        self.return_unsent_if_closed();
        if !mem::take(self.has_unsent_pops.get_mut()) {
            return None;
        }
        Some(Arc::new(ResponsePops { node: Arc::clone(&self.server.node), client: self.about.id }))
    }
}

/// The kept pops of an HTTP response.
struct ResponsePops {
    node: Arc<NodeState>,
    client: u64,
}

impl Delivery for ResponsePops {
    fn record_sent(&self) {
        self.node.deliveries.record_sent(self.client);
    }

    fn confirm(&self) {
        self.node.deliveries.confirm_sent(self.client);
    }

    fn is_confirmed(&self) -> bool {
        !self.node.deliveries.pops.lock().pending.contains_key(&self.client)
    }
}

impl Drop for ResponsePops {
    fn drop(&mut self) {
        self.node.deliveries.return_all(self.client);
    }
}
