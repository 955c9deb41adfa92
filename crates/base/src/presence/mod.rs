//! Drops the writes of clients that have left during an outage.
//!
//! A client sends `SET k old` to a frozen node, times out, and closes its connection. It repeats
//! the command at another node, and then writes `SET k new`. If the first node woke up and
//! forwarded what it has, `k` would be `old` again. So:
//!
//! **After a gap, a write leaves its node only if its connection is still open.**
//!
//! - A *gap* is at least [`GAP_MIN`] in which the process hung, the node had no contact with a
//!   majority, or the write waited. Without a gap, a client may send a write and close at once.
//! - That includes the hang of a lone node, because its connections resume in any order.
//! - A failover is a gap for the writes that meet it, even if it is shorter. A handover is not.
//! - *Open* means that the input is drained, and that no close has followed it for [`CLOSE_WAIT`].
//!
//! A client has abandoned a write only if it has waited in vain. One that closes within 50 ms after
//! its connection was idle has not waited at all. After such an *early close*, the wait of a write
//! is no gap, so the write executes however busy the cluster is. Any close counts as early if the
//! client has switched its replies off for good.
//!
//! Each connection has a [`Presence`], and its task runs [`on_behalf_of`] that client. A task that
//! sends the writes of several clients runs on behalf of all. Each attempt to send a write begins
//! with [`check`]. The server's own writes have no clients, and are never dropped.
//!
//! The clients are in a task-local variable, so that a new command is covered by default. With an
//! argument, every command that writes would have to pass them on.
//!
//! `docs/decisions/writes.md` has the reasons.

mod early_close;
mod gaps;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use self::early_close::{WATCH_INTERVAL, Watch};
pub use self::gaps::{Contact, GAP_MIN, OVERDUE_MAX};
use self::gaps::{Gap, GapDetector};
use crate::logs::Limit;
use crate::runtime::next_tick;
use crate::socket::{KeepAlive, READ_AHEAD_BYTES_MAX, SocketProbe};

/// A close that a kernel or a load balancer has held back follows its data within this time.
const CLOSE_WAIT: Duration = Duration::from_millis(100);
/// This many bytes may have filled a buffer, with more of them behind it. Fewer don't restart the
/// wait, so a client that shares its connection among threads is not held up.
const BULK_BYTES: usize = 16 * 1024;
/// A client that keeps sending for this long is still there.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(1);
/// Such a client is not held up again while its checks follow each other within this time.
const STREAMING_VALID: Duration = Duration::from_secs(3);
/// The interval between two reads of a connection that is being drained.
pub const DRAIN_INTERVAL: Duration = Duration::from_millis(10);
/// The interval at which a server looks for gaps.
const MONITOR_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which a server that is cut off looks for clients that don't answer its kernel.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A client is unreachable after this many samples in a row, which is longer than a round trip.
const SILENT_SAMPLES_MAX: u8 = 3;
/// The window of the [`Limit`] on warnings about dropped writes.
const WARNING_WINDOW: Duration = Duration::from_secs(10);

/// Why a write is refused whose check was still [undecided](Verdict::Undecided) at its deadline.
pub const UNDECIDED: &str = "no time was left after an outage";

tokio::task_local! {
    static CLIENTS: Vec<Arc<Presence>>;
    static LEASE: Option<PresenceLease>;
}

/// A write was not sent, because one of its clients has left.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClientLeft;

impl From<ClientLeft> for Error {
    fn from(_: ClientLeft) -> Self {
        Self::unavailable("the client's connection was closed or cut off during an outage")
    }
}

/// Runs `work`, whose writes are dropped if one of `clients` leaves. Spawned tasks don't inherit
/// the clients.
pub fn on_behalf_of<F: Future>(
    clients: Vec<Arc<Presence>>,
    work: F,
) -> impl Future<Output = F::Output> {
    CLIENTS.scope(clients, work)
}

/// Runs `work`, whose writes are never dropped.
pub fn detached<F: Future>(work: F) -> impl Future<Output = F::Output> {
    on_behalf_of(Vec::new(), work)
}

