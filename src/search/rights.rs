//! The rights on an index are those on all keys that it could cover. Filtering the rows of a result
//! instead would leak counts and scores.

use sagedb_search::Definition;
use sagedb_users::{Denial, Right};

use crate::backend::Searcher;

/// Checks that the user may call these commands, and has a right on each prefix of an index.
pub(super) fn check_index(
    searcher: Searcher<'_>,
    commands: &[&str],
    right: Right,
    definition: &Definition,
) -> Result<(), Denial> {
    let Some(user) = searcher.user else { return Ok(()) };
    definition.spans().iter().try_for_each(|span| user.check_span(commands, right, span))
}
