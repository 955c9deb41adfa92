//! Redis clients. They speak RESP to the real connection code of coordinators.
//!
//! ```text
//! request   commands as one transaction: alone, in MULTI, or in a script
//! client    a connection, and the outcomes of requests
//! lists     appends and reads, which must be strictly serializable
//! queues    pushes, pops and moves, also blocking ones
//! jobs      bursts of jobs for a pool of blocked workers
//! redelivery   pops that no failure of a server may lose
//! units     random commands that add and remove data, which must take effect atomically
//! messages  published messages, which keep the order of their connection
//! counters  a pipeline that reads and deletes them loses no increment
//! flushes   a database whose keys are written and flushed together
//! pipelines counters whose commands keep the order of their connection
//! time      TIME in scripts
//! backlog   collections that are larger than a chunk
//! ```

mod backlog;
mod client;
mod counters;
mod flushes;
mod jobs;
mod lists;
mod messages;
mod pipelines;
mod queues;
mod redelivery;
mod request;
mod time;
mod units;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{OptionFuture, join, join_all};
use sagedb_types::kv::eviction::MemoryPolicy;
use tokio::time::{Instant, sleep};

use crate::sim::config::{Evictions, Limit, SimConfig};
use crate::sim::net::{HostAddr, Net};
use crate::sim::random::{below, one_of, percent};
use crate::sim::redis::backlog::JobBacklog;
use crate::sim::redis::client::{ClientContext, SimClient};
use crate::sim::redis::flushes::Flushes;
use crate::sim::redis::jobs::Jobs;
use crate::sim::redis::lists::Lists;
use crate::sim::redis::messages::Messages;
use crate::sim::redis::pipelines::Pipelines;
use crate::sim::redis::queues::Queues;
use crate::sim::redis::redelivery::Redelivery;
use crate::sim::redis::request::{Method, SimOutcome};
use crate::sim::redis::time::Times;
use crate::sim::redis::units::Units;

/// The number of clients.
const CLIENTS: usize = 5;
/// The longest pause of a client, in milliseconds.
const PAUSE_MS_MAX: usize = 25;
/// The percentage of runs with large collections, which make a run slower.
const BACKLOG_PERCENT: usize = 25;
/// All clients run [`Units`] at the same time, for one of these percentages of each period.
const UNITS_PERCENT: [u128; 4] = [20, 40, 60, 80];
const PERIOD_MS: u128 = 3000;
/// The number of slow readers, and how long they leave their replies unread, in milliseconds.
const SLOW_READERS: usize = 3;
const UNREAD_MS: Range<usize> = 1000..5000;
/// Their replies are larger than the window of a connection, in bytes.
const LARGE_REPLY_BYTES: usize = 300_000;

/// The Redis clients of a run.
pub(in crate::sim) struct RedisClients {
    shared: ClientContext,
    flushes: Flushes,
    pipelines: Pipelines,
    jobs: Jobs,
    lists: Lists,
    messages: Messages,
    queues: Queues,
    redelivery: Redelivery,
    times: Times,
    units: Units,
    backlog: JobBacklog,
    /// Whether the clients send no further requests but their final reads.
    pub(in crate::sim) is_ending: AtomicBool,
    /// Whether the final reads may begin. Their timeouts assume fast disks and links.
    pub(in crate::sim) may_read_all: AtomicBool,
    /// Whether they have read the final state.
    pub(in crate::sim) has_ended: AtomicBool,
}

