//! `sage ring replace`: gives the ranges of lost shards to new ones, and restores their keys.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use clap::builder::TypedValueParser;
use clap::{ArgGroup, Args};
use keyspace::redis::names;
use sagedb_cli::args::{RemoteArgs, one_of};
use sagedb_cli::output::{escaped, key_count, remark};
use sagedb_cli::transfer::backup::CheckedSource;
use sagedb_cli::transfer::replace::Replacer;
use sagedb_migrate::ForeignKeys;
use sagedb_protocol::backup::BackupHeader;
use sagedb_protocol::backup::OTHER_KEYS;
use sagedb_types::clock::TimestampMs;
use sagedb_types::http::replace::{EndedTxn, KeyRanges, LostShard, ReplacePlan, SourceFacts};
use sagedb_types::kv::scan::Span;
use sagedb_types::ring::ranges::{difference, intersection};
use serde::Serialize;
use tokio::task::block_in_place;

use crate::archive::restore::show_time;
use crate::cli::offline::archive::ArchiveKeyArgs;
use crate::cli::offline::lost_archive::{self, ArchivedShards, PointChoice, ShardTimes};
use crate::cli::offline::recovered::{Selection, show_age};

/// Replace shards that have lost their majority for good, while the others serve
///
/// Stop what is left of each lost shard, and start a new, empty one. It may have the same name and
/// addresses. Nothing changes before you have confirmed what the command prints. The lost keys get
/// errors until all are restored. If the command is interrupted, run it again.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("source").required(true), after_help = "\
Example: a new shard at the old addresses; one on other machines; and one without the old keys
  sage ring replace m4-1 --from s3://backups/sage
  sage ring replace m4-1=https://m7:4000 --data /var/lib/sage.old
  sage ring replace m4-1 --without-keys")]
pub(crate) struct ReplaceArgs {
    /// The name of each lost shard. If the new one has other addresses, add = and one of them
    #[arg(value_name = "NAME[=URL]", required = true)]
    shards: Vec<String>,
    /// Take the keys from an archive (`s3://bucket/prefix` or a directory), or from a backup file
    #[arg(long, value_name = "SOURCE", group = "source")]
    from: Option<PathBuf>,
    /// Take the keys from the data directories of surviving replicas or nodes, which are stopped
    #[arg(long, value_name = "DIR,DIR", value_delimiter = ',', group = "source")]
    data: Vec<PathBuf>,
    /// Abandon the keys of the lost shards
    #[arg(long, group = "source")]
    without_keys: bool,
    /// Which point of an archive to take. Required if several shards' archives end apart
    #[arg(long, value_name = "POINT", value_parser = points(), conflicts_with_all = ["data", "without_keys"])]
    as_of: Option<PointChoice>,
    /// Take what the source has, even if it lacks some lost keys, or if files are corrupt. For an
    /// archive, it implies --as-of newest
    #[arg(long, conflicts_with = "without_keys")]
    allow_partial: bool,
    /// Don't ask. You confirm that all replicas of the lost shards are stopped
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    key: ArchiveKeyArgs,
    #[command(flatten)]
    remote: RemoteArgs,
}

fn points() -> impl TypedValueParser<Value = PointChoice> {
    one_of(&[
        ("consistent", PointChoice::Consistent, "The last restore point of all shards"),
        ("newest", PointChoice::Newest, "All that each lost shard has archived"),
    ])
}

/// Where the keys come from.
enum Source {
    Nothing,
    File(Box<CheckedSource>),
    /// An archive, or data directories.
    Recovered(Box<Selection>, ShardTimes),
}

/// The result of the command.
#[derive(Default, Serialize)]
struct Replaced {
    /// The number of keys that were restored from the source.
    restored: u64,
    /// The time of the source; the earliest one if its shards differ.
    time: Option<String>,
    /// The time of each lost shard, if they differ.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    times: BTreeMap<String, String>,
    /// The keys of each transaction that was aborted.
    aborted: Vec<Vec<String>>,
}

