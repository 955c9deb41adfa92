//! A network in memory. Its connections behave like TCP.
//!
//! Bytes arrive in order, after a random delay for each packet. No bytes are lost, because TCP
//! sends them again. So a bad network shows itself in these ways: a link is *blocked* in one or
//! both directions, and its bytes wait until it opens; a connection is *reset*; or it is refused
//! because no process listens. Each direction has a window, and writers wait while it is full.
//!
//! Hosts are in three zones, which may be far apart. A new connection takes as many round trips as
//! with TLS. A link may have little bandwidth, which its connections share.
//!
//! When a process is killed, its host resets its connections. When a machine loses its power, it
//! sends nothing more. After it has booted, it resets the connections that it does not know.

mod conn;
mod end;
mod tests;
mod thin;
mod trace;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sagedb_rpc::Transport;

use crate::sim::net::conn::{Conn, Packet, Way};
use crate::sim::net::end::SimSocket;
use crate::sim::net::thin::{SEGMENT_BYTES, ThinLink};
use crate::sim::net::trace::Trace;

pub(in crate::sim) use crate::sim::net::end::From;

/// The address of a host in the network.
pub(in crate::sim) type HostAddr = usize;

/// The delay of a link, in milliseconds: from `min` to below `max`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::sim) struct Delay {
    pub(in crate::sim) min: u64,
    pub(in crate::sim) max: u64,
}

/// The delay of a link without faults.
pub(in crate::sim) const FAULT_FREE: Delay = Delay { min: 1, max: 3 };

/// The number of zones. A host's zone is its address modulo this.
pub(in crate::sim) const ZONES: usize = 3;

/// The round trips of a new connection after that of TCP: for TLS, and for the HTTP upgrade.
const OPENING_ROUND_TRIPS: u32 = 2;

/// Bounds on the delay of a duplicate. Longer ones mostly meet a slot that is used again.
const DUPLICATE_DELAYS_MS: [u64; 4] = [5, 50, 100, 2000];

/// The network. Clones share it.
#[derive(Clone)]
pub(in crate::sim) struct Net(Arc<Mutex<NetState>>);

struct NetState {
    now: u64,
    rng: StdRng,
    trace: Trace,
    conns: BTreeMap<u64, Conn>,
    next: u64,
    dials: Vec<Dial>,
    hosts: BTreeMap<HostAddr, NetHost>,
    blocked: BTreeSet<(HostAddr, HostAddr)>,
    /// Links on which a firewall refuses new connections.
    refused: BTreeSet<(HostAddr, HostAddr)>,
    slow: BTreeMap<(HostAddr, HostAddr), Delay>,
    thin: BTreeMap<(HostAddr, HostAddr), ThinLink>,
    /// How often the link between each host and the clients has had a fault.
    client_faults: BTreeMap<HostAddr, u64>,
    /// The round-trip time between the two zones other than each, in milliseconds.
    distances: [u64; ZONES],
    /// The host of the clients. It is near all zones.
    clients: HostAddr,
    /// The percentage of requests that arrive at a replica again, after their reply.
    duplicates_percent: u32,
}

/// A host.
#[derive(Default)]
struct NetHost {
    /// Whether a process listens.
    listens: bool,
    /// Set when the machine has lost its power.
    off: Arc<AtomicBool>,
    /// Connections that the process has not accepted yet.
    backlog: VecDeque<u64>,
    acceptor: Option<Waker>,
}

/// An attempt to connect.
struct Dial {
    conn: u64,
    from: HostAddr,
    to: HostAddr,
    /// When the request or its reply arrives.
    due: u64,
    /// The round trips before the process sees the connection.
    round_trips_left: u32,
    /// Whether the connection was accepted, once the host has replied.
    answer: Option<bool>,
    waker: Option<Waker>,
}

impl NetState {
    fn delay(&mut self, from: HostAddr, to: HostAddr) -> u64 {
        let Delay { min, max } = self.slow.get(&(from, to)).copied().unwrap_or(FAULT_FREE);
        let is_near = from % ZONES == to % ZONES || from.max(to) == self.clients;
        let distance = if is_near { 0 } else { self.distances[ZONES - from % ZONES - to % ZONES] };
        distance / 2 + self.rng.random_range(min..max.max(min + 1))
    }