impl RedisClients {
    /// Clients of these coordinators. Their own address follows those.
    pub(in crate::sim) fn new(
        net: &Net,
        coordinators: Range<HostAddr>,
        config: SimConfig,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared: ClientContext::new(net, coordinators, config),
            flushes: Flushes::default(),
            pipelines: Pipelines::default(),
            jobs: Jobs::default(),
            lists: Lists::default(),
            messages: Messages::default(),
            queues: Queues::default(),
            redelivery: Redelivery::default(),
            times: Times::default(),
            units: Units::default(),
            backlog: JobBacklog::default(),
            is_ending: AtomicBool::new(false),
            may_read_all: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
        })
    }

    /// Runs all clients until [`RedisClients::is_ending`], and then reads the final state.
    pub(in crate::sim) async fn run(self: Arc<Self>) {
        if !self.shared.coordinators.is_empty() {
            // The other workloads can't tell an eviction from a lost write.
            let only_units = self.shared.config.memory_policy == MemoryPolicy::AllkeysLru;
            let units_percent =
                if only_units { 100 } else { UNITS_PERCENT[below(UNITS_PERCENT.len())] };
            let has_backlog = !only_units && percent(BACKLOG_PERCENT);
            let clients = join_all((0..CLIENTS).map(|_| self.work(units_percent, has_backlog)));
            let messages = self.messages.run(&self.shared, &self.is_ending);
            // With few steps, a return can fail for ever.
            let redelivers = !only_units && !self.shared.config.has(Limit::Steps);
            let workers = redelivers.then(|| self.redelivery.run(&self.shared, &self.is_ending));
            let jobs = (!only_units).then(|| self.jobs.run(&self.shared, &self.is_ending));
            let queues = join(OptionFuture::from(workers), OptionFuture::from(jobs));
            let counters = counters::run(&self.shared, &self.is_ending);
            let flushes = self.flushes.run(&self.shared, &self.is_ending);
            let pipelines = self.pipelines.run(&self.shared, &self.is_ending);
            let slow = self.read_slowly();
            tokio::join!(biased; clients, messages, slow, queues, counters, flushes, pipelines);

            while !self.may_read_all.load(Ordering::SeqCst) {
                sleep(Duration::from_millis(PAUSE_MS_MAX as u64)).await;
            }

            let mut client = SimClient::patient(&self.shared);
            if has_backlog {
                self.backlog.read_all(&mut client).await;
            }
            self.units.read_all(&mut client).await;
            self.messages.check_delivery(&self.shared).await;
            if !only_units {
                self.lists.read_all(&mut client).await;
                self.queues.read_all(&mut client).await;
                self.jobs.read_all(&mut client).await;
                queues::check_wake_up(&self.shared).await;
            }
            if redelivers {
                self.redelivery.check_returns(&mut client).await;
                redelivery::check_flush(&self.shared).await;
            }
        }
        self.has_ended.store(true, Ordering::SeqCst);
    }

    async fn work(&self, units_percent: u128, has_backlog: bool) {
        let mut client = SimClient::new(&self.shared);
        let started = Instant::now();

        while !self.is_ending.load(Ordering::SeqCst) {
            sleep(Duration::from_millis(below(PAUSE_MS_MAX) as u64)).await;
            let period_percent = started.elapsed().as_millis() % PERIOD_MS * 100 / PERIOD_MS;
            match below(100) {
                _ if period_percent < units_percent => {
                    drop(self.units.act(&mut client, None).await);
                }
                0..4 if has_backlog => self.backlog.act(&mut client).await,
                0..45 => self.lists.act(&mut client).await,
                45..88 => self.queues.act(&mut client).await,
                _ => self.times.act(&mut client).await,
            }
        }
    }

    /// Fills small output buffers, with clients that write and then leave a large reply unread.
    async fn read_slowly(&self) {
        while self.shared.config.has(Limit::Output) && !self.is_ending.load(Ordering::SeqCst) {
            sleep(Duration::from_millis(one_of(&UNREAD_MS) as u64) / 4).await;
            let unread_ms = one_of(&UNREAD_MS);
            let read_delay = Duration::from_millis(unread_ms as u64);

            let readers = (0..SLOW_READERS).map(|reader| async move {
                let mut client = SimClient::new(&self.shared);
                client.read_delay = read_delay;
                // Equal replies would share their memory.
                let bytes = LARGE_REPLY_BYTES + unread_ms * SLOW_READERS + reader;
                let command = format!("EVAL_RO return(string.rep('x',{bytes})) 0");
                let read = client.request(Method::Alone, vec![command]);
                (self.units.act(&mut client, Some(read)).await, client.node)
            });
            let outcomes = join_all(readers).await;

            // A crash or a partition would have hit all clients of the coordinator.
            let mut served = outcomes.iter().filter(|it| matches!(it.0, Some(SimOutcome::Done(_))));
            if served.any(|(_, node)| outcomes.contains(&(Some(SimOutcome::Unknown), *node))) {
                self.shared.reached.lock().insert(Limit::Output);
            }
        }
    }

    /// Records how often keys have moved between groups so far.
    pub(in crate::sim) fn set_moves(&self, moves: u64) {
        self.times.moves.store(moves, Ordering::SeqCst);
    }

    /// Records that a replica converts dates.
    pub(in crate::sim) fn record_conversion(&self) {
        self.times.may_go_back.store(true, Ordering::SeqCst);
    }

    /// The numbers of successful requests, and of all.
    pub(in crate::sim) fn counts(&self) -> (u32, u32) {
        let ClientContext { answered, requests, .. } = &self.shared;
        (answered.load(Ordering::SeqCst), requests.load(Ordering::SeqCst))
    }

    /// The limits that the clients have met.
    pub(in crate::sim) fn reached(&self) -> BTreeSet<Limit> {
        self.shared.reached.lock().clone()
    }

    /// The consistency violations.
    pub(in crate::sim) fn violations(&self, evictions: &Evictions) -> Vec<String> {
        let seen = self.shared.violations.lock().clone();
        let units = self.units.violations(evictions);
        [
            seen,
            units,
            self.flushes.violations(),
            self.pipelines.violations(),
            self.messages.violations(),
            self.lists.violations(),
            self.queues.violations(),
            self.times.violations(),
        ]
        .concat()
    }
}
