//! `FT.INFO`: the definition of an index, and the sums of its figures over all shards.
//!
//! The reply has all entries of Redis Stack 7.4, in the same order, because node-redis 4 and
//! go-redis read some by position. Figures that we don't measure are 0.

use std::sync::Arc;

use keyspace::key::Key;
use keyspace::redis::error::Result;
use keyspace::redis::names;
use keyspace::redis::reply::{Protocol, Reply};
use serde::{Deserialize, Serialize};

use crate::replies::{map, status};
use crate::schema::{Definition, Field};
use crate::vectors::Vectors;
use crate::view::View;

const UNMEASURED_INTEGER: Reply = Reply::Integer(0);
const UNMEASURED_DOUBLE: Reply = Reply::Double(0.0);

const GC_STATS: &[&str] = &[
    "bytes_collected",
    "total_ms_run",
    "total_cycles",
    "average_cycle_time_ms",
    "last_run_time_ms",
    "gc_numeric_trees_missed",
    "gc_blocks_denied",
];
const CURSOR_STATS: &[&str] = &["global_idle", "global_total", "index_capacity", "index_total"];
const DIALECT_STATS: &[&str] = &["dialect_1", "dialect_2", "dialect_3", "dialect_4"];

/// The result of `FT.INFO`.
#[derive(Debug)]
pub struct Info {
    definition: Arc<Definition>,
    shards: Vec<Figures>,
}

/// The result of a shard.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Figures {
    documents: usize,
    postings: usize,
    key_bytes: usize,
    record_bytes: usize,
    posting_bytes: usize,
    vector_bytes: usize,
    /// The keys and vectors that wait for the indexer or for a graph.
    backlog: usize,
    /// Those that don't.
    done: usize,
    failures: usize,
    /// One invalid key, and the reason.
    failure: Option<(Key, String)>,
}

impl Figures {
    pub(super) fn of(view: &View<'_>) -> Result<Self> {
        let index = view.index;
        let stats = index.stats();
        let (failures, failure) = view.failures()?;
        let mut figures = Self {
            documents: view.count()?,
            postings: stats.postings,
            key_bytes: index.key_bytes(),
            record_bytes: index.record_bytes(),
            posting_bytes: index.postings.memory(),
            vector_bytes: 0,
            backlog: view.state.backlog(),
            done: stats.documents,
            failures,
            failure,
        };

        for field in index.vectors.iter().map(Vectors::stats) {
            figures.vector_bytes += field.heap_bytes + field.graph.native_bytes;
            figures.backlog += field.graph.backlog;
            figures.done += field.vectors - field.graph.backlog;
        }
        Ok(figures)
    }
}

impl Info {
    pub(super) fn merge(
        definition: &Arc<Definition>,
        shards: impl Iterator<Item = Result<Figures>>,
    ) -> Result<Self> {
        Ok(Self { definition: Arc::clone(definition), shards: shards.collect::<Result<_>>()? })
    }

    pub(super) fn into_reply(self, protocol: Protocol) -> Reply {
        let schema = &self.definition.schema;
        let mut entries = self.definition.describe(protocol);
        entries.extend(self.sizes());
        entries.extend(self.activity());
        if let Some(words) = &schema.stop_words {
            entries.push(("stopwords_list", Reply::Array(words.iter().map(Reply::bulk).collect())));
        }

        let failure = self.shards.iter().filter_map(|shard| shard.failure.as_ref()).max();
        entries.extend([
            ("dialect_stats", unmeasured(DIALECT_STATS, &UNMEASURED_INTEGER)),
            ("Index Errors", index_errors(self.sum(|shard| shard.failures), failure)),
            ("field statistics", Reply::Array(schema.fields.iter().map(field_stats).collect())),
        ]);
        map(entries)
    }

