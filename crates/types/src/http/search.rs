//! The result of a search.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::value::RawValue;
use utoipa::ToSchema;

/// The path of searches.
pub const PATH_SEARCH: &str = "/search";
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
