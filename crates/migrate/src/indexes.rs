//! Copies the definitions of search indexes. The target builds the indexes from its own keys.
//!
//! A snapshot has the definitions in a private format of the module, so they come from `FT._LIST`
//! and `FT.INFO` instead. They are read after the snapshot, and may already include changes that
//! the stream repeats. For example, the stream may alter an index that was dropped before the
//! definitions were read. So each change is made idempotent, and skipped if its index is missing.
//! That also lets every primary of a Redis Cluster send the same change.

use std::collections::BTreeSet;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use sagedb_search::create_command_from_info;

use super::connection::{ErrorReply, RespClient, array, is_transient, string};
use super::source::MigrationSource;
use super::target::{Importer, MigrationTarget};

const ADVICE: &str = "--without-indexes copies only the keys";

/// Whether a migration copies and compares search indexes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IndexMode {
    /// An index that can't be copied stops the migration.
    Copy,
    /// The indexes of both sides are ignored.
    Ignore,
}

impl IndexMode {
    /// The commands that create the indexes of a source.
    ///
    /// # Errors
    /// An index is unreadable, or has an option that SageDB lacks.
    pub(super) async fn read(self, source: &MigrationSource) -> anyhow::Result<Vec<Vec<Bytes>>> {
        let Some(names) = self.names(source).await? else { return Ok(Vec::new()) };
        let mut connection = source.connect().await?;

        let mut commands = Vec::new();
        for name in names {
            let command = match connection.call(&[Bytes::from("FT.INFO"), name.clone()]).await {
                Ok(info) => {
                    create_command_from_info(&info).map_err(|error| anyhow!(error.into_text()))
                }
                Err(error) if is_missing_index(&error) => continue,
                Err(error) => Err(error),
            };
            let context = || format!("can't copy index \"{}\" ({ADVICE})", name.escape_ascii());
            commands.push(command.with_context(context)?);
        }
        Ok(commands)
    }

    /// The names of a source's indexes; `None` if they are ignored, or if it has no search module.
    async fn names(self, source: &MigrationSource) -> anyhow::Result<Option<BTreeSet<Bytes>>> {
        if self == Self::Ignore {
            return Ok(None);
        }

        let mut connection = source.connect().await?;
        match list(&mut connection).await {
            Ok(names) => Ok(Some(names)),
            Err(error) if is_transient(&error) || error.to_string().contains("NOPERM") => {
                Err(error.context(format!("can't list the search indexes ({ADVICE})")))
            }
            // Proxies have their own texts for an unknown command.
            Err(_) => Ok(None),
        }
    }

    /// Fails if a flush of one database, or of all, would drop indexes that are to be ignored.
    pub(super) async fn check_flush(
        self,
        target: &MigrationTarget,
        only: Option<u8>,
    ) -> anyhow::Result<()> {
        if self == Self::Copy {
            return Ok(());
        }

        let mut connection = target.connect(0).await?;
        for database in only.unwrap_or(0)..=only.unwrap_or(u8::MAX) {
            let number = Bytes::from(database.to_string());
            if names::database(&number).is_err() {
                break;
            }

            connection.call(&[Bytes::from("SELECT"), number]).await?;
            let own = list(&mut connection).await.context("can't list SageDB's search indexes")?;
            ensure!(
                own.is_empty(),
                "the migration must flush SageDB's database {database}, which would drop its \
                 search indexes; drop them, run the command again, and then create them again"
            );
        }
        Ok(())
    }

    /// Describes each index that only one side has.
    pub(super) async fn differences(
        self,
        sources: &[&MigrationSource],
        target: &MigrationTarget,
    ) -> anyhow::Result<Vec<String>> {
        let mut in_redis = BTreeSet::new();
        for source in sources {
            let Some(names) = self.names(source).await? else { return Ok(Vec::new()) };
            in_redis.extend(names);
        }
        let in_target = of_target(target).await?;

        let mut differences = Vec::new();
        for name in in_redis.symmetric_difference(&in_target) {
            let side = if in_redis.contains(name) { "SageDB" } else { "Redis" };
            differences.push(format!("index \"{}\" is missing in {side}", name.escape_ascii()));
        }
        Ok(differences)
    }
}

/// The names of the cluster's indexes.
pub(super) async fn of_target(target: &MigrationTarget) -> anyhow::Result<BTreeSet<Bytes>> {
    let mut connection = target.connect(0).await?;
    list(&mut connection).await.context("can't list SageDB's search indexes")
}

async fn list(connection: &mut RespClient) -> anyhow::Result<BTreeSet<Bytes>> {
    let names = array(connection.call(&["FT._LIST"]).await?)?;
    let parse = |name: Reply| match name {
        Reply::Status(name) => Ok(Bytes::from(name.into_owned())),
        name => string(name),
    };
    names.into_iter().map(parse).collect()
}

/// Whether a command, in lowercase, belongs to the search module. Redis 8 replicates `_FT.*`.
pub(super) fn is_search_command(name: &[u8]) -> bool {
    name.starts_with(b"ft.") || name.starts_with(b"_ft.")
}

/// Executes a command of the search module in the target, in its idempotent form.
pub(super) async fn apply(
    importer: &mut Importer<'_>,
    database: u8,
    mut args: Vec<Bytes>,
) -> anyhow::Result<()> {
    let [name, subject] = [0, 1].map(|at| args.get(at).cloned().unwrap_or_default());
    let name = String::from_utf8_lossy(&name).to_ascii_uppercase();
    let command = format!("{name} \"{}\"", subject.escape_ascii());

    let idempotent = match name.trim_start_matches('_') {
        "FT.CREATE" | "FT._CREATEIFNX" => "FT._CREATEIFNX",
        "FT.ALTER" | "FT._ALTERIFNX" => "FT._ALTERIFNX",
        "FT.ALIASADD" | "FT._ALIASADDIFNX" | "FT.ALIASUPDATE" => "FT.ALIASUPDATE",
        "FT.ALIASDEL" | "FT._ALIASDELIFX" => "FT._ALIASDELIFX",
        "FT.DROP" | "FT._DROPIFX" | "FT.DROPINDEX" | "FT._DROPINDEXIFX" => {
            // The stream has a `DEL` for each document that the source has deleted.
            args.truncate(2);
            "FT._DROPINDEXIFX"
        }
        _ => return Err(anyhow!("can't apply {command}: it is not supported ({ADVICE})")),
    };
    args[0] = Bytes::from(idempotent);

    match importer.execute(database, &args).await {
        Err(error) if is_missing_index(&error) => {
            tracing::warn!("skipped {command}: its index was dropped, or its alias was not copied");
            Ok(())
        }
        executed => executed.with_context(|| format!("can't apply {command} ({ADVICE})")),
    }
}

/// The text depends on the command, and on the version of the module.
fn is_missing_index(error: &anyhow::Error) -> bool {
    let Some(ErrorReply(text)) = error.downcast_ref::<ErrorReply>() else { return false };
    let text = text.to_lowercase();
    ["no such index", "unknown index name", "index not found"]
        .iter()
        .any(|part| text.contains(part))
}
