//! Reads an archive: restores one point in time, or verifies all. These functions block, and need a
//! Tokio runtime on other threads.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor, Read};
use std::iter;

use anyhow::{anyhow, ensure};
use chrono::{DateTime, SecondsFormat};
use futures::{StreamExt, stream};
use keyspace::effect::Effect;
use sagedb_base::runtime;
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::Action;
use sagedb_protocol::cross_shard::TxnId;
use sagedb_protocol::log::Entry;
use sagedb_types::clock::TimestampMs;
use sagedb_types::codec;
use sagedb_types::ids::GroupId;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use crate::archive::catalog::{Catalog, Chain};
use crate::archive::names::{ObjectName, SegmentName, SnapshotName};
use crate::archive::segment;
use crate::offline::history::{BadObject, GroupHistory, LogChunk, Progress, replay};
use crate::offline::{RecoveredCluster, RecoveryOptions, SnapshotTooNew, recover};
use crate::store::outcomes::Outcomes;
use crate::store::snapshot::{read_header, read_state};
use crate::store::state::State;

/// The number of concurrent downloads.
const DOWNLOADS: usize = 16;
/// The archives of healthy groups end within this time of each other.
const LAG_MS_MAX: u64 = 10_000;
/// Healthy groups end a transaction within this time.
const TXN_MS_MAX: u64 = 60_000;

/// A time in RFC 3339.
pub(crate) fn show_time(time: TimestampMs) -> String {
    let date = time.try_into().ok().and_then(DateTime::from_timestamp_millis);
    date.map_or_else(|| time.to_string(), |date| date.to_rfc3339_opts(SecondsFormat::Millis, true))
}

/// Recovers the cluster as of `options.until`, by default its newest restore point, and returns
/// that time, too. Avoids bad objects if others can replace them.
///
/// # Errors
/// If that point can't be restored. The error says why, and names the nearest one that can.
pub(crate) fn restore(
    mut catalog: Catalog,
    options: RecoveryOptions<'_>,
) -> anyhow::Result<(RecoveredCluster, TimestampMs)> {
    catalog.archive.spool_downloads();
    let time = options.until.unwrap_or_else(|| newest(&catalog, options.allows_partial));
    if options.until.is_none() && !options.allows_partial {
        warn_of_lag(&catalog);
    }

    let mut reasons = catalog.missing();
    while catalog.is_restorable(time) || options.allows_partial {
        let histories = choose_histories(&catalog, time, options.allows_partial);
        if histories.is_empty() {
            break;
        }

        let error = match recover(&histories, RecoveryOptions { until: Some(time), ..options }) {
            Ok(mut recovered) => {
                for group in &mut recovered.groups {
                    let until = histories[&group.id].chain.until;
                    group.archived_until = (until < time).then_some(until);
                }
                return Ok((recovered, time));
            }
            Err(error) => error,
        };

        // Try again without the object that has failed. An older snapshot may replace it.
        let unusable = if let Some(bad) = error.downcast_ref::<BadObject>() {
            tracing::warn!("{bad}");
            reasons.push(bad.to_string());
            bad.name.clone()
        } else if let Some(SnapshotTooNew { group, .. }) = error.downcast_ref() {
            let ArchivedHistory { chain, snapshot, .. } = histories[group];
            ensure!(
                snapshot != chain.snapshots[0],
                "{error:#}; the clocks of the shards differed, so try a slightly later --at"
            );
            catalog.archive.path(ObjectName::Snapshot(snapshot))
        } else {
            return Err(error);
        };
        ensure!(catalog.discard(&unusable), error);
    }

    Err(unrestorable(&catalog, time, reasons))
}

/// The time that [`restore`] chooses by default. Sends no request.
///
/// # Errors
/// If the catalog lacks an object for that time.
pub(crate) fn newest_point(catalog: &Catalog) -> anyhow::Result<TimestampMs> {
    let time = newest(catalog, false);
    ensure!(catalog.is_restorable(time), unrestorable(catalog, time, catalog.missing()));
    Ok(time)
}

