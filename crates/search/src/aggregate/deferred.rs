//! Late materialization: a cursor over documents keeps their keys, and loads one page at a time.
//!
//! Both steps are ordinary aggregations, so the shards know nothing of cursors:
//!
//! ```text
//! the client's command   LOAD 2 @year @vector  SORTBY 1 @year MAX 50000
//! its listing            LOAD 2 @__key @year   SORTBY 1 @year MAX 50000
//! a page                 LOAD 2 @year @vector  SORTBY 1 @year MAX 50000  LIMIT 0 2  INKEYS 2 a b
//! ```
//!
//! A page repeats the query and the filters. So each row shows one version of a matching document.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::cursors::LISTED_KEY;
use super::pipeline::Pipeline;
use super::plan::{Field, KEY_PROPERTY, Plan, Sink};

/// The arguments before the first clause: the command, the index and the query.
const HEAD_ARGUMENTS: usize = 3;

/// The command that finds the same rows, but loads only their keys and what the other clauses use.
/// `None` unless the client wants a cursor, and its rows are documents with loaded fields.
pub(crate) fn listing_command(
    command: &[Bytes],
    pipeline: &Pipeline<'_>,
    plan: &Plan,
    attributes: &[&str],
) -> Option<Vec<Bytes>> {
    let is_key_hidden = || attributes.iter().any(|name| name.as_bytes() == KEY_PROPERTY);
    if pipeline.cursor.is_none() || pipeline.loads.is_empty() || is_key_hidden() {
        return None;
    }

    let mut used = BTreeSet::new();
    for stage in &plan.stages {
        let Sink::Sort(sort) = &stage.sink else { return None };
        used.extend(sort.keys.iter().map(|key| key.column));
        used.extend(stage.steps.iter().flat_map(|step| step.columns.iter().copied()));
    }

    let mut fields: Vec<Bytes> = vec![KEY_PROPERTY.into(), "AS".into(), LISTED_KEY.into()];
    for column in used {
        let path = match plan.loads.get(&column) {
            Some(Field::Key) => KEY_PROPERTY,
            Some(Field::Attribute(index)) => attributes[*index].as_bytes(),
            Some(Field::Path(path)) => path,
            Some(Field::Computed(_) | Field::Normalized(_)) | None => continue,
        };
        let name = plan.columns.names[column].clone();
        fields.extend([[b"@", path].concat().into(), "AS".into(), name]);
    }

    let mut listing = command.to_vec();
    for load in pipeline.loads.iter().rev() {
        listing.drain(load.clone());
    }
    let load = ["LOAD".into(), fields.len().to_string().into()].into_iter().chain(fields);
    listing.splice(HEAD_ARGUMENTS..HEAD_ARGUMENTS, load);
    Some(listing)
}
