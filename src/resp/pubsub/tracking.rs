//! Client-side caching: sends invalidations when keys that clients have read change.
//!
//! A key is tracked *before* its read executes, so no later change is missed. Its invalidation is
//! sent only between the replies of the client's batches, so it follows the reply that it concerns.
//! A spurious invalidation is harmless. So whenever one may have been lost, clients are told to
//! drop their whole caches.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::mem;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::task::Poll;

use bytes::Bytes;
use futures::task::AtomicWaker;
use keyspace::redis::names;
use parking_lot::Mutex;
use sagedb_protocol::redis::Receipt;
use sagedb_protocol::watch::Event;
use sagedb_types::key::Key;
use sagedb_users::{Right, User};

use crate::resp::pubsub::own_writes::OwnWrites;

/// The most memory of the table of keys, in bytes. Beyond it, keys are invalidated although they
/// are unchanged.
const TABLE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// It also takes at most this fraction of `--max-memory`.
const TABLE_MEMORY_DIVISOR: u64 = 16;
/// The most memory of the invalidations that wait for one client, in bytes.
const PENDING_BYTES_MAX: usize = 1024 * 1024;
/// The memory charged for a pending invalidation besides its name, in bytes.
const PENDING_OVERHEAD_BYTES: usize = 96;
/// The same for a key in the table: its slot in a half-full node, and a node for its readers.
const KEY_OVERHEAD_BYTES: usize = 240;
const READER_BYTES: usize = 16;

/// A connection's queue of invalidations.
#[derive(Debug, Default)]
pub(in crate::resp) struct Invalidations {
    pending: Mutex<PendingInvalidations>,
    /// The task of the connection.
    waker: AtomicWaker,
    /// Whether its connection has ended.
    is_closed: AtomicBool,
}

/// The keys that a client must evict from its cache.
#[derive(Debug, Default)]
pub(in crate::resp) struct PendingInvalidations {
    /// The names of the keys, each after the prefix of `BCAST` that it has matched, if any.
    pub(in crate::resp) names: BTreeSet<(Option<Bytes>, Bytes)>,
    /// The client to which an invalidation was redirected, although it has left.
    pub(in crate::resp) broken_redirect: Option<u64>,
    /// Whether the client must drop its whole cache.
    pub(in crate::resp) is_flush: bool,
    /// No further invalidations will come, so the connection must be closed afterwards.
    pub(in crate::resp) has_ended: bool,
    bytes: usize,
}

/// A client that has enabled tracking.
#[derive(Debug)]
pub(in crate::resp) struct Tracker {
    pub(in crate::resp) user: Option<Arc<User>>,
    /// For `BCAST`: the key prefixes for which the client gets invalidations without a read. They
    /// are sorted, and none begins with another.
    pub(in crate::resp) prefixes: Vec<Bytes>,
    /// The queue of the client's own connection.
    pub(in crate::resp) own: Arc<Invalidations>,
    /// The client that gets its invalidations instead.
    pub(in crate::resp) redirect: Option<(u64, Arc<Invalidations>)>,
    /// Set for `NOLOOP`.
    pub(in crate::resp) own_writes: Option<OwnWrites>,
}

/// Guard for a write of a client with `NOLOOP`. Dropping it invalidates the keys that have changed
/// meanwhile, unless the receipt has those changes.
pub(in crate::resp) struct TrackedWrite<'a> {
    tracking: &'a Tracking,
    client: u64,
    pub(in crate::resp) receipt: Mutex<Receipt>,
}

impl Drop for TrackedWrite<'_> {
    fn drop(&mut self) {
        let mut table = self.tracking.table.lock();
        if let Some(own) = table.own_writes(self.client) {
            let changed = own.end(mem::take(self.receipt.get_mut()));
            table.invalidate_held(self.client, &changed);
        }
    }
}

/// The trackers of a port.
#[derive(Debug, Default)]
pub(in crate::resp) struct Tracking {
    table: Mutex<TrackingTable>,
    pub(super) max_memory: Option<u64>,
    /// `tracking-table-max-keys`; 0 if only the memory is limited.
    pub(in crate::resp) keys_max: AtomicI64,
}

