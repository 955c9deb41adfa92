//! `sage backup`: saves the keys of a cluster, or those in the directories of stopped nodes.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::bail;
use clap::{Args, Subcommand};
use sagedb_cli::args::{DatabaseArgs, RemoteArgs, ScopeArgs};
use sagedb_cli::transfer::backup::{Saved, VerifyArgs, save};
use sagedb_types::kv::scan::Span;

use crate::cli::offline::recovered::Selection;

/// Save all keys to a file while the cluster serves
///
/// The file is a point-in-time snapshot of all keys, with versions, times and types. It gets its
/// name only when it is complete. See `sage restore`. If the name ends with .rdb, the file is one
/// that Redis loads, without versions and times.
#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    disable_help_subcommand = true,
    after_help = "\
Example: a backup, checked without a server; one to another machine; and the values of some keys
  sage backup monday.jsonl
  sage backup verify monday.jsonl
  sage backup - | zstd | ssh backups 'cat > monday.zst'
  sage backup - --prefix user: | jq 'select(.key).value'"
)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    command: Option<BackupCommand>,
    /// The file, or - for stdout
    #[arg(required = true)]
    file: Option<PathBuf>,
    /// Only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    prefix: String,
    #[command(flatten)]
    database: DatabaseArgs,
    /// Save the keys in the data directories of stopped nodes or replicas instead, consistently.
    /// For a cluster that has lost most of its disks. Each shard needs at least one replica
    #[arg(long, value_name = "DIR,DIR", value_delimiter = ',', conflicts_with = "shard")]
    data: Vec<PathBuf>,
    /// With --data, save all that is intact, even if files are corrupt, shards are missing or
    /// transactions are torn. Lists what is lost
    #[arg(long, requires = "data")]
    allow_partial: bool,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    remote: RemoteArgs,
}

#[derive(Subcommand, Debug)]
enum BackupCommand {
    Verify(VerifyArgs),
}

impl BackupArgs {
    pub(crate) async fn run(mut self) -> anyhow::Result<ExitCode> {
        self.prefix = self.database.prefix(&self.prefix)?;
        let Some(file) = self.file else {
            let Some(BackupCommand::Verify(verify)) = self.command else { bail!("no file") };
            return verify.run();
        };

        let saved = if self.data.is_empty() {
            save(&self.scope.client(&self.remote)?, &file, &self.prefix).await?
        } else {
            let span = Span::of_prefix(self.prefix.as_bytes());
            let selection = Selection::from_directories(&self.data, span, self.allow_partial)?;
            Saved::write(&|write| selection.render(write), &file)?
        };
        saved.print(&self.remote.form)
    }
}
