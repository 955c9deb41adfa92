//! `sage migrate`

use std::env;
use std::fs::File;
use std::mem::discriminant;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::Args;
use futures::FutureExt;
use sagedb_base::tls;
use sagedb_migrate::{
    DataComparison, Endpoint, ForeignKeys, IndexMode, Migrated, Migration, Scope, SkippedKey,
    Status,
};
use tokio::time::Instant;

use crate::args::RemoteArgs;
use crate::output::{end_progress, progress_interval, remark, show_bytes, show_progress};
use crate::progress::progress_line;
use crate::signals::interrupted;
use crate::transfer::backup::save;

/// Copy a running Redis, Valkey or Redis Cluster, and follow its writes
///
/// The cluster must be empty. When the command says that it keeps up, stop the programs that write
/// to Redis and press Ctrl-C. It applies the last writes, compares all keys of both sides, and
/// succeeds only if they are equal. Then start the programs with the URL that it prints.
///
/// After a crash, run the same command again: no write is applied twice. If Redis forbids PSYNC,
/// its keys are copied once, so stop the writers first.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: migrate, and then check the result
  sage migrate redis://old:6379
  sage migrate redis://old:6379 --compare")]
pub struct MigrateArgs {
    /// `redis://USER:PASSWORD@HOST:PORT`, or `rediss://` for TLS. Any node of a Redis Cluster.
    /// `SAGE_SOURCE_PASSWORD` can have the password, so that others don't see it
    source: String,
    /// Write nothing, but compare all keys and functions. Exits with 1 if they differ. Neither side
    /// should be written to meanwhile
    #[arg(long)]
    compare: bool,
    /// Delete all keys, functions and indexes in the cluster, and copy from the beginning
    #[arg(long, conflicts_with = "compare")]
    restart: bool,
    /// Neither copy nor compare search indexes
    #[arg(long)]
    without_indexes: bool,
    /// Leave out the keys whose types SageDB lacks, such as Bloom filters, and list them at the end
    #[arg(long)]
    skip_unsupported_types: bool,
    /// The Redis server's certificate or its authority, in PEM. By default the authorities of
    /// the system
    #[arg(long, value_name = "FILE")]
    source_tls_ca: Option<PathBuf>,
    /// The certificate to show to Redis, in PEM
    #[arg(long, value_name = "FILE", requires = "source_tls_key")]
    source_tls_cert: Option<PathBuf>,
    /// The key of that certificate, in PEM
    #[arg(long, value_name = "FILE", requires = "source_tls_cert")]
    source_tls_key: Option<PathBuf>,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl MigrateArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let source = self.source()?;
        if self.compare {
            return self.compare(&source).await;
        }

        let target = self.remote.target()?;
        let migration = Migration::prepare(&source, target, self.restart, self.scope()).await?;
        let migrated =
            migration.run(|| interrupted().boxed(), self.export().boxed(), &mut reporter()).await;
        end_progress();
        self.remote.form.output.print(&migrated?, conclusion)?;
        Ok(ExitCode::SUCCESS)
    }

    fn scope(&self) -> Scope {
        let indexes = if self.without_indexes { IndexMode::Ignore } else { IndexMode::Copy };
        let foreign_keys =
            if self.skip_unsupported_types { ForeignKeys::Skip } else { ForeignKeys::Refuse };
        Scope { indexes, foreign_keys }
    }

    fn source(&self) -> anyhow::Result<Endpoint> {
        let identity = self.source_tls_cert.as_deref().zip(self.source_tls_key.as_deref());
        let tls =
            |host: &str| Ok(tls::foreign::client(host, self.source_tls_ca.as_deref(), identity)?);
        let mut source = Endpoint::parse(&self.source, tls).context("the Redis URL")?;
        let has_files = identity.is_some() || self.source_tls_ca.is_some();
        ensure!(source.tls.is_some() || !has_files, "for TLS, the URL must begin with rediss://");
        source.password = source.password.or_else(|| env::var("SAGE_SOURCE_PASSWORD").ok());
        Ok(source)
    }

    /// An anonymous RDB file of the cluster.
    async fn export(&self) -> anyhow::Result<File> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("sage.rdb");
        save(&self.remote.client()?, &path, "").await?;
        Ok(File::open(path)?)
    }

    async fn compare(&self, source: &Endpoint) -> anyhow::Result<ExitCode> {
        // Fails before Redis makes a snapshot, if the cluster is unreachable.
        let target = self.remote.target()?;
        target.client.count("").await?;

        remark("reading both sides");
        let export = self.export().boxed();
        let comparison = sagedb_migrate::compare(source, &target, self.scope(), export).await?;

        self.remote.form.output.print(&comparison, verdict)?;
        Ok(if comparison.different == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// The differences, and their number.
fn verdict(DataComparison { equal, different, examples, skipped }: &DataComparison) -> String {
    let (list, apart) = describe_skipped(skipped);
    let verdict = match different {
        0 => format!("both sides are equal: {equal} keys{apart}"),
        _ => format!("different: {different}; equal: {equal}"),
    };
    list + &[&examples[..], &[verdict]].concat().join("\n")
}

/// A line for each skipped key, and a clause that counts them. Both are empty if there are none.
fn describe_skipped(keys: &[SkippedKey]) -> (String, String) {
    if keys.is_empty() {
        return (String::new(), String::new());
    }
    let lines: Vec<_> = keys.iter().map(|key| format!("skipped {key}\n")).collect();
    (lines.concat(), format!(", apart from {} skipped ones", keys.len()))
}

/// The result, and the URL for the programs. Some name their keys by the kind of Redis that they
/// detect, so that kind must stay.
fn conclusion(Migrated { equal, skipped, cluster, urls, .. }: &Migrated) -> String {
    let next = match (cluster, &urls[..]) {
        (false, _) => format!("start the programs with {}", urls.join(" or ")),
        (true, []) => "the programs need a Redis Cluster: restart the nodes one by one with \
            --redis-cluster-port, and start the programs with that port"
            .to_owned(),
        (true, _) => format!("start the programs with the cluster ports {}", urls.join(" ")),
    };
    let (list, apart) = describe_skipped(skipped);
    format!(
        "{list}the migration is complete: both sides have the same {equal} keys{apart}; users, \
         cached scripts and later writes to Redis are not copied\n{next}"
    )
}

/// Shows each new kind of status at once, and its figures from time to time.
fn reporter() -> impl FnMut(Status) {
    let mut last = None;
    let mut shown = Instant::now();
    let mut begun = Instant::now();
    move |status| {
        let kind = Some(discriminant(&status));
        if kind != last {
            last = kind;
            begun = Instant::now();
        } else if shown.elapsed() < progress_interval() {
            return;
        }
        shown = Instant::now();

        show_progress(&match status {
            Status::Downloading(bytes) => {
                format!("reading a Redis snapshot: {}", show_bytes(bytes))
            }
            Status::Copying { copied, keys } => {
                progress_line(copied, Some(keys), None, begun.elapsed())
            }
            Status::Behind(lag) => format!("catching up: {} behind", show_bytes(lag)),
            Status::Following(lag) => {
                format!("keeping up, {} behind; stop the writers to switch", show_bytes(lag))
            }
            Status::Quiet => {
                "no more writes: press Ctrl-C to check that it is safe to switch".to_owned()
            }
            Status::Unknown(why) => format!("waiting for Redis: {why}"),
            Status::Comparing => "comparing both sides".to_owned(),
        });
    }
}
