//! A network in memory. Its connections behave like TCP.
//!
//! Bytes arrive in order, after a random delay for each piece. No bytes are lost, because TCP sends
//! them again. So a bad network shows itself in these ways: a link is *blocked* in one or both
//! directions, and its bytes wait until it opens; a connection is *reset*; or it is refused because
//! no process listens. Each direction has a window, and writers wait while it is full.
//!
//! When a process is killed, its host resets its connections. When a machine loses its power, it
//! sends nothing more. After it has booted, it resets the connections that it does not know.

mod conn;
mod end;
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::rpc::Io;
use crate::sim::net::conn::{Conn, Piece, Way};
use crate::sim::net::end::End;
use crate::sim::trace::Trace;

pub(in crate::sim) use crate::sim::net::end::From;

/// The number of a host in the network.
pub(in crate::sim) type Place = usize;

/// The delay of a link, in milliseconds: from `min` to below `max`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::sim) struct Delay {
    pub(in crate::sim) min: u64,
    pub(in crate::sim) max: u64,
}

/// The delay of a link without faults.
pub(in crate::sim) const CALM: Delay = Delay { min: 1, max: 3 };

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
    hosts: BTreeMap<Place, Host>,
    blocked: BTreeSet<(Place, Place)>,
    slow: BTreeMap<(Place, Place), Delay>,
    /// The percentage of requests that arrive at a replica again, after their reply.
    duplicates_percent: u32,
}

/// A host.
#[derive(Default)]
struct Host {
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
    from: Place,
    to: Place,
    /// When the request or its reply arrives.
    due: u64,
    /// Whether the connection was accepted, once the host has replied.
    answer: Option<bool>,
    waker: Option<Waker>,
}

impl NetState {
    fn delay(&mut self, from: Place, to: Place) -> u64 {
        let Delay { min, max } = self.slow.get(&(from, to)).copied().unwrap_or(CALM);
        self.rng.random_range(min..max.max(min + 1))
    }

    fn is_off(&self, place: Place) -> bool {
        self.hosts.get(&place).is_some_and(|host| host.off.load(Ordering::SeqCst))
    }

    /// Sends a piece from one end of a connection.
    fn send(&mut self, conn: u64, side: usize, piece: Piece) {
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
            let due = way.flight.back().map_or(due, |(last, _)| due.max(*last));
            way.flight.push_back((due, piece));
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
            slow: BTreeMap::new(),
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
    pub(in crate::sim) fn note(&self, what: fmt::Arguments<'_>) {
        let mut state = self.lock();
        let now = state.now;
        state.trace.note(now, what);
    }

    /// Starts to accept connections at `place`. `off` is set when its machine loses its power.
    pub(in crate::sim) fn listen(&self, place: Place, off: Arc<AtomicBool>) {
        let host = Host { listens: true, off, ..Host::default() };
        self.lock().hosts.insert(place, host);
    }

    /// Ends the process at `place`, and its machine if `silently`.
    pub(in crate::sim) fn end(&self, place: Place, silently: bool) {
        let mut state = self.lock();
        let Some(host) = state.hosts.get_mut(&place) else { return };
        host.listens = false;
        host.backlog.clear();
        host.acceptor = None;
        if silently {
            host.off.store(true, Ordering::SeqCst);
        } else {
            host.off = Arc::default(); // The host still sends resets.
        }
        state.dials.retain(|dial| dial.from != place);
        for (conn, side) in state.ends_at(place) {
            if !silently {
                state.send(conn, side, Piece::Reset);
            }
            if let Some(conn) = state.conns.get_mut(&conn) {
                let (mine, theirs) = (side, 1 - side);
                conn.ways[mine].closed = true;
                conn.ways[theirs].arrived.clear();
                conn.ways[theirs].wake();
            }
        }
    }

    /// Stops accepting connections at `place`, and resets those that were not accepted yet.
    pub(in crate::sim) fn close(&self, place: Place) {
        let mut state = self.lock();
        let Some(host) = state.hosts.get_mut(&place) else { return };
        host.listens = false;
        host.acceptor = None;
        for conn in std::mem::take(&mut host.backlog) {
            state.send(conn, 1, Piece::Reset);
            if let Some(conn) = state.conns.get_mut(&conn) {
                conn.ways[1].closed = true;
            }
        }
    }

    /// Boots the machine at `place`. It resets its old connections.
    pub(in crate::sim) fn power_on(&self, place: Place) {
        let mut state = self.lock();
        state.hosts.remove(&place);
        for (conn, side) in state.ends_at(place) {
            state.send(conn, side, Piece::Reset);
        }
    }

    /// Blocks or opens the link from one place to another.
    pub(in crate::sim) fn block(&self, from: Place, to: Place, blocked: bool) {
        let mut state = self.lock();
        if blocked {
            state.blocked.insert((from, to));
        } else {
            state.blocked.remove(&(from, to));
        }
    }

    /// Sets the delay of the link from one place to another.
    pub(in crate::sim) fn slow(&self, from: Place, to: Place, delay: Delay) {
        self.lock().slow.insert((from, to), delay);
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
        state.slow.clear();
    }

    /// Resets all connections between two places.
    pub(in crate::sim) fn reset(&self, one: Place, other: Place) {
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
        let NetState { conns, blocked, hosts, trace, .. } = &mut *state;
        let off =
            |place: &Place| hosts.get(place).is_some_and(|host| host.off.load(Ordering::SeqCst));
        for (id, conn) in conns.iter_mut() {
            let [a, b] = conn.ends;
            for (side, (from, to)) in [(a, b), (b, a)].into_iter().enumerate() {
                if blocked.contains(&(from, to)) || off(&to) {
                    continue;
                }
                conn.deliver(*id, side, now, trace);
            }
        }
        conns.retain(|_, conn| !conn.has_ended());
    }

    /// The next connection to `place`.
    async fn accepted(&self, place: Place) -> u64 {
        std::future::poll_fn(|cx| {
            let mut state = self.lock();
            let Some(host) = state.hosts.get_mut(&place) else { return Poll::Pending };
            if let Some(conn) = host.backlog.pop_front() {
                return Poll::Ready(conn);
            }
            host.acceptor = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Waits for the next connection to `place`.
    pub(in crate::sim) async fn accept(&self, place: Place) -> impl Io + use<> {
        let conn = self.accepted(place).await;
        End { net: self.clone(), conn, side: 1 }
    }
}

impl NetState {
    /// The connections that end at `place`, with the number of that end.
    fn ends_at(&self, place: Place) -> Vec<(u64, usize)> {
        let ends = self.conns.iter().flat_map(|(id, conn)| [(*id, 0, conn), (*id, 1, conn)]);
        let here = ends.filter(|(_, side, conn)| conn.ends[*side] == place);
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
            let accepted = host.listens;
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
            self.trace.note(now, format_args!("dial {from} -> {to}: {conn} {accepted}"));
            self.dials[at].due = now + delay;
            self.dials[at].answer = Some(accepted);
        }
    }
}

/// The URL of a place.
pub(in crate::sim) fn url(place: Place) -> String {
    format!("http://sim-{place}")
}

/// The place of a URL.
pub(in crate::sim) fn place_of(url: &str) -> Option<Place> {
    url.strip_prefix("http://sim-")?.parse().ok()
}
