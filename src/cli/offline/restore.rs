//! `sage restore`: writes the keys of an archive, a backup or another program to a cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{bail, ensure};
use clap::Args;
use sagedb_cli::args::{DatabaseArgs, RemoteArgs, one_of};
use sagedb_cli::transfer::backup::{CheckedSource, NO_KEY_SELECTED, Saved};
use sagedb_cli::transfer::restore::{Restore, UsersChoice};
use sagedb_migrate::ForeignKeys;
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::write::Merge;
use tokio::task::block_in_place;

use crate::archive::dates;
use crate::archive::restore::show_time;
use crate::cli::offline::archive::{ArchiveKeyArgs, RestoreTime};
use crate::cli::offline::recovered::Selection;

/// Write an archive, a backup or a Redis RDB file to a cluster
///
/// The cluster may have other shards and replicas than the one that was saved. Keys keep their
/// versions, times and types. Nothing is written if the source is corrupt or incomplete, if the
/// user lacks a right, or if the cluster is clearly too small. If the command is interrupted, run
/// it again as its error says.
///
/// Other programs write a line of JSON for each key. It needs a `key` and a `value`, and may have a
/// `ttl` such as "30s".
#[derive(Args, Debug)]
#[command(after_help = "\
Example: fill an empty cluster from an archive; and bring back some keys as they were before
  sage restore s3://backups/sage
  sage restore s3://backups/sage --at '10m ago' --prefix user: --merge file
Example: fill an empty cluster, also from a compressed file; and write what another program has
  sage restore monday.jsonl
  zstdcat monday.zst | sage restore -
  sage restore dump.rdb
  echo '{\"key\":\"user:1\",\"value\":{\"name\":\"Ann\"}}' | sage restore - --merge file")]
pub(crate) struct RestoreArgs {
    /// An archive (`s3://bucket/prefix` or a directory), a file, or - for stdin
    #[arg(value_name = "SOURCE")]
    file: PathBuf,
    /// The point in an archive, such as 2027-01-31T09:30:00Z or '10m ago'. By default the newest.
    /// With the suffix `@shard`, it is in the shards' time, which can differ after a clock step
    #[arg(long, value_name = "TIME", value_parser = RestoreTime::parse)]
    at: Option<RestoreTime>,
    /// Only keys with this prefix
    #[arg(long, allow_hyphen_values = true)]
    prefix: Option<String>,
    #[command(flatten)]
    database: DatabaseArgs,
    /// Write the keys of an archive to this file instead, as `sage backup` does
    #[arg(long, value_name = "FILE", conflicts_with = "merge")]
    to: Option<PathBuf>,
    /// Give the keys of an archive the time to live that they had at that point. Otherwise those
    /// that have expired since are not restored
    #[arg(long)]
    shift_expiry: bool,
    /// If some shards of an archive end earlier, take what each has, although that can tear
    /// transactions
    #[arg(long)]
    allow_partial: bool,
    /// Restore the users, too, in place of those with the same names
    #[arg(long, conflicts_with_all = ["to", "prefix", "db"])]
    with_users: bool,
    /// Leave out the users, even if the source needed a password and the cluster needs none
    #[arg(long, conflicts_with_all = ["to", "with_users"])]
    without_users: bool,
    /// Restore all stored cluster settings, before the keys. Otherwise only redeliver-keys is
    /// restored, and only without --merge
    #[arg(long, conflicts_with_all = ["to", "prefix", "db"])]
    with_settings: bool,
    /// Leave out the search indexes. Otherwise a different index of the same name is an error
    #[arg(long, conflicts_with = "to")]
    without_indexes: bool,
    /// Leave out the keys of an RDB file whose types SageDB lacks, and list them
    #[arg(long, conflicts_with = "to")]
    skip_unsupported_types: bool,
    #[command(flatten)]
    key: ArchiveKeyArgs,
    /// Which value wins if a key has one. Required if the cluster holds keys
    #[arg(long, value_name = "WINNER", value_parser = merges())]
    merge: Option<Merge>,
    #[command(flatten)]
    remote: RemoteArgs,
}

