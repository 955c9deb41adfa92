//! Admission control for connections, because each takes a file descriptor.
//!
//! An example: a process may open 1,024 files, and reserves 512 of them for its log and its own
//! connections. It has slots for 320 clients, for 64 *new* connections, and for 128 peers of each
//! replica. A connection is new until it has sent an authenticated request. If the cluster needs no
//! password, that is any request but a health check.
//!
//! - **400 clients** send a request each. 320 of them get a slot. The others get `503`, until a
//!   client disconnects or is idle for five seconds. While slots are free, a client may be idle for
//!   11 minutes.
//! - **10,000 unauthenticated clients** connect. Whatever they send, they neither take the slot of
//!   a client nor evict one. Once 384 connections are open, each further one evicts one that has
//!   been new for 100 ms. A peer sends its request at once. Then its connection leaves HTTP and
//!   takes one of the 128 slots, which clients can't exhaust. So clients can't prevent an election.

pub(super) mod open_files;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use self::open_files::Shares;
use crate::backend::ReplyReader;

/// An idle HTTP connection is closed after this time. Clients and proxies close theirs earlier
/// (Caddy after 2 minutes, Google's load balancers after 10), so they don't send a write into a
/// connection that is being closed.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(11 * 60);
/// The idle timeout of clients while another client needs a slot. Watches and slow requests are
/// idle for less than this.
const CLIENT_SILENCE_MIN: Duration = Duration::from_secs(5);
/// How often a new connection checks whether it has become a client.
const FIRST_REQUEST_POLL: Duration = Duration::from_secs(1);
/// The timeout for the first authenticated request while another connection needs a slot.
const FIRST_REQUEST_MIN: Duration = Duration::from_millis(100);
/// How long a connection waits for an idle one to be evicted. This is short, because waiting
/// clients occupy the slots that peers need for their first request.
const SLOT_TIMEOUT: Duration = Duration::from_millis(10);

static OF_PROCESS: OnceLock<Arc<ConnectionLimiter>> = OnceLock::new();

/// All HTTP connections of a process, on all its ports.
#[derive(Debug)]
pub(super) struct ConnectionLimiter {
    /// For clients, and for new connections.
    http: SlotPool,
    clients: SlotPool,
    /// Has a clone for each client that speaks the Redis protocol.
    redis: Arc<()>,
    /// The most peers of one replica.
    peers_max: usize,
    /// How often a connection has found no client slot.
    rejected: AtomicU64,
}

/// A fixed number of connection slots.
#[derive(Debug)]
struct SlotPool {
    max: usize,
    free: Arc<Semaphore>,
    /// Has one permit for each connection that needs a slot. Idle connections wait for these
    /// permits, and each permit evicts one of them.
    needed: Semaphore,
}

impl SlotPool {
    fn new(max: usize) -> Self {
        Self { max, free: Arc::new(Semaphore::new(max)), needed: Semaphore::new(0) }
    }

    /// Acquires a slot. Returns `None` if all are taken and no idle connection is evicted in time.
    async fn take(&self) -> Option<OwnedSemaphorePermit> {
        if let Some(slot) = self.take_free() {
            return Some(slot);
        }

        // Ask an idle connection to close, and withdraw the request after the wait.
        self.needed.add_permits(1);
        let slot = timeout(SLOT_TIMEOUT, Arc::clone(&self.free).acquire_owned()).await;
        self.needed.forget_permits(1);
        slot.ok()?.ok()
    }

    fn take_free(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).try_acquire_owned().ok()
    }

    fn taken(&self) -> usize {
        self.max - self.free.available_permits()
    }
}

impl ConnectionLimiter {
    fn new(Shares { clients, new, peers }: Shares) -> Arc<Self> {
        let http = SlotPool::new(clients + new);
        let clients = SlotPool::new(clients);
        Arc::new(Self {
            http,
            clients,
            redis: Arc::default(),
            peers_max: peers,
            rejected: 0.into(),
        })
    }

    /// The connections of this process.
    pub(super) fn of_process() -> Arc<Self> {
        Arc::clone(OF_PROCESS.get_or_init(|| Self::new(open_files::shares())))
    }