/// What the logs show about the outcomes of transactions that were open at one of the `times`.
pub(crate) fn outcomes_after(
    catalog: &Catalog,
    times: &BTreeSet<TimestampMs>,
    wanted: &BTreeSet<TxnId>,
) -> anyhow::Result<Outcomes> {
    let is_needed = |name: &SegmentName| {
        name.first < name.next && times.iter().any(|time| time.abs_diff(name.until) <= TXN_MS_MAX)
    };
    let names: Vec<_> = catalog.segments().filter(is_needed).collect();

    let mut outcomes = Outcomes::default();
    let contents = download(catalog, names.iter().copied().map(ObjectName::Log), DOWNLOADS);
    for (name, content) in names.iter().zip(contents) {
        let path = catalog.archive.path(ObjectName::Log(*name));
        match content.and_then(|content| segment::decode(path, *name, &content)) {
            Ok(chunk) => {
                for entry in &chunk.entries {
                    outcomes.add_entry(name.timeline.group, entry, wanted);
                }
            }
            Err(error) if error.is::<BadObject>() => tracing::warn!("{error}"),
            Err(error) => return Err(error),
        }
    }
    Ok(outcomes)
}

/// The time of the last archived write of a group, if that is later than `after`. It also finds a
/// write behind a missing segment, and counts a corrupt segment as one.
pub(crate) fn last_write(
    catalog: &Catalog,
    group: GroupId,
    after: TimestampMs,
) -> anyhow::Result<Option<TimestampMs>> {
    let is_later = |name: &SegmentName| {
        name.timeline.group == group && name.until > after && name.first < name.next
    };
    let mut names: Vec<_> = catalog.segments().filter(is_later).collect();
    names.reverse();

    let counts = |time: &TimestampMs| *time > after && catalog.before_fence(group, *time) == *time;
    let contents = download(catalog, names.iter().copied().map(ObjectName::Log), DOWNLOADS);
    for (name, content) in names.iter().zip(contents) {
        let path = catalog.archive.path(ObjectName::Log(*name));
        let last = match content.and_then(|content| segment::decode(path, *name, &content)) {
            Ok(chunk) => {
                let writes = chunk.entries.iter().filter(|entry| changes_keys(entry));
                writes.filter_map(Entry::time).rfind(counts)
            }
            Err(error) if error.is::<BadObject>() => Some(name.until).filter(counts),
            Err(error) => return Err(error),
        };
        if last.is_some() {
            return Ok(last);
        }
    }
    Ok(None)
}

/// Whether an entry has a client's write, and not only messages or housekeeping.
fn changes_keys(entry: &Entry) -> bool {
    let is_signal = |effect: &Effect| effect.op.is_signal();
    entry.commands().iter().any(|command| match &command.action {
        Action::Commit(commit) => !commit.effects.iter().all(is_signal),
        Action::Prepare(_, prepared) => !prepared.effects.iter().all(is_signal),
        _ => false,
    })
}

fn unrestorable(catalog: &Catalog, time: TimestampMs, mut reasons: Vec<String>) -> anyhow::Error {
    let nearest =
        catalog.periods().into_iter().map(|period| time.clamp(*period.start(), *period.end()));
    let advice = match nearest.min_by_key(|nearest| nearest.abs_diff(time)) {
        Some(nearest) => format!("the nearest restorable point is --at {}", show_time(nearest)),
        None => "the archive has no restorable point".into(),
    };

    if reasons.is_empty() {
        let lacking = catalog
            .groups_at(time)
            .into_iter()
            .find(|group| catalog.covering(*group, time).next().is_none());
        let of_group = lacking.map(|group| format!(" of {}", catalog.name_of(group)));
        reasons.push(format!("it is outside the archive{}", of_group.unwrap_or_default()));
        if catalog.periods().last().is_some_and(|last| *last.end() < time) {
            reasons.push("the archive of an idle cluster lags by up to 11 s".into());
        }
    }

    anyhow!("{} can't be restored: {}; {advice}", show_time(time), reasons.join("; "))
}

