//! Selects the search indexes that belong to a backup or restore of some keys.
//!
//! An index belongs to a span that contains all its prefixes. For example, `--prefix user:` selects
//! an index on `user:eu:`, but not one on both `user:` and `order:`. So a user who may read the
//! span may also read each selected index.

use anyhow::anyhow;
use keyspace::redis::error::Result;
use sagedb_search::Catalog;
use sagedb_types::kv::scan::Span;

/// The part of an encoded catalog that belongs to `span`; empty if no index does.
pub fn catalog_within(catalog: &str, span: &Span) -> anyhow::Result<String> {
    select(catalog, span).map_err(|error| anyhow!("the search indexes: {}", error.into_text()))
}

fn select(encoded: &str, span: &Span) -> Result<String> {
    let is_inside = |prefix: &Span| prefix.clone().within(span.clone()) == *prefix;
    let mut selected = Catalog::decode(encoded)?;
    selected.retain(&|index| index.spans().iter().all(is_inside));
    if selected.is_empty() {
        return Ok(String::new());
    }

    // Gaps between the ids would reveal the number of other indexes.
    let mut renumbered = Catalog::default();
    renumbered.merge(&selected)?;
    Ok(renumbered.encode())
}