    /// Lowers the number of clients of this process. Must precede [`Self::of_process`].
    pub(super) fn limit_process(clients_max: usize) {
        let shares = open_files::shares();
        let limiter = Self::new(Shares { clients: shares.clients.min(clients_max), ..shares });
        assert!(OF_PROCESS.set(limiter).is_ok(), "the limiter of the process is in use already");
    }

    /// The most connections of clients.
    pub(super) fn clients_max(&self) -> usize {
        self.clients.max
    }

    /// How often a client was refused, because all slots were taken.
    pub(super) fn rejected(&self) -> u64 {
        self.rejected.load(Relaxed)
    }

    /// The number of clients, and of new connections.
    pub(super) fn count(&self) -> (usize, usize) {
        let clients = self.clients.taken();
        (clients, self.http.taken().saturating_sub(clients))
    }

    /// The number of clients that speak the Redis protocol.
    pub(super) fn redis_count(&self) -> usize {
        Arc::strong_count(&self.redis) - 1
    }

    /// The slots for the peers of one replica.
    pub(super) fn peers(&self) -> Arc<Semaphore> {
        Arc::new(Semaphore::new(self.peers_max))
    }

    /// Waits for a slot for a new connection.
    pub(super) async fn admit(self: &Arc<Self>) -> Arc<ConnectionState> {
        loop {
            if let Some(slot) = self.http.take().await {
                return Arc::new(ConnectionState {
                    all: Arc::clone(self),
                    opened: Instant::now(),
                    has_request: AtomicBool::new(false),
                    is_authenticated: AtomicBool::new(false),
                    last_active: Mutex::new(Instant::now()),
                    may_be_silent: Arc::default(),
                    reader: Arc::default(),
                    client: OnceLock::new(),
                    redis: OnceLock::new(),
                    _slot: slot,
                });
            }
        }
    }
}

/// One HTTP connection, open until this is dropped.
#[derive(Debug)]
pub(super) struct ConnectionState {
    all: Arc<ConnectionLimiter>,
    opened: Instant,
    has_request: AtomicBool,
    is_authenticated: AtomicBool,
    /// When the last request came or a part of a response was sent.
    last_active: Mutex<Instant>,
    /// Whether the client is subscribed or blocked, and so exempt from the idle timeout.
    pub(super) may_be_silent: Arc<AtomicBool>,
    pub(super) reader: Arc<ReplyReader>,
    /// The client slot, once the connection has one.
    client: OnceLock<OwnedSemaphorePermit>,
    /// Counts a client that speaks the Redis protocol.
    redis: OnceLock<Arc<()>>,
    _slot: OwnedSemaphorePermit,
}

impl ConnectionState {
    pub(super) fn is_client(&self) -> bool {
        self.client.get().is_some()
    }

    pub(super) fn is_redis_client(&self) -> bool {
        self.redis.get().is_some()
    }

    /// Whether the connection has sent a whole request.
    pub(super) fn has_request(&self) -> bool {
        self.has_request.load(Relaxed)
    }

