//! `FT.SEARCH`: each shard sends its first `offset + count` hits, and the coordinator merges them.
//!
//! With `KNN`, the coordinator first keeps the nearest `k` of all shards, and then sorts those. So
//! a shard sends all of its neighbors, unless they are sorted by their distance anyway.

use bytes::Bytes;
use keyspace::encoding::escaped;
use keyspace::redis::args::Args;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use keyspace::tree::PREFETCHED_MAX;
use serde::{Deserialize, Serialize};

use super::hits::{Hit, Hits, Shown, TopHits};
use super::row::Row;
use super::selection::{Options, Selection};
use crate::aggregate::{SortValue, Value};
use crate::arguments::{bad_arguments, next, next_count, next_list, property, shown};
use crate::content::{Identifier, copy};
use crate::document::{Document, Words};
use crate::query::{Node, Query};
use crate::schema::{Field, Schema};
use crate::text::lowercase;
use crate::view::View;

const COUNT_DEFAULT: usize = 10;
/// The most arguments of `RETURN`.
const RETURNED_MAX: usize = 1024;
/// The most bytes of their paths and names.
const RETURN_BYTES_MAX: usize = 256 * 1024;

pub(super) struct Search {
    pub selection: Selection,
    sort: Option<Sort>,
    offset: usize,
    /// The rank after the last hit.
    end: usize,
    /// The names and sources of the values of each hit.
    returned: Vec<(Bytes, Source)>,
    /// Whether the whole document follows these.
    returns_all: bool,
    shown: Shown,
}

struct Sort {
    by: Source,
    is_descending: bool,
}

enum Source {
    /// An index in [`Query::vectors`].
    Distance(usize),
    Field(Box<Field>),
    /// A field or a path that is not in the schema.
    Other(Identifier),
}

/// The result of a shard.
#[derive(Serialize, Deserialize)]
pub(super) struct ShardHits {
    total: usize,
    hits: Vec<Hit>,
}

impl Search {
    pub(super) fn parse(args: &mut Args<'_>, schema: &Schema) -> Result<Self> {
        let mut options = Options::new(args)?;
        let mut shown = Shown { content: true, ..Shown::default() };
        let mut offset = 0;
        let mut count = COUNT_DEFAULT;
        let mut sort_by = None;
        let mut is_descending = false;
        let mut return_list = None;

        while !args.is_empty() {
            if args.option("NOCONTENT") {
                shown.content = false;
            } else if args.option("WITHSCORES") {
                shown.scores = true;
            } else if args.option("WITHPAYLOADS") {
                shown.payloads = true;
            } else if args.option("WITHSORTKEYS") {
                shown.sort_keys = true;
            } else if args.option("RETURN") {
                return_list = Some(next_list("RETURN", args)?);
            } else if args.option("LIMIT") {
                offset = next_count("LIMIT", args)?;
                count = next_count("LIMIT", args)?;
            } else if args.option("SORTBY") {
                if sort_by.replace(property(next("SORTBY", args)?)).is_some() {
                    return Err(CommandError::error("Multiple SORTBY steps are not allowed"));
                }
                is_descending = !args.option("ASC") && args.option("DESC");
            } else if args.option("FILTER") {
                options.query.filters.push(args.take(3)?);
            } else if args.option("GEOFILTER") {
                options.query.filters.push(args.take(5)?);
            } else {
                options.parse_next(args)?;
            }
        }

        shown.content &= return_list.is_none_or(|list| !list.is_empty());
        options.needs_scores = count > 0 && (shown.scores || sort_by.is_none());
        let selection = options.finish(schema)?;
        let query = &selection.query;

        let sort_by = sort_by.map(|name| Source::sortable(&name, query, schema)).transpose()?;
        let distance =
            |(name, clause): (&str, usize)| (name.to_owned().into(), Source::Distance(clause));
        let returned = match return_list {
            Some(list) => parse_returned(list, query, schema)?,
            None => query.distances().map(distance).collect(),
        };

        Ok(Self {
            selection,
            sort: sort_by.map(|by| Sort { by, is_descending }),
            offset,
            end: if count == 0 { 0 } else { offset.saturating_add(count) },
            returned,
            returns_all: return_list.is_none(),
            shown,
        })
    }

