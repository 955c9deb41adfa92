//! Turns an archive, or the data of stopped nodes, into the lines of a backup.

use std::path::PathBuf;

use anyhow::ensure;
use keyspace::redis::names;
use sagedb_base::small::SmallMap;
use sagedb_cli::output::{end_progress, key_count, remark};
use sagedb_cli::progress::ProgressPrinter;
use sagedb_cli::transfer::backup::NO_KEY_SELECTED;
use sagedb_migrate::backup::{Renderer, catalog_within};
use sagedb_platform::usable_memory;
use sagedb_protocol::backup::{OTHER_KEYS, expiry_shift_ms, shift_expiry};
use sagedb_types::clock::{Clock, SystemClock, TimestampMs};
use sagedb_types::http::replace::KeyRanges;
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::units::show_duration;
use sagedb_users::UserTable;

use crate::archive::catalog::Catalog;
use crate::archive::restore::{restore, show_time};
use crate::offline::cut::LeftOut;
use crate::offline::directories::StoppedReplica;
use crate::offline::history::{GroupHistory, Progress};
use crate::offline::{RecoveredCluster, RecoveredGroup, RecoveryOptions, directories, recover};
use crate::store::lost::Lost;

const DIRECTORIES_CAVEAT: &str = "these directories can't tell whether other replicas had later \
                                  writes, nor whether their own last writes were acknowledged";

/// The keys of a recovered cluster that the user wants.
pub(super) struct Selection {
    pub(super) cluster: RecoveredCluster,
    span: Span,
    /// If set, other keys are left out, too.
    pub(super) only: Option<KeyRanges>,
    /// The time of their state.
    pub(super) time: TimestampMs,
    /// Keys and fields expire this much later, in milliseconds. By default they keep their dates.
    pub(super) expiry_shift_ms: Option<i64>,
    /// Whether a log has lost entries to corruption.
    lacks_entries: bool,
}