    /// Whether an HTTP request has passed authentication, with or without a client slot.
    pub(super) fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Relaxed)
    }

    pub(super) fn record_authentication(&self) {
        self.is_authenticated.store(true, Relaxed);
    }

    /// Whether the connection has no client slot, and none is free.
    pub(super) fn lacks_slot(&self) -> bool {
        !self.is_client() && self.all.clients.free.available_permits() == 0
    }

    /// As [`Self::become_client`], for a client that speaks the Redis protocol.
    pub(super) async fn become_redis_client(&self) -> bool {
        self.record_request();
        self.become_client().await && self.redis.set(Arc::clone(&self.all.redis)).is_ok()
    }

    /// Acquires a client slot, evicting an idle client if necessary. Returns `false` if there is
    /// none.
    pub(super) async fn become_client(&self) -> bool {
        let Some(slot) = self.all.clients.take().await else {
            self.all.rejected.fetch_add(1, Relaxed);
            return false;
        };
        self.client.set(slot).is_ok()
    }

    /// Acquires a client slot if one is free.
    pub(super) fn become_client_if_free(&self) -> bool {
        let Some(slot) = self.all.clients.take_free() else { return false };
        self.client.set(slot).is_ok()
    }

    /// Records a request.
    pub(super) fn record_request(&self) {
        self.has_request.store(true, Relaxed);
        self.record_activity(Instant::now());
    }

    /// Records activity: a request has arrived, or part of a response was sent.
    pub(super) fn record_activity(&self, now: Instant) {
        *self.last_active.lock() = now;
    }

    /// How long the connection has been idle.
    fn silence(&self) -> Duration {
        if self.may_be_silent.load(Relaxed) {
            return Duration::ZERO;
        }
        self.last_active.lock().elapsed()
    }

    /// The time until the connection may be evicted. Activity protects only a client.
    fn grace_period(&self) -> Duration {
        if self.is_client() {
            CLIENT_SILENCE_MIN.saturating_sub(self.silence())
        } else {
            FIRST_REQUEST_MIN.saturating_sub(self.opened.elapsed())
        }
    }

    /// Returns when the connection has been idle for `silence_max`, or sooner if others need its
    /// slot. (Hyper's own timeout would set a timer for each request, and can't evict on demand.)
    pub(super) async fn silent_too_long(&self, silence_max: Duration) {
        loop {
            let left = silence_max.saturating_sub(self.silence());
            if left.is_zero() {
                return;
            }
            let grace_period = self.grace_period();
            if !grace_period.is_zero() {
                sleep(grace_period.min(left)).await;
                continue;
            }

            // The connection may be evicted now. Wait until another one needs a slot of its pool.
            let is_client = self.is_client();
            let (slots, recheck_after) = if is_client {
                (&self.all.clients, SILENCE_MAX)
            } else {
                (&self.all.http, FIRST_REQUEST_POLL)
            };
            match timeout(left.min(recheck_after), slots.needed.acquire()).await {
                // During the wait, the connection may have become a client, or active again.
                Ok(Ok(needed))
                    if self.is_client() == is_client && self.grace_period().is_zero() =>
                {
                    return needed.forget();
                }
                // If there is a permit, it passes to the next idle connection.
                Ok(_) | Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinHandle;
    use tokio::time::advance;

    use super::*;

    const SHARES: Shares = Shares { clients: 2, new: 2, peers: 1 };

    /// Keeps a connection open until it has been idle for too long.
    fn serve(connection: Arc<ConnectionState>) -> JoinHandle<()> {
        tokio::spawn(async move { connection.silent_too_long(SILENCE_MAX).await })
    }

    async fn client(all: &Arc<ConnectionLimiter>) -> Arc<ConnectionState> {
        let connection = all.admit().await;
        assert!(connection.become_client().await);
        connection
    }

    #[tokio::test(start_paused = true)]
    async fn connections_without_a_request_are_evicted_before_clients() {
        let all = ConnectionLimiter::new(SHARES);
        let client = serve(client(&all).await);
        let idle: Vec<_> = (0..3).map(async |_| serve(all.admit().await)).collect();
        let idle = futures::future::join_all(idle).await;
        assert_eq!(all.count(), (1, 3));
        let before = Instant::now();
        for _ in 0..20 {
            serve(all.admit().await);
        }
        assert!(before.elapsed() < 20 * FIRST_REQUEST_MIN, "{:?}", before.elapsed());
        assert!(idle.iter().all(JoinHandle::is_finished) && !client.is_finished());
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_client_evicts_an_idle_one_but_not_an_active_one() {
        let all = ConnectionLimiter::new(SHARES);
        let active = client(&all).await;
        let silent = client(&all).await;
        let serving = [serve(Arc::clone(&active)), serve(silent)];
        let next = all.admit().await;
        assert!(!next.become_client().await, "both have been active lately");
        for _ in 0..10 {
            advance(CLIENT_SILENCE_MIN / 2).await;
            active.record_activity(Instant::now());
        }
        assert!(!serving.iter().any(JoinHandle::is_finished), "no connection needs a slot");
        assert!(next.become_client().await);
        assert_eq!(serving.each_ref().map(JoinHandle::is_finished), [false, true]);
        assert!(!all.admit().await.become_client().await);

        next.may_be_silent.store(true, Relaxed);
        let subscribed = serve(next);
        sleep(2 * SILENCE_MAX).await;
        assert!(!subscribed.is_finished());
    }
}