/// The time up to which all groups have uploaded, or any group. It is not restorable if objects
/// are missing, because an earlier point must not pass for the newest.
pub(super) fn newest(catalog: &Catalog, of_any_group: bool) -> TimestampMs {
    let ends = catalog.last_segments();
    let latest = ends.values().map(|end| end.until).max().unwrap_or_default();
    if of_any_group {
        return latest;
    }

    // `None` is the minimum, so there is no such time if a group has no segment.
    let groups = catalog.groups_at(latest);
    let uploaded = groups.iter().map(|group| Some(ends.get(group)?.until)).min().flatten();
    uploaded.max(catalog.periods().last().map(|last| *last.end())).unwrap_or(latest)
}

/// Names the groups that keep the newest point behind the archives of the others.
fn warn_of_lag(catalog: &Catalog) {
    let ends = catalog.last_segments();
    let latest = newest(catalog, true);
    for group in catalog.groups_at(latest) {
        let lag = match ends.get(&group) {
            Some(end) if latest - end.until <= LAG_MS_MAX => continue,
            Some(end) => format!("only up to {}", show_time(end.until)),
            None => "not at all".into(),
        };
        tracing::warn!(
            "some shards are archived up to {}, but {} {lag}; see --allow-partial",
            show_time(latest),
            catalog.name_of(group)
        );
    }
}

/// The history of each group that has one for this time.
fn choose_histories(
    catalog: &Catalog,
    time: TimestampMs,
    allows_earlier: bool,
) -> SmallMap<GroupId, ArchivedHistory<'_>> {
    let ring = catalog.groups_at(time);
    let mut histories = SmallMap::new();
    for chains in catalog.chains.chunk_by(|a, b| a.group() == b.group()) {
        let group = chains[0].group();
        let may_end_earlier = allows_earlier && ring.contains(&group);
        let earlier = chains.iter().rfind(|chain| may_end_earlier && chain.until < time);
        let mut covering = catalog.covering(group, time);
        let Some(chain) = covering.next().or(earlier) else { continue };
        if covering.any(|other| other.snapshots[0].timeline != chain.snapshots[0].timeline) {
            tracing::warn!(
                "two copies of {} were archived at that time; using the one that began first",
                catalog.name_of(group)
            );
        }

        let snapshot = chain.snapshots.iter().rfind(|snapshot| snapshot.time <= time);
        let snapshot = *snapshot.unwrap_or(&chain.snapshots[0]);
        histories.insert(group, ArchivedHistory { catalog, chain, snapshot, until: Some(time) });
    }
    histories
}

/// Replays from each snapshot to the next, and reads all other objects. Returns what is wrong, and
/// discards it from the catalog.
///
/// # Errors
/// If the archive can't be read at all.
pub(crate) fn verify(catalog: &mut Catalog, progress: Progress<'_>) -> anyhow::Result<Vec<String>> {
    let mut bad = BTreeMap::new();
    let mut record = |error: anyhow::Error| {
        let found: BadObject = error.downcast()?;
        bad.insert(found.name.clone(), found.to_string());
        anyhow::Ok(())
    };

    let names = catalog.objects.iter().map(|object| object.name);
    for (number, content) in download(catalog, names, DOWNLOADS).enumerate() {
        progress(format_args!("checking object {number} of {}", catalog.objects.len()));
        content.map(drop).or_else(&mut record)?;
    }

    for chain in &catalog.chains {
        let ends = chain.snapshots.iter().skip(1).map(|snapshot| snapshot.next).chain([chain.next]);
        for (snapshot, next) in chain.snapshots.iter().zip(ends) {
            let history = ArchivedHistory { catalog, chain, snapshot: *snapshot, until: None };
            replay(&history, next, progress).map(drop).or_else(&mut record)?;
        }
    }

    let mut problems = catalog.missing();
    for (path, problem) in bad {
        catalog.discard(&path);
        problems.push(problem);
    }
    Ok(problems)
}