/// A time in which clients count as present, even if they leave. That is safe for a write that has
/// held all its locks since their check, because their later writes wait for those locks.
#[derive(Clone, Copy, Debug)]
pub struct PresenceLease {
    /// When the clients were found present. Any later gap of the server ends the lease.
    pub checked_at: Instant,
    /// When the lease ends at the latest.
    pub until: Instant,
}

impl PresenceLease {
    fn of_task() -> Option<Self> {
        LEASE.try_with(|lease| *lease).ok()?
    }

    /// Whether the lease of these clients is in force.
    pub fn covers(self, clients: &[Arc<Presence>], now: Instant) -> bool {
        let Some(first) = clients.first() else { return false };
        let mut detector = first.server.detector.lock();
        detector.record_running(now);

        now < self.until && detector.last.is_none_or(|gap| gap.lasted_until <= self.checked_at)
    }
}

/// Runs `work`, whose checks pass while `lease` is in force.
pub fn with_lease<F: Future>(
    lease: Option<PresenceLease>,
    work: F,
) -> impl Future<Output = F::Output> {
    LEASE.scope(lease, work)
}

/// The client of this task, if it serves one connection.
pub fn current() -> Option<Arc<Presence>> {
    CLIENTS.try_with(|clients| clients.first().cloned()).ok()?
}

/// Whether a client of this task is known to have left.
pub fn any_has_left() -> bool {
    CLIENTS.try_with(|clients| clients.iter().any(|client| client.has_left())).unwrap_or(false)
}

/// Whether a client of this task [has timed out](Presence::has_timed_out), and has no lease.
pub fn any_has_timed_out() -> bool {
    let has_timed_out = CLIENTS.try_with(|clients| {
        let is_covered =
            PresenceLease::of_task().is_some_and(|lease| lease.covers(clients, host::now()));
        !is_covered && clients.iter().any(Presence::has_timed_out)
    });
    has_timed_out.unwrap_or(false)
}

/// [Records](Presence::record_progress) that a request of this task has completed a step.
pub fn record_progress() {
    if let Some(client) = current() {
        client.record_progress(host::now());
    }
}

/// Records that a request of this task has found its group without a leader. A lone server has no
/// failovers: its groups only lack a leader while it starts.
pub fn record_failover() {
    for client in CLIENTS.try_with(Vec::clone).unwrap_or_default() {
        let is_alone = client.server.detector.lock().contact == Contact::Alone;
        client.evidence.lock().has_met_failover |= !is_alone;
    }
}

/// The result of a [`check`] that has found no close.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The write can't be abandoned, because it has no client.
    Exempt,
    /// The write may be sent.
    Present,
    /// A close may still be on its way.
    Undecided,
}

/// Decides by a deadline whether this task may send a write. Without a gap, this neither waits nor
/// makes a system call.
///
/// # Errors
/// A client of this task has left.
pub async fn check(deadline: Deadline) -> Result<Verdict, ClientLeft> {
    let begun = host::now();
    let mut now = begun;
    loop {
        let verdict =
            CLIENTS.try_with(|clients| judge(clients, PresenceLease::of_task(), begun, now));
        let verdict = verdict.unwrap_or(Ok(Verdict::Exempt))?;
        if verdict != Verdict::Undecided || deadline.left() <= DRAIN_INTERVAL {
            return Ok(verdict);
        }

        // Boxed, so that the future of each write stays small.
        Box::pin(sleep(DRAIN_INTERVAL)).await;
        now = host::now();
    }
}

/// A [`check`] that another task makes later, when it is about to send the write.
#[derive(Debug)]
pub struct DeferredCheck {
    clients: Vec<Arc<Presence>>,
    lease: Option<PresenceLease>,
    begun: Option<Instant>,
}

impl DeferredCheck {
    /// The check for these clients.
    pub fn new(clients: Vec<Arc<Presence>>) -> Self {
        Self { clients, lease: None, begun: None }
    }

    /// The check for the clients of this task.
    pub fn of_task() -> Self {
        let clients = CLIENTS.try_with(Vec::clone).unwrap_or_default();
        Self { clients, lease: PresenceLease::of_task(), begun: None }
    }

    /// Continues the check without the clients that have left. Its wait does not start again.
    pub fn remove_departed(&mut self) {
        self.clients.retain(|client| !client.has_left());
    }

