//! The result of a search, and the list of indexes.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::value::RawValue;
use utoipa::ToSchema;

/// The path of searches.
pub const PATH_SEARCH: &str = "/search";
/// The path of the list of search indexes.
pub const PATH_INDEXES: &str = "/indexes";
/// The number of hits without a `limit`, as for `FT.SEARCH`.
pub const SEARCH_LIMIT_DEFAULT: u32 = 10;

/// Body of `GET /search`.
#[derive(Debug, Serialize, ToSchema)]
pub struct SearchBody {
    /// The number of keys that match, regardless of `offset` and `limit`.
    pub total: usize,
    /// The requested ones, in order.
    pub hits: Vec<HitBody>,
}

/// A key that matches a query.
#[derive(Debug, Serialize, ToSchema)]
pub struct HitBody {
    /// The key, as `/kv` takes it.
    pub key: String,
    /// The relevance for the text in the query.
    pub score: f64,
    /// The whole JSON document; absent for a hash, and with `field` or `keys_only`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = serde_json::Value, required = false)]
    pub value: Option<Box<RawValue>>,
    /// The distances of vectors and the fields of a hash, or the requested fields.
    pub fields: BTreeMap<String, String>,
}

/// Body of `GET /indexes`.
#[derive(Debug, Serialize, ToSchema)]
pub struct IndexesBody {
    /// The indexes that the user may read, sorted by name.
    pub indexes: Vec<ListedIndex>,
}

/// A search index, with either `info` or `error`.
#[derive(Debug, Serialize, ToSchema)]
pub struct ListedIndex {
    /// The name, as `/search` takes it.
    pub name: String,
    /// The definition and the state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub info: Option<IndexInfo>,
    /// Why `FT.INFO` fails, for example because the index is disabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The definition of an index, and its state over all shards.
#[derive(Debug, Serialize, ToSchema)]
pub struct IndexInfo {
    /// The type of the keys: `HASH` or `JSON`.
    pub on: String,
    /// The prefixes of the keys. An empty one covers the whole database.
    pub prefixes: Vec<String>,
    /// The condition that a key must also meet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// The schema.
    pub fields: Vec<IndexField>,
    /// The number of indexed keys.
    pub documents: u64,
    /// The memory at one replica of each shard, in bytes.
    pub memory: u64,
    /// The progress of indexing, from 0 to 1.
    pub progress: f64,
    /// The number of keys that are not indexed because of an invalid value.
    pub failures: u64,
    /// One of those keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<IndexFailure>,
}

/// A field of a schema.
#[derive(Debug, Serialize, ToSchema)]
pub struct IndexField {
    /// The name in queries.
    pub name: String,
    /// The field of the hash, or the JSON path.
    pub identifier: String,
    /// `TEXT`, `TAG`, `NUMERIC`, `GEO` or `VECTOR`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The options with a value, such as `weight` or `dim`, in lowercase.
    pub options: BTreeMap<String, String>,
    /// The options without a value, such as `SORTABLE`.
    pub flags: Vec<String>,
}

/// A key that could not be indexed.
#[derive(Debug, Serialize, ToSchema)]
pub struct IndexFailure {
    /// The key, as `/kv` takes it.
    pub key: String,
    /// What is wrong with its value.
    pub error: String,
}
