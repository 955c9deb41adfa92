//! `FT.INFO`: the definition of an index, and the sums of its figures over all shards.

use std::sync::Arc;

use keyspace::key::Key;
use keyspace::redis::error::Result;
use keyspace::redis::names;
use keyspace::redis::reply::{Protocol, Reply};
use serde::{Deserialize, Serialize};

use crate::replies::{map, status};
use crate::schema::Definition;
use crate::vectors::Vectors;
use crate::view::View;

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

    #[expect(clippy::cast_precision_loss, reason = "these figures are approximate")]
    pub(super) fn into_reply(self, protocol: Protocol) -> Reply {
        let sum = |figure: fn(&Figures) -> usize| {
            self.shards.iter().map(figure).fold(0, usize::saturating_add)
        };
        let mebibytes = |figure| sum(figure) as f64 / f64::from(1 << 20);
        let sizes = [
            ("inverted_sz_mb", mebibytes(|shard| shard.posting_bytes)),
            ("vector_index_sz_mb", mebibytes(|shard| shard.vector_bytes)),
            ("doc_table_size_mb", mebibytes(|shard| shard.record_bytes)),
            ("key_table_size_mb", mebibytes(|shard| shard.key_bytes)),
        ];
        let failures = Reply::count(sum(|shard| shard.failures));
        let backlog = sum(|shard| shard.backlog);
        let work = sum(|shard| shard.done).saturating_add(backlog).max(1);

        let mut entries = self.definition.describe(protocol);
        entries.push(("num_docs", Reply::count(sum(|shard| shard.documents))));
        entries.push(("num_records", Reply::count(sum(|shard| shard.postings))));
        entries.extend(sizes.map(|(name, size)| (name, Reply::Double(size))));
        entries.extend([
            ("total_index_memory_sz_mb", Reply::Double(sizes.iter().map(|(_, size)| size).sum())),
            ("hash_indexing_failures", failures.clone()),
            ("indexing", Reply::Integer((backlog > 0).into())),
            ("percent_indexed", Reply::Double(1.0 - backlog as f64 / work as f64)),
        ]);
        if let Some(words) = &self.definition.schema.stop_words {
            entries.push(("stopwords_list", Reply::Array(words.iter().map(Reply::bulk).collect())));
        }

        let (key, why) = match self.shards.iter().filter_map(|shard| shard.failure.as_ref()).max() {
            Some((key, why)) => (Reply::Bulk(names::name(key).1), Reply::bulk(why)),
            None => (status("N/A"), status("N/A")),
        };
        let errors = vec![
            ("indexing failures", failures),
            ("last indexing error", why),
            ("last indexing error key", key),
        ];
        entries.push(("Index Errors", map(errors)));
        map(entries)
    }
}