    /// The entries about the content of the index and its memory.
    fn sizes(&self) -> Vec<(&'static str, Reply)> {
        let documents = self.sum(|shard| shard.documents);
        let postings = self.sum(|shard| shard.postings);
        let posting_bytes = self.sum(|shard| shard.posting_bytes);
        let vector_bytes = self.sum(|shard| shard.vector_bytes);
        let record_bytes = self.sum(|shard| shard.record_bytes);
        let key_bytes = self.sum(|shard| shard.key_bytes);
        let all_bytes = [posting_bytes, vector_bytes, record_bytes, key_bytes];
        let total_bytes = all_bytes.into_iter().fold(0, usize::saturating_add);

        let mebibytes = |bytes| Reply::Double(ratio(bytes, 1 << 20));
        vec![
            ("num_docs", Reply::count(documents)),
            // Shards number their documents separately. In Redis, this is at least `num_docs`.
            ("max_doc_id", Reply::count(documents)),
            ("num_terms", UNMEASURED_INTEGER),
            ("num_records", Reply::count(postings)),
            ("inverted_sz_mb", mebibytes(posting_bytes)),
            ("vector_index_sz_mb", mebibytes(vector_bytes)),
            ("total_inverted_index_blocks", UNMEASURED_INTEGER),
            ("offset_vectors_sz_mb", UNMEASURED_DOUBLE),
            ("doc_table_size_mb", mebibytes(record_bytes)),
            ("sortable_values_size_mb", UNMEASURED_DOUBLE),
            ("key_table_size_mb", mebibytes(key_bytes)),
            ("tag_overhead_sz_mb", UNMEASURED_DOUBLE),
            ("text_overhead_sz_mb", UNMEASURED_DOUBLE),
            ("total_index_memory_sz_mb", mebibytes(total_bytes)),
            ("geoshapes_sz_mb", UNMEASURED_DOUBLE),
            ("records_per_doc_avg", Reply::Double(ratio(postings, documents))),
            ("bytes_per_record_avg", Reply::Double(ratio(posting_bytes, postings))),
            ("offsets_per_term_avg", UNMEASURED_DOUBLE),
            ("offset_bits_per_record_avg", UNMEASURED_DOUBLE),
        ]
    }

    /// The entries about indexing, and about the use of the index.
    fn activity(&self) -> Vec<(&'static str, Reply)> {
        let backlog = self.sum(|shard| shard.backlog);
        let work = self.sum(|shard| shard.done).saturating_add(backlog);
        vec![
            ("hash_indexing_failures", Reply::count(self.sum(|shard| shard.failures))),
            ("total_indexing_time", UNMEASURED_DOUBLE),
            ("indexing", Reply::Integer((backlog > 0).into())),
            ("percent_indexed", Reply::Double(1.0 - ratio(backlog, work))),
            ("number_of_uses", UNMEASURED_INTEGER),
            ("cleaning", UNMEASURED_INTEGER),
            ("gc_stats", unmeasured(GC_STATS, &UNMEASURED_DOUBLE)),
            ("cursor_stats", unmeasured(CURSOR_STATS, &UNMEASURED_INTEGER)),
        ]
    }

    fn sum(&self, figure: fn(&Figures) -> usize) -> usize {
        self.shards.iter().map(figure).fold(0, usize::saturating_add)
    }
}

/// The number of invalid keys, and one of them with its reason.
fn index_errors(failures: usize, failure: Option<&(Key, String)>) -> Reply {
    let (key, why) = match failure {
        Some((key, why)) => (Reply::Bulk(names::name(key).1), Reply::bulk(why)),
        None => (Reply::bulk("N/A"), status("N/A")),
    };
    map(vec![
        ("indexing failures", Reply::count(failures)),
        ("last indexing error", why),
        ("last indexing error key", key),
    ])
}

/// An element of `field statistics`. Errors are counted only for the whole index.
fn field_stats(field: &Field) -> Reply {
    map(vec![
        ("identifier", Reply::Bulk(field.identifier.text.clone())),
        ("attribute", Reply::bulk(&field.name)),
        ("Index Errors", index_errors(0, None)),
    ])
}

fn unmeasured(names: &[&'static str], zero: &Reply) -> Reply {
    map(names.iter().map(|name| (*name, zero.clone())).collect())
}

/// The quotient, or 0 if the divisor is 0.
#[expect(clippy::cast_precision_loss, reason = "these figures are approximate")]
fn ratio(dividend: usize, divisor: usize) -> f64 {
    if divisor == 0 { 0.0 } else { dividend as f64 / divisor as f64 }
}