    /// Decides without waiting. After [`Verdict::Undecided`], ask again in [`DRAIN_INTERVAL`].
    ///
    /// # Errors
    /// One of the clients has left.
    pub fn poll(&mut self, now: Instant) -> Result<Verdict, ClientLeft> {
        judge(&self.clients, self.lease, *self.begun.get_or_insert(now), now)
    }
}

/// Probes those clients that have had a gap. `now` precedes the probes, so a pause of the process
/// makes the evidence no newer than it is.
fn judge(
    clients: &[Arc<Presence>],
    lease: Option<PresenceLease>,
    begun: Instant,
    now: Instant,
) -> Result<Verdict, ClientLeft> {
    if lease.is_some_and(|lease| lease.covers(clients, now)) {
        return Ok(Verdict::Present);
    }

    let Some(first) = clients.first() else { return Ok(Verdict::Exempt) };
    let mut detector = first.server.detector.lock();
    detector.record_running(now);
    let gap = detector.last;
    drop(detector);

    let mut suspects = Vec::new();
    let mut must_wait = false;
    for client in clients {
        let mut evidence = client.evidence.lock();
        if client.is_suspect(&evidence, gap, now) {
            must_wait |= client.probe(&mut evidence, gap, begun, now);
            suspects.push(client);
        }
    }

    if suspects.iter().any(|client| client.has_left()) {
        return Err(ClientLeft);
    }
    if must_wait {
        return Ok(Verdict::Undecided);
    }

    for client in suspects {
        client.record_open(now);
    }
    Ok(Verdict::Present)
}

/// The gaps and the connections of one server.
#[derive(Debug)]
pub struct PresenceMonitor {
    detector: Mutex<GapDetector>,
    clients: Mutex<BTreeMap<u64, Weak<Presence>>>,
    /// The connections that may be [watched](Watch::Open) for an early close.
    watched: Mutex<Vec<Weak<Presence>>>,
    has_watched: Notify,
    next_id: AtomicU64,
    dropped: AtomicU64,
    warnings: Mutex<Limit>,
}

impl Default for PresenceMonitor {
    fn default() -> Self {
        Self {
            detector: Mutex::new(GapDetector::new(Contact::Alone, host::now())),
            clients: Mutex::default(),
            watched: Mutex::default(),
            has_watched: Notify::new(),
            next_id: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            warnings: Mutex::new(Limit::new(WARNING_WINDOW)),
        }
    }
}

impl PresenceMonitor {
    /// Adds a connection that its client has opened at `opened`, or later.
    pub fn add(self: &Arc<Self>, socket: SocketProbe, opened: Instant) -> Arc<Presence> {
        let now = host::now();
        let may_be_late = now < self.detector.lock().late_connects_until;
        let presence = Arc::new(Presence {
            server: Arc::clone(self),
            id: self.next_id.fetch_add(1, Relaxed),
            socket,
            is_busy: AtomicBool::new(false),
            is_muted: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
            has_dropped: AtomicBool::new(false),
            evidence: Mutex::new(Evidence {
                busy_since: now,
                watch: Watch::Over,
                is_in_watch_list: false,
                open_at: opened,
                input_at: now,
                drained_bytes: 0,
                waiting_since: now,
                has_waited: false,
                was_held: may_be_late,
                has_met_failover: false,
                is_streaming: false,
                silent_samples: 0,
                keep_alive: KeepAlive::NORMAL,
            }),
        });

        self.clients.lock().insert(presence.id, Arc::downgrade(&presence));
        presence
    }

