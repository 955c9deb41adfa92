//! `sage import`: loads the records of a CSV or JSON Lines file, as a restore would.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::Args;
use keyspace::redis::names;
use sagedb_migrate::records::{self, KeyTemplate, RecordOptions};
use sagedb_types::http::txn::ttl_ms;
use sagedb_types::kv::write::Merge;

use crate::args::{DatabaseArgs, RemoteArgs, one_of};
use crate::output::{end_progress, remark};
use crate::progress::ProgressPrinter;
use crate::transfer::backup::CheckedSource;
use crate::transfer::restore::{Restore, UsersChoice};

/// Load a CSV or JSON Lines file, with a JSON object for each record
///
/// A CSV file needs a header with the names of its columns. Nothing is written before the whole
/// file has been checked. To load the output of `sage scan -o json`, use `sage restore`.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: products with two numeric columns; and events that replace older ones, and last for a day
  sage import products.csv --key 'product:{sku}' --number price,stock
  sage import events.jsonl --key 'event:{user}:{id}' --merge file --ttl 1d")]
pub struct ImportArgs {
    /// The file, or - for stdin
    file: PathBuf,
    /// The key of each record, with the names of fields in braces. Write {{ and }} for braces
    #[arg(long, value_name = "TEMPLATE")]
    key: KeyTemplate,
    /// The CSV columns that hold numbers, separated by commas. Other cells stay text
    #[arg(long, value_name = "COLUMN", value_delimiter = ',')]
    number: Vec<String>,
    /// The decimal separator of those numbers. By default a point, unless that is ambiguous
    #[arg(long, value_name = "SEPARATOR", requires = "number", value_parser = one_of(&[
        ("point", '.', "As in 4.50"),
        ("comma", ',', "As in 4,50"),
    ]))]
    decimal: Option<char>,
    /// Delete the keys after this time, such as 30m
    #[arg(long, value_name = "DURATION", value_parser = ttl_ms)]
    ttl: Option<u64>,
    /// Which value wins if a key has one. Required if the cluster has keys that begin like --key
    #[arg(long, value_name = "WINNER", value_parser = one_of(&[
        ("cluster", Merge::Cluster, "The value in the cluster"),
        ("file", Merge::File, "The value in the file"),
    ]))]
    merge: Option<Merge>,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl ImportArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let options = RecordOptions {
            key: self.key,
            database: self.database.number(),
            numbers: self.number,
            decimal: self.decimal,
            ttl_ms: self.ttl,
        };

        let source = CheckedSource::of_lines(&|write| {
            let mut progress = ProgressPrinter::start();
            let mut keys = 0;
            let skipped = records::convert(&self.file, &options, &mut |line| {
                keys += 1;
                progress.show(keys, None);
                write(line)
            });
            end_progress();

            if let lines @ 1.. = skipped? {
                remark(&format!(
                    "the header is on line {}; the lines above are skipped",
                    lines + 1
                ));
            }
            ensure!(keys > 0, "it has no records");
            Ok(keys)
        });
        let source =
            source.with_context(|| format!("nothing was written: {}", self.file.display()))?;

        let restore = Restore {
            client: self.remote.client()?,
            remote: &self.remote,
            prefix: &names::in_database(options.database, options.key.prefix()),
            merge: self.merge,
            users: UsersChoice::Undecided,
            with_settings: false,
            without_indexes: true,
        };
        restore.run(source, None).await
    }
}
