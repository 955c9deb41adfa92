//! The keys of a span, with the request's own changes.

use std::iter;
use std::ops::Bound;

use crate::error::Result;
use crate::event::KeyEvent;
use crate::key::Key;
use crate::keyspace::{Keyspace, Permission};
use crate::span::Span;

impl Keyspace<'_> {
    /// The keys of a span, in order. Each one, and each expired one that is skipped, charges the
    /// budget.
    pub fn keys(&self, span: Span) -> Result<impl Iterator<Item = Result<&Key>>> {
        self.base.check(Permission::List(&span))?;
        let now = self.now();
        let from = (Bound::Included(&span.from[..]), Bound::Unbounded);
        let (written, inside) = (self.writes.items.range::<[u8], _>(from), span.clone());
        let written = written.take_while(move |(key, _)| inside.holds(key));
        let written = written
            .map(move |(key, item)| (key, item.as_ref().ok().is_none_or(|it| it.is_expired(now))));
        let merged = merge_keys(written, self.base.keys(span, now));
        Ok(merged.filter_map(|(key, is_absent)| match self.budget.step(key.as_bytes().len()) {
            Ok(()) => (!is_absent).then_some(Ok(key)),
            Err(error) => Some(Err(error)),
        }))
    }

    /// Deletes all keys of a span, as `FLUSHDB` does.
    pub fn flush(&mut self, span: Span) -> Result<()> {
        self.base.check(Permission::Flush(&span))?;
        let copy = |key: Result<&Key>| {
            let key = key?;
            self.budget.reserve(key.as_bytes().len()).map(|()| key.clone())
        };
        let keys: Vec<Key> = self.keys(span)?.map(copy).collect::<Result<_>>()?;
        keys.iter().try_for_each(|key| self.delete(key, None::<KeyEvent>).map(drop))
    }
}

/// Merges two ordered lists of keys. For a key in both, the entry of `upper` counts.
pub fn merge_keys<'a, T>(
    upper: impl Iterator<Item = (&'a Key, T)>,
    lower: impl Iterator<Item = (&'a Key, T)>,
) -> impl Iterator<Item = (&'a Key, T)> {
    let (mut upper, mut lower) = (upper.peekable(), lower.peekable());
    iter::from_fn(move || match (upper.peek(), lower.peek()) {
        (Some((ours, _)), Some((theirs, _))) if theirs < ours => lower.next(),
        (Some((ours, _)), _) => {
            lower.next_if(|(theirs, _)| theirs == ours);
            upper.next()
        }
        (None, _) => lower.next(),
    })
}
