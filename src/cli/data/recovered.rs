//! Turns an archive, or the data of stopped nodes, into the lines of a backup.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::ensure;
use keyspace::collections::HashMutation;
use keyspace::redis::names;
use keyspace::value::Data;

use crate::archive::catalog::Catalog;
use crate::archive::restore::{restore, show_time};
use crate::cli::data::backup_file::{BackupSummary, Renderer};
use crate::cli::data::progress::ProgressPrinter;
use crate::cli::memory;
use crate::cli::output::{end_progress, remark};
use crate::limits::VERSION_MAX;
use crate::recovery::history::Progress;
use crate::recovery::{RecoveredCluster, RecoveryOptions, directories, recover};
use crate::types::clock::TimestampMs;
use crate::types::item::Item;
use crate::types::kv::scan::Span;

/// The keys of a recovered cluster that the user wants.
pub(super) struct Selection {
    cluster: RecoveredCluster,
    span: Span,
    /// The time of their state.
    pub(super) time: TimestampMs,
    /// Keys and fields expire this much later, in milliseconds.
    pub(super) expiry_shift_ms: u64,
}

fn options(progress: Progress<'_>) -> RecoveryOptions<'_> {
    let memory_max = memory::usable().unwrap_or(0) / 4;
    RecoveryOptions { until: None, allows_partial: false, memory_max, progress }
}

fn left_out(cut: TimestampMs) -> String {
    format!(
        "a shard lagged, so some writes from {} on are left out for consistency",
        show_time(cut)
    )
}

impl Selection {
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
        remark(&format!("restoring --at {}", show_time(time)));
        if let Some(cut) = cluster.cut_at.filter(|cut| time.saturating_sub(*cut) > 1000) {
            remark(&left_out(cut));
        }
        Ok(Self { cluster, span, time, expiry_shift_ms: 0 })
    }

    pub(super) fn from_directories(
        paths: &[PathBuf],
        span: Span,
        allows_partial: bool,
    ) -> anyhow::Result<Self> {
        let replicas = directories::open(paths)?;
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
        if let Some(time) = cluster.cut_at {
            remark(&left_out(time));
        }
        Ok(Self { time: cluster.clock, cluster, span, expiry_shift_ms: 0 })
    }

    /// Passes each line to `write`.
    pub(super) fn render(
        &self,
        write: impl FnMut(&[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<BackupSummary> {
        let header = self.cluster.header(&self.span, self.time)?;
        let total = header.groups.iter().map(|group| group.keys).sum();
        if total == 0 {
            remark("no keys were found; check --at, and that --prefix is not a pattern");
        }
        let mut lines = Renderer::new(&header, write)?;
        let mut progress = ProgressPrinter::new();
        let mut summary = BackupSummary { header: Some(header), ..BackupSummary::default() };
        for state in self.cluster.states() {
            for stored in state?.span(&self.span) {
                if stored.header.expires.at().is_some() {
                    summary.expiring = summary.expiring.max(stored.header.version);
                }
                lines.add(&stored.key, self.shifted(stored.item()))?;
                summary.count(names::is_internal(&stored.key));
                progress.show(summary.items(), Some(total));
            }
        }
        end_progress();
        lines.finish()?;
        Ok(summary)
    }

    fn shifted(&self, mut item: Item) -> Item {
        let shift =
            |at: TimestampMs| at.saturating_add(self.expiry_shift_ms).min(at.max(VERSION_MAX));
        item.expires = item.expires.at().map(shift).into();
        let Some(hash) = item.value.as_hash().filter(|_| self.expiry_shift_ms > 0) else {
            return item;
        };
        let fields = hash
            .iter()
            .filter_map(|(field, _)| Some((field.into(), Some(shift(hash.expiry(field)?)))));
        let mutation = HashMutation::SetExpiry(fields.collect());
        if let Data::Collection(collection) = &mut item.value.data {
            Arc::make_mut(collection).apply(&mutation.into());
        }
        item
    }
}
