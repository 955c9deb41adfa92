//! Commands that read: `sage get`, `scan`, `count` and `watch`.

use std::mem;
use std::process::ExitCode;

use anyhow::ensure;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use keyspace::collections::Collection;
use keyspace::redis::names;
use sagedb_base::limits::{SCAN_LIMIT_MAX, VALUE_BYTES_MAX};
use sagedb_client::{Client, ReadOptions, ScanOptions, WatchEvent, WatchOptions, Watched};
use sagedb_protocol::backup::{pages, render_line};
use sagedb_types::code::Code;
use sagedb_types::http::{CountBody, GetBody, ItemBody};
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::{Consistency, GroupIndex};
use sagedb_types::kv::scan::Listed;
use sagedb_types::value::{Value, ValueKind};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::args::{ConsistencyArgs, DatabaseArgs, RemoteArgs, ScopeArgs};
use crate::output::{Format, complain, print, print_line, visible};

/// How often a scan reads a large collection that changes meanwhile.
const COLLECTION_READS_MAX: usize = 5;

/// Print the value of a key
///
/// Text without a line break at its end gets one. Exits with 1 if the key has no value.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: the value, all that is known about it, a recent value from any replica, and a file
  sage get greeting
  sage get greeting -o json
  sage get greeting --consistency stale --min-index shard-4101:17
  sage get logo > logo.png")]
pub struct GetArgs {
    /// The key
    key: String,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    read: ConsistencyArgs,
    /// Read a state that includes this position, as printed by `sage put -o json`. Separate the
    /// positions of several shards with commas
    #[arg(long, value_name = "SHARD:INDEX", value_delimiter = ',')]
    min_index: Vec<GroupIndex>,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl GetArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let options = ReadOptions { consistency: self.read.consistency, at_least: self.min_index };
        let found = self.remote.client()?.get_with(&self.database.key(&self.key), &options).await?;
        let format = self.remote.form.output;
        let Some(item) = found else {
            if format == Format::Json {
                print_line(GetBody::NOT_FOUND)?;
            }
            return Ok(ExitCode::FAILURE);
        };

        let mut line = match format {
            Format::Json => GetBody::render(&item, None),
            Format::Text => item.value.content().to_vec(),
        };
        // Bytes are printed exactly as they are stored, and so is a text that ends its last line.
        let is_whole = item.value.kind == ValueKind::Bytes || line.ends_with(b"\n");
        if format == Format::Json || !is_whole {
            line.push(b'\n');
        }
        print(&line)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Selects keys by their prefix.
#[derive(Args, Debug)]
struct PrefixArgs {
    /// Only keys with this prefix
    #[arg(value_name = "PREFIX")]
    plain: Option<String>,
    /// The prefix, as a flag
    #[arg(long, conflicts_with = "plain", allow_hyphen_values = true)]
    prefix: Option<String>,
    #[command(flatten)]
    database: DatabaseArgs,
}

impl PrefixArgs {
    /// The prefix as it was given; empty for all keys.
    fn text(&self) -> &str {
        self.plain.as_deref().or(self.prefix.as_deref()).unwrap_or_default()
    }

    /// The prefix as HTTP names it.
    fn get(&self) -> anyhow::Result<String> {
        self.database.prefix(self.text())
    }
}

/// List keys and values in order
///
/// With -o json, all values are whole, and `sage restore` loads the output. Exits with 1 if there
/// are no keys.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: all keys with a prefix, the last ten keys, and a range of keys for a script
  sage scan user:
  sage scan --reverse --limit 10 --keys-only
  sage scan --start user:100 --end user:200 -o json")]
pub struct ScanKeysArgs {
    #[command(flatten)]
    prefix: PrefixArgs,
    /// Start at this key
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    start: Option<String>,
    /// Stop before this key
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    end: Option<String>,
    /// Stop after this many keys
    #[arg(long, value_name = "KEYS")]
    limit: Option<u64>,
    /// List the last key first
    #[arg(long)]
    reverse: bool,
    /// List keys without their values
    #[arg(long)]
    keys_only: bool,
    #[command(flatten)]
    read: ConsistencyArgs,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl ScanKeysArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let client = self.scope.client(&self.remote)?;
        let mut left = self.limit.unwrap_or(u64::MAX);
        let mut options = ScanOptions {
            prefix: self.prefix.get()?,
            start: self.prefix.database.key(&self.start.unwrap_or_default()),
            end: self.prefix.database.key(&self.end.unwrap_or_default()),
            reverse: self.reverse,
            keys_only: self.keys_only,
            consistency: self.read.consistency,
            ..ScanOptions::default()
        };

        let mut exit = ExitCode::FAILURE;
        let mut cursor = None;
        while left > 0 {
            options.limit = u32::try_from(left).unwrap_or(u32::MAX).min(SCAN_LIMIT_MAX);
            let page = client.scan(&options, cursor.as_deref()).await?;
            left -= page.items.len() as u64;

            let mut lines = Vec::new();
            for item in &page.items {
                if item.page.is_some() && self.remote.form.output == Format::Json {
                    write_whole(&client, &item.key, self.read.consistency, &mut lines).await?;
                    if !print(&mem::take(&mut lines))? {
                        return Ok(ExitCode::SUCCESS);
                    }
                } else {
                    write_item(item, self.remote.form.output, &mut lines);
                }
                exit = ExitCode::SUCCESS;
            }
            let has_reader = print(&lines)?;
            cursor = page.cursor;
            if cursor.is_none() || !has_reader {
                break;
            }
        }

