//! Redis clients. They speak RESP to the real connection code of coordinators.
//!
//! ```text
//! request   commands as one transaction: alone, in MULTI, or in a script
//! client    a connection, and the outcomes of requests
//! lists     appends and reads, which must be strictly serializable
//! queues    pushes, pops and moves, also blocking ones
//! time      TIME in scripts
//! backlog   collections that are larger than a chunk
//! ```

mod backlog;
mod client;
mod lists;
mod queues;
mod request;
mod time;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;

use crate::sim::net::{HostAddr, Net};
use crate::sim::random::{below, percent};
use crate::sim::redis::backlog::JobBacklog;
use crate::sim::redis::client::{ClientContext, SimClient};
use crate::sim::redis::lists::Lists;
use crate::sim::redis::queues::Queues;
use crate::sim::redis::time::Times;

/// The number of clients.
const CLIENTS: usize = 5;
/// The longest pause of a client, in milliseconds.
const PAUSE_MS_MAX: usize = 25;
/// The percentage of runs with large collections, which make a run slower.
const BACKLOG_PERCENT: usize = 25;

/// The Redis clients of a run.
pub(in crate::sim) struct RedisClients {
    shared: ClientContext,
    lists: Lists,
    queues: Queues,
    times: Times,
    backlog: JobBacklog,
    /// Whether the clients send no further requests but their final reads.
    pub(in crate::sim) is_ending: AtomicBool,
    /// Whether they have read the final state.
    pub(in crate::sim) has_ended: AtomicBool,
}

impl RedisClients {
    /// Clients of these coordinators. Their own address follows those.
    pub(in crate::sim) fn new(net: &Net, coordinators: Range<HostAddr>) -> Arc<Self> {
        Arc::new(Self {
            shared: ClientContext::new(net, coordinators),
            lists: Lists::default(),
            queues: Queues::default(),
            times: Times::default(),
            backlog: JobBacklog::default(),
            is_ending: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
        })
    }

    /// Runs all clients until [`RedisClients::is_ending`], and then reads the final state.
    pub(in crate::sim) async fn run(self: Arc<Self>) {
        if !self.shared.coordinators.is_empty() {
            let has_backlog = percent(BACKLOG_PERCENT);
            join_all((0..CLIENTS).map(|_| self.work(has_backlog))).await;
            let mut client = SimClient::new(&self.shared);
            if has_backlog {
                self.backlog.read_all(&mut client).await;
            }
            self.lists.read_all(&mut client).await;
            self.queues.read_all(&mut client).await;
            queues::check_wake_up(&self.shared).await;
        }
        self.has_ended.store(true, Ordering::SeqCst);
    }

    async fn work(&self, has_backlog: bool) {
        let mut client = SimClient::new(&self.shared);
        while !self.is_ending.load(Ordering::SeqCst) {
            sleep(Duration::from_millis(below(PAUSE_MS_MAX) as u64)).await;
            match below(100) {
                0..4 if has_backlog => self.backlog.act(&mut client).await,
                0..45 => self.lists.act(&mut client).await,
                45..88 => self.queues.act(&mut client).await,
                _ => self.times.act(&mut client).await,
            }
        }
    }

    /// Records how often keys have moved between groups so far.
    pub(in crate::sim) fn set_moves(&self, moves: u64) {
        self.times.moves.store(moves, Ordering::SeqCst);
    }

    /// The numbers of successful requests, and of all.
    pub(in crate::sim) fn counts(&self) -> (u32, u32) {
        let ClientContext { answered, requests, .. } = &self.shared;
        (answered.load(Ordering::SeqCst), requests.load(Ordering::SeqCst))
    }

    /// The consistency violations.
    pub(in crate::sim) fn violations(&self) -> Vec<String> {
        let seen = self.shared.violations.lock().clone();
        [seen, self.lists.violations(), self.queues.violations(), self.times.violations()].concat()
    }
}
