//! `sage restore`: writes the keys of an archive, a backup or another program to a cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use clap::Args;
use sagedb_base::limits::RESTORE_TIMEOUT_DEFAULT;
use sagedb_client::{Client, ClientError};
use sagedb_protocol::backup::BackupHeader;
use sagedb_types::clock::{Clock, SystemClock, TimestampMs};
use sagedb_types::error::WriteOutcome;
use sagedb_types::http::RestoredBody;
use sagedb_types::http::ring::RingChange;
use sagedb_types::http::settings::SettingChanges;
use sagedb_types::http::users::UserChange;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::write::Merge;
use sagedb_users::{DEFAULT_USER, UserTable};
use tokio::task::block_in_place;

use crate::archive::restore::show_time;
use crate::cli::args::{DatabaseArgs, RemoteArgs, one_of};
use crate::cli::data::archive::{ArchiveKeyArgs, parse_time};
use crate::cli::data::backup::{CheckedSource, Saved};
use crate::cli::data::backup_file::BackupSummary;
use crate::cli::data::preflight;
use crate::cli::data::recovered::Selection;
use crate::cli::data::upload::Upload;
use crate::cli::interrupted;
use crate::cli::output::{end_progress, key_count, remark};

/// Write an archive, a backup or an RDB file of Redis to a cluster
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
    /// The point in an archive, such as 2027-01-31T09:30:00Z or '10m ago'. By default the newest
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<TimestampMs>,
    /// Only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    prefix: String,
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
    /// Restore the stored cluster settings, too, before the keys
    #[arg(long, conflicts_with_all = ["to", "prefix", "db"])]
    with_settings: bool,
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
    pub(crate) async fn run(mut self) -> anyhow::Result<ExitCode> {
        self.prefix = self.database.prefix(&self.prefix)?;
        let archive = self.file.to_str().filter(|it| it.contains("://") || self.file.is_dir());
        ensure!(
            archive.is_some() || self.at.is_none() && self.to.is_none() && !self.shift_expiry,
            "--at, --to and --shift-expiry need an archive, but {} is neither a directory nor s3://bucket/prefix",
            self.file.display()
        );
        if let (Some(archive), Some(file)) = (archive, &self.to) {
            return Saved::write(&self.recover(archive).await?, file)?.print(&self.remote.form);
        }
        let client = self.remote.client()?;
        let source = match archive {
            Some(archive) => {
                // Before the download, which takes long.
                self.check_target(&client).await?;
                CheckedSource::of_selection(&self.recover(archive).await?)?
            }
            None => self.read_file()?,
        };
        self.check_target(&client).await?;
        let client = match self.remote.timeout {
            Some(timeout) => client.with_timeout(timeout.max(RESTORE_TIMEOUT_DEFAULT)),
            None => client,
        };
        let content = &source.content;
        let users = content.header.as_ref().map(|header| header.users.clone()).unwrap_or_default();
        if self.with_users {
            ensure!(!users.is_empty(), "the source has no users; only an administrator saves them");
            client.users().await.context("--with-users")?;
        } else if !users.is_empty() {
            remark("the source has users; --with-users restores them, too");
        }
        let (merge, again) = match (self.merge, &content.header) {
            (Some(merge), _) => (merge, ""),
            (None, Some(_)) => (Merge::Cluster, " with --merge cluster"),
            // In the lines of another program, the last one of a key counts.
            (None, None) => (Merge::File, " with --merge file"),
        };
        let checked = preflight::check(&client, &source.input, content).await;
        checked.context("nothing was written")?;
        if merge == Merge::Newest {
            remark_undated(&source);
        }
        self.restore_settings(&client, content.header.as_ref()).await?;
        if self.prefix.is_empty() {
            restore_rules(&client, content, self.merge.is_none()).await?;
        }
        let written = write(&client, &source, merge, &self.remote).await;
        // The newest point moves, and so does "10m ago".
        let point = archive
            .and(content.header.as_ref())
            .map(|it| format!(", for the same point: --at {}", show_time(it.ts)));
        let code = written.with_context(|| {
            let point = point.unwrap_or_default();
            format!(
                "the restore is incomplete (to go on, run the same command again{again}{point})"
            )
        })?;
        // Last, because it may revoke the token of this command.
        if self.with_users {
            restore_users(&client, &users)
                .await
                .context("the keys are written, but not the users")?;
        }
        Ok(code)
    }

    async fn restore_settings(
        &self,
        client: &Client,
        header: Option<&BackupHeader>,
    ) -> anyhow::Result<()> {
        let stored = header.map(|header| header.settings.clone()).unwrap_or_default();
        if self.with_settings {
            ensure!(!stored.is_empty(), "the source has no stored settings; nothing was written");
            let changes = stored.into_iter().map(|(name, value)| (name, Some(value))).collect();
            client.change_settings(&SettingChanges { changes }).await.context("--with-settings")?;
        } else if !stored.is_empty() {
            remark("the source has cluster settings; --with-settings restores them, too");
        }
        Ok(())
    }

    async fn check_target(&self, client: &Client) -> anyhow::Result<()> {
        if self.merge.is_none() {
            let held = client.count(&self.prefix).await?;
            ensure!(
                held == 0,
                "the cluster holds {}; --merge says which value wins: cluster, file or newest",
                key_count(held)
            );
        }
        Ok(())
    }

    async fn recover(&self, location: &str) -> anyhow::Result<Selection> {
        let mut catalogs = self.key.catalogs(location).await?;
        if catalogs.len() > 1 {
            let choices = catalogs.iter().map(|catalog| {
                let until = catalog
                    .periods()
                    .last()
                    .map(|last| format!(" (until {})", show_time(*last.end())));
                format!(
                    "{}/{}{}",
                    location.trim_end_matches('/'),
                    catalog.archive.cluster,
                    until.unwrap_or_default()
                )
            });
            bail!(
                "the archive has several clusters; name one: {}",
                choices.collect::<Vec<_>>().join(", ")
            );
        }
        let span = Span::of_prefix(self.prefix.as_bytes());
        let mut selection = block_in_place(|| {
            Selection::from_archive(catalogs.remove(0), span, self.at, self.allow_partial)
        })?;
        selection.remark_point();
        if self.shift_expiry {
            selection.expiry_shift_ms = SystemClock.now_ms().saturating_sub(selection.time);
        }
        Ok(selection)
    }

    fn read_file(&self) -> anyhow::Result<CheckedSource> {
        let source = CheckedSource::of_file(&self.file, Span::of_prefix(self.prefix.as_bytes()))?;
        let has_content = source.content.header.is_some() || source.content.items() > 0;
        ensure!(has_content, "{} has no keys", self.file.display());
        Ok(source)
    }
}