fn merges() -> impl clap::builder::TypedValueParser<Value = Merge> {
    one_of(&[
        ("cluster", Merge::Cluster, "The value in the cluster"),
        ("file", Merge::File, "The value in the file or archive"),
        ("newest", Merge::Newest, "The value that was written last"),
    ])
}

impl RestoreArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        // An empty prefix is usually a variable that was not set.
        let prefix = self.prefix.as_deref();
        ensure!(prefix != Some(""), "--prefix is empty; to restore all keys, leave it out");
        let prefix = &self.database.prefix(prefix.unwrap_or_default())?;

        let archive = self.file.to_str().filter(|path| path.contains("://") || self.file.is_dir());
        let needs_archive =
            self.at.is_some() || self.to.is_some() || self.shift_expiry || self.allow_partial;
        ensure!(
            archive.is_some() || !needs_archive,
            "--at, --to, --allow-partial and --shift-expiry need an archive, but {} is neither a \
             directory nor s3://bucket/prefix",
            self.file.display()
        );

        if let (Some(archive), Some(file)) = (archive, &self.to) {
            let selection = self.recover(archive, prefix).await?;
            return Saved::write(&|write| selection.render(write), file)?.print(&self.remote.form);
        }

        let restore = Restore {
            client: self.remote.client()?,
            remote: &self.remote,
            prefix,
            merge: self.merge,
            users: match (self.with_users, self.without_users) {
                (true, _) => UsersChoice::Restore,
                (false, true) => UsersChoice::LeaveOut,
                (false, false) => UsersChoice::Undecided,
            },
            with_settings: self.with_settings,
            without_indexes: self.without_indexes,
        };
        let Some(archive) = archive else {
            return restore.run(self.read_file(prefix)?, None).await;
        };

        // Before the download, which takes long.
        restore.check_target().await?;
        let selection = self.recover(archive, prefix).await?;
        let source = CheckedSource::of_lines(&|write| selection.render(write))?;
        let point = show_time(selection.time);
        drop(selection);
        restore.run(source, Some(point)).await
    }

    async fn recover(&self, location: &str, prefix: &str) -> anyhow::Result<Selection> {
        let mut catalogs = self.key.catalogs(location).await?;
        if catalogs.len() > 1 {
            let location = location.trim_end_matches('/');
            let mut choices = Vec::new();
            for catalog in &catalogs {
                let path = format!("{location}/{}", catalog.archive.cluster);
                choices.push(match catalog.periods().last() {
                    Some(last) => format!("{path} (until {})", show_time(*last.end())),
                    None => path,
                });
            }
            bail!("the archive has several clusters; name one: {}", choices.join(", "));
        }

        let point = match self.at {
            Some(RestoreTime::Date(date)) => {
                dates::check(&catalogs[0], date, SystemClock.now_ms()).await?;
                Some(date)
            }
            Some(RestoreTime::Point(point)) => Some(point),
            None => None,
        };

        let span = Span::of_prefix(prefix.as_bytes());
        let mut selection = block_in_place(|| {
            Selection::from_archive(catalogs.remove(0), span, point, self.allow_partial)
        })?;
        selection.remark_point();

        if self.shift_expiry {
            let now = SystemClock.now_ms();
            selection.expiry_shift_ms = Some(now.wrapping_sub(selection.time).cast_signed());
        }
        Ok(selection)
    }

    fn read_file(&self, prefix: &str) -> anyhow::Result<CheckedSource> {
        let foreign_keys =
            if self.skip_unsupported_types { ForeignKeys::Skip } else { ForeignKeys::Refuse };
        let span = Span::of_prefix(prefix.as_bytes());
        let source = CheckedSource::of_file(&self.file, span, foreign_keys)?;
        ensure!(source.content.keys > 0 || prefix.is_empty(), NO_KEY_SELECTED);

        let has_content = source.content.header.is_some() || source.content.items() > 0;
        ensure!(has_content, "{} has no keys", self.file.display());
        Ok(source)
    }
}
