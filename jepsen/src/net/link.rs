//! Directed links between processes, and what faults do to them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::Instant;

/// From best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Cut {
    #[default]
    None,
    /// Bytes wait until the link is healed.
    Silent,
    /// Connections are reset.
    Reset,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Link {
    pub(crate) cut: Cut,
    pub(crate) delay: Duration,
    /// Additional delay, drawn for each piece.
    pub(crate) jitter: Duration,
    pub(crate) bytes_per_second: Option<u64>,
    /// A larger piece waits until the link is healed.
    pub(crate) packet_bytes_max: Option<usize>,
}

impl Link {
    /// Combines two faults: the worse value of each property counts.
    pub(super) fn and(self, other: Self) -> Self {
        let rates = [self.bytes_per_second, other.bytes_per_second];
        let sizes = [self.packet_bytes_max, other.packet_bytes_max];
        Self {
            cut: self.cut.max(other.cut),
            delay: self.delay.max(other.delay),
            jitter: self.jitter.max(other.jitter),
            bytes_per_second: rates.into_iter().flatten().min(),
            packet_bytes_max: sizes.into_iter().flatten().min(),
        }
    }
}

/// The state that all proxies share: every link, and the port of every process.
#[derive(Debug)]
pub(super) struct Wires {
    pub(super) ports: Vec<u16>,
    /// The link from `from` to `to` is at `from * ports.len() + to`.
    links: Vec<Wire>,
    faults: AtomicU64,
    jitter: Mutex<StdRng>,
}

/// One directed link.
#[derive(Debug)]
pub(super) struct Wire {
    faults: Mutex<BTreeMap<u64, Link>>,
    /// The combined effect of all faults.
    state: watch::Sender<Link>,
    /// When the last accepted byte leaves the link, if its rate is limited.
    busy: Mutex<Instant>,
    /// How often bytes were held back or connections reset.
    held: AtomicU64,
    /// How often bytes were delayed.
    slowed: AtomicU64,
}

impl Wires {
    pub(super) fn new(ports: Vec<u16>, seed: u64) -> Self {
        let wire = || Wire {
            faults: Mutex::default(),
            state: watch::Sender::default(),
            busy: Mutex::new(Instant::now()),
            held: AtomicU64::new(0),
            slowed: AtomicU64::new(0),
        };
        let links = (0..ports.len() * ports.len()).map(|_| wire()).collect();
        let jitter = Mutex::new(StdRng::seed_from_u64(seed));
        Self { ports, links, faults: AtomicU64::new(0), jitter }
    }

    pub(super) fn link(&self, from: usize, to: usize) -> &Wire {
        &self.links[from * self.ports.len() + to]
    }

    pub(super) fn heal(&self) {
        for wire in &self.links {
            wire.change(BTreeMap::clear);
        }
    }

    /// When a piece that enters the link now leaves it.
    pub(super) fn due(&self, link: Link) -> Instant {
        let jitter = lock(&self.jitter).random_range(Duration::ZERO..=link.jitter);
        Instant::now() + link.delay + jitter
    }
}

impl Wire {
    pub(super) fn state(&self) -> Link {
        *self.state.borrow()
    }

    /// Waits while the link is cut silently.
    pub(super) async fn until_passable(&self) {
        if self.state().cut != Cut::None {
            self.held.fetch_add(1, Ordering::Relaxed);
        }
        self.until(|link| link.cut != Cut::Silent).await;
    }

    /// Waits while the link drops packets of this length.
    pub(super) async fn until_fits(&self, bytes: usize) {
        let fits = |link: &Link| link.packet_bytes_max.is_none_or(|max| bytes <= max);
        if !fits(&self.state()) {
            self.held.fetch_add(1, Ordering::Relaxed);
            self.until(fits).await;
        }
    }

    pub(super) async fn until_reset(&self) {
        self.until(|link| link.cut == Cut::Reset).await;
        self.held.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits until a piece of this length has passed, if the rate is limited.
    pub(super) async fn until_passed(&self, bytes: usize) {
        let Some(rate) = self.state().bytes_per_second else { return };
        self.count_delay();
        let nanoseconds = bytes as u64 * 1_000_000_000 / rate.max(1);
        let passed = {
            let mut busy = lock(&self.busy);
            *busy = (*busy).max(Instant::now()) + Duration::from_nanos(nanoseconds);
            *busy
        };
        tokio::select! {
            () = tokio::time::sleep_until(passed) => {}
            () = self.until(|link| link.bytes_per_second.is_none()) => {}
        }
    }

    pub(super) fn count_delay(&self) {
        self.slowed.fetch_add(1, Ordering::Relaxed);
    }

    async fn until(&self, holds: impl FnMut(&Link) -> bool) {
        self.state.subscribe().wait_for(holds).await.expect("the link has its sender");
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<u64, Link>)) {
        let mut faults = lock(&self.faults);
        change(&mut faults);
        let link = faults.values().copied().fold(Link::default(), Link::and);
        if link.bytes_per_second.is_none() {
            *lock(&self.busy) = Instant::now();
        }
        // The lock is held, so that the last change counts.
        self.state.send_replace(link);
    }
}

/// A fault of some links. It ends when it is dropped.
#[derive(Debug)]
pub(crate) struct LinkFault {
    wires: Arc<Wires>,
    number: u64,
    links: Vec<(usize, usize)>,
    /// The counters of these links when the fault began.
    before: (u64, u64),
}

impl LinkFault {
    pub(super) fn new(wires: &Arc<Wires>, links: Vec<(usize, usize)>, link: Link) -> Self {
        let number = wires.faults.fetch_add(1, Ordering::Relaxed);
        let mut fault = Self { wires: Arc::clone(wires), number, links, before: (0, 0) };
        fault.before = fault.counts();
        fault.change(|faults| {
            faults.insert(number, link);
        });
        fault
    }

    /// Whether these links have held anything back or reset a connection since.
    pub(crate) fn has_held(&self) -> bool {
        self.counts().0 > self.before.0
    }

    /// Whether these links have delayed anything since.
    pub(crate) fn has_slowed(&self) -> bool {
        self.counts().1 > self.before.1
    }

    fn counts(&self) -> (u64, u64) {
        self.links.iter().fold((0, 0), |(held, slowed), (from, to)| {
            let wire = self.wires.link(*from, *to);
            let more_held = &wire.held;
            let more_slowed = &wire.slowed;
            (held + more_held.load(Ordering::Relaxed), slowed + more_slowed.load(Ordering::Relaxed))
        })
    }

    fn change(&self, change: impl Fn(&mut BTreeMap<u64, Link>)) {
        for (from, to) in &self.links {
            self.wires.link(*from, *to).change(&change);
        }
    }
}

impl Drop for LinkFault {
    fn drop(&mut self) {
        self.change(|faults| {
            faults.remove(&self.number);
        });
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