    pub(super) fn run(&self, view: &View<'_>) -> Result<ShardHits> {
        let mut top = TopHits::new(self.shard_limit(view), view.budget);
        let mut total = 0;
        let mut add = |document: Document<'_>, score| {
            total += 1;
            if self.end == 0 {
                Ok(())
            } else {
                top.push((), self.rank(&Row::new(view, document), score)?)
            }
        };

        if self.lists_all_by_key(&view.index.definition().schema) {
            let evaluator = self.selection.evaluator(view);
            view.visit_first(&[], self.end, &mut |document| {
                add(document, evaluator.score(document)?.unwrap_or(0.0))
            })?;
            total = view.count()?;
        } else {
            self.selection.visit(view, &mut add)?;
        }

        let mut hits = top.into_sorted(0)?;
        if self.shown.content {
            let skipped = if view.state.is_only_shard() { self.offset } else { 0 };
            for chunk in hits.get_mut(skipped..).unwrap_or_default().chunks_mut(PREFETCHED_MAX) {
                self.load_hits(view, chunk)?;
            }
        }
        Ok(ShardHits { total, hits })
    }

    pub(super) fn merge(
        &self,
        shards: impl Iterator<Item = Result<ShardHits>>,
        budget: &Budget,
    ) -> Result<Hits> {
        let neighbors_max = self.selection.query.nearest.unwrap_or(usize::MAX);
        let mut nearest = TopHits::new(neighbors_max, budget);
        let mut top = TopHits::new(self.end, budget);
        let mut total = 0_usize;
        for shard in shards {
            let shard = shard?;
            total = total.saturating_add(shard.total);
            for hit in shard.hits {
                match &hit.distance {
                    Some(distance) => nearest.push((distance.clone(), hit.key.clone()), hit)?,
                    None => top.push((), hit)?,
                }
            }
        }

        while let Some(hit) = nearest.pop_last() {
            top.push((), hit)?;
        }
        Ok(Hits {
            total: total.min(neighbors_max),
            hits: top.into_sorted(self.offset)?,
            shown: self.shown,
        })
    }

    /// How many of its hits a shard must send.
    fn shard_limit(&self, view: &View<'_>) -> usize {
        let query = &self.selection.query;
        let is_by_distance = matches!(
            self.sort,
            Some(Sort { by: Source::Distance(clause), is_descending: false })
                if clause + 1 == query.vectors.len()
        );
        match query.nearest {
            Some(neighbors) if !is_by_distance && !view.state.is_only_shard() => neighbors,
            _ => self.end,
        }
    }

    /// Whether all documents match and tie, so that only the first keys need a visit.
    fn lists_all_by_key(&self, schema: &Schema) -> bool {
        let Selection { query, keys, .. } = &self.selection;
        let matches_all =
            matches!(query.root, Node::All) && query.nearest.is_none() && keys.is_none();
        let scores_tie = schema.score_field.is_none() && self.selection.words() == Words::Skipped;
        matches_all && (self.end == 0 || self.sort.is_none() && scores_tie)
    }

    /// A hit without its fields.
    fn rank(&self, row: &Row<'_>, score: f64) -> Result<Hit> {
        let query = &self.selection.query;
        let budget = row.view.budget;
        let distance = query.knn().map_or(Ok(None), |knn| knn.distance(row.document, budget))?;

        let reserved = budget.reserved();
        let sorted_by = self.sort.as_ref().map(|sort| sort.value(row, query)).transpose()?;
        budget.set_reserved(reserved);

        let key = row.document.record.key();
        Ok(Hit { key, score, fields: Vec::new(), sorted_by, distance: distance.map(Value::Number) })
    }

    /// Loads the fields of a few hits, so that their cache misses overlap.
    fn load_hits(&self, view: &View<'_>, hits: &mut [Hit]) -> Result<()> {
        let keys: Vec<&[u8]> = hits.iter().map(|hit| hit.key.as_bytes()).collect();
        view.index.prefetch(&keys);
        view.state.prefetch(&keys);

        for hit in hits {
            let document = view.document_of(&hit.key).expect("the view has found the key");
            hit.fields = self.load(&Row::new(view, document))?;
        }
        Ok(())
    }

    fn load(&self, row: &Row<'_>) -> Result<Vec<(Bytes, Bytes)>> {
        let budget = row.view.budget;
        let mut fields = Vec::new();
        for (name, source) in &self.returned {
            budget.step(name.len())?;
            let value = match source {
                Source::Distance(clause) => {
                    let distance = row.distance(&self.selection.query, *clause)?;
                    distance.map(|distance| copy(&distance.to_text(), budget)).transpose()?
                }
                Source::Field(field) => row.get(&field.identifier)?,
                Source::Other(identifier) => row.get(identifier)?,
            };
            if let Some(value) = value {
                budget.reserve(name.len())?;
                fields.push((name.clone(), value));
            }
        }

        // A stored field must not pass for a distance.
        if self.returns_all {
            let is_taken = |name: &Bytes| self.returned.iter().any(|(taken, _)| taken == name);
            fields.extend(row.all()?.into_iter().filter(|(name, _)| !is_taken(name)));
        }
        Ok(fields)
    }
}

