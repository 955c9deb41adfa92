//! Clients that send requests one after the other, and record the results in the history.
//!
//! If the cluster has coordinators, clients send most requests to them, and some to replicas of any
//! group, which must refuse keys of other groups. They do so only after a coordinator has served a
//! request, because a group without a claim accepts every key, and then it could not be claimed.

use std::fmt::Write as _;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use checker::event::{Action, Event, Stage};
use checker::value::Value as Seen;
use futures::future::{Either, join, join_all};
use parking_lot::{Mutex, MutexGuard};
use sagedb_protocol::kv::{Get, KvReply, KvRequest, WriteRequest, Written};
use sagedb_protocol::output::Output;
use sagedb_protocol::peer::{Request, Response};
use sagedb_rpc::{CallError, Caller, Dialer, RpcTarget};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Error, WriteOutcome};
use sagedb_types::host;
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::txn::{Compare, Op, OpResult, Predicate, Txn};
use sagedb_types::kv::write::{Condition, KeyWrite, Lifetime, Write};
use sagedb_types::kv::write_id::{IdempotencyKey, WriteId};
use sagedb_types::value::Value;

use crate::sim::history::{self, KvHistory, KvOpKind};
use crate::sim::net::{self, HostAddr, Net};
use crate::sim::random::{below, one_of, percent};
use crate::sim::slowness::conditions::Conditions;

/// The number of clients.
const CLIENTS: usize = 6;
/// The number of keys. There are few, so that clients use the same ones.
pub(in crate::sim) const KEYS: usize = 6;
/// The number of keys with a time to live, after the faults.
const SHORT_LIVED: usize = 4;
/// The key of the large value, in runs with thin links.
const LARGE_KEY: usize = KEYS + SHORT_LIVED;
/// The least duration of [`KvClients::work_steadily`], and the longest pause for each key.
const STEADY_TIME: Duration = Duration::from_secs(8);
const STEADY_PAUSE_MS_MAX: u64 = 1000;
/// The timeout of a request, on fast disks and links.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// The longest pause of a client, in milliseconds.
const PAUSE_MS_MAX: u64 = 25;
/// The same while the clients are [quiet](KvClients::is_quiet).
const QUIET_PAUSE_MS_MAX: u64 = 1000;
/// Times to live, in milliseconds.
const TTL_MS: Range<u64> = 2000..8000;
/// The percentage of requests that are transactions. Some are cross-shard.
const TXN_PERCENT: usize = 30;
/// The percentage of writes with an idempotency key, which are repeated if necessary.
const NAMED_PERCENT: usize = 30;
const REPEATS_MAX: u32 = 3;
/// The most keys of a transaction.
const TXN_KEYS_MAX: usize = 4;
/// The percentage of requests that go to a replica although there are coordinators.
const DIRECT_PERCENT: usize = 18;
/// The percentage of requests that go to another process than the last one.
const WANDER_PERCENT: usize = 5;
/// The most padding of a value, in bytes.
const PADDING_MAX: usize = 300;

/// The state that all clients share.
pub(in crate::sim) struct KvClients {
    net: Net,
    conditions: Conditions,
    callers: Vec<Caller>,
    replicas: Range<HostAddr>,
    coordinators: Range<HostAddr>,
    /// Whether a coordinator has served a request, so that every group has its final claim.
    claimed: AtomicBool,
    /// Whether the clients send no further requests.
    pub(in crate::sim) is_done: AtomicBool,
    /// Whether the clients send only few requests, so that a long wait takes little CPU time.
    pub(in crate::sim) is_quiet: AtomicBool,
    history: Mutex<KvHistory>,
}

/// The destination of a client's next request.
enum Next {
    /// The same process.
    Same,
    /// This leader.
    Leader(HostAddr),
    /// Another process.
    Another,
}

impl KvClients {
    /// Clients of a cluster. The addresses of coordinators follow those of replicas, and the
    /// clients' own address follows these.
    pub(in crate::sim) fn new(
        net: &Net,
        replicas: usize,
        coordinators: usize,
        conditions: &Conditions,
    ) -> Arc<Self> {
        let addr = replicas + coordinators;
        let connect = Arc::new(net::From { net: net.clone(), addr });
        let dialer = Dialer::over(connect, None);
        let target = |node| RpcTarget { url: net::url(node), node: None, group: None };
        let callers = (0..addr).map(|node| Caller::new(dialer.clone(), target(node))).collect();

        Arc::new(Self {
            net: net.clone(),
            conditions: conditions.clone(),
            callers,
            replicas: 0..replicas,
            coordinators: replicas..addr,
            claimed: AtomicBool::new(false),
            is_done: AtomicBool::new(false),
            is_quiet: AtomicBool::new(false),
            history: Mutex::default(),
        })
    }

