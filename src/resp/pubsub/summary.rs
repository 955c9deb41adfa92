//! The *summary* of a main port: the number of subscribers of each channel and pattern. Other nodes
//! keep [copies](super::copies) of it, so that they count receivers without asking.
//!
//! Names are hashed into buckets. Each change raises the summary's version, and stamps its bucket
//! with it. An update has the buckets that are newer than a copy, the oldest first. So there is no
//! queue of changes that could overflow, and a new copy is only one with version 0.
//!
//! For example, bucket 7 changes in versions 1 and 3, and bucket 9 in version 2. A copy with
//! version 2 gets bucket 7. A new copy gets bucket 9, and then bucket 7.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use sagedb_protocol::peer::clients::{BUCKETS, SummaryBucket, SummaryEntry, SummaryUpdate};
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::resp::pubsub::ChannelKind;

/// An update takes no further buckets once it has this many bytes.
const UPDATE_BYTES: usize = 64 * 1024;
/// What a bucket or an entry adds to an update besides names, in bytes.
const ENCODING_BYTES: usize = 4;

/// A summary, and a signal for its changes.
pub(in crate::resp) type SharedSummary = watch::Sender<Summary>;

#[derive(Debug, Default)]
pub(in crate::resp) struct Summary {
    /// Clients don't know the seed, so they can't fill one bucket.
    seed: u64,
    version: u64,
    subscriptions: usize,
    /// By version. A bucket stays when it becomes empty, so that copies learn of that.
    buckets: BTreeMap<u64, SummaryBucket>,
    /// The version of each bucket, by number.
    versions: BTreeMap<usize, u64>,
}

impl Summary {
    pub(in crate::resp) fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    pub(in crate::resp) fn version(&self) -> u64 {
        self.version
    }

    pub(in crate::resp) fn is_empty(&self) -> bool {
        self.subscriptions == 0
    }

    /// Counts one more subscriber.
    pub(super) fn add(&mut self, kind: ChannelKind, name: &Bytes) {
        let entries = self.touch(name);
        match entries.iter_mut().find(|entry| entry.kind == kind && entry.name == name) {
            Some(entry) => entry.subscribers += 1,
            None => entries.push(SummaryEntry { kind, name: name.clone(), subscribers: 1 }),
        }
        self.subscriptions += 1;
    }

    /// Counts one subscriber less.
    pub(super) fn remove(&mut self, kind: ChannelKind, name: &Bytes) {
        let entries = self.touch(name);
        let found = entries.iter().position(|entry| entry.kind == kind && entry.name == name);
        let Some(at) = found else { return };

        entries[at].subscribers -= 1;
        if entries[at].subscribers == 0 {
            entries.swap_remove(at);
            entries.shrink_to(2 * entries.len());
        }
        self.subscriptions -= 1;
    }

    /// Gives the bucket of a name the next version, and returns its entries.
    fn touch(&mut self, name: &[u8]) -> &mut Vec<SummaryEntry> {
        let number = bucket_of(name, self.seed);
        self.version += 1;
        let old_version = self.versions.insert(number, self.version);
        let bucket = old_version.and_then(|version| self.buckets.remove(&version));
        let bucket = bucket.unwrap_or(SummaryBucket { number, entries: Vec::new() });
        &mut self.buckets.entry(self.version).or_insert(bucket).entries
    }

    /// The next update for a copy that has the version `after`.
    pub(in crate::resp) fn update(&self, after: u64) -> SummaryUpdate {
        let mut update = SummaryUpdate { seed: self.seed, after, upto: after, buckets: Vec::new() };
        let mut bytes = 0;
        for (version, bucket) in self.buckets.range((Bound::Excluded(after), Bound::Unbounded)) {
            update.upto = *version;
            update.buckets.push(bucket.clone());

            let sizes = bucket.entries.iter().map(|entry| entry.name.len() + ENCODING_BYTES);
            bytes += sizes.sum::<usize>() + ENCODING_BYTES;
            if bytes >= UPDATE_BYTES {
                break;
            }
        }
        update
    }
}

/// The number of a name's bucket.
fn bucket_of(name: &[u8], seed: u64) -> usize {
    usize::try_from(xxh3_64_with_seed(name, seed) % BUCKETS as u64).unwrap_or_default()
}
