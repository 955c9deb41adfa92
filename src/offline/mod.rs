//! Offline recovery: turns the histories of all groups into one consistent set of keys.
//!
//! ```text
//! archive ───────────┐
//!                    ├─▶ cut ─▶ replay ─▶ resolve open transactions and moves ─▶ keys
//! data directories ──┘
//! ```
//!
//! The logs are read twice: once without a state, to find the [`cut`], and then group by group to
//! replay them. So the machine needs memory for only one group. See `docs/decisions/backup.md`.

pub(crate) mod cut;
pub(crate) mod directories;
pub(crate) mod history;
mod overwritten;
pub(crate) mod resolve;
mod salvage;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, BufWriter, Seek};
use std::sync::Arc;

use anyhow::{Context, bail};
use sagedb_base::metadata::ClusterMetadata;
use sagedb_base::small::SmallMap;
use sagedb_protocol::backup::{BACKUP_FORMAT, BackupHeader};
use sagedb_protocol::settings::Settings;
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::GroupId;
use sagedb_types::item::Version;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::ring::topology::Topology;
use sagedb_users::UserTable;

use crate::offline::cut::{GroupCut, LeftOut, move_back};
use crate::offline::history::{GroupHistory, Progress, replay};
use crate::offline::resolve::Resolution;
use crate::store::lost::Lost;
use crate::store::snapshot::{read_state, write_state};
use crate::store::state::State;

/// The first level of the protocol at which logs record their dependencies.
const DEPENDENCIES_LEVEL: u8 = 2;
/// A larger difference between a group's time and the wall clock gets a warning.
const OFFSET_MS_MAX: u64 = 1000;

/// The settings of a recovery.
#[derive(Clone, Copy)]
pub(crate) struct RecoveryOptions<'a> {
    /// Later entries are left out.
    pub(crate) until: Option<TimestampMs>,
    /// Whether to keep all entries, even if that tears transactions, or if groups are missing.
    pub(crate) allows_partial: bool,
    /// Replayed states beyond this many bytes wait in temporary files.
    pub(crate) memory_max: u64,
    pub(crate) progress: Progress<'a>,
}

/// No consistent cut includes the snapshot of a group.
#[derive(Debug, thiserror::Error)]
#[error("the snapshot of shard {name} depends on entries that another shard lacks")]
pub(crate) struct SnapshotTooNew {
    pub(crate) group: GroupId,
    name: String,
}

/// The states of all groups at a consistent cut.
pub(crate) struct RecoveredCluster {
    /// The groups that had a history.
    pub(crate) groups: Vec<RecoveredGroup>,
    /// Why keys may be missing or doubled, if the options allow that.
    pub(crate) ownership_error: Option<anyhow::Error>,
    /// The names of the ring's groups that had no history. They count as empty.
    pub(crate) missing: Vec<String>,
    /// The highest version of any key, present or deleted.
    pub(crate) highest_version: Version,
    pub(crate) topology: Option<Topology>,
    users: ClusterMetadata,
    settings: ClusterMetadata,
    /// The definitions of all search indexes.
    pub(crate) catalog: ClusterMetadata,
    states: Vec<ReplayedState>,
    resolution: Resolution,
}

/// Where the recovery of a group has ended.
pub(crate) struct RecoveredGroup {
    pub(crate) id: GroupId,
    pub(crate) name: String,
    /// The time of its state; 0 without any write.
    pub(crate) clock: TimestampMs,
    /// That time minus its leader's wall clock; 0 without an entry after the snapshot.
    pub(crate) offset_ms: i64,
    /// Where its archive ends, if that is before the time of the recovery.
    pub(crate) archived_until: Option<TimestampMs>,
    pub(crate) left_out: Option<LeftOut>,
    /// Whether it has parts of transactions or moves that other groups lack.
    pub(crate) is_torn: bool,
    /// What it lacks because its snapshot is corrupt.
    pub(crate) lost: Option<Arc<Lost>>,
}

enum ReplayedState {
    InMemory(Box<State>),
    Spilled(File),
}