    fn count_fault(&mut self, from: HostAddr, to: HostAddr) {
        if from.max(to) == self.clients {
            *self.client_faults.entry(from.min(to)).or_default() += 1;
        }
    }

    fn is_off(&self, addr: HostAddr) -> bool {
        self.hosts.get(&addr).is_some_and(|host| host.off.load(Ordering::SeqCst))
    }

    /// Sends a packet from one end of a connection.
    fn send(&mut self, conn: u64, side: usize, packet: Packet) {
        let Some([from, to]) = self.conns.get(&conn).map(|conn| {
            let [a, b] = conn.ends;
            if side == 0 { [a, b] } else { [b, a] }
        }) else {
            return;
        };
        if self.is_off(from) {
            return;
        }

        let due = self.now + self.delay(from, to);
        if let Some(conn) = self.conns.get_mut(&conn) {
            let way = &mut conn.ways[side];
            // TCP keeps the order, so a packet never overtakes an earlier one.
            let due = way.flight.back().map_or(due, |(last, _)| due.max(*last));
            match packet {
                Packet::Bytes(bytes) if self.thin.contains_key(&(from, to)) => {
                    for segment in bytes.chunks(SEGMENT_BYTES) {
                        way.flight.push_back((due, Packet::Bytes(segment.to_vec())));
                    }
                }
                packet => way.flight.push_back((due, packet)),
            }
        }
    }
}

impl Net {
    /// A network without faults.
    pub(in crate::sim) fn new(seed: u64) -> Self {
        let state = NetState {
            now: 0,
            rng: StdRng::seed_from_u64(seed),
            trace: Trace::default(),
            conns: BTreeMap::new(),
            next: 0,
            dials: Vec::new(),
            hosts: BTreeMap::new(),
            blocked: BTreeSet::new(),
            refused: BTreeSet::new(),
            slow: BTreeMap::new(),
            thin: BTreeMap::new(),
            client_faults: BTreeMap::new(),
            distances: [0; ZONES],
            clients: 0,
            duplicates_percent: 0,
        };
        Self(Arc::new(Mutex::new(state)))
    }

