//! Finds out whether a date means another restore point than it seems to.
//!
//! Restore points are in the groups' time. Suppose that the wall clock jumps from 12:00 to 20:00,
//! and is corrected a second later. The group's time stays 8 h ahead. So the date 12:10 is the
//! point 20:10, whereas the point 12:10 has the state of 12:00.
//!
//! Only entries record the offset, and there are too many to read. But a long step leaves a gap
//! between two segments, so it is enough to sample each *run* of segments without a gap.

use anyhow::bail;
use sagedb_base::limits::CLOCK_OFFSET_MS_MAX;
use sagedb_protocol::log::Entry;
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::GroupId;
use sagedb_types::units::show_duration;

use crate::archive::catalog::Catalog;
use crate::archive::names::{ObjectName, SegmentName};
use crate::archive::restore::{newest, show_time};
use crate::archive::retention::GAP_MS_MAX;
use crate::archive::segment;
use crate::offline::history::BadObject;

/// The suffix of an `--at` that is in the groups' time.
pub(crate) const SHARD_TIME: &str = "@shard";
/// The most segments that one sample reads.
const SAMPLE_SEGMENTS_MAX: usize = 4;

/// Checks that a date is the restore point of the same name. `now` is this machine's clock.
///
/// # Errors
/// If it is not. The error offers both points, because only the user knows whether the leader's
/// clock was right, and whether the time was copied from a list of restore points.
pub(crate) async fn check(
    catalog: &Catalog,
    date: TimestampMs,
    now: TimestampMs,
) -> anyhow::Result<()> {
    // A time in the future can only be a restore point.
    if date > now + GAP_MS_MAX {
        return Ok(());
    }

    let newest = newest(catalog, false);
    let mut points = Vec::new();
    for group in catalog.groups_at(newest) {
        points.push(point_at(catalog, group, date, now).await?);
    }
    if points.iter().all(|point| point.abs_diff(date) <= CLOCK_OFFSET_MS_MAX) {
        return Ok(());
    }

    // With the earliest point, no group has a write from after the date.
    points.sort_unstable();
    let point = show_time(points[0].min(newest));
    let spread_ms = points[points.len() - 1] - points[0];
    if spread_ms > CLOCK_OFFSET_MS_MAX {
        let spread = show_duration(spread_ms);
        tracing::warn!(
            "the shards' times differed, so some are up to {spread} older at that point"
        );
    }
    bail!(
        "the shards' time differed from the clock at that date, whose nearest point is \
         --at {point}{SHARD_TIME} (if you have copied a point from sage, append {SHARD_TIME} to it)"
    )
}

/// A group's time when the wall clock last showed a date.
async fn point_at(
    catalog: &Catalog,
    group: GroupId,
    date: TimestampMs,
    now: TimestampMs,
) -> anyhow::Result<TimestampMs> {
    let segments: Vec<_> = catalog.segments().filter(|name| name.timeline.group == group).collect();
    for run in segments.chunk_by(|one, next| one.until.abs_diff(next.until) <= GAP_MS_MAX).rev() {
        let end = run[run.len() - 1].until;
        let Some(offset_ms) = offset_at(catalog, run, end).await? else { continue };
        let mut point = date.saturating_add_signed(offset_ms);

        // A run that ends in the future is ahead, even if no entry shows the corrected clock yet.
        if end > now {
            point = point.max(date + (end - now));
        }

        // Without an entry before the point, the run began after the date.
        let Some(offset_ms) = offset_at(catalog, run, point).await? else { continue };

        // The offset at the point is more exact, unless the clock was wrong at that time. It was
        // wrong if it has been set back since, or if that offset leads out of the run.
        let exact = date.saturating_add_signed(offset_ms);
        let was_set_back = point > exact.max(date) + GAP_MS_MAX;
        let is_in_run = exact + GAP_MS_MAX >= run[0].until;
        return Ok(if is_in_run && !was_set_back { exact } else { point });
    }
    Ok(date)
}

/// The group's time minus the wall clock, at the last command of a run up to a point.
async fn offset_at(
    catalog: &Catalog,
    run: &[SegmentName],
    point: TimestampMs,
) -> anyhow::Result<Option<i64>> {
    // The first segment may also have entries from before the gap.
    let times = run[0].until.saturating_sub(GAP_MS_MAX)..=point;
    let last = run.iter().position(|name| name.until > point).unwrap_or(run.len() - 1);
    let with_entries = run[..=last].iter().rev().filter(|name| name.first < name.next);

    for name in with_entries.take(SAMPLE_SEGMENTS_MAX) {
        let object = ObjectName::Log(*name);
        let content = catalog.archive.get(object).await;
        let chunk =
            match content.and_then(|bytes| segment::decode(object.to_string(), *name, &bytes)) {
                // The restore reports a corrupt object if it needs that object.
                Err(error) if error.is::<BadObject>() => continue,
                chunk => chunk?,
            };

        let mut commands = chunk.entries.iter().flat_map(Entry::commands);
        if let Some(command) = commands.rfind(|command| times.contains(&command.group_ms())) {
            return Ok(Some(command.offset_ms));
        }
    }
    Ok(None)
}
