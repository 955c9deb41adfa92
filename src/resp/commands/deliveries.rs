//! Tells the leaders which kept pops have reached their clients; see `docs/decisions/blocking.md`.
//!
//! A reply counts as *delivered* once it is sent, and its client then sends a command or stays
//! connected for [`DELIVERED_AFTER`]. If the connection breaks before that, the elements return at
//! once. If this node says nothing, the leader returns them.
//!
//! Other pops have no copy. One that has served a client who had already left is undone by a push.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::redis::reply::{Reply, show_double};
use parking_lot::Mutex;
use sagedb_base::limits::{REQUEST_TIMEOUT_DEFAULT, VALUE_BYTES_MAX};
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::redis::{Invocation, RedisClient, Unit};
use sagedb_types::deadline::Deadline;
use sagedb_types::host;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::backend::{Origin, RedisKv};
use crate::resp::commands::Client;

pub(in crate::resp) const DELIVERED_AFTER: Duration = Duration::from_secs(1);
/// The confirmations of this interval share a request. Each of them is a duplicate if the node dies
/// meanwhile.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(20);

/// The kept pops of this node's clients.
#[derive(Default)]
pub(in crate::resp) struct Deliveries {
    pops: Mutex<Pops>,
    has_pops: Notify,
}

#[derive(Default)]
struct Pops {
    /// By client, with the times at which their replies were sent.
    sent: BTreeMap<u64, VecDeque<(Instant, Key)>>,
    delivered: Vec<Key>,
    undelivered: Vec<Key>,
}

impl Deliveries {
    /// Reports the fate of pops as it becomes known. Never returns.
    pub(in crate::resp) async fn report(&self, kv: &Arc<impl RedisKv>) {
        loop {
            if self.pops.lock().sent.is_empty() {
                self.has_pops.notified().await;
            }
            sleep(CONFIRM_INTERVAL).await;
            let units = self.take_units();
            if !units.is_empty() {
                // In a task, because a group that is down must not delay those of other groups.
                tokio::spawn(settle(Arc::clone(kv), units));
            }
        }
    }

    /// Reports what is known now, because the node stops.
    pub(in crate::resp) async fn flush(&self, kv: &Arc<impl RedisKv>) {
        let settling = Box::pin(settle(Arc::clone(kv), self.take_units()));
        tokio::time::timeout(DELIVERED_AFTER, settling).await.ok();
    }

    fn take_units(&self) -> Vec<Unit> {
        let now = host::now();
        let mut pops = self.pops.lock();
        let mut delivered = mem::take(&mut pops.delivered);
        let mut undelivered = mem::take(&mut pops.undelivered);
        pops.sent.retain(|_, sent| {
            let due = sent.partition_point(|(at, _)| now >= *at + DELIVERED_AFTER);
            delivered.extend(sent.drain(..due).map(|(_, kept)| kept));
            !sent.is_empty()
        });
        drop(pops);
        delivered.sort_unstable();
        undelivered.sort_unstable();
        let returns = Unit::of_same_list(&undelivered).rev().map(Unit::Return);
        Unit::of_same_list(&delivered).map(Unit::Confirm).chain(returns).collect()
    }

    fn update(&self, change: impl FnOnce(&mut Pops)) {
        change(&mut self.pops.lock());
        self.has_pops.notify_one();
    }
}

impl Pops {
    fn take_sent(&mut self, client: u64) -> impl Iterator<Item = Key> + use<> {
        self.sent.remove(&client).into_iter().flatten().map(|(_, kept)| kept)
    }
}

/// Executes units once each. After a failure, the leader returns the elements that it keeps.
async fn settle(kv: Arc<impl RedisKv>, mut units: Vec<Unit>) {
    let client = RedisClient { user: None, value_bytes_max: VALUE_BYTES_MAX, is_importing: false };
    let origin = Origin {
        client: &Arc::new(client),
        published: &Mutex::default(),
        group: None,
        is_routed: false,
        consistency: Consistency::Linearizable,
        deadline: Deadline::after(REQUEST_TIMEOUT_DEFAULT).soft(),
    };
    while !units.is_empty() {
        let mut results = kv.execute(origin, &units).await.into_iter();
        units.retain(|_| results.next().flatten().is_none());
    }
}