    /// The history of all requests.
    pub(in crate::sim) fn history(&self) -> MutexGuard<'_, KvHistory> {
        self.history.lock()
    }

    /// The tasks of all clients.
    pub(in crate::sim) fn tasks(
        self: &Arc<Self>,
    ) -> impl Iterator<Item = impl Future<Output = ()> + Send + use<>> {
        let targets = if self.coordinators.is_empty() { self.replicas.clone() } else { 0..0 };
        let probes = targets.map(|replica| Either::Left(Arc::clone(self).probe(replica)));
        (0..CLIENTS).map(|_| Either::Right(Arc::clone(self).work())).chain(probes)
    }

    /// Writes at one replica as soon as it leads, and then reads that key at all replicas. The
    /// other clients would miss a deposed leader with a valid lease: their writes are stuck there.
    async fn probe(self: Arc<Self>, replica: HostAddr) {
        let mut was_leader = false;
        while !self.is_done.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(self.pause_ms_max())).await;
            let key = below(KEYS);
            let next = self.request(replica, &[(key, KvOpKind::Read)]).await;
            let is_leader = matches!(next, Next::Same);
            if is_leader && !was_leader {
                self.request(replica, &[(key, KvOpKind::Put)]).await;
                let read = [(key, KvOpKind::Read)];
                join_all(self.replicas.clone().map(|other| self.request(other, &read))).await;
            }
            was_leader = is_leader;
        }
    }

    async fn work(self: Arc<Self>) {
        let mut coordinator = one_of(&self.coordinators);
        let mut leader = 0;
        while !self.is_done.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(host::random() % self.pause_ms_max())).await;

            let first = below(KEYS);
            let count = if below(100) < TXN_PERCENT { 2 + below(TXN_KEYS_MAX - 1) } else { 1 };
            let keys = (first..first + count).map(|key| key % KEYS);
            let only_reads = below(100) < 30;
            let ops =
                keys.map(|key| (key, if only_reads { KvOpKind::Read } else { self.kind(key) }));
            let ops: Vec<_> = ops.collect();

            let claimed = self.claimed.load(Ordering::SeqCst);
            let direct = self.coordinators.is_empty() || (claimed && below(100) < DIRECT_PERCENT);
            let (usual, all) = if direct {
                (&mut leader, &self.replicas)
            } else {
                (&mut coordinator, &self.coordinators)
            };
            let node = if below(100) < WANDER_PERCENT { one_of(all) } else { *usual };

            match self.request(node, &ops).await {
                Next::Same => {}
                Next::Leader(leader) => *usual = leader,
                Next::Another => *usual = one_of(all),
            }
        }
    }

    fn pause_ms_max(&self) -> u64 {
        if self.is_quiet.load(Ordering::SeqCst) { QUIET_PAUSE_MS_MAX } else { PAUSE_MS_MAX }
    }

    /// A random operation on a key.
    fn kind(&self, key: usize) -> KvOpKind {
        match below(100) {
            0..42 => KvOpKind::Put,
            42..56 => {
                let ttl_ms = TTL_MS.start + host::random() % (TTL_MS.end - TTL_MS.start);
                KvOpKind::PutFor(ttl_ms)
            }
            56..66 => KvOpKind::Delete,
            66..78 => self.history().last(key).and_then(conditional).unwrap_or(KvOpKind::Put),
            _ => KvOpKind::Read,
        }
    }

    /// Sends one request and records its result. Several operations are a transaction. A write with
    /// an idempotency key is sent again if its outcome is unknown.
    async fn request(&self, mut node: HostAddr, ops: &[(usize, KvOpKind)]) -> Next {
        let mut events = self.history().begin(ops);
        let id = events[0].process;
        let mut request = request(id, ops);

        let mut repeats = 0;
        if let KvRequest::Write(WriteRequest { write_id, .. }) = &mut request
            && below(100) < NAMED_PERCENT
        {
            let key = IdempotencyKey::new(&format!("request-{id}")).expect("a valid key");
            (*write_id, repeats) = (Some(WriteId::Key(key)), REPEATS_MAX);
        }
        self.net.record(format_args!("{id} {ops:?} at {node}, repeats {repeats}"));

        let mut is_lost = false;
        let (stage, next) = loop {
            let (result, next) = self.attempt(id, node, &request, self.timeout(ops)).await;
            let stage = match result {
                // A condition of the transaction failed.
                Ok(results) if results.is_empty() => Stage::Fail,
                Ok(results) => {
                    events
                        .iter_mut()
                        .zip(results)
                        .for_each(|(event, result)| complete_event(event, result));
                    Stage::Ok
                }
                Err(WriteOutcome::NotApplied) => Stage::Fail,
                Err(WriteOutcome::Unknown) => Stage::Info,
            };

            // After an unknown outcome, a refusal says nothing about the earlier attempt.
            is_lost |= stage == Stage::Info;
            if !is_lost || matches!(next, Next::Same) {
                break (stage, next);
            }
            if repeats == 0 {
                break (Stage::Info, next);
            }

            repeats -= 1;
            let is_direct = self.replicas.contains(&node);
            node = match next {
                Next::Leader(leader) => leader,
                _ => one_of(if is_direct { &self.replicas } else { &self.coordinators }),
            };
            tokio::time::sleep(Duration::from_millis(PAUSE_MS_MAX)).await;
        };

        for event in events {
            self.history().record(Event { stage, ..event });
        }
        next
    }

    /// A timeout that allows for a two-phase commit, and for each hop of a large value.
    fn timeout(&self, ops: &[(usize, KvOpKind)]) -> Duration {
        let is_large = ops.iter().any(|(key, _)| *key == LARGE_KEY);
        let transfers_ms = if is_large { 4 * self.conditions.transfer_ms() } else { 0 };
        TIMEOUT + Duration::from_millis(4 * self.conditions.commit_ms() + transfers_ms)
    }

    /// Sends a request once. If its outcome is known, the next request goes to the same process.
    async fn attempt(
        &self,
        id: u32,
        node: HostAddr,
        request: &KvRequest,
        timeout: Duration,
    ) -> (Result<Vec<OpResult>, WriteOutcome>, Next) {
        let deadline = Deadline::after(timeout);
        let request = request.clone();
        let request = Request::Kv {
            request,
            deadline: deadline.to_wire(),
            id: None,
            is_first_attempt: false,
        };

        let answer = self.callers[node].call(&request, deadline).await;
        self.net.record(format_args!("{id} {}", shown(&answer)));
        if matches!(answer, Ok(Response::Kv(Ok(_)))) && self.coordinators.contains(&node) {
            self.claimed.store(true, Ordering::SeqCst);
        }

        match answer {
            Ok(Response::Kv(Ok(reply))) => (Ok(results(reply)), Next::Same),
            Ok(Response::Kv(Err(error))) => {
                let next = match &error {
                    Error::NotLeader { leader: Some(leader) }
                    | Error::Failover { leader: Some(leader) } => {
                        net::addr_of(&leader.url).map_or(Next::Another, Next::Leader)
                    }
                    error if error.is_settled() => Next::Same,
                    _ => Next::Another,
                };
                (Err(error.outcome()), next)
            }
            Ok(_)
            | Err(CallError::NotSent(_) | CallError::Overloaded(_) | CallError::Abandoned) => {
                (Err(WriteOutcome::NotApplied), Next::Another)
            }
            Err(CallError::Lost(_) | CallError::Late(_)) => {
                (Err(WriteOutcome::Unknown), Next::Another)
            }
        }
    }

    /// Repeats requests until every key has been read and written, through each coordinator if
    /// there are any.
    pub(in crate::sim) async fn read_all(self: Arc<Self>, done: Arc<AtomicBool>) {
        let direct = self.coordinators.is_empty();
        let ways = if direct { 0..1 } else { self.coordinators.clone() };
        for way in ways {
            for key in 0..KEYS {
                for kind in [KvOpKind::Read, KvOpKind::Put, KvOpKind::Read] {
                    self.retry(way, &[(key, kind)]).await;
                }
            }
        }
        done.store(true, Ordering::SeqCst);
    }

    /// Writes keys with a time to live, which no other client uses, and reads them until they
    /// expire.
    pub(in crate::sim) async fn wait_for_expiry(self: Arc<Self>, done: Arc<AtomicBool>) {
        let way = if self.coordinators.is_empty() { 0 } else { self.coordinators.start };
        let keys = KEYS..KEYS + SHORT_LIVED;
        for key in keys.clone() {
            self.retry(way, &[(key, KvOpKind::PutFor(TTL_MS.start))]).await;
        }
        for key in keys {
            while !self.history().last(key).is_some_and(|event| event.value == Seen::Number(0)) {
                self.retry(way, &[(key, KvOpKind::Read)]).await;
                tokio::time::sleep(Duration::from_millis(PAUSE_MS_MAX)).await;
            }
        }
        done.store(true, Ordering::SeqCst);
    }

    /// Repeats a write until it succeeds.
    pub(in crate::sim) async fn write_once(self: Arc<Self>) {
        self.retry(self.any_way(), &[(0, KvOpKind::Put)]).await;
    }

    /// Repeats a transaction that writes all keys until it succeeds.
    pub(in crate::sim) async fn write_all(self: Arc<Self>) {
        let puts: Vec<_> = (0..KEYS).map(|key| (key, KvOpKind::Put)).collect();
        self.retry(self.any_way(), &puts).await;
    }

    /// Writes the large value in half of the runs that have one, for snapshots and moves to carry.
    pub(in crate::sim) async fn maybe_write_large(self: Arc<Self>) {
        if let Some(bytes) = self.conditions.large_value_bytes
            && percent(50)
        {
            let mut node = self.any_way();
            while let Next::Leader(leader) =
                self.request(node, &[(LARGE_KEY, KvOpKind::PutLarge(bytes))]).await
            {
                node = leader;
                tokio::time::sleep(TIMEOUT).await;
            }
        }
    }

    /// Writes and reads every key for [`STEADY_TIME`], and beside them the large value once.
    pub(in crate::sim) async fn work_steadily(self: Arc<Self>) {
        let write_and_read = async |key, put| {
            tokio::time::sleep(Duration::from_millis(host::random() % STEADY_PAUSE_MS_MAX)).await;
            self.retry(self.any_way(), &[(key, put)]).await;
            self.retry(self.any_way(), &[(key, KvOpKind::Read)]).await;
        };

        let is_transferred = AtomicBool::new(false);
        let large = async {
            if let Some(bytes) = self.conditions.large_value_bytes {
                write_and_read(LARGE_KEY, KvOpKind::PutLarge(bytes)).await;
            }
            is_transferred.store(true, Ordering::SeqCst);
        };

        let until = host::now() + STEADY_TIME;
        let small = (0..KEYS).map(async |key| {
            while host::now() < until || !is_transferred.load(Ordering::SeqCst) {
                write_and_read(key, KvOpKind::Put).await;
            }
        });
        join(large, join_all(small)).await;
    }

    /// A random coordinator, or a replica if there is none.
    fn any_way(&self) -> HostAddr {
        one_of(if self.coordinators.is_empty() { &self.replicas } else { &self.coordinators })
    }

    /// Repeats a request until it succeeds: at the coordinator `way`, or at any replica if there
    /// are no coordinators.
    async fn retry(&self, way: HostAddr, ops: &[(usize, KvOpKind)]) {
        let mut node = way;
        loop {
            match self.request(node, ops).await {
                Next::Same => return,
                Next::Leader(leader) => node = leader,
                Next::Another if self.coordinators.is_empty() => node = one_of(&self.replicas),
                Next::Another => {}
            }
            tokio::time::sleep(Duration::from_millis(PAUSE_MS_MAX)).await;
        }
    }
}