        if exit == ExitCode::FAILURE && options.prefix.ends_with('*') {
            let message =
                format!("no key begins with {}; give the prefix without *", self.prefix.text());
            complain(&message, None, self.remote.form.output);
        }
        Ok(exit)
    }
}

/// Writes all of a collection of which a scan has only the first page. It gets one line, unless
/// that would be too long for `sage restore`.
async fn write_whole(
    client: &Client,
    key: &Key,
    consistency: Consistency,
    lines: &mut Vec<u8>,
) -> anyhow::Result<()> {
    let options = ReadOptions { consistency, ..ReadOptions::default() };
    let mut attempts = 1..COLLECTION_READS_MAX;
    let found = loop {
        match client.get_typed(key.as_str(), &options).await {
            Err(error) if error.has_code(Code::VersionMismatch) => ensure!(
                attempts.next().is_some(),
                "the key {key:?} keeps changing while it is read; export it with sage backup"
            ),
            found => break found?,
        }
    };

    let Some((mut item, kind)) = found else { return Ok(()) };
    if let Some(kind) = kind {
        let json = item.value.content();
        item.value = Value::collection(Collection::parse_json(kind, str::from_utf8(&json)?)?);
    }

    if item.value.data.len() <= VALUE_BYTES_MAX {
        render_line(key, (item, None), lines);
    } else {
        pages(item).for_each(|page| render_line(key, page, lines));
    }
    Ok(())
}

/// Writes one line: JSON, or the key and its value with a tab between them.
fn write_item(item: &Listed, format: Format, line: &mut Vec<u8>) {
    if format == Format::Json {
        ItemBody::render_line(item, line);
    } else {
        line.extend_from_slice(&visible(names::show(&item.key).as_bytes()));
        if let Some(value) = &item.value {
            line.push(b'\t');
            match value.kind {
                ValueKind::Text | ValueKind::Json | ValueKind::Collection => {
                    line.extend_from_slice(&visible(&value.content()));
                }
                ValueKind::Bytes => {
                    line.extend(BASE64_STANDARD.encode(value.data.bytes()).into_bytes());
                }
            }
        }

        if let Some(page) = item.page {
            line.extend(format!("\t(the first {} of {} elements)", page.to, page.of).into_bytes());
        }
    }
    line.push(b'\n');
}

/// Count keys
#[derive(Args, Debug)]
#[command(after_help = "\
Example: keys with a prefix, and all keys
  sage count user:
  sage count -o json")]
pub struct CountArgs {
    #[command(flatten)]
    prefix: PrefixArgs,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl CountArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let count = self.scope.client(&self.remote)?.count(&self.prefix.get()?).await?;
        self.remote.form.output.print(&CountBody { count }, |body| body.count.to_string())?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Print changes of keys as they happen
///
/// Continues through restarts and failovers of servers until it is interrupted.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: two keys, all keys with a prefix, and all changes since a write
  sage watch config flags
  sage watch --prefix user:
  sage watch config --since shard-1:17 -o json
To resume an earlier watch, pass the last id that it printed to --since.")]
pub struct WatchArgs {
    /// The keys
    #[arg(value_name = "KEY", required_unless_present = "prefix", conflicts_with = "shard")]
    keys: Vec<String>,
    /// Watch all keys with this prefix; can be repeated. An empty prefix means all keys
    #[arg(long, allow_hyphen_values = true)]
    prefix: Vec<String>,
    #[command(flatten)]
    database: DatabaseArgs,
    /// Start after this event id or `X-Sage-Index` position instead of now
    #[arg(long, value_name = "ID")]
    since: Option<String>,
    /// Stop after this many changes
    #[arg(long, value_name = "CHANGES")]
    limit: Option<u64>,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl WatchArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let mut keys: Vec<_> =
            self.keys.iter().map(|key| Watched::Key(self.database.key(key))).collect();
        for prefix in &self.prefix {
            keys.push(Watched::Prefix(self.database.prefix(prefix)?));
        }

        let client = self.scope.client(&self.remote)?;
        let mut watch = client.watch(WatchOptions { keys, since: self.since }).await?;
        for _ in 0..self.limit.unwrap_or(u64::MAX) {
            let event = tokio::select! {
                event = watch.next() => event?,
                interrupted = tokio::signal::ctrl_c() => {
                    interrupted?;
                    break;
                }
            };
            if !print(&event_line(&event, self.remote.form.output)?)? {
                break;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// One line: JSON, or the kind of change, the key and its value with tabs between them.
fn event_line(event: &WatchEvent, format: Format) -> anyhow::Result<Vec<u8>> {
    #[derive(Serialize)]
    struct EventBody<'a> {
        event: &'a str,
        id: &'a str,
        /// As in `GET /keys`.
        item: &'a RawValue,
    }

    let mut item = Vec::new();
    write_item(&event.item, format, &mut item);
    let name = event.kind.name();
    if format == Format::Text {
        return Ok([name.as_bytes(), b"\t", &item].concat());
    }

    let item: &RawValue = serde_json::from_slice(&item)?;
    let mut line = serde_json::to_vec(&EventBody { event: name, id: &event.id, item })?;
    line.push(b'\n');
    Ok(line)
}