/// The contents of objects, in order.
fn download(
    catalog: &Catalog,
    names: impl Iterator<Item = ObjectName>,
    concurrent: usize,
) -> impl Iterator<Item = anyhow::Result<Vec<u8>>> {
    let tasks = stream::iter(names).map(|name| {
        let archive = catalog.archive.clone();
        AbortOnDropHandle::new(runtime::spawn(async move { archive.get(name).await }))
    });
    let mut tasks = tasks.buffered(concurrent);
    iter::from_fn(move || Handle::current().block_on(tasks.next())).map(|joined| joined?)
}

struct ArchivedHistory<'a> {
    catalog: &'a Catalog,
    chain: &'a Chain,
    snapshot: SnapshotName,
    /// The segments after this time are not needed.
    until: Option<TimestampMs>,
}

impl ArchivedHistory<'_> {
    /// Passes the snapshot's file and its length to `read`.
    fn read_file<E: std::fmt::Display>(
        &self,
        concurrent: usize,
        progress: Progress<'_>,
        read: impl FnOnce(&mut dyn Read, u64) -> Result<State, E>,
    ) -> anyhow::Result<State> {
        let SnapshotName { next, parts, .. } = self.snapshot;
        let name = ObjectName::Snapshot(self.snapshot);
        let path = self.catalog.archive.path(name);
        let manifest = Handle::current().block_on(self.catalog.archive.get(name))?;
        if next == 0 {
            return Ok(State::default());
        }

        let names = (0..parts).map(|number| {
            progress(format_args!(
                "{}: reading part {number} of {parts} of a snapshot",
                self.name()
            ));
            self.snapshot.part(number)
        });
        let parts = download(self.catalog, names, concurrent);
        let mut file = PartReader { parts, current: Cursor::default(), error: None };

        // A failed download looks like the end of the file to `read`, so its error comes first.
        let state = read(&mut file, codec::decode_first(&manifest)?);
        state.map_err(|error| file.error.unwrap_or_else(|| BadObject::error(&path, error)))
    }
}

impl GroupHistory for ArchivedHistory<'_> {
    const IS_COMMITTED: bool = true;

    fn name(&self) -> String {
        self.catalog.name_of(self.chain.group())
    }

    fn header(&self) -> anyhow::Result<State> {
        self.read_file(1, &|_| (), |file, bytes| {
            read_header(file, bytes).map(|header| header.to_state())
        })
    }

    fn snapshot(&self, progress: Progress<'_>) -> anyhow::Result<State> {
        self.read_file(DOWNLOADS, progress, |file, bytes| read_state(file, bytes))
    }

    fn log(&self) -> impl Iterator<Item = anyhow::Result<LogChunk>> {
        let all = &self.chain.segments;
        let last = all.iter().position(|name| self.until.is_some_and(|until| name.until >= until));
        let needed = all.iter().take(last.map_or(all.len(), |last| last + 1)).copied();
        let needed = needed.filter(|name: &SegmentName| name.has_entries_after(self.snapshot));

        let contents = download(self.catalog, needed.clone().map(ObjectName::Log), DOWNLOADS);
        needed.zip(contents).map(|(name, content)| {
            segment::decode(self.catalog.archive.path(ObjectName::Log(name)), name, &content?)
        })
    }
}

/// The parts of a snapshot as one file. It ends at the first error.
struct PartReader<I> {
    parts: I,
    current: Cursor<Vec<u8>>,
    error: Option<anyhow::Error>,
}

impl<I: Iterator<Item = anyhow::Result<Vec<u8>>>> Read for PartReader<I> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if self.current.position() == self.current.get_ref().len() as u64 {
            match self.parts.next() {
                Some(Ok(part)) => self.current = Cursor::new(part),
                Some(Err(error)) => self.error = Some(error),
                None => {}
            }
        }
        self.current.read(bytes)
    }
}