#[derive(Debug, Default)]
struct TrackingTable {
    /// By the ids of their clients.
    trackers: BTreeMap<u64, Tracker>,
    /// The ids of the trackers with prefixes (`BCAST`).
    broadcasts: BTreeSet<u64>,
    /// The clients that have read each key since its last change. As in Redis, databases are
    /// ignored.
    readers: BTreeMap<Bytes, BTreeSet<u64>>,
    /// The last key that was invalidated for a limit.
    evicted: Bytes,
    /// The total size of the sets in `readers`.
    reads: usize,
    /// The memory of the keys, in bytes.
    bytes: usize,
}

impl Invalidations {
    /// Takes the pending invalidations, if there are any.
    pub(in crate::resp) fn take(&self) -> Option<PendingInvalidations> {
        let mut pending = self.pending.lock();
        let has_any =
            pending.is_flush || !pending.names.is_empty() || pending.broken_redirect.is_some();
        if has_any { Some(mem::take(&mut *pending)) } else { None }
    }

    /// Records that the connection has ended.
    pub(in crate::resp) fn close(&self) {
        self.is_closed.store(true, Relaxed);
    }

    /// Waits for invalidations. Cancel-safe.
    pub(in crate::resp) fn next(&self) -> impl Future<Output = PendingInvalidations> {
        poll_fn(|cx| {
            self.waker.register(cx.waker());
            self.take().map_or(Poll::Pending, Poll::Ready)
        })
    }

    /// Queues the invalidation of a name, with its matched prefix. `None` invalidates the whole
    /// cache.
    fn push(&self, name: Option<(Option<&Bytes>, &Bytes)>, has_ended: bool) {
        let mut pending = self.pending.lock();
        if let Some((prefix, name)) = name
            && pending.names.insert((prefix.cloned(), name.clone()))
        {
            pending.bytes += name.len() + PENDING_OVERHEAD_BYTES;
        }

        // A flush replaces all names, which also bounds the memory of a client that reads slowly.
        if name.is_none() || pending.is_flush || pending.bytes > PENDING_BYTES_MAX {
            let has_ended = has_ended || pending.has_ended;
            *pending = PendingInvalidations {
                is_flush: true,
                has_ended,
                broken_redirect: pending.broken_redirect,
                ..PendingInvalidations::default()
            };
        }
        self.waker.wake();
    }
}

impl Tracker {
    /// As [`Invalidations::push`], for the connection that gets this client's invalidations.
    fn push(&self, name: Option<(Option<&Bytes>, &Bytes)>, has_ended: bool) {
        match &self.redirect {
            None => self.own.push(name, has_ended),
            Some((id, target)) if target.is_closed.load(Relaxed) => {
                self.own.pending.lock().broken_redirect = Some(*id);
                self.own.waker.wake();
            }
            Some((_, target)) => target.push(name, has_ended),
        }
    }

    /// The prefix that a name begins with. The prefixes don't overlap, so only the last one that
    /// doesn't sort after the name can match.
    fn prefix_of(&self, name: &Bytes) -> Option<&Bytes> {
        let after = self.prefixes.partition_point(|prefix| prefix <= name);
        self.prefixes[..after].last().filter(|prefix| name.starts_with(prefix))
    }
}

impl Tracking {
    pub(super) fn within(max_memory: Option<u64>) -> Self {
        Self { max_memory, ..Self::default() }
    }

    /// Replaces or removes the tracker of a client.
    pub(in crate::resp) fn set(&self, client: u64, tracker: Option<Tracker>) {
        let table = &mut *self.table.lock();
        table.broadcasts.remove(&client);
        table.trackers.remove(&client);
        if let Some(tracker) = tracker {
            if !tracker.prefixes.is_empty() {
                table.broadcasts.insert(client);
            }
            table.trackers.insert(client, tracker);
        }

        // The reads of former trackers stay in the table. Free them when the last tracker has left.
        if table.trackers.is_empty() {
            *table = TrackingTable::default();
        }
    }

