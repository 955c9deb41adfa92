//! The hits of `FT.SEARCH`: their order, and their reply.
//!
//! ```text
//! RESP2   [total, key, score, [name, value, …], …]
//! RESP3   {…, results: [{id: key, score, extra_attributes: {name: value, …}, values: []}, …]}
//! ```

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use bytes::Bytes;
use keyspace::key::Key;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use keyspace::redis::names;
use keyspace::redis::reply::{Protocol, Reply, show_double};
use serde::{Deserialize, Serialize};

use crate::aggregate::{SortValue, Value, hold};
use crate::index::Document;
use crate::replies::{map, resp3_results};

/// The result of a search.
#[derive(Debug)]
pub struct Hits {
    /// The number of matching documents.
    pub total: usize,
    /// Those that `LIMIT` selects, in order.
    pub hits: Vec<Hit>,
    pub(super) shown: Shown,
}

/// A document in a result. Hits compare by their order in it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Hit {
    /// The stored key.
    pub key: Key,
    /// The score; 0 with `SORTBY` but without `WITHSCORES`.
    pub score: f64,
    /// The values of `RETURN`. By default the distances, the field of `SORTBY`, and then all fields
    /// of a hash, or `$` with the text of JSON.
    pub fields: Vec<(Bytes, Bytes)>,
    /// The value of `SORTBY`.
    pub(super) sorted_by: Option<SortValue>,
    /// The distance of `KNN`.
    pub(super) distance: Option<Value>,
}

/// What the reply shows of each hit besides its key.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shown {
    pub scores: bool,
    pub payloads: bool,
    pub sort_keys: bool,
    pub content: bool,
}

impl Hits {
    pub(super) fn into_reply(self, protocol: Protocol, budget: &Budget) -> Result<Reply> {
        let mut rows = Vec::new();
        for hit in self.hits {
            let mut entries = hit.into_entries(self.shown);
            let first = rows.len();
            if protocol == Protocol::Resp3 {
                entries.push(("values", Reply::Array(Vec::new())));
                rows.push(map(entries));
            } else {
                rows.extend(entries.into_iter().map(|(_, value)| value));
            }
            hold(budget, rows[first..].iter().map(Reply::held_bytes).sum())?;
        }

        let total = Reply::count(self.total);
        if protocol == Protocol::Resp3 {
            return Ok(resp3_results(total, rows));
        }
        rows.insert(0, total);
        Ok(Reply::Array(rows))
    }
}

/// What orders a hit, before its key. Most matches lose against the hits so far, and never become
/// one.
pub(super) struct Order<'a> {
    pub sorted_by: Option<&'a SortValue>,
    pub score: f64,
    pub distance: Option<&'a Value>,
}

impl Order<'_> {
    #[inline]
    fn compare(&self, other: &Self) -> Ordering {
        let first = match (self.sorted_by, other.sorted_by) {
            (None, None) => other.score.total_cmp(&self.score),
            (ours, theirs) => ours.cmp(&theirs),
        };
        first.then_with(|| self.distance.cmp(&other.distance))
    }
}

impl Hit {
    fn order(&self) -> Order<'_> {
        let Self { score, sorted_by, distance, .. } = self;
        Order { sorted_by: sorted_by.as_ref(), score: *score, distance: distance.as_ref() }
    }

    fn into_entries(self, shown: Shown) -> Vec<(&'static str, Reply)> {
        let mut entries = vec![("id", Reply::Bulk(names::name(&self.key).1))];
        if shown.scores {
            entries.push(("score", Reply::Double(self.score)));
        }
        if shown.payloads {
            // No index has a `PAYLOAD_FIELD`.
            entries.push(("payload", Reply::Nil));
        }

        if shown.sort_keys {
            let sort_key = match self.sort_value() {
                Some(Value::Number(number)) => Reply::bulk(format!("#{}", show_double(*number))),
                Some(Value::Text(text)) => Reply::Bulk([b"$", &text[..]].concat().into()),
                _ => Reply::Nil,
            };
            entries.push(("sortkey", sort_key));
        }

        if shown.content {
            let fields = self.fields.into_iter();
            let fields = fields.map(|(name, value)| (Reply::Bulk(name), Reply::Bulk(value)));
            entries.push(("extra_attributes", Reply::Map(fields.collect())));
        }
        entries
    }

    fn sort_value(&self) -> Option<&Value> {
        self.sorted_by.as_ref()?.value()
    }

    fn held_bytes(&self) -> usize {
        let fields: usize = self.fields.iter().map(|(name, value)| name.len() + value.len()).sum();
        let sort_value = self.sort_value().map_or(0, Value::held_bytes);
        size_of::<Self>()
            + self.key.as_bytes().len()
            + size_of_val(&self.fields[..])
            + fields
            + sort_value
    }
}

impl Ord for Hit {
    fn cmp(&self, other: &Self) -> Ordering {
        self.order().compare(&other.order()).then_with(|| self.key.cmp(&other.key))
    }
}

impl PartialOrd for Hit {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Hit {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Hit {}

/// Keeps the first hits of a stream, by a rank of type `R` and then by their own order. Their
/// memory is reserved in the budget.
pub(super) struct TopHits<'a, R> {
    heap: BinaryHeap<(R, Hit)>,
    limit: usize,
    budget: &'a Budget,
}

impl TopHits<'_, ()> {
    /// Whether there are enough hits, and the last has a higher score.
    #[inline]
    pub(super) fn outscores(&self, score: f64) -> bool {
        self.heap.len() == self.limit
            && self.heap.peek().is_some_and(|((), last)| last.score > score)
    }

    /// Whether a hit with this order is among the first so far.
    #[inline]
    pub(super) fn admits(&self, order: &Order<'_>, document: Document<'_>) -> bool {
        self.heap.len() < self.limit
            || self.heap.peek().is_some_and(|((), last)| {
                order.compare(&last.order()).then_with(|| document.key().cmp(&last.key)).is_lt()
            })
    }
}

impl<'a, R: Ord> TopHits<'a, R> {
    pub(super) fn new(limit: usize, budget: &'a Budget) -> Self {
        Self { heap: BinaryHeap::new(), limit, budget }
    }

    pub(super) fn push(&mut self, rank: R, hit: Hit) -> Result<()> {
        let bytes = hit.held_bytes();
        let ranked = (rank, hit);
        if self.heap.len() == self.limit {
            if self.heap.peek().is_none_or(|last| ranked >= *last) {
                return self.budget.step(bytes);
            }
            self.pop_last();
        }

        hold(self.budget, bytes)?;
        self.heap.push(ranked);
        Ok(())
    }

    /// Removes the last hit, and releases its memory.
    pub(super) fn pop_last(&mut self) -> Option<Hit> {
        let (_, hit) = self.heap.pop()?;
        self.budget.set_reserved(self.budget.reserved().saturating_sub(hit.held_bytes()));
        Some(hit)
    }

    /// The hits in order, without the first `offset`. Unlike a library's sort, this can time out.
    pub(super) fn into_sorted(mut self, offset: usize) -> Result<Vec<Hit>> {
        let mut hits = Vec::new();
        while self.heap.len() > offset
            && let Some((_, hit)) = self.heap.pop()
        {
            self.budget.step(hit.held_bytes())?;
            hits.push(hit);
        }
        hits.reverse();
        Ok(hits)
    }
}
