//! The keys that a cross-shard transaction has listed, which the later pages of a `SCAN` use again.
//!
//! A `SCAN` lists only as far as it reads. A script that loops over it would need a round trip for
//! each page, so each further listing is as long as all earlier ones together. What was listed is
//! not listed again, because a scan need not show what other clients change after it has begun. It
//! does show the transaction's own writes: a key that was written since is *stale*, and is looked
//! up again.

use std::collections::BTreeSet;
use std::ops::Bound;

use sagedb_base::limits::REPLY_BYTES_MAX;
use sagedb_protocol::redis::Invocation;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;

/// The most spans that are kept from one command to the next.
const SPANS_MAX: usize = 64;
/// The fewest keys that a group is asked for.
const PAGE_KEYS_MIN: usize = 128;
/// The most. A larger page could exceed the size of a reply.
const PAGE_KEYS_MAX: usize = 8192;

/// Some spans, and all their keys.
#[derive(Default)]
pub(super) struct Listing {
    spans: Vec<Span>,
    /// The index of the first span that the current command may use.
    first_usable: usize,
    /// Whether the current command reads only the first keys of a span.
    is_paged: bool,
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
        self.is_paged =
            call.command().is_ok_and(|command| ["randomkey", "scan"].contains(&command.name));
    }

    /// Divides a span into its beginning that the current command may use, and the rest, if any.
    pub(super) fn split(&self, span: &Span) -> (Span, Option<Span>) {
        let mut rest = span.clone();
        while !rest.is_empty() {
            let continues = |listed: &&Span| listed.from <= rest.from && listed.overlaps(&rest);
            match self.spans[self.first_usable..].iter().find(continues) {
                Some(Span { to: Some(end), .. }) => rest.from = end.clone(),
                Some(Span { to: None, .. }) => break,
                None => {
                    return (
                        Span { from: span.from.clone(), to: Some(rest.from.clone()) },
                        Some(rest),
                    );
                }
            }
        }
        (span.clone(), None)
    }

    /// How many keys each of so many groups should list next.
    pub(super) fn page_keys(&self, groups: usize) -> usize {
        if !self.is_paged {
            return usize::MAX;
        }
        (self.keys.len() / groups.max(1)).clamp(PAGE_KEYS_MIN, PAGE_KEYS_MAX)
    }

    pub(super) fn keys_in(&self, span: Span) -> impl Iterator<Item = &Key> {
        range(&self.keys, span)
    }

    pub(super) fn stale_in(&self, span: Span) -> impl Iterator<Item = &Key> {
        range(&self.stale, span)
    }

    /// Adds the first keys of each group in a span, at most `limit` of each. They replace those of
    /// an overlapping span.
    pub(super) fn add(&mut self, mut span: Span, pages: Vec<Vec<Key>>, limit: usize) {
        // Beyond the end of a full page, keys of that page's group may be missing.
        let ends = pages.iter().filter(|page| page.len() == limit).filter_map(|page| page.last());
        if let Some(end) = ends.min() {
            span.to = Span::of_key(end).to;
        }

        let earlier: Vec<Key> = self.keys_in(span.clone()).cloned().collect();
        for key in earlier {
            self.update(key, false);
        }

        for key in pages.into_iter().flatten().filter(|key| span.holds(key)) {
            self.update(key, true);
        }
        match self.spans[self.first_usable..].last_mut() {
            Some(last) if last.to.as_ref() == Some(&span.from) => last.to = span.to,
            _ => self.spans.push(span),
        }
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