    /// The number of commands and requests that were dropped.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Relaxed)
    }

    /// Looks for gaps. Until this runs, the server counts as alone. Never returns.
    pub async fn run(&self, mut contact: impl FnMut() -> Contact) {
        let detecting = async {
            loop {
                let contact = contact();
                self.detector.lock().record_contact(contact, host::now());
                next_tick(MONITOR_INTERVAL).await;
            }
        };
        tokio::join!(biased; detecting, self.find_early_closes(), self.find_unreachable_clients());
    }

    /// Watches the connections that have just become busy. Their own tasks can't do that: they
    /// read no input while a command executes. Never returns.
    async fn find_early_closes(&self) {
        loop {
            if self.watched.lock().is_empty() {
                self.has_watched.notified().await;
            }
            sleep(WATCH_INTERVAL).await;

            let now = host::now();
            let is_starting = self.detector.lock().is_starting();
            let clients = std::mem::take(&mut *self.watched.lock());
            for client in clients.iter().filter_map(Weak::upgrade) {
                let mut evidence = client.evidence.lock();
                evidence.is_in_watch_list = false;
                if evidence.watch != Watch::Open || !client.is_busy.load(Relaxed) {
                    continue;
                }

                evidence.watch = if is_starting {
                    Watch::Over
                } else {
                    Watch::probe(&client.socket, evidence.busy_since, now)
                };
                client.keep_watching(&mut evidence);
            }
        }
    }

    /// A server that is cut off from its peers may be cut off from its clients, too. Their closes
    /// would arrive only seconds after the partition heals. So meanwhile, the kernel probes the
    /// clients that wait for a reply. Never returns.
    async fn find_unreachable_clients(&self) {
        let mut was_cut_off = false;
        loop {
            sleep(SAMPLE_INTERVAL).await;
            let is_cut_off = self.detector.lock().contact == Contact::Lost;
            if !was_cut_off && !is_cut_off {
                continue;
            }
            was_cut_off = is_cut_off;

            let all: Vec<_> = self.clients.lock().values().filter_map(Weak::upgrade).collect();
            let mut waiting = Vec::new();
            for client in all {
                let is_waiting = client.is_busy.load(Relaxed);
                let is_urgent = is_cut_off && is_waiting;
                let keep_alive = if is_urgent { KeepAlive::URGENT } else { KeepAlive::NORMAL };
                client.set_keep_alive(keep_alive);
                if is_waiting {
                    waiting.push(client);
                }
            }
            if waiting.is_empty() {
                continue;
            }

            let silent = spawn_blocking(sagedb_platform::silent_sockets).await.unwrap_or_default();
            for client in waiting {
                let inode = client.socket.inode();
                let is_silent = inode.is_some_and(|inode| silent.binary_search(&inode).is_ok());
                client.record_sample(is_silent);
            }
        }
    }
}

/// Whether the client of one connection is still there.
#[derive(Debug)]
pub struct Presence {
    server: Arc<PresenceMonitor>,
    id: u64,
    socket: SocketProbe,
    /// Whether the client waits for a reply.
    is_busy: AtomicBool,
    /// See [`Presence::set_muted`].
    is_muted: AtomicBool,
    has_left: AtomicBool,
    /// Whether a write of this client was dropped.
    has_dropped: AtomicBool,
    evidence: Mutex<Evidence>,
}

#[derive(Debug)]
struct Evidence {
    /// When the connection has stopped being idle.
    busy_since: Instant,
    watch: Watch,
    /// Whether the connection is in [`PresenceMonitor::watched`].
    is_in_watch_list: bool,
    /// When the connection was last known to be open.
    open_at: Instant,
    /// When the current commands, or [`BULK_BYTES`] after them, have arrived.
    input_at: Instant,
    /// The bytes that were drained since then.
    drained_bytes: usize,
    /// Since when the current request has made no progress.
    waiting_since: Instant,
    /// Whether commands have waited behind an earlier request.
    has_waited: bool,
    /// Whether a pause or a partition has held commands. An early close doesn't excuse that.
    was_held: bool,
    /// Whether the current request has found no leader. That delays no close, so a check need not
    /// wait for one.
    has_met_failover: bool,
    /// Whether the client was still sending at `open_at`.
    is_streaming: bool,
    /// Once this is [`SILENT_SAMPLES_MAX`], a close may be lost, until the next command arrives.
    silent_samples: u8,
    keep_alive: KeepAlive,
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.server.clients.lock().remove(&self.id);
    }
}

