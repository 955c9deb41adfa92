//! The keys of a span, with the request's own changes.

use std::any::Any;
use std::iter;

use bytes::Bytes;

use crate::event::KeyEvent;
use crate::item::Item;
use crate::key::Key;
use crate::keyspace::{Keyspace, Permission};
use crate::redis::error::Result;
use crate::redis::names;
use crate::span::Span;

impl Keyspace<'_> {
    /// The keys of a span, in order. Each one, and each expired one that is skipped, charges the
    /// budget.
    pub fn keys(&self, span: Span) -> Result<impl Iterator<Item = Result<Key>>> {
        self.base.check(Permission::List(&span))?;
        let now = self.expiry_time();
        let written = self.written(span.clone()).map(|(key, exists)| (key.clone(), !exists));
        let merged = merge_keys(written, self.base.keys(span, now));
        Ok(merged.filter_map(|(key, is_absent)| match self.budget.step(key.as_bytes().len()) {
            Ok(()) => (!is_absent).then_some(Ok(key)),
            Err(error) => Some(Err(error)),
        }))
    }

    /// The number of keys in a span.
    pub fn count(&self, span: Span) -> Result<usize> {
        self.base.check(Permission::List(&span))?;
        let Some(mut count) = self.base.count(&span, self.expiry_time(), &self.budget)? else {
            return self.keys(span)?.map(|key| key.map(|_| 1)).sum();
        };

        for (key, exists) in self.written(span) {
            self.budget.step(key.as_bytes().len())?;
            let existed =
                self.base.item(key).is_some_and(|item| !item.is_expired(self.expiry_time()));
            count = (count + usize::from(exists)).saturating_sub(existed.into());
        }
        Ok(count)
    }

    /// About the number of keys in a span. Deleted and expired keys may count.
    pub fn estimate(&self, span: &Span) -> Result<usize> {
        self.base.check(Permission::List(span))?;
        Ok(self.base.estimate(span) + self.written(span.clone()).count())
    }

    /// The key with this rank in a span. Beyond a few keys, the rank is approximate.
    pub fn key_near(&self, span: Span, rank: usize) -> Result<Option<Key>> {
        const COUNTED_MAX: usize = 64;
        if let Some(near) = self.base.key_near(&span, rank).filter(|_| rank > COUNTED_MAX) {
            let rest = Span { from: Bytes::copy_from_slice(near.as_bytes()), ..span.clone() };
            return match self.keys(rest)?.next() {
                Some(key) => key.map(Some),
                None => self.keys(span)?.next().transpose(),
            };
        }
        self.keys(span)?.take(rank + 1).try_fold(None, |_, key| key.map(Some))
    }

    /// See [`Base::stored_state`](super::Base::stored_state).
    pub fn stored_state(&self) -> Option<&dyn Any> {
        self.base.stored_state()
    }

    /// As [`Base::begin_search`](super::Base::begin_search), followed by the request's own changes.
    pub fn begin_search(&self, command: &str, span: &Span) -> Result<Vec<(Key, Option<Item>)>> {
        let mut changes = self.base.begin_search(command, span, self.now())?;
        for (key, item) in self.writes.items.span(span.clone()) {
            self.budget.step(key.as_bytes().len())?;
            changes.push((key.clone(), item.clone().ok()));
        }
        Ok(changes)
    }

    /// The keys of a span that the request has written, with whether each exists.
    fn written(&self, span: Span) -> impl Iterator<Item = (&Key, bool)> {
        let now = self.expiry_time();
        let written = self.writes.items.span(span);
        let written = written.filter(|(key, _)| names::staging_token(key).is_none());
        written.map(move |(key, item)| (key, item.as_ref().is_ok_and(|item| !item.is_expired(now))))
    }

    /// Deletes all keys of a span, as `FLUSHDB` does.
    pub fn flush(&mut self, span: Span) -> Result<()> {
        self.base.check(Permission::Flush(&span))?;
        let copy = |key: Result<Key>| {
            let key = key?;
            self.budget.reserve(key.as_bytes().len()).map(|()| key)
        };
        let keys: Vec<Key> = self.keys(span)?.map(copy).collect::<Result<_>>()?;
        keys.iter().try_for_each(|key| self.delete(key, None::<KeyEvent>).map(drop))
    }
}

/// Merges two ordered lists of keys. For a key in both, the entry of `upper` counts.
pub fn merge_keys<T>(
    upper: impl Iterator<Item = (Key, T)>,
    lower: impl Iterator<Item = (Key, T)>,
) -> impl Iterator<Item = (Key, T)> {
    let mut upper = upper.peekable();
    let mut lower = lower.peekable();
    iter::from_fn(move || match (upper.peek(), lower.peek()) {
        (Some((ours, _)), Some((theirs, _))) if theirs < ours => lower.next(),
        (Some((ours, _)), _) => {
            lower.next_if(|(theirs, _)| theirs == ours);
            upper.next()
        }
        (None, _) => lower.next(),
    })
}
