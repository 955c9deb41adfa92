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
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_protocol::selection::{NameFilter, NameHash, Selection};
use sagedb_protocol::watch::{ChangePosition, Filter};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How often unused names are removed. Until then, a client that blocks again adds no new name.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// What a watcher needs of the changes that its filters match. It may get more.
#[derive(Clone, Debug)]
pub enum Interest {
    /// The changes, without values.
    Keys,
    /// The changes with their values.
    Values,
}

impl Interest {
    /// The selection for one watcher.
    pub(super) fn selection(&self, filters: &[Filter]) -> Selection {
        let keys = || NameFilter::of(filters.iter().map(Filter::name));
        match self {
            Self::Keys => Selection { keys: keys(), ..Selection::default() },
            Self::Values => Selection { values: keys(), ..Selection::default() },
        }
    }
}

/// The channels that have subscribers in this process. Its feed gets every message that is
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

    /// The selection of their messages.
    pub(super) fn selection(&self) -> (Selection, Growth) {
        let mut names = self.0.lock();
        let growth = Growth(vec![names.grown.clone()]);
        (Selection { channels: names.filter(), ..Selection::default() }, growth)
    }
}

/// Reports whether a selection has got new names. Take it before the selection.
#[derive(Debug, Default)]
pub(super) struct Growth(Vec<CancellationToken>);

impl Growth {
    pub(super) fn has_happened(&self) -> bool {
        self.0.iter().any(CancellationToken::is_cancelled)
    }

    /// Waits for a new name.
    pub(super) async fn wait(&self) {
        futures::future::select_all(self.0.iter().map(|grown| Box::pin(grown.cancelled()))).await;
    }
}

/// The interests of all watchers of one group.
#[derive(Debug, Default)]
pub(super) struct Interests {
    keys: NameSet,
    values: NameSet,
}

impl Interests {
    /// Adds a watcher. New names will be selected from `next` on. Returns the position from which
    /// all of the watcher's names are selected.
    pub(super) fn add(
        &mut self,
        interest: &Interest,
        filters: &[Filter],
        next: ChangePosition,
    ) -> ChangePosition {
        let names = match interest {
            Interest::Keys => &mut self.keys,
            Interest::Values => &mut self.values,
        };
        filters.iter().map(|filter| names.add(filter.name(), next)).max().unwrap_or(next)
    }

    pub(super) fn remove(&mut self, interest: &Interest, filters: &[Filter]) {
        let names = match interest {
            Interest::Keys => &mut self.keys,
            Interest::Values => &mut self.values,
        };
        for filter in filters {
            names.remove(filter.name());
        }
    }

    /// The selection for all watchers.
    pub(super) fn selection(&mut self) -> (Selection, Growth) {
        let growth = vec![self.keys.grown.clone(), self.values.grown.clone()];
        let selection = Selection {
            keys: self.keys.filter(),
            values: self.values.filter(),
            channels: NameFilter::default(),
        };
        (selection, Growth(growth))
    }
}

/// A multiset of names, and their filter.
#[derive(Debug, Default)]
struct NameSet {
    names: BTreeMap<NameHash, NameUse>,
    filter: NameFilter,
    /// Is cancelled and replaced with each new name.
    grown: CancellationToken,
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

        // Tell the requests in flight that their selection lacks a name.
        std::mem::take(&mut self.grown).cancel();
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

    /// Removes unused names if a sweep is due. A Bloom filter can't remove names, so it is rebuilt.
    fn sweep(&mut self) {
        if let Some(due) = self.sweep_at
            && due <= Instant::now()
        {
            self.sweep_at = None;
            self.names.retain(|_, known| known.count > 0);
            self.filter = NameFilter::of(self.names.keys().copied());
        }
    }
}