impl Presence {
    /// Records that a request, or a batch of commands, has arrived completely. If the connection
    /// was idle before, `idle_until` is the time of the first byte.
    ///
    /// A connection is *idle* if it has no unread input and no command in progress. A later command
    /// of a busy connection must not count as a new start: a client that shares its connection
    /// among threads goes on sending until its first command times out.
    pub fn record_arrival(self: &Arc<Self>, idle_until: Option<Instant>, now: Instant) {
        self.is_busy.store(true, Relaxed);
        let mut evidence = self.evidence.lock();
        if let Some(idle_until) = idle_until
            && matches!(evidence.watch, Watch::Open | Watch::Over)
        {
            evidence.busy_since = idle_until;
            evidence.watch = Watch::Open;
            // The commands that have waited were answered long ago.
            let was_delayed = evidence.has_waited || evidence.was_held;
            if was_delayed && idle_until >= evidence.waiting_since + GAP_MIN {
                evidence.has_waited = false;
                evidence.was_held = false;
            }
        }
        self.keep_watching(&mut evidence);

        evidence.input_at = now;
        evidence.drained_bytes = 0;
        evidence.silent_samples = 0;
        evidence.waiting_since = now;
    }

    /// Has the server look at this connection soon, if a close would still be early.
    fn keep_watching(self: &Arc<Self>, evidence: &mut Evidence) {
        if evidence.watch == Watch::Open && !evidence.is_in_watch_list {
            evidence.is_in_watch_list = true;
            self.server.watched.lock().push(Arc::downgrade(self));
            self.server.has_watched.notify_one();
        }
    }

    /// Records the end of a request, or of one of its steps. If that has taken as long as a gap,
    /// the commands behind it have waited, too.
    pub fn record_progress(&self, now: Instant) {
        let mut evidence = self.evidence.lock();
        if now >= evidence.waiting_since + GAP_MIN && !self.has_closed_early_by(&evidence) {
            // With slow disks, each request gets here. The next one should not wait for a close.
            evidence.has_waited |=
                !self.socket.is_open() || self.socket.unread_bytes() >= BULK_BYTES;
        }
        if evidence.has_met_failover && self.socket.is_open() {
            evidence.has_met_failover = false;
        }
        evidence.waiting_since = now;
    }

    /// Records that all commands that were read have their replies. Call this before the last reply
    /// is sent: afterwards, the client's next command would look as if it had waited.
    pub fn record_answered(&self) {
        self.is_busy.store(false, Relaxed);
        let watch = &mut self.evidence.lock().watch;
        if matches!(watch, Watch::Over | Watch::Backlogged) {
            *watch = if self.socket.has_input() { Watch::Backlogged } else { Watch::Over };
        }
    }

    /// Records that the client takes no more replies. If it may have timed out on its pipeline, it
    /// has left, however quick each step of that pipeline was.
    pub fn record_reset(&self, now: Instant) {
        let evidence = self.evidence.lock();
        if now >= evidence.busy_since + GAP_MIN && !self.has_closed_early_by(&evidence) {
            self.record_left();
        }
    }

    /// Records that commands were held by a pause. It counts as a gap, however short it was.
    pub fn record_pause(&self) {
        self.evidence.lock().was_held = true;
    }

    /// While this is set, a check that finds the connection closed waits for up to
    /// [`DRAIN_TIME_MAX`]. Meanwhile, the connection's task finds out whether the client has
    /// switched its replies on again, or has [closed early](Presence::record_early_close).
    pub fn set_muted(&self, is_muted: bool) {
        self.is_muted.store(is_muted, Relaxed);
    }

    /// Records that the client has closed without waiting for any reply.
    pub fn record_early_close(&self) {
        let mut evidence = self.evidence.lock();
        evidence.watch = Watch::ClosedEarly;
        if self.has_closed_early_by(&evidence) {
            evidence.has_waited = false;
        }
    }

    /// Whether the client has not closed its connection. Makes a system call.
    pub fn is_open(&self) -> bool {
        self.socket.is_open()
    }

    /// Records that the client has closed its connection during a gap.
    pub fn record_left(&self) {
        self.has_left.store(true, Relaxed);
    }

    /// Whether a [`check`] would fail now, so that work for the client would be wasted. This never
    /// waits for a close, and so doesn't replace the check.
    pub fn has_timed_out(self: &Arc<Self>) -> bool {
        if self.socket.is_open() {
            return self.has_left();
        }

        let now = host::now();
        self.has_left() || judge(std::slice::from_ref(self), None, now, now).is_err()
    }