    fn lock(&self) -> MutexGuard<'_, NetState> {
        self.0.lock()
    }

    /// The hash of all events, and the events as lines.
    pub(in crate::sim) fn trace(&self) -> (u64, Vec<String>) {
        self.lock().trace.finish()
    }

    /// Adds an event to the trace.
    pub(in crate::sim) fn record(&self, what: fmt::Arguments<'_>) {
        let mut state = self.lock();
        let now = state.now;
        state.trace.record(now, what);
    }

    /// Starts to accept connections at `addr`. `off` is set when its machine loses its power.
    pub(in crate::sim) fn listen(&self, addr: HostAddr, off: Arc<AtomicBool>) {
        let host = NetHost { listens: true, off, ..NetHost::default() };
        self.lock().hosts.insert(addr, host);
    }

    /// Ends the process at `addr`, and its machine if `silently`.
    pub(in crate::sim) fn end(&self, addr: HostAddr, silently: bool) {
        let mut state = self.lock();
        let Some(host) = state.hosts.get_mut(&addr) else { return };
        host.listens = false;
        host.backlog.clear();
        host.acceptor = None;
        if silently {
            host.off.store(true, Ordering::SeqCst);
        } else {
            host.off = Arc::default(); // The host still sends resets.
        }

        state.dials.retain(|dial| dial.from != addr);
        for (conn, side) in state.ends_at(addr) {
            if !silently {
                state.send(conn, side, Packet::Reset);
            }
            if let Some(conn) = state.conns.get_mut(&conn) {
                let mine = side;
                let theirs = 1 - side;
                conn.ways[mine].closed = true;
                conn.ways[theirs].arrived.clear();
                conn.ways[theirs].wake();
            }
        }
    }

    /// Stops accepting connections at `addr`, and resets those that were not accepted yet.
    pub(in crate::sim) fn close(&self, addr: HostAddr) {
        let mut state = self.lock();
        let Some(host) = state.hosts.get_mut(&addr) else { return };
        host.listens = false;
        host.acceptor = None;
        for conn in std::mem::take(&mut host.backlog) {
            state.send(conn, 1, Packet::Reset);
            if let Some(conn) = state.conns.get_mut(&conn) {
                conn.ways[1].closed = true;
            }
        }
    }

    /// Boots the machine at `addr`. It resets its old connections.
    pub(in crate::sim) fn power_on(&self, addr: HostAddr) {
        let mut state = self.lock();
        state.hosts.remove(&addr);
        for (conn, side) in state.ends_at(addr) {
            state.send(conn, side, Packet::Reset);
        }
    }

    /// Blocks or opens the link from one host to another.
    pub(in crate::sim) fn block(&self, from: HostAddr, to: HostAddr, blocked: bool) {
        let mut state = self.lock();
        if blocked {
            state.blocked.insert((from, to));
            state.count_fault(from, to);
        } else {
            state.blocked.remove(&(from, to));
        }
    }

    /// Refuses connections from one host to another, and resets those that it has opened.
    pub(in crate::sim) fn refuse(&self, from: HostAddr, to: HostAddr) {
        let mut state = self.lock();
        state.refused.insert((from, to));
        state.conns.values_mut().filter(|conn| conn.ends == [from, to]).for_each(Conn::reset);
    }

    /// Sets the delay of the link from one host to another.
    pub(in crate::sim) fn slow(&self, from: HostAddr, to: HostAddr, delay: Delay) {
        let mut state = self.lock();
        state.slow.insert((from, to), delay);
        state.count_fault(from, to);
    }

    /// A number that rises with each fault of the link between a host and the clients. `None` while
    /// the link has one.
    pub(in crate::sim) fn client_faults(&self, host: HostAddr) -> Option<u64> {
        let state = self.lock();
        let links = [(host, state.clients), (state.clients, host)];
        let is_faulty = |link: &_| state.blocked.contains(link) || state.slow.contains_key(link);
        (!links.iter().any(is_faulty)).then(|| state.client_faults.get(&host).copied().unwrap_or(0))
    }

    /// Sets the round-trip times between the zones, in milliseconds.
    pub(in crate::sim) fn set_distances(&self, distances: [u64; ZONES], clients: HostAddr) {
        let mut state = self.lock();
        (state.distances, state.clients) = (distances, clients);
    }

    /// The round-trip time between the two farthest zones.
    pub(in crate::sim) fn longest_round_trip_ms(&self) -> u64 {
        self.lock().distances.into_iter().max().unwrap_or(0)
    }

    /// Limits the bandwidth of these links, and of no others.
    pub(in crate::sim) fn set_bandwidths(
        &self,
        bytes_per_ms: &BTreeMap<(HostAddr, HostAddr), usize>,
    ) {
        let links = bytes_per_ms.iter().map(|(link, bandwidth)| (*link, ThinLink::new(*bandwidth)));
        self.lock().thin = links.collect();
    }

    /// Makes this percentage of requests arrive again.
    pub(in crate::sim) fn duplicate(&self, percent: u32) {
        self.lock().duplicates_percent = percent;
    }

    /// The delay after which a request that was just answered arrives again, if it does.
    pub(in crate::sim) fn duplicate_after(&self) -> Option<Duration> {
        let NetState { rng, duplicates_percent, .. } = &mut *self.lock();
        let longest = DUPLICATE_DELAYS_MS[rng.random_range(0..DUPLICATE_DELAYS_MS.len())];
        let delay = Duration::from_millis(rng.random_range(0..longest));
        rng.random_ratio(*duplicates_percent, 100).then_some(delay)
    }

    /// Ends all faults of links.
    pub(in crate::sim) fn heal(&self) {
        let mut state = self.lock();
        state.blocked.clear();
        state.refused.clear();
        state.slow.clear();
    }

    /// Resets all connections between two hosts.
    pub(in crate::sim) fn reset(&self, one: HostAddr, other: HostAddr) {
        let mut state = self.lock();
        for conn in state.conns.values_mut() {
            if conn.ends == [one, other] || conn.ends == [other, one] {
                conn.reset();
            }
        }
    }

    /// Advances the time to `now` and delivers the bytes that are due.
    pub(in crate::sim) fn advance(&self, now: u64) {
        let mut state = self.lock();
        state.now = now;
        state.answer_dials();

        let NetState { conns, blocked, hosts, thin, trace, .. } = &mut *state;
        let off =
            |addr: &HostAddr| hosts.get(addr).is_some_and(|host| host.off.load(Ordering::SeqCst));
        for (id, conn) in conns.iter_mut() {
            let [a, b] = conn.ends;
            for (side, (from, to)) in [(a, b), (b, a)].into_iter().enumerate() {
                if !conn.ways[side].is_due(now) || blocked.contains(&(from, to)) || off(&to) {
                    continue;
                }
                if let Some(link) = thin.get_mut(&(from, to)) {
                    link.waiting.insert(*id, side);
                } else {
                    conn.deliver(*id, side, now, usize::MAX, trace);
                }
            }
        }

        for link in thin.values_mut() {
            link.deliver(conns, now, trace);
        }
        conns.retain(|_, conn| !conn.has_ended());
    }

    /// The next connection to `addr`.
    async fn accepted(&self, addr: HostAddr) -> u64 {
        std::future::poll_fn(|cx| {
            let mut state = self.lock();
            let Some(host) = state.hosts.get_mut(&addr) else { return Poll::Pending };
            if let Some(conn) = host.backlog.pop_front() {
                return Poll::Ready(conn);
            }
            host.acceptor = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Waits for the next connection to `addr`.
    pub(in crate::sim) async fn accept(&self, addr: HostAddr) -> impl Transport + use<> {
        let conn = self.accepted(addr).await;
        SimSocket { net: self.clone(), conn, side: 1 }
    }
}

impl NetState {
    /// The connections that end at `addr`, with the number of that end.
    fn ends_at(&self, addr: HostAddr) -> Vec<(u64, usize)> {
        let ends = self.conns.iter().flat_map(|(id, conn)| [(*id, 0, conn), (*id, 1, conn)]);
        let here = ends.filter(|(_, side, conn)| conn.ends[*side] == addr);
        here.map(|(id, side, _)| (id, side)).collect()
    }

    /// Delivers attempts to connect, and their replies.
    fn answer_dials(&mut self) {
        for at in 0..self.dials.len() {
            let Dial { conn, from, to, due, answer, .. } = self.dials[at];
            if due > self.now {
                continue;
            }

            if answer.is_some() {
                if let Some(waker) = self.dials[at].waker.take() {
                    waker.wake();
                }
                continue;
            }

            if self.blocked.contains(&(from, to))
                || self.blocked.contains(&(to, from))
                || self.is_off(to)
            {
                continue; // TCP repeats the attempt.
            }

            let delay = self.delay(to, from);
            let host = self.hosts.entry(to).or_default();
            let accepted = host.listens && !self.refused.contains(&(from, to));
            if accepted && self.dials[at].round_trips_left > 0 {
                self.dials[at].round_trips_left -= 1;
                self.dials[at].due = self.now + delay + self.delay(from, to);
                continue;
            }

            if accepted {
                host.backlog.push_back(conn);
                let acceptor = host.acceptor.take();
                let ways = [Way::default(), Way::default()];
                self.conns.insert(conn, Conn { ends: [from, to], ways });
                if let Some(waker) = acceptor {
                    waker.wake();
                }
            }

            let now = self.now;
            self.trace.record(now, format_args!("dial {from} -> {to}: {conn} {accepted}"));
            self.dials[at].due = now + delay;
            self.dials[at].answer = Some(accepted);
        }
    }
}

/// The URL of an address.
pub(in crate::sim) fn url(addr: HostAddr) -> String {
    format!("http://sim-{addr}")
}

/// The address of a URL.
pub(in crate::sim) fn addr_of(url: &str) -> Option<HostAddr> {
    url.strip_prefix("http://sim-")?.parse().ok()
}