/// The command that undoes a blocking pop; `None` for commands that leave their element in a key.
fn undoing(pop: &Invocation, reply: &Reply) -> Option<Invocation> {
    fn add_words(reply: &Reply, words: &mut Vec<Bytes>) {
        match reply {
            Reply::Array(parts) => parts.iter().for_each(|part| add_words(part, words)),
            Reply::Bulk(word) => words.push(word.clone()),
            Reply::Double(score) => words.push(show_double(*score).into()),
            _ => {}
        }
    }
    let pops_left = || {
        let keys: usize = str::from_utf8(pop.args.get(2)?).ok()?.parse().ok()?;
        Some(pop.args.get(3 + keys)?.eq_ignore_ascii_case(b"left"))
    };
    let (name, option) = match pop.command().ok()?.name {
        "blpop" => ("lpush", None),
        "blmpop" if pops_left()? => ("lpush", None),
        "brpop" | "blmpop" => ("rpush", None),
        "bzpopmin" | "bzpopmax" | "bzmpop" => ("zadd", Some("nx".into())),
        _ => return None,
    };
    let mut words = Vec::new();
    add_words(reply, &mut words);
    let (key, popped) = words.split_first()?;
    // In reverse, the last element returns first, and each score precedes its member.
    let args = [name.into(), key.clone()].into_iter().chain(option);
    Some(Invocation::new(pop.database, args.chain(popped.iter().rev().cloned()).collect()))
}

impl<K: RedisKv> Client<K> {
    /// Puts back what a blocked command has taken, because its reply will never be sent.
    pub(super) async fn undo_pop(&self, pop: &Invocation, reply: &Reply) {
        let is_kept = !self.unsent_pops.lock().is_empty();
        if let Some(push) = undoing(pop, reply).filter(|_| !is_kept) {
            Box::pin(settle(Arc::clone(&self.server.kv), vec![Unit::Call(push)])).await;
        }
    }
}

impl<K> Client<K> {
    /// Takes the key of a kept pop out of its reply.
    pub(super) fn receive_pop(&self, reply: &mut Reply) {
        let Reply::Several(parts) = reply else { return };
        if let Some(Reply::Bulk(kept)) = parts.pop()
            && let Ok(kept) = Key::new(&kept[..])
        {
            if planted::bug(Bug::ConfirmEarly) {
                self.server.node.deliveries.update(|pops| pops.delivered.push(kept.clone()));
            }
            self.unsent_pops.lock().push(kept);
        }
        *reply = parts.pop().unwrap_or(Reply::Nil);
    }

    /// Records that all replies so far are sent.
    pub(in crate::resp) fn record_sent(&mut self) {
        let sent = mem::take(self.unsent_pops.get_mut());
        if sent.is_empty() {
            return;
        }
        self.has_sent_pops = true;
        let now = host::now();
        self.server.node.deliveries.update(|pops| {
            pops.sent
                .entry(self.about.id)
                .or_default()
                .extend(sent.into_iter().map(|kept| (now, kept)));
        });
    }

    /// Whether the client has been sent kept pops since its last command.
    pub(in crate::resp) fn has_sent_pops(&self) -> bool {
        self.has_sent_pops
    }

    /// Records that the client has got the replies that are sent.
    pub(in crate::resp) fn record_delivered(&mut self) {
        if mem::take(&mut self.has_sent_pops) {
            self.server.node.deliveries.update(|pops| {
                let sent = pops.take_sent(self.about.id);
                pops.delivered.extend(sent);
            });
        }
    }

    /// Returns what may not have reached a client whose connection has ended.
    pub(super) fn return_pops(&mut self) {
        let unsent = mem::take(self.unsent_pops.get_mut());
        if self.has_sent_pops || !unsent.is_empty() {
            self.server.node.deliveries.update(|pops| {
                let sent = pops.take_sent(self.about.id);
                pops.undelivered.extend(sent.chain(unsent));
            });
        }
    }
}