impl Sort {
    fn value(&self, row: &Row<'_>, query: &Query) -> Result<SortValue> {
        let value = match &self.by {
            Source::Distance(clause) => row.distance(query, *clause)?,
            Source::Other(identifier) => row.get(identifier)?.map(Value::Text),
            Source::Field(field) => match row.value(field)? {
                Some(Value::Text(text)) if field.flags.sortable && !field.flags.unnormalized => {
                    Some(Value::Text(lowercase(&escaped::to_text(&text)).into()))
                }
                value => value,
            },
        };
        Ok(SortValue::new(value, self.is_descending))
    }
}

impl Source {
    fn new(name: &[u8], query: &Query, schema: &Schema) -> Result<Self> {
        if let Some((_, clause)) = query.distances().find(|(known, _)| known.as_bytes() == name) {
            return Ok(Self::Distance(clause));
        }
        match schema.field(name) {
            Some(field) => Ok(Self::Field(field.clone().into())),
            None => Identifier::requested(name, schema.on).map(Self::Other),
        }
    }

    fn sortable(name: &[u8], query: &Query, schema: &Schema) -> Result<Self> {
        match Self::new(name, query, schema)? {
            Self::Other(_) => Err(CommandError::error(format!(
                "Property `{}` not loaded nor in schema",
                shown(name)
            ))),
            source => Ok(source),
        }
    }
}

/// Parses the list of `RETURN`. Of several values with one name, the first counts.
fn parse_returned(
    mut list: &[Bytes],
    query: &Query,
    schema: &Schema,
) -> Result<Vec<(Bytes, Source)>> {
    if list.len() > RETURNED_MAX || list.iter().map(Bytes::len).sum::<usize>() > RETURN_BYTES_MAX {
        let why = format!("at most {RETURNED_MAX} arguments, with {} KiB", RETURN_BYTES_MAX >> 10);
        return Err(bad_arguments("RETURN", &why));
    }

    let mut returned = Vec::new();
    while let Some(source) = list.split_off_first() {
        let mut name = source;
        if list.first().is_some_and(|next| next.eq_ignore_ascii_case(b"AS")) {
            name = list.get(1).ok_or_else(|| bad_arguments("RETURN", "AS needs a name"))?;
            list = &list[2..];
        }
        if !returned.iter().any(|(taken, _)| taken == name) {
            returned.push((name.clone(), Source::new(source, query, schema)?));
        }
    }
    Ok(returned)
}
