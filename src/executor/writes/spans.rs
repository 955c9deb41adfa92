//! One step of the deletion of a span, as `DELETE /keys` requests it.

use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::names;
use keyspace::{KeptPop, Keyspace};
use sagedb_base::knobs;
use sagedb_base::limits::WRITE_BYTES_MAX;
use sagedb_protocol::moves::Ranges;
use sagedb_protocol::output::SpanProgress;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::ring::ranges::contains;

use crate::store::state::State;

/// Deletes the first keys of a span, up to the first locked one. With `ranges`, it passes over the
/// keys outside of those. The map of the `tip` must have all items.
pub(super) fn delete_span(
    tip: &State,
    db: &mut Keyspace<'_>,
    span: &Span,
    limit: u32,
    ranges: Option<&Ranges>,
) -> Result<SpanProgress, Abort> {
    let is_meant = |key: &Key| ranges.is_none_or(|ranges| contains(&ranges.0, tip.token(key)));
    if !unstage_some(tip, db, span, is_meant)? {
        return Ok(SpanProgress { keys: 0, more: true, next: Some(span.from.clone()) });
    }

    // Stop before the first locked key, even if it is absent: its transaction may create it.
    let mut locked = tip.open_txns.first_locked(span).cloned();
    let mut keys = tip.range(span).peekable();
    let limit = (limit as usize).min(knobs::SPAN_DELETES_MAX.get());
    if locked.is_none() {
        db.reserve(limit.min(tip.map.ranks(span).len()));
    }

    let mut visited = 0;
    let mut deleted = 0;
    let mut last = None;
    while visited < limit
        && db.writes().bytes() < WRITE_BYTES_MAX / 2
        && let Some(stored) =
            keys.next_if(|stored| locked.as_ref().is_none_or(|locked| stored.key < *locked))
    {
        // Expired values are removed, too, but not counted. Others need no second lookup.
        let existed = if !is_meant(&stored.key) {
            Ok(false)
        } else if stored.first_expiry().is_some_and(|at| db.has_passed(at)) {
            db.delete(&stored.key, None)
        } else {
            db.delete_found(stored.key.clone(), stored.header.version).map(|()| true)
        };
        match existed {
            Ok(existed) => {
                visited += 1;
                deleted += u32::from(existed);
                last = Some(stored.key);
            }
            Err(CommandError::Aborted(Abort::Locked(key))) => locked = Some(key),
            Err(error) => drop(error.into_reply()?),
        }
    }

    let more = locked.is_some() || keys.next().is_some();
    let rest = match (last, locked) {
        (Some(last), _) => span.clone().behind(&last, false),
        // The request waits for a lock only if it has made no progress.
        (None, Some(key)) => return Err(Abort::Locked(key)),
        (None, None) => span.clone(),
    };
    Ok(SpanProgress { keys: deleted, more, next: more.then_some(rest.from) })
}

/// Deletes hidden keys: the pages of unfinished restores in a span, and the kept pops of its lists.
/// Returns whether none is left.
fn unstage_some(
    tip: &State,
    db: &mut Keyspace<'_>,
    span: &Span,
    is_meant: impl Fn(&Key) -> bool,
) -> Result<bool, Abort> {
    let pages =
        tip.staging_keys(span).filter(|key| !names::is_kept(key) && tip.check_owned(key).is_ok());
    let is_of_span = |kept: &Key| {
        let item = tip.map.get(kept);
        item.as_ref().and_then(KeptPop::of).is_some_and(|pop| span.holds(&pop.key))
    };

    let mut staged = pages.chain(tip.kept_pops().filter(is_of_span)).filter(is_meant);
    for staging in staged.by_ref().take(knobs::SPAN_DELETES_MAX.get()) {
        db.unstage(&staging)?;
    }
    Ok(staged.next().is_none())
}