/// A compare-and-set: a write under the condition that a key has not changed since the event.
fn conditional(event: &Event) -> Option<KvOpKind> {
    let from = event.value.number();
    (from > 0).then_some(KvOpKind::PutIf { from, version: event.version? })
}

/// The request for these operations. `id` identifies all values that it writes.
fn request(id: u32, ops: &[(usize, KvOpKind)]) -> KvRequest {
    let mut compare = Vec::new();
    let mut then = Vec::new();
    for (key, kind) in ops {
        let key = Key::new(history::name(*key)).expect("a valid key");
        let put = |ttl_ms| Write::Put { value: value(id), lifetime: Lifetime::from(ttl_ms) };
        let write = match kind {
            KvOpKind::Read => None,
            KvOpKind::Put => Some(put(None)),
            KvOpKind::PutLarge(bytes) => {
                Some(Write::Put { value: large_value(id, *bytes), lifetime: Lifetime::from(None) })
            }
            KvOpKind::PutFor(ttl_ms) => Some(put(Some(*ttl_ms))),
            KvOpKind::PutIf { version, .. } => {
                compare.push(Compare { key: key.clone(), predicate: Predicate::Version(*version) });
                Some(put(None))
            }
            KvOpKind::Delete => Some(Write::Delete),
        };
        then.push(write.map_or(Op::Get { key: key.clone() }, |write| Op::write(key, write)));
    }

    if then.len() > 1 {
        return KvRequest::Write(Txn::Atomic { compare, then, otherwise: Vec::new() }.into());
    }
    match then.remove(0) {
        Op::Get { key } | Op::Top { key, .. } => {
            KvRequest::Get(Get::new(key, Consistency::Linearizable))
        }
        Op::Write { key, write, .. } => {
            let version = ops.iter().find_map(|(_, kind)| match kind {
                KvOpKind::PutIf { version, .. } => Some(*version),
                _ => None,
            });
            let condition = version.map(|version| Condition::Version(vec![version]));
            KvRequest::Write(KeyWrite { key, condition, write }.into())
        }
    }
}