impl ReplaceArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let replacer = Replacer::new(&self.remote, self.lost_shards()?)?;
        let Some(plan) = replacer.check().await? else {
            remark("the replacement is complete already; nothing was changed");
            return self.print(&Replaced::default());
        };

        let mut source =
            self.read_source(&plan, replacer.shards()).await.context("nothing was changed")?;
        let time = source.time();
        let times = source.different_times();
        describe(&plan, replacer.shards(), time, &times);
        if !self.yes {
            replacer.confirm().await?;
        }

        let facts = source.facts();
        let steps = async {
            let ended = replacer.fence(facts.clone()).await?;
            let aborted = source.end_txns(ended, &plan.keys);
            for keys in &aborted {
                let keys: Vec<_> = keys.iter().map(|key| escaped(key.as_bytes())).collect();
                remark(&format!("aborted an open transaction of the keys {}", keys.join(", ")));
            }

            let mut restored = 0;
            let mut last = None;
            while let Some((moving, keys)) = replacer.next_move(&facts, last).await? {
                if let Some(mut lines) = block_in_place(|| source.lines(keys))? {
                    restored += replacer.upload(&mut lines, moving).await?;
                }
                last = Some(moving);
            }
            let times = times.iter().map(|(name, time)| (name.clone(), show_time(*time))).collect();
            anyhow::Ok(Replaced { restored, time: time.map(show_time), times, aborted })
        };

        let advice = "the replacement is not complete; run the same command again";
        self.print(&steps.await.context(advice)?)
    }

    fn print(&self, replaced: &Replaced) -> anyhow::Result<ExitCode> {
        self.remote.form.output.print(replaced, |Replaced { restored, time, times, .. }| {
            let Some(time) = time else { return "done".into() };
            let each: Vec<_> =
                times.iter().map(|(name, time)| format!("{time} in {name}")).collect();
            let time = if each.is_empty() { time } else { &each.join(", and ") };
            format!("done: {} restored, as of {time}", key_count(*restored))
        })?;
        Ok(ExitCode::SUCCESS)
    }

    fn lost_shards(&self) -> anyhow::Result<Vec<LostShard>> {
        let mut shards = Vec::new();
        for text in &self.shards {
            shards.push(match text.split_once('=') {
                Some((name, url)) => {
                    LostShard { name: name.into(), url: Some(self.remote.peer(url)?) }
                }
                None => LostShard { name: text.clone(), url: None },
            });
        }
        Ok(shards)
    }

    /// Reads and verifies the whole source.
    async fn read_source(&self, plan: &ReplacePlan, lost: &[LostShard]) -> anyhow::Result<Source> {
        let (mut selection, times) = match &self.from {
            None if self.without_keys => return Ok(Source::Nothing),
            None => {
                let selection = block_in_place(|| {
                    Selection::from_lost_replicas(&self.data, &plan.lost, self.allow_partial)
                })?;
                let groups = selection.cluster.groups.iter();
                let times = groups.map(|group| (group.name.clone(), group.clock)).collect();
                (selection, times)
            }
            Some(path) => {
                match path.to_str().filter(|text| text.contains("://") || path.is_dir()) {
                    Some(location) => self.read_archive(location, plan).await?,
                    None => return block_in_place(|| self.read_file(path, plan, lost)),
                }
            }
        };

        let topology = selection.cluster.topology.as_ref();
        let cluster = topology.map(|topology| topology.cluster);
        ensure!(cluster.is_none_or(|id| id == plan.cluster), "the source is of another cluster");

        let covered = selection.cluster.resolution().covered();
        let wanted = &plan.keys.ranges;
        if !difference(wanted, &covered).is_empty() {
            ensure!(!intersection(wanted, &covered).is_empty(), "the source has no lost key");
            self.accept_partial("the source lacks some lost keys, which other shards had then")?;
        }

        let header = selection.cluster.header(&Span::default(), &|key| plan.keys.holds(key), 0)?;
        remark_count(header.groups.iter().map(|group| group.keys).sum());
        Ok(Source::Recovered(Box::new(selection), times))
    }

    async fn read_archive(
        &self,
        location: &str,
        plan: &ReplacePlan,
    ) -> anyhow::Result<(Selection, ShardTimes)> {
        let mut catalogs = self.key.catalogs(location).await?.into_iter();
        let catalog = catalogs.find(|catalog| catalog.archive.cluster == plan.cluster);
        let mut catalog =
            catalog.with_context(|| format!("{location} has no archive of this cluster"))?;
        catalog.add_fences(&plan.fenced);

        let choice = self.as_of.or(self.allow_partial.then_some(PointChoice::Newest));
        let ArchivedShards { selection, times, problems } =
            block_in_place(|| lost_archive::read(&catalog, plan, choice))?;
        for problem in problems {
            self.accept_partial(&problem)?;
        }
        Ok((selection, times))
    }

    /// Blocks.
    fn read_file(
        &self,
        path: &Path,
        plan: &ReplacePlan,
        lost: &[LostShard],
    ) -> anyhow::Result<Source> {
        ensure!(self.as_of.is_none(), "--as-of needs an archive, but {} is a file", path.display());
        let file = CheckedSource::of_file(path, Span::default(), ForeignKeys::Refuse)?;
        let header = file.content.header.as_ref();
        let Some(header) = header.filter(|header| header.cluster == Some(plan.cluster)) else {
            bail!("{} is not a backup of this cluster", path.display());
        };

        // A backup from before a shard was added lacks its name, too, but has its keys.
        let count = file.select(plan.keys.clone())?.content.items();
        let is_saved =
            |shard: &LostShard| header.groups.iter().any(|group| group.name == shard.name);
        let is_of_other_shards = count == 0 && file.content.keys > 0 && !lost.iter().any(is_saved);
        if is_of_other_shards || header.left_out.iter().any(|name| name == OTHER_KEYS) {
            self.accept_partial("this backup has only some keys of the cluster")?;
        }

        remark_count(count);
        Ok(Source::File(Box::new(file)))
    }

    /// Fails because of this problem, unless the user allows it.
    fn accept_partial(&self, problem: &str) -> anyhow::Result<()> {
        ensure!(self.allow_partial, "{problem}; use another source, or --allow-partial");
        remark(problem);
        Ok(())
    }
}