/// Says what `--merge newest` assumes about keys without a time of writing.
fn remark_undated(source: &CheckedSource) {
    if source.is_rdb {
        remark("an RDB file doesn't date its keys; they count as written when it was saved");
    } else if source.content.undated > 0 {
        let keys = key_count(source.content.undated);
        remark(&format!("keys without a `ts` count as written now, so they win: {keys}"));
    }
}

/// Gives an empty cluster the colocation rules of a backup. The keys don't depend on that.
async fn restore_rules(
    client: &Client,
    content: &BackupSummary,
    is_empty: bool,
) -> anyhow::Result<()> {
    for rule in content.header.iter().flat_map(|header| &header.rules) {
        if !is_empty {
            if !client.ring().await.is_ok_and(|ring| ring.rules.contains(&rule.to_string())) {
                remark(&format!("not restored with --merge: the colocation rule {rule}"));
            }
            continue;
        }
        match client.change_ring(&RingChange::Colocate(rule.clone())).await {
            Err(error @ ClientError::Api { .. }) => {
                tracing::warn!(
                    "the rule {rule} is not restored; a new cluster takes it from --colocate: {error}"
                );
            }
            changed => drop(changed?),
        }
    }
    Ok(())
}

async fn restore_users(client: &Client, lines: &[String]) -> anyhow::Result<()> {
    let change = |line: &String| {
        let mut words = line.split(' ').skip(1).map(String::from);
        let name = words.next().unwrap_or_default();
        let rules = ["reset".into()].into_iter().chain(words).collect();
        UserChange { name, rules, ..UserChange::default() }
    };
    let mut changes: Vec<_> = lines.iter().map(change).collect();
    let is_open = |lines: &[String]| {
        UserTable::parse(&lines.join("\n")).is_ok_and(|table| table.anonymous().is_some())
    };
    if is_open(lines) && !is_open(&client.users().await?.users) {
        remark("the default user is not restored, because it would need no password");
        changes.retain(|change| change.name != DEFAULT_USER);
    }
    client.change_users(&changes).await?;
    remark("the users are restored, with the passwords that they had then");
    Ok(())
}

/// Sends all keys of a file to the cluster, and prints the result.
async fn write(
    client: &Client,
    source: &CheckedSource,
    merge: Merge,
    remote: &RemoteArgs,
) -> anyhow::Result<ExitCode> {
    let mut upload = Upload::new(client, &source.content, merge);
    let mut written = tokio::select! {
        written = upload.run(&source.input) => written,
        _ = interrupted() => Err(anyhow::anyhow!("interrupted")),
    };
    end_progress();
    upload.discard_incomplete().await;
    let confirmed = upload.confirmed;
    let RestoredBody { restored, kept, expired, .. } = confirmed.keys;
    // The error describes only the last request, not what the command has done.
    if restored + confirmed.internal > 0
        && let Err(error) = &mut written
        && let Some(ClientError::Api { outcome, .. }) = error.downcast_mut()
    {
        *outcome = WriteOutcome::Unknown;
    }
    written.with_context(|| format!("{restored} keys are written"))?;
    confirmed.remark();
    preflight::remark_if_full(client).await;
    let counts = RestoredBody { ok: true, restored, kept, expired, ..RestoredBody::default() };
    remote.form.output.print(&counts, |_| {
        let more = [(kept, "kept the value of the cluster"), (expired, "had expired")];
        let more = more.iter().filter(|(keys, _)| *keys > 0);
        let more = more.map(|(keys, what)| format!("; {keys} {what}"));
        format!("{}{}", key_count(restored), more.collect::<String>())
    })?;
    Ok(ExitCode::SUCCESS)
}
