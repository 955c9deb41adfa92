//! The keys that a cross-shard transaction has listed, which the later pages of a `SCAN` use again.
//!
//! A script that loops over `SCAN` asks for all keys after its cursor, once for each page. Only
//! the first page lists them at the groups, because a scan need not show what other clients change
//! after it has begun. It does show the transaction's own writes: a key that was written since is
//! *stale*, and is looked up again.

use std::collections::BTreeSet;
use std::ops::Bound;

use sagedb_base::limits::REPLY_BYTES_MAX;
use sagedb_protocol::redis::Invocation;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;

/// The most spans that are kept from one command to the next.
const SPANS_MAX: usize = 64;

/// Some spans, and all their keys.
#[derive(Default)]
pub(super) struct Listing {
    spans: Vec<Span>,
    /// The index of the first span that the current command may use.
    first_usable: usize,
    keys: BTreeSet<Key>,
    stale: BTreeSet<Key>,
    /// The memory of the keys, in bytes.
    pub(super) bytes: usize,
}

impl Listing {
    /// Begins a command. Only one that continues a scan may use what earlier commands have listed.
    pub(super) fn begin(&mut self, call: &Invocation) {
        if self.spans.len() > SPANS_MAX || self.bytes > REPLY_BYTES_MAX {
            *self = Self::default();
        }

        let continues_scan = matches!(
            &call.args[..],
            [name, cursor, ..] if name.eq_ignore_ascii_case(b"scan") && cursor != "0"
        );
        self.first_usable = if continues_scan { 0 } else { self.spans.len() };
    }

    /// Whether a span lies within one that the current command may use.
    pub(super) fn covers(&self, span: &Span) -> bool {
        let usable = &self.spans[self.first_usable..];
        usable.iter().any(|listed| span.clone().within(listed.clone()) == *span)
    }

    pub(super) fn keys_in(&self, span: Span) -> impl Iterator<Item = &Key> {
        range(&self.keys, span)
    }

    pub(super) fn stale_in(&self, span: Span) -> impl Iterator<Item = &Key> {
        range(&self.stale, span)
    }

    /// Adds a span with its keys. They replace those of an overlapping span.
    pub(super) fn add(&mut self, span: Span, keys: impl Iterator<Item = Key>) {
        let earlier: Vec<Key> = self.keys_in(span.clone()).cloned().collect();
        for key in earlier {
            self.update(key, false);
        }

        keys.for_each(|key| self.update(key, true));
        self.spans.push(span);
    }

    /// Records that the transaction may create or delete a key.
    pub(super) fn invalidate(&mut self, key: &Key) {
        if self.spans.iter().any(|span| span.holds(key)) {
            self.stale.insert(key.clone());
        }
    }

    /// Records whether a key exists now.
    pub(super) fn update(&mut self, key: Key, exists: bool) {
        let bytes = key.as_bytes().len() + size_of::<Key>();
        self.stale.remove(&key);
        if exists {
            self.bytes += if self.keys.insert(key) { bytes } else { 0 };
        } else if self.keys.remove(&key) {
            self.bytes -= bytes;
        }
    }
}

fn range(keys: &BTreeSet<Key>, span: Span) -> impl Iterator<Item = &Key> {
    let from = (Bound::Included(&span.from[..]), Bound::Unbounded);
    keys.range::<[u8], _>(from).take_while(move |key| span.holds(key))
}