    /// Records that a client is about to read these keys.
    pub(in crate::resp) fn track<'a>(&self, client: u64, names: impl Iterator<Item = &'a Bytes>) {
        for name in names {
            self.table.lock().add_reader(name, client);
        }
        self.shrink();
    }

    /// Records that a client with `NOLOOP` is about to write.
    pub(in crate::resp) fn begin_write(&self, client: u64) -> Option<Box<TrackedWrite<'_>>> {
        self.table.lock().own_writes(client)?.begin();
        Some(Box::new(TrackedWrite { tracking: self, client, receipt: Mutex::default() }))
    }

    /// Records that the relay has passed all writes of a client.
    pub(in crate::resp) fn forget_writes(&self, client: u64) {
        if let Some(own) = self.table.lock().own_writes(client) {
            own.forget();
        }
    }

    /// Keeps slow writes from delaying redirected invalidations. Others follow the reply anyway.
    pub(super) fn release_overdue(&self) {
        let table = &mut *self.table.lock();
        let mut released = Vec::new();
        for (client, tracker) in &mut table.trackers {
            if let Tracker { own_writes: Some(own), redirect: Some(_), .. } = tracker
                && own.is_overdue()
            {
                released.push((*client, own.release()));
            }
        }

        for (client, keys) in released {
            table.invalidate_held(client, &keys);
        }
    }

    /// Invalidates keys until the table is within its limits.
    pub(in crate::resp) fn shrink(&self) {
        let keys_max = usize::try_from(self.keys_max.load(Relaxed)).ok().filter(|max| *max > 0);
        let share =
            self.max_memory.and_then(|max| usize::try_from(max / TABLE_MEMORY_DIVISOR).ok());
        let bytes_max = share.unwrap_or(usize::MAX).min(TABLE_BYTES_MAX);

        let table = &mut *self.table.lock();
        while table.bytes + table.reads * READER_BYTES > bytes_max
            || keys_max.is_some_and(|max| table.readers.len() > max)
        {
            // In rotation, so that no key is the victim each time.
            let after = table.readers.range::<Bytes, _>((Excluded(&table.evicted), Unbounded));
            let Some((name, _)) = after.chain(&table.readers).next() else { return };
            let name = name.clone();

            for id in table.take_readers(&name) {
                if let Some(tracker) = table.trackers.get(&id) {
                    let has_ended = false;
                    tracker.push(Some((None, &name)), has_ended);
                }
            }
            table.evicted = name;
        }
    }

    /// The numbers of tracked keys, of their readers, and of prefixes.
    pub(in crate::resp) fn counts(&self) -> [usize; 3] {
        let table = self.table.lock();
        let prefixes = table.trackers.values().map(|tracker| tracker.prefixes.len());
        [table.readers.len(), table.reads, prefixes.sum()]
    }

    pub(in crate::resp) fn is_used(&self) -> bool {
        !self.table.lock().trackers.is_empty()
    }

    /// Invalidates one client's whole cache, if it has one.
    pub(in crate::resp) fn flush_client(&self, client: u64) {
        if let Some(tracker) = self.table.lock().trackers.get(&client) {
            let has_ended = false;
            tracker.push(None, has_ended);
        }
    }

    /// Invalidates all clients' caches.
    pub(in crate::resp) fn flush(&self) {
        let has_ended = false;
        self.table.lock().flush(has_ended);
    }

    /// Invalidates all clients' caches and disconnects the clients, because tracking has ended.
    pub(super) fn flush_and_disconnect(&self) {
        let has_ended = true;
        self.table.lock().flush(has_ended);
    }

    /// Sends an invalidation to the clients that may have cached a key and may read it.
    pub(super) fn invalidate(&self, event: &Event) {
        let table = &mut *self.table.lock();
        if table.trackers.is_empty() {
            return;
        }

        let key = &event.key;
        let name = names::name(key).1;
        let readers = table.take_readers(&name);
        let mut remaining = Vec::new();
        for id in readers.union(&table.broadcasts) {
            let Some(tracker) = table.trackers.get_mut(id) else { continue };
            let prefix = tracker.prefix_of(&name).cloned();
            let may_read = |user: &Arc<User>| user.check_key(&[], Right::Read, key).is_ok();

            // An invalidation reveals the key's name, so a match by prefix needs the right to read
            // the key. A client that has read the name, perhaps in another database, knows it
            // already.
            let is_reader = readers.contains(id);
            let may_have_cached =
                is_reader || (prefix.is_some() && tracker.user.as_ref().is_none_or(may_read));
            if !may_have_cached {
                continue;
            }

            let is_absorbed = tracker.own_writes.as_mut().is_some_and(|own| own.absorb(event));
            if !is_absorbed {
                let has_ended = false;
                tracker.push(Some((prefix.as_ref(), &name)), has_ended);
            } else if is_reader {
                remaining.push(*id);
            }
        }

        // A client without an invalidation may still cache the key.
        for client in remaining {
            table.add_reader(&name, client);
        }
    }
}

