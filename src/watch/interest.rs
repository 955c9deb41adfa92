//! What the watchers of a process wait for, from which it derives the [`Selection`] of requests.
//!
//! # Rule
//!
//! A reply lacks the changes of names that were added while its request was in flight, and it may
//! cover entries that were committed after that. Such a reply is *stale*. Its reader requests the
//! changes again, but only up to the stale reply's end. The second reply can't be stale, because
//! those entries are older than any name that it lacks. So a new name needs no round trip, and a
//! stream of new names starves no reader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::protocol::selection::{NameFilter, NameHash, Selection};
use crate::protocol::watch::{ChangePosition, Filter};

/// How often unused names are removed. Until then, a client that blocks again adds no new name.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// What a watcher needs of the changes that its filters match. It may get more.
#[derive(Clone, Debug)]
pub enum Interest {
    /// The changes, without values.
    Keys,
    /// The changes with their values.
    Values,
    /// The messages of these channels. All watchers of a process must share one set.
    Messages(Arc<Channels>),
}

impl Interest {
    /// The selection for one watcher.
    pub(super) fn selection(&self, filters: &[Filter]) -> Selection {
        let keys = || NameFilter::of(filters.iter().map(Filter::name));
        match self {
            Self::Keys => Selection { keys: keys(), ..Selection::default() },
            Self::Values => Selection { values: keys(), ..Selection::default() },
            Self::Messages(it) => Selection { channels: it.filter(), ..Selection::default() },
        }
    }

    /// Reports whether the selection grows from now on.
    pub(super) fn growth(&self) -> Growth {
        match self {
            Self::Keys | Self::Values => Growth::default(),
            Self::Messages(channels) => Growth(vec![channels.0.lock().grown.subscribe()]),
        }
    }
}

/// The channels that have subscribers in this process. Its watchers get every message that is
/// published after its channel was added.
#[derive(Debug, Default)]
pub struct Channels(Mutex<NameSet>);

impl Channels {
    /// Counts a subscription.
    pub(crate) fn add(&self, name: NameHash) {
        self.0.lock().add(name, ChangePosition::default());
    }

    /// Undoes one [`Channels::add`].
    pub(crate) fn remove(&self, name: NameHash) {
        self.0.lock().remove(name);
    }

    fn filter(&self) -> NameFilter {
        self.0.lock().filter()
    }
}

/// Reports whether a selection has got new names. Take it before the selection.
#[derive(Debug, Default)]
pub(super) struct Growth(Vec<watch::Receiver<()>>);

impl Growth {
    pub(super) fn has_happened(&self) -> bool {
        self.0.iter().any(|grown| grown.has_changed().unwrap_or(true))
    }

    /// Waits for a new name.
    pub(super) async fn wait(&self) {
        let wait =
            |mut grown: watch::Receiver<()>| Box::pin(async move { grown.changed().await.is_ok() });
        futures::future::select_all(self.0.iter().cloned().map(wait)).await;
    }
}

/// The interests of all watchers of one group.
#[derive(Debug, Default)]
pub(super) struct Interests {
    keys: NameSet,
    values: NameSet,
    /// With the position from which they are selected.
    channels: Option<(Arc<Channels>, ChangePosition)>,
}

impl Interests {
    /// Adds a watcher. New names will be selected from `next` on. Returns the position from which
    /// all of the watcher's names are.
    pub(super) fn add(
        &mut self,
        interest: &Interest,
        filters: &[Filter],
        next: ChangePosition,
    ) -> ChangePosition {
        let names = match interest {
            Interest::Keys => &mut self.keys,
            Interest::Values => &mut self.values,
            Interest::Messages(channels) => {
                let (shared, since) = self.channels.get_or_insert_with(|| {
                    // The request in flight doesn't observe these channels yet.
                    self.keys.grown.send_replace(());
                    (Arc::clone(channels), next)
                });
                assert!(Arc::ptr_eq(shared, channels), "a process has two sets of channels");
                return *since;
            }
        };
        filters.iter().map(|filter| names.add(filter.name(), next)).max().unwrap_or(next)
    }

    pub(super) fn remove(&mut self, interest: &Interest, filters: &[Filter]) {
        let names = match interest {
            Interest::Keys => &mut self.keys,
            Interest::Values => &mut self.values,
            Interest::Messages(_) => return,
        };
        for filter in filters {
            names.remove(filter.name());
        }
    }

    /// The selection for all watchers.
    pub(super) fn selection(&mut self) -> (Selection, Growth) {
        let channels = self.channels.as_ref().map(|(channels, _)| channels);
        let mut growth = vec![self.keys.grown.subscribe(), self.values.grown.subscribe()];
        growth.extend(channels.map(|channels| channels.0.lock().grown.subscribe()));
        let selection = Selection {
            keys: self.keys.filter(),
            values: self.values.filter(),
            channels: channels.map(|channels| channels.filter()).unwrap_or_default(),
        };
        (selection, Growth(growth))
    }
}

/// A multiset of names, and their filter.
#[derive(Debug, Default)]
struct NameSet {
    names: BTreeMap<NameHash, NameUse>,
    filter: NameFilter,
    grown: watch::Sender<()>,
    /// `None` while all names are in use.
    sweep_at: Option<Instant>,
}

#[derive(Debug)]
struct NameUse {
    count: usize,
    /// The position from which the name is selected.
    since: ChangePosition,
}

impl NameSet {
    /// Returns the position from which the name is selected: `next`, if it is new.
    fn add(&mut self, name: NameHash, next: ChangePosition) -> ChangePosition {
        if let Some(known) = self.names.get_mut(&name) {
            known.count += 1;
            return known.since;
        }
        self.sweep();
        self.names.insert(name, NameUse { count: 1, since: next });
        if self.filter.has_capacity_for(self.names.len()) {
            self.filter.extend([name]);
        } else {
            self.filter = NameFilter::of(self.names.keys().copied());
        }
        self.grown.send_replace(());
        next
    }

    fn remove(&mut self, name: NameHash) {
        let known = self.names.get_mut(&name).expect("the name was added");
        known.count -= 1;
        if known.count == 0 {
            self.sweep_at.get_or_insert_with(|| Instant::now() + SWEEP_INTERVAL);
        }
    }

    fn filter(&mut self) -> NameFilter {
        self.sweep();
        self.filter.clone()
    }

    fn sweep(&mut self) {
        if self.sweep_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.names.retain(|_, known| known.count > 0);
            self.filter = NameFilter::of(self.names.keys().copied());
        }
    }
}