fn remark_count(keys: u64) {
    remark(&format!("the source has {} to restore", key_count(keys)));
}

/// Says what the replacement will do, and what it can't.
fn describe(plan: &ReplacePlan, lost: &[LostShard], time: Option<TimestampMs>, times: &ShardTimes) {
    for (old, new) in lost.iter().zip(&plan.replacements) {
        let urls = new.urls.join(", ");
        remark(&format!("{} is replaced by the new shard {} at {urls}", old.name, new.name));
    }

    let share = format!("{:.1}% of the keys", plan.share * 100.0);
    let show = |time| format!("{} ({} ago)", show_time(time), show_age(time));
    remark(&match time {
        Some(time) if times.is_empty() => {
            format!("{share} go back to {}; later writes are lost", show(time))
        }
        Some(_) => format!("{share} go back to the time of their shard; later writes are lost"),
        None => format!("{share} are abandoned"),
    });
    for (name, time) in times {
        remark(&format!("{name} goes back to {}", show(*time)));
    }
    if plan.keys.holds(&names::functions()) {
        remark(match time {
            Some(_) => "all functions go back to that time, too",
            None => "all functions are deleted, too; load them again with FUNCTION LOAD",
        });
    }
    remark("cross-shard transactions since then may be torn, which can't be detected");
    remark("recent locks and idempotency keys among those keys are forgotten");

    if plan.rebalances {
        remark("the new shard has another name, so keys will move between the shards afterwards");
    }
}

impl Source {
    /// The time up to which it has all writes.
    fn time(&self) -> Option<TimestampMs> {
        match self {
            Self::Nothing => None,
            Self::File(file) => file.content.header.as_ref().map(|header| header.ts),
            Self::Recovered(selection, _) => Some(selection.time),
        }
    }

    /// That time for each shard; empty if all have the same.
    fn different_times(&self) -> ShardTimes {
        match self {
            Self::Recovered(_, times) if times.values().min() < times.values().max() => {
                times.clone()
            }
            Self::Nothing | Self::File(_) | Self::Recovered(..) => ShardTimes::new(),
        }
    }

    fn facts(&mut self) -> SourceFacts {
        match self {
            Self::Nothing => SourceFacts::default(),
            Self::File(file) => {
                let floor = file.content.header.as_ref().map_or(0, BackupHeader::version_floor);
                let highest_version = floor.max(file.content.highest_version);
                SourceFacts { highest_version, ..SourceFacts::default() }
            }
            Self::Recovered(selection, _) => {
                let highest_version = selection.cluster.highest_version;
                let resolution = selection.cluster.resolution();
                SourceFacts {
                    highest_version,
                    committed: resolution.committed.iter().copied().collect(),
                    undecided: resolution.undecided_txns().map(|(txn, _)| *txn).collect(),
                    completed_moves: resolution.completed_moves(),
                }
            }
        }
    }

    /// Commits the source's transactions that have committed. Returns the keys of each aborted one,
    /// in the remaining shards and among the `lost` keys.
    fn end_txns(&mut self, ended: Vec<EndedTxn>, lost: &KeyRanges) -> Vec<Vec<String>> {
        let (committed, aborted): (Vec<_>, Vec<_>) = ended.into_iter().partition(|txn| txn.commits);
        let mut aborted: BTreeMap<_, _> =
            aborted.into_iter().map(|txn| (txn.id, txn.keys)).collect();

        if let Self::Recovered(selection, _) = self {
            let resolution = selection.cluster.resolution();
            resolution.committed.extend(committed.iter().map(|txn| txn.id));
            resolution.committed.retain(|txn| !aborted.contains_key(txn));

            for (txn, keys) in resolution.undecided_txns() {
                let keys = keys.iter().filter(|key| lost.holds(key)).map(names::show);
                aborted.entry(*txn).or_default().extend(keys);
            }
        }
        aborted.into_values().filter(|keys| !keys.is_empty()).collect()
    }

    /// The lines of these keys. Blocks.
    fn lines(&mut self, keys: KeyRanges) -> anyhow::Result<Option<CheckedSource>> {
        Ok(match self {
            Self::Nothing => None,
            Self::File(file) => Some(file.select(keys)?),
            Self::Recovered(selection, _) => {
                selection.only = Some(keys);
                Some(CheckedSource::of_lines(&|write| selection.render(write))?)
            }
        })
    }
}