impl TrackingTable {
    fn own_writes(&mut self, client: u64) -> Option<&mut OwnWrites> {
        self.trackers.get_mut(&client)?.own_writes.as_mut()
    }

    /// Sends the invalidations that [`OwnWrites`] has held.
    fn invalidate_held(&mut self, client: u64, keys: &[Key]) {
        for key in keys {
            let name = names::name(key).1;
            self.remove_reader(&name, client);
            if let Some(tracker) = self.trackers.get(&client) {
                let has_ended = false;
                tracker.push(Some((tracker.prefix_of(&name), &name)), has_ended);
            }
        }
    }

    fn add_reader(&mut self, name: &Bytes, client: u64) {
        // A clone could keep the whole buffer of its command alive.
        let readers = self.readers.entry(Bytes::copy_from_slice(name)).or_default();
        if readers.is_empty() {
            self.bytes += name.len() + KEY_OVERHEAD_BYTES;
        }
        if readers.insert(client) {
            self.reads += 1;
        }
    }

    fn remove_reader(&mut self, name: &Bytes, client: u64) {
        let Some(readers) = self.readers.get_mut(name) else { return };
        if readers.remove(&client) {
            self.reads -= 1;
        }
        if readers.is_empty() {
            self.take_readers(name);
        }
    }

    fn take_readers(&mut self, name: &Bytes) -> BTreeSet<u64> {
        let Some(readers) = self.readers.remove(name) else { return BTreeSet::new() };
        self.bytes -= name.len() + KEY_OVERHEAD_BYTES;
        self.reads -= readers.len();
        readers
    }

    fn flush(&mut self, has_ended: bool) {
        self.readers.clear();
        self.reads = 0;
        self.bytes = 0;
        for tracker in self.trackers.values() {
            tracker.push(None, has_ended);
        }
    }
}

#[cfg(test)]
mod tests {
    use sagedb_protocol::watch::Change;

    use super::*;

    #[test]
    fn a_full_table_invalidates_keys_and_a_full_queue_flushes_the_cache() {
        let tracking = Tracking::default();
        let target = Arc::new(Invalidations::default());
        let tracker = |prefixes| {
            Some(Tracker {
                user: None,
                prefixes,
                own: Arc::clone(&target),
                redirect: None,
                own_writes: None,
            })
        };
        let name = |number: usize| format!("{number:04096}");
        tracking.set(1, tracker(Vec::new()));
        let fitting = TABLE_BYTES_MAX / (4096 + KEY_OVERHEAD_BYTES + READER_BYTES);
        let names: Vec<Bytes> = (0..fitting + 3).map(|number| name(number).into()).collect();
        tracking.track(1, names.iter());
        assert_eq!(target.take().map(|pending| pending.names.len()), Some(3));
        assert_eq!(tracking.counts()[0], fitting);

        tracking.set(1, tracker(vec![Bytes::new()]));
        for number in 0..1000 {
            let key = Key::new(name(number)).expect("a key");
            let change = Change::Delete;
            tracking.invalidate(&Event {
                key,
                change,
                ts: 0,
                version: 1,
                notice: None,
                after: None,
            });
        }
        assert!(target.take().is_some_and(|pending| pending.is_flush && pending.names.is_empty()));
    }
}