/// The results of all operations; none if a condition of the transaction failed.
fn results(reply: KvReply) -> Vec<OpResult> {
    match reply {
        KvReply::Read(read) => vec![OpResult::Read(read.item)],
        KvReply::Written(Written { output: Output::Written(written), .. }) => {
            vec![OpResult::Written(written)]
        }
        KvReply::Written(Written { output: Output::Txn(outcome), .. }) => outcome.results.clone(),
        KvReply::Written(Written { output, .. }) => panic!("no client asks for this: {output:?}"),
        KvReply::ReadAll(_) | KvReply::Queried(_) => panic!("no client asks for this"),
    }
}

/// Completes an event with the result of its operation.
fn complete_event(event: &mut Event, result: OpResult) {
    match result {
        OpResult::Written(key) => {
            event.version = Some(key.version);
            event.existed = (event.action == Action::Delete).then_some(key.existed);
        }
        OpResult::Read(item) => {
            event.version = item.as_ref().map(|item| item.version);
            event.value = item.as_ref().map_or(Seen::Number(0), written_by);
        }
        OpResult::Failed(error) => panic!("no operation of a client can fail: {error}"),
    }
}

fn value(id: u32) -> Value {
    Value::text(format!("{id} {}", "x".repeat(below(PADDING_MAX))))
}

