//! The requests for sorted lists: the tags of a field, and a page of keys.

use std::borrow::Borrow;
use std::collections::BTreeSet;

use bytes::Bytes;
use keyspace::encoding::escaped;
use keyspace::key::Key;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;

use crate::document::terms::{self, Dictionary};
use crate::index::END;
use crate::view::View;

/// The distinct tags of a field in one shard.
pub(super) fn tags(view: &View<'_>, field: u16) -> Result<Vec<Bytes>> {
    let mut tags = BTreeSet::new();
    let range = Dictionary::Tags(field).starting_with("");
    for segment in view.segments() {
        for mut cursor in segment.index.postings.cursors(&range) {
            view.budget.step(cursor.term.len())?;
            while cursor.number() != END && !segment.shows(segment.index.document(cursor.number()))
            {
                view.budget.step(0)?;
                cursor.advance();
            }

            if cursor.number() != END && tags.insert(terms::text_of(cursor.term)) {
                view.budget.reserve(cursor.term.len())?;
            }
        }
    }
    Ok(tags.into_iter().map(|tag| escaped::to_bytes(tag).into()).collect())
}

/// A superset of one shard's first `count` keys above `after`.
pub(super) fn keys(view: &View<'_>, after: &[u8], count: usize) -> Result<Vec<Key>> {
    let mut keys = Vec::new();
    view.visit_first(after, count, &mut |document| {
        view.budget.reserve(document.key().as_bytes().len())?;
        keys.push(document.key().clone());
        Ok(())
    })?;
    Ok(keys)
}

/// The first `count` distinct elements of all shards.
pub(super) fn merge<T: Ord + Borrow<[u8]>>(
    shards: impl Iterator<Item = Result<Vec<T>>>,
    count: usize,
    budget: &Budget,
) -> Result<Vec<T>> {
    let mut first = BTreeSet::new();
    for shard in shards {
        for element in shard? {
            let bytes = element.borrow().len();
            budget.step(bytes)?;
            let is_new = first.insert(element);
            if first.len() > count {
                first.pop_last();
            } else if is_new {
                budget.reserve(bytes)?;
            }
        }
    }
    Ok(first.into_iter().collect())
}