fn options(progress: Progress<'_>) -> RecoveryOptions<'_> {
    let memory_max = usable_memory().unwrap_or(0) / 4;
    RecoveryOptions { until: None, allows_partial: false, memory_max, progress }
}

pub(super) fn show_age(time: TimestampMs) -> String {
    show_duration(SystemClock.now_ms().saturating_sub(time))
}

/// Says what the result lacks.
fn remark_omissions(cluster: &RecoveredCluster) {
    for name in &cluster.missing {
        remark(&format!("{name}: there is no data, so all its keys are missing"));
    }
    if let Some(error) = &cluster.ownership_error {
        remark(&format!("keys may be missing or outdated: {error}"));
    }

    if cluster.lacks_metadata() {
        remark("the users, the settings, the search indexes and the colocation rules are lost");
    }

    for group @ RecoveredGroup { name, left_out, is_torn, .. } in &cluster.groups {
        remark_corruption(group);
        if let Some(time) = group.archived_until.map(show_time) {
            remark(&format!("{name} is restored only up to {time}; its later writes are missing"));
        }
        if let Some(LeftOut { entries, since }) = left_out {
            remark(&format!(
                "{name}: the writes from {} on are left out to keep transactions whole \
                 (log entries: {entries})",
                show_time(*since)
            ));
        }
        if *is_torn {
            remark(&format!(
                "{name}: transactions or moves of keys are torn, because other shards lack their parts"
            ));
        }
    }

    let undecided = cluster.undecided_txns();
    if undecided > 0 {
        remark(&format!(
            "cross-shard transactions without a decision are rolled back: {undecided}"
        ));
    }
}

fn remark_corruption(RecoveredGroup { name, lost, .. }: &RecoveredGroup) {
    for line in lost.iter().flat_map(|lost| describe_loss(lost)) {
        remark(&format!("{name}: {line}"));
    }
}

/// Says how old the data of these replicas is, and which entries they have lost.
fn remark_replicas(cluster: &RecoveredCluster, replicas: &SmallMap<GroupId, StoppedReplica>) {
    for RecoveredGroup { name, clock, .. } in &cluster.groups {
        if *clock == 0 {
            remark(&format!("{name}: it has no writes, so its age is unknown"));
        } else {
            let time = show_time(*clock);
            remark(&format!("{name}: its last write is of {time} ({} ago)", show_age(*clock)));
        }
    }
    for replica in replicas.values() {
        if let Some(first) = replica.first_lost() {
            let name = replica.name();
            remark(&format!("{name}: the log is corrupt, so entries from {first} on are lost"));
        }
    }
}

/// Lists what a corrupt snapshot has cost, one line for each range and for each known name.
fn describe_loss(lost: &Lost) -> Vec<String> {
    let quote = |key: &Key| format!("{:?}", names::show(key));
    let mut lines = vec![match lost.count {
        Some(count) => format!("the snapshot is corrupt, and has lost {}", key_count(count)),
        None => "the header of the snapshot is corrupt".to_owned(),
    }];

    for range in &lost.ranges {
        let after = range.after.as_ref().map_or("the start".into(), quote);
        let before = range.before.as_ref().map_or("the end".into(), quote);
        lines.push(format!("lost, unless written again: the keys between {after} and {before}"));
    }
    let named = lost.named.iter().filter(|key| !names::is_internal(key));
    lines.extend(named.map(|key| format!("lost: {}", quote(key))));

    let functions = names::functions();
    if lost.contains(&functions) && lost.ranges.iter().any(|range| range.contains(&functions)) {
        lines.push("lost, if there were any: the functions".into());
    }
    if lost.txns > 0 {
        lines.push("open cross-shard transactions are lost, so keys may lack their writes".into());
    }
    lines
}

impl Selection {
    fn new(cluster: RecoveredCluster, span: Span, time: TimestampMs) -> Self {
        Self { cluster, span, only: None, time, expiry_shift_ms: None, lacks_entries: false }
    }

    /// Blocks.
    pub(super) fn from_archive(
        catalog: Catalog,
        span: Span,
        until: Option<TimestampMs>,
        allows_partial: bool,
    ) -> anyhow::Result<Self> {
        let restored = restore(
            catalog,
            RecoveryOptions { until, allows_partial, ..options(&ProgressPrinter::lines()) },
        );
        end_progress();
        let (cluster, time) = restored?;
        remark_omissions(&cluster);
        Ok(Self::new(cluster, span, time))
    }

    pub(super) fn from_directories(
        paths: &[PathBuf],
        span: Span,
        allows_partial: bool,
    ) -> anyhow::Result<Self> {
        let replicas = directories::open(paths, allows_partial)?;
        let recovered = recover(
            &replicas,
            RecoveryOptions { allows_partial, ..options(&ProgressPrinter::lines()) },
        );
        end_progress();

        let advice = "add the directories of more nodes, or accept missing keys and torn transactions with --allow-partial";
        let cluster = recovered.map_err(|error| anyhow::anyhow!("{error:#}; {advice}"))?;
        ensure!(
            allows_partial || cluster.missing.is_empty(),
            "there is no data of {}; {advice}",
            cluster.missing.join(", ")
        );

        remark_replicas(&cluster, &replicas);
        remark_omissions(&cluster);
        remark(DIRECTORIES_CAVEAT);

        let time = cluster.groups.iter().map(|group| group.clock).max().unwrap_or_default();
        let lacks_entries = replicas.values().any(|replica| replica.first_lost().is_some());
        Ok(Self { lacks_entries, ..Self::new(cluster, span, time) })
    }

    /// An archive as of `until`, for a replacement. With `allows_partial`, shards may end earlier.
    /// Blocks.
    pub(super) fn for_lost_shards(
        catalog: Catalog,
        until: TimestampMs,
        allows_partial: bool,
    ) -> anyhow::Result<Self> {
        let restored = restore(
            catalog,
            RecoveryOptions {
                until: Some(until),
                allows_partial,
                ..options(&ProgressPrinter::lines())
            },
        );
        end_progress();
        let (cluster, mut time) = restored?;

        // A cut moves back to keep transactions whole. Any shard may have had the lost keys then.
        for left_out in cluster.groups.iter().filter_map(|group| group.left_out) {
            time = time.min(left_out.since.saturating_sub(1));
        }
        Ok(Self::new(cluster, Span::default(), time))
    }

    /// The replicas in these directories that belong to `lost` shards. Blocks.
    pub(super) fn from_lost_replicas(
        paths: &[PathBuf],
        lost: &[GroupId],
        allows_partial: bool,
    ) -> anyhow::Result<Self> {
        let mut replicas = directories::open(paths, allows_partial)?;
        replicas.retain(|group, _| lost.contains(group));
        ensure!(!replicas.is_empty(), "these directories have no replica of a lost shard");

        // The remaining shards have all entries that these logs depend on.
        let recovered = recover(
            &replicas,
            RecoveryOptions { allows_partial: true, ..options(&ProgressPrinter::lines()) },
        );
        end_progress();
        let cluster = recovered?;

        remark_replicas(&cluster, &replicas);
        cluster.groups.iter().for_each(remark_corruption);
        remark(DIRECTORIES_CAVEAT);
        let time = cluster.groups.iter().map(|group| group.clock).min().unwrap_or_default();
        Ok(Self::new(cluster, Span::default(), time))
    }

    /// Says which point of an archive this is.
    pub(super) fn remark_point(&self) {
        remark(&format!("restoring --at {}", show_time(self.time)));
        remark(&format!("that point is {} old", show_age(self.time)));
    }

    /// Passes each line to `write`. Returns the number of keys, without internal ones.
    pub(super) fn render(
        &self,
        write: impl FnMut(&[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<u64> {
        let is_wanted = |key: &Key| self.only.as_ref().is_none_or(|only| only.holds(key));
        let mut header = self.cluster.header(&self.span, &is_wanted, self.time)?;
        if !self.cluster.missing.is_empty() {
            header.left_out.push(OTHER_KEYS.into());
        }
        header.catalog = catalog_within(&self.cluster.catalog.text, &self.span)?;

        // A lost entry may have set the password.
        let users = UserTable::parse(&header.users.join("\n"));
        let is_open = header.users.is_empty() || users.is_ok_and(|all| all.anonymous().is_some());
        header.users_lost |= self.lacks_entries && is_open;

        let total = header.groups.iter().map(|group| group.keys).sum();
        if total == 0 && self.only.is_none() {
            ensure!(self.span == Span::default(), NO_KEY_SELECTED);
            remark("no keys were found; check --at");
        }

        let mut lines = Renderer::new(&header, write)?;
        let mut progress = ProgressPrinter::start();
        let mut keys = 0;
        for (group, state) in self.cluster.groups.iter().zip(self.cluster.states()) {
            let shift_ms = self.expiry_shift_ms.unwrap_or(expiry_shift_ms(group.offset_ms));
            if self.expiry_shift_ms.is_none() && shift_ms > 0 {
                let seconds = shift_ms / 1000;
                remark(&format!(
                    "a shard was {seconds} s behind its leader's clock; \
                     its keys expire that much later, to keep their times to live"
                ));
            }
            for stored in state?.span(&self.span).filter(|stored| is_wanted(&stored.key)) {
                lines.add(&stored.key, shift_expiry(stored.item(), shift_ms))?;
                keys += u64::from(!names::is_internal(&stored.key));
                progress.show(keys, Some(total));
            }
        }

        end_progress();
        lines.finish()?;
        Ok(keys)
    }
}