/// Its padding is random, because snapshots are compressed.
fn large_value(id: u32, bytes: usize) -> Value {
    let mut text = format!("{id} ");
    while text.len() < bytes {
        write!(text, "{:x}", host::random()).ok();
    }
    Value::text(text)
}

/// The number of the write that an item comes from.
fn written_by(item: &Item) -> Seen {
    let bytes = item.value.data.bytes();
    let text = String::from_utf8_lossy(&bytes);
    let number = text.split(' ').next().and_then(|id| id.parse().ok());
    number.map_or_else(|| Seen::Foreign(text.clone().into()), Seen::Number)
}

fn shown(answer: &Result<Response, CallError>) -> String {
    match answer {
        Ok(Response::Kv(Ok(reply))) => {
            let results = results(reply.clone()).into_iter().map(|result| match result {
                OpResult::Written(key) => format!("written at {}", key.version),
                OpResult::Read(Some(item)) => {
                    format!("finds {} at {}", written_by(&item), item.version)
                }
                OpResult::Read(None) => "finds nothing".into(),
                other => format!("{other:?}"),
            });
            results.collect::<Vec<_>>().join(", ")
        }
        Ok(Response::Kv(Err(error))) => format!("{error}"),
        Ok(other) => format!("{other:?}"),
        Err(error) => format!("{error:?}"),
    }
}