impl ReplayedState {
    /// Spills a state unless it `fits` into memory. A file can't say what a salvaged state lacks.
    fn new(state: State, fits: bool) -> anyhow::Result<Self> {
        if fits || state.lost.is_some() {
            return Ok(Self::InMemory(Box::new(state)));
        }

        let spilled = tempfile::tempfile()
            .and_then(|file| write_state(&state, BufWriter::new(&file)).map(|()| file));
        Ok(Self::Spilled(spilled.context("a temporary file; set TMPDIR")?))
    }
}

/// Finds the latest consistent cut of these histories, and replays them up to it. Blocks.
///
/// # Errors
/// [`SnapshotTooNew`]; an error of a history; or if some keys belong to a missing group.
pub(crate) fn recover<H: GroupHistory>(
    histories: &SmallMap<GroupId, H>,
    options: RecoveryOptions<'_>,
) -> anyhow::Result<RecoveredCluster> {
    let mut cuts = SmallMap::new();
    for (group, history) in histories {
        let cut = GroupCut::by_time(history, options.until, options.progress)?;
        if options.until.is_some() && cut.offset_ms.unsigned_abs() > OFFSET_MS_MAX {
            tracing::warn!(
                "{} is cut by its own time, which differed from the wall clock by {:+} s",
                history.name(),
                cut.offset_ms / 1000
            );
        }
        cuts.insert(*group, cut);
    }

    drop_replaced(&mut cuts);

    // The log of a stopped replica may end with entries that a later leader has overwritten.
    if !H::IS_COMMITTED && histories.len() > 1 {
        for (group, first) in overwritten::find(histories, options.progress)? {
            if let Some(cut) = cuts.get_mut(&group) {
                cut.next = cut.next.min(first);
            }
        }
    }

    // A group of the newest ring that has no history counts as an empty log.
    let topologies = || cuts.values().filter_map(|cut| cut.topology.as_ref());
    let topology = topologies().max_by_key(|topology| topology.epoch).cloned();
    let mut missing = Vec::new();
    if let Some(newest) = &topology {
        if let Some(other) = topologies().find(|other| other.cluster != newest.cluster) {
            bail!("the shards belong to two clusters, {} and {}", newest.cluster, other.cluster);
        }
        for group in newest.groups.iter().filter(|group| !histories.contains_key(&group.id)) {
            missing.push(group.name.clone());
            cuts.insert(group.id, GroupCut::default());
        }
    }

    let explain = |error: anyhow::Error| match &missing[..] {
        [] => error,
        names => error.context(format!("there is no data of {}", names.join(", "))),
    };
    if !options.allows_partial
        && let Err(group) = move_back(&mut cuts)
    {
        return Err(explain(SnapshotTooNew { group, name: histories[&group].name() }.into()));
    }

    // Replay each group up to its cut.
    let mut resolution = Resolution::default();
    let mut states = Vec::new();
    let mut memory = 0;
    let mut highest_version = 0;
    let mut groups = Vec::new();
    let mut users = ClusterMetadata::default();
    let mut settings = ClusterMetadata::default();
    let mut catalog = ClusterMetadata::default();
    for (group, history) in histories.iter().filter(|(group, _)| cuts.contains_key(group)) {
        let state = replay(history, cuts[group].next, options.progress)?;
        let is_old = state.level < DEPENDENCIES_LEVEL && !state.lacks_header();
        if state.group.is_some() && is_old && histories.len() > 1 {
            tracing::warn!(
                "{} has data of version 0.1.0, whose last cross-shard transactions may be torn",
                history.name()
            );
        }

        resolution.add(*group, &state);
        highest_version = highest_version.max(state.highest_version());
        groups.push(RecoveredGroup {
            id: *group,
            name: history.name(),
            clock: state.clock,
            offset_ms: cuts[group].offset_ms,
            archived_until: None,
            left_out: cuts[group].left_out,
            is_torn: cuts[group].is_torn(&cuts),
            lost: state.lost.clone(),
        });

        // The groups' copies may differ, and the newest one counts.
        users = std::cmp::max_by_key(users, state.users.clone(), |copy| copy.version);
        settings = std::cmp::max_by_key(settings, state.settings.clone(), |copy| copy.version);
        catalog = std::cmp::max_by_key(catalog, state.catalog.clone(), |copy| copy.version);

        memory += state.map.memory();
        let fits = memory <= options.memory_max || histories.len() == 1;
        states.push(ReplayedState::new(state, fits)?);
    }

    let ownership_error = match resolution.check_ownership() {
        Err(error) if !options.allows_partial => return Err(explain(error)),
        checked => checked.err(),
    };
    Ok(RecoveredCluster {
        groups,
        ownership_error,
        missing,
        highest_version,
        topology,
        users,
        settings,
        catalog,
        states,
        resolution,
    })
}

