//! `FT.SEARCH`: each shard sends its first `offset + count` hits, and the coordinator merges them.
//!
//! With `KNN`, the coordinator first keeps the nearest `k` of all shards, and then sorts those. So
//! a shard sends all of its neighbors, unless they are sorted by their distance anyway.

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::names;
use keyspace::tree::PREFETCHED_MAX;
use serde::{Deserialize, Serialize};

use super::hits::{Hit, Hits, Order, Shown, TopHits};
use super::row::Row;
use super::selection::{Options, Selection};
use crate::aggregate::{KEY_PROPERTY, SortValue, Value};
use crate::arguments::{bad_arguments, next, next_count, next_list, property, shown};
use crate::content::{Identifier, copy};
use crate::document::Form;
use crate::document::Words;
use crate::index::Document;
use crate::query::{Node, Query};
use crate::schema::{Field, Schema};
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
        let mut returned = match return_list {
            Some(list) => parse_returned(list, query, schema)?,
            None => query.distances().map(distance).collect(),
        };

        // Redis lists values as it computes them: distances, the field of `SORTBY`, and the rest.
        returned.sort_by_key(|(name, source)| match (source, &sort_by) {
            (Source::Distance(_), _) => 0,
            (_, Some(Source::Field(field))) if *name == field.name => 1,
            _ => 2,
        });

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
            if self.end == 0 || (self.sort.is_none() && top.outscores(score)) {
                return Ok(());
            }
            self.offer(view, document, score, &mut top)
        };

        if self.visit_first(view, &mut add)? {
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

    /// If all documents match, and the index has them in the order of the result, visits only the
    /// first ones. Returns whether it could.
    fn visit_first(
        &self,
        view: &View<'_>,
        visit: &mut dyn FnMut(Document<'_>, f64) -> Result<()>,
    ) -> Result<bool> {
        let Selection { query, keys, scorer, .. } = &self.selection;
        if !matches!(query.root, Node::All) || query.nearest.is_some() || keys.is_some() {
            return Ok(false);
        }

        let scoring = scorer.map(|scorer| view.scoring(scorer));
        let visit = &mut |document: Document<'_>| {
            let score = scoring.map(|scoring| scoring.finish(scoring.tag(), || document.header()));
            visit(document, score.unwrap_or(0.0))
        };

        let schema = &view.index.definition().schema;
        let scores_tie = schema.score_field.is_none() && self.selection.words() == Words::Skipped;
        match &self.sort {
            _ if self.end == 0 => {}
            None if scores_tie => view.visit_first(&[], self.end, visit)?,
            Some(Sort { by: Source::Field(field), is_descending }) if field.has_numbers() => {
                view.visit_first_by(field, *is_descending, self.end, visit)?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Makes a match a hit without fields, if it is among the first so far.
    #[inline(never)]
    fn offer(
        &self,
        view: &View<'_>,
        document: Document<'_>,
        score: f64,
        top: &mut TopHits<'_, ()>,
    ) -> Result<()> {
        let query = &self.selection.query;
        let mut distance = None;
        if let Some(knn) = query.knn() {
            distance = knn.distance(document, view.budget)?.map(Value::Number);
        }

        let mut sorted_by = None;
        if let Some(sort) = &self.sort {
            let reserved = view.budget.reserved();
            sorted_by = Some(sort.value(&Row::new(view, document), query)?);
            view.budget.set_reserved(reserved);
        }

        let order = Order { sorted_by: sorted_by.as_ref(), score, distance: distance.as_ref() };
        if top.admits(&order, document) {
            let key = document.key().clone();
            top.push((), Hit { key, score, fields: Vec::new(), sorted_by, distance })?;
        }
        Ok(())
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
                Source::Field(field) => {
                    row.get(&field.identifier)?.map(|text| field.returned(text))
                }
                Source::Other(identifier) if identifier.text == KEY_PROPERTY => {
                    Some(copy(&names::name(row.document.key()).1, budget)?)
                }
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
            fields.extend(self.load_all(row)?.into_iter().filter(|(name, _)| !is_taken(name)));
        }
        Ok(fields)
    }

    /// The whole document. As in Redis, the field of `SORTBY` comes first, even if the document has
    /// its value under another name.
    fn load_all(&self, row: &Row<'_>) -> Result<Vec<(Bytes, Bytes)>> {
        let mut fields = row.all()?;
        let Some(Sort { by: Source::Field(field), .. }) = &self.sort else { return Ok(fields) };

        let budget = row.view.budget;
        if let Some(index) = fields.iter().position(|(name, _)| *name == field.name) {
            fields[..=index].rotate_right(1);
        } else if let Some(value) = row.value(field, Form::Normalized)? {
            let name = copy(field.name.as_bytes(), budget)?;
            fields.insert(0, (name, copy(&value.to_text(), budget)?));
        }
        Ok(fields)
    }
}

impl Sort {
    fn value(&self, row: &Row<'_>, query: &Query) -> Result<SortValue> {
        let value = match &self.by {
            Source::Distance(clause) => row.distance(query, *clause)?,
            Source::Other(identifier) => row.get(identifier)?.map(Value::Text),
            Source::Field(field) => row.value(field, Form::Normalized)?,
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

    // Valkey ignores the `AS` of a distance, so Haystack renames one and then reads its old name.
    for (name, clause) in query.distances() {
        let mut sources = returned.iter().map(|(_, source)| source);
        let is_wanted =
            sources.any(|source| matches!(source, Source::Distance(of) if *of == clause));
        if is_wanted && !returned.iter().any(|(taken, _)| taken == name) {
            returned.push((name.to_owned().into(), Source::Distance(clause)));
        }
    }
    Ok(returned)
}