    /// Counts a write that was not executed, because the client has left. Logs the first one of
    /// each connection, at a bounded rate.
    pub fn record_dropped(&self, client: SocketAddr) {
        self.server.dropped.fetch_add(1, Relaxed);
        if self.has_dropped.swap(true, Relaxed) {
            return;
        }

        let Some(left_out) = self.server.warnings.lock().admit(host::now()) else { return };
        tracing::warn!(%client, left_out, "dropped the writes of a client that has left");
    }

    /// Whether [`Presence::record_dropped`] has counted a write of this client.
    pub fn has_dropped(&self) -> bool {
        self.has_dropped.load(Relaxed)
    }

    /// Whether the connection was found closed after a gap. No further command may execute then.
    #[inline]
    pub fn has_left(&self) -> bool {
        self.has_left.load(Relaxed)
    }

    /// Whether the client has closed early, and the server has had no gap that concerns it.
    pub fn has_closed_early(&self) -> bool {
        self.has_closed_early_by(&self.evidence.lock())
    }

    fn has_closed_early_by(&self, evidence: &Evidence) -> bool {
        if evidence.watch != Watch::ClosedEarly {
            return false;
        }
        let gap = self.server.detector.lock().last;
        !gap.is_some_and(|gap| gap.may_have_delayed(evidence.open_at, evidence.busy_since))
    }

    fn is_suspect(&self, evidence: &Evidence, gap: Option<Gap>, now: Instant) -> bool {
        self.has_left()
            || evidence.was_held
            || evidence.has_waited
            || (evidence.has_met_failover && !self.socket.is_open())
            || (now >= evidence.waiting_since + GAP_MIN && !self.has_closed_early_by(evidence))
            || gap.is_some_and(|gap| gap.affects(evidence.open_at, now))
    }

    /// Looks for a close, and makes way for one that is stuck behind unread input. Returns whether
    /// a check that has `begun` then must go on waiting for it.
    fn probe(
        &self,
        evidence: &mut Evidence,
        gap: Option<Gap>,
        begun: Instant,
        now: Instant,
    ) -> bool {
        let follows_outage = gap.is_some_and(|gap| gap.affects(evidence.open_at, now));
        let begun = gap.map_or(begun, |gap| gap.seen_at.max(begun));
        let has_time = now < begun + DRAIN_TIME_MAX;

        let was_unreachable = evidence.silent_samples == SILENT_SAMPLES_MAX;
        if self.has_left() || was_unreachable || !self.socket.is_open() {
            let may_be_early = self.is_muted.load(Relaxed) && !was_unreachable && has_time;
            if !may_be_early {
                self.record_left();
            }
            return may_be_early;
        }

        // Without memory, nothing shows that the connection is open. That drops its commands after
        // an outage, but not under mere overload.
        let Some(bytes) = self.socket.drain(READ_AHEAD_BYTES_MAX) else {
            if follows_outage && !has_time {
                self.record_left();
            }
            return follows_outage;
        };

        evidence.drained_bytes += bytes;
        if evidence.drained_bytes >= BULK_BYTES {
            evidence.drained_bytes = 0;
            evidence.input_at = host::now();
        }

        let is_known_to_stream =
            evidence.is_streaming && !follows_outage && now < evidence.open_at + STREAMING_VALID;
        has_time && !is_known_to_stream && now < evidence.input_at + CLOSE_WAIT
    }

    fn record_open(&self, now: Instant) {
        let mut evidence = self.evidence.lock();
        evidence.open_at = evidence.open_at.max(now);
        evidence.has_waited = false;
        evidence.was_held = false;
        evidence.is_streaming = now < evidence.input_at + CLOSE_WAIT;
    }

    fn record_sample(&self, is_silent: bool) {
        let samples = &mut self.evidence.lock().silent_samples;
        if *samples < SILENT_SAMPLES_MAX {
            *samples = if is_silent { *samples + 1 } else { 0 };
        }
    }

    fn set_keep_alive(&self, wanted: KeepAlive) {
        if std::mem::replace(&mut self.evidence.lock().keep_alive, wanted) != wanted {
            self.socket.set_keep_alive(wanted);
        }
    }
}