/// Leaves out the groups that another one has fenced and replaced. They may have come back, and
/// gone on alone.
fn drop_replaced(cuts: &mut SmallMap<GroupId, GroupCut>) {
    let mut replaced = BTreeSet::new();
    for GroupCut { topology, fenced, .. } in cuts.values() {
        let has_left =
            |id: &&GroupId| topology.as_ref().is_some_and(|ring| ring.group(**id).is_none());
        replaced.extend(fenced.iter().filter(has_left).copied());
    }
    cuts.retain(|group, _| !replaced.contains(group));
}

impl RecoveredCluster {
    /// What the groups show about open transactions and moves.
    pub(crate) fn resolution(&mut self) -> &mut Resolution {
        &mut self.resolution
    }

    /// The number of cross-shard transactions that are rolled back, because they have no decision.
    pub(crate) fn undecided_txns(&self) -> usize {
        self.resolution.undecided_txns().count()
    }

    /// Whether the users, the settings and the indexes are lost. Each group has a copy of them, in
    /// the header of its snapshot.
    pub(crate) fn lacks_metadata(&self) -> bool {
        self.groups.iter().all(|group| group.lost.as_ref().is_some_and(|lost| lost.lacks_header()))
    }

    /// The state of each group. Together, their [spans](State::span) have each key once.
    pub(crate) fn states(&self) -> impl Iterator<Item = anyhow::Result<State>> {
        self.states.iter().map(|replayed| {
            let state = match replayed {
                ReplayedState::InMemory(state) => State::clone(state),
                ReplayedState::Spilled(file) => {
                    let mut reader = BufReader::new(file);
                    reader.rewind()?;
                    read_state(reader, file.metadata()?.len())?
                }
            };
            Ok(self.resolution.resolve(state))
        })
    }

    /// The header for a backup of the wanted keys of a span, as of the time `ts`. The caller adds
    /// the indexes.
    pub(crate) fn header(
        &self,
        span: &Span,
        is_wanted: &dyn Fn(&Key) -> bool,
        ts: TimestampMs,
    ) -> anyhow::Result<BackupHeader> {
        let describe = |state: State| {
            let keys = state.span(span).filter(|stored| is_wanted(&stored.key)).count();
            state.group_state(keys as u64)
        };
        let rules = self.topology.as_ref().and_then(|topology| topology.partitioner.rules());

        // Only a backup of all keys has the users and the settings.
        let is_whole = *span == Span::default();
        let metadata = if is_whole { self.settings.clone() } else { ClusterMetadata::default() };
        let users = self.users.text.lines().filter(|line| is_whole && !line.starts_with('#'));

        Ok(BackupHeader {
            format: BACKUP_FORMAT.to_owned(),
            cluster: self.topology.as_ref().map(|topology| topology.cluster),
            ts,
            groups: self.states().map(|state| state.map(describe)).collect::<Result<_, _>>()?,
            rules: rules.unwrap_or_default().to_vec(),
            users: users.map(Into::into).collect(),
            users_lost: self.lacks_metadata(),
            needs_password: self.users.version > 0
                && UserTable::parse(&self.users.text).is_ok_and(|users| users.restricts_clients()),
            settings: Settings { metadata, ..Settings::default() }.stored(),
            catalog: String::new(),
            left_out: BackupHeader::left_out_of(span, true),
        })
    }
}
