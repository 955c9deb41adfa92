//! The first phase: a snapshot becomes commands.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Seek};
use std::mem;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, ensure};
use bytes::Bytes;
use keyspace::rdb::{self, FileReader, RdbRecord};
use keyspace::redis::names;
use sagedb_types::clock::TimestampMs;
use sagedb_types::value::Value;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::convert::{checked_key, show_key};
use super::foreign::{ADVICE, BLESS_WARNING, ForeignKeys};
use super::progress::SourceCounters;
use super::sorted::SortedReader;
use super::target::{ImportTxn, Importer};
use super::{BATCH_BYTES, BATCH_COMMANDS};

/// Which keys stop a migration.
#[derive(Clone, Copy)]
pub(super) struct LoadLimits {
    pub(super) value_bytes_max: usize,
    pub(super) foreign_keys: ForeignKeys,
}

/// What a snapshot has besides its keys.
#[derive(Default)]
struct RdbSummary {
    keys: u64,
    /// The commands that load its functions and scripts.
    code: Vec<Vec<Bytes>>,
    /// The database in which the stream continues.
    database: u8,
}

/// Verifies a snapshot, and then writes it. Checkpoints begin with `attempt`. Returns the database
/// in which the stream continues.
pub(super) async fn load(
    file: File,
    importer: &mut Importer<'_>,
    attempt: &str,
    limits: LoadLimits,
    counters: &SourceCounters,
) -> anyhow::Result<u8> {
    let (summary, mut file) = spawn_blocking(move || (verify(&file, limits), file)).await?;
    let summary = summary.context("the snapshot")?;
    counters.keys.store(summary.keys, Relaxed);

    for command in &summary.code {
        importer.execute(0, command).await.context("can't load a function or script")?;
    }

    file.rewind()?;
    let (sender, mut batches) = mpsc::channel(2);
    let attempt = attempt.to_owned();
    let reader = spawn_blocking(move || read(file, &attempt, &sender));
    while let Some((batch, keys)) = batches.recv().await {
        importer.apply(&batch).await?;
        counters.copied.store(keys, Relaxed);
    }
    reader.await??;
    Ok(summary.database)
}

fn verify(file: &File, limits: LoadLimits) -> anyhow::Result<RdbSummary> {
    let mut reader = FileReader::new(BufReader::new(file))?;
    let mut summary = RdbSummary::default();
    let mut skipped = BTreeMap::<String, u64>::new();
    while let Some(record) = reader.next_record()? {
        match record {
            RdbRecord::Key { database, name, value, .. } => {
                checked_key(database, &name, &value, limits.value_bytes_max)?;
                summary.keys += 1;
            }
            RdbRecord::ForeignKey { database, name, kind, .. } => {
                ensure!(
                    limits.foreign_keys == ForeignKeys::Skip,
                    "key {} has the type {kind}, which SageDB lacks; {ADVICE}",
                    show_key(database, &name)
                );
                *skipped.entry(kind.to_string()).or_default() += 1;
            }
            RdbRecord::Library(code) => {
                summary.code.push(vec!["FUNCTION".into(), "LOAD".into(), "REPLACE".into(), code]);
            }
            // Redis 6 may replicate `EVALSHA`.
            RdbRecord::Property(name, code) if name == "lua" => {
                summary.code.push(vec!["SCRIPT".into(), "LOAD".into(), code]);
            }
            RdbRecord::Property(name, number) if name == "repl-stream-db" => {
                summary.database = names::database(&number).unwrap_or_default();
            }
            RdbRecord::Property(..) => {}
            RdbRecord::SkippedModule(name) => tracing::warn!(
                module_type = name.as_str(),
                "a module's global data is skipped; it is not needed to copy search indexes"
            ),
        }
    }

    if reader.blessed_keys() > 0 {
        tracing::warn!(keys = reader.blessed_keys(), "{BLESS_WARNING}");
    }
    for (kind, keys) in skipped {
        tracing::warn!(
            r#type = kind.as_str(),
            keys,
            "keys of a type that SageDB lacks are left out"
        );
    }
    Ok(summary)
}

/// Sends batches, each with the number of keys that are complete after it.
fn read(
    file: File,
    attempt: &str,
    batches: &mpsc::Sender<(Vec<ImportTxn>, u64)>,
) -> anyhow::Result<()> {
    let mut reader = SortedReader::new(BufReader::new(file))?;
    let mut batch = Vec::new();
    let mut bytes = 0;
    let mut keys = 0;
    let mut sequence = 0_u64;

    while let Some(record) = reader.next_record()? {
        let RdbRecord::Key { database, name, value, expires } = record else { continue };
        for command in commands(name, value, expires) {
            if batch.len() >= BATCH_COMMANDS || bytes >= BATCH_BYTES {
                batches.blocking_send((mem::take(&mut batch), keys)).ok().context("stopped")?;
                bytes = 0;
            }

            bytes += command.iter().map(Bytes::len).sum::<usize>();
            sequence += 1;
            let checkpoint = format!("{attempt} {sequence}");
            batch.push(ImportTxn { commands: vec![(database, command)], checkpoint });
        }
        keys += 1;
    }
    batches.blocking_send((batch, keys)).ok().context("stopped")
}

/// The commands that create a key: one for each page.
fn commands(
    name: Bytes,
    value: Value,
    expires: Option<TimestampMs>,
) -> impl Iterator<Item = Vec<Bytes>> {
    let expires = expires.map(|at| Bytes::from(at.max(1).to_string()));
    let mut next = Some(0);
    std::iter::from_fn(move || {
        let from = next?;
        let (slice, page) = value.clone().page(from);
        next = page.filter(|page| !page.is_last()).map(|page| page.to);

        let name = name.clone();
        let expires = expires.clone();
        Some(if slice.as_collection().is_some() {
            let ttl = expires.unwrap_or("0".into());
            let mode = if from == 0 { "REPLACE" } else { "APPEND" };
            let payload = rdb::dump(&slice).into();
            vec!["RESTORE".into(), name, ttl, payload, "ABSTTL".into(), mode.into()]
        } else {
            let expiry = expires.into_iter().flat_map(|at| ["PXAT".into(), at]);
            ["SET".into(), name, slice.content()].into_iter().chain(expiry).collect()
        })
    })
}
