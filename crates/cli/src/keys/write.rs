//! Commands that write: `sage put`, `touch`, `incr`, `del`, `txn` and `batch`.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use sagedb_base::limits::{TXN_BODY_BYTES_MAX, VALUE_BYTES_MAX};
use sagedb_base::text;
use sagedb_client::{Client, ClientError, WriteOptions};
use sagedb_types::code::Code;
use sagedb_types::http::{DeletedBody, PATH_BATCH, PATH_TXN, WriteBody};
use sagedb_types::item::Version;
use sagedb_types::kv::write::Condition;
use sagedb_types::units::{UnitError, parse_duration};
use sagedb_types::value::{Value, ValueError, ValueKind};
use serde::Deserialize;

use crate::args::{DatabaseArgs, OnceArgs, RemoteArgs, ScopeArgs};
use crate::output::{Format, can_ask, complain, confirm, print_json, print_line};

/// Why a command failed that can't print its result.
const NOT_SHOWN: &str = "the request was executed, but its result can't be shown";

/// What the commands that write one key have in common.
#[derive(Args, Debug)]
struct WriteArgs {
    /// Write only if the key still has this version; 0 means that it has no value. Otherwise
    /// nothing changes, and the exit code is 1
    #[arg(long, value_name = "VERSION")]
    if_version: Option<Version>,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl WriteArgs {
    fn options(&self, once: OnceArgs) -> WriteOptions {
        let condition = self.if_version.map(|version| match version {
            0 => Condition::Absent,
            _ => Condition::Version(vec![version]),
        });
        let idempotency_key = self.remote.write_id(once.idempotency_key);
        WriteOptions { condition, idempotency_key, ttl: None }
    }

    /// Prints the result of a write, also if its condition did not hold.
    fn finish(
        &self,
        written: Result<WriteBody, ClientError>,
        text: impl FnOnce(&WriteBody) -> String,
    ) -> anyhow::Result<ExitCode> {
        let format = self.remote.form.output;
        let (code, error, version) = match written {
            Ok(written) => {
                format.print(&written, text).context(NOT_SHOWN)?;
                return Ok(ExitCode::SUCCESS);
            }
            Err(ClientError::Api { code, error, version, .. })
                if [Code::VersionMismatch, Code::KeyNotFound]
                    .map(Code::as_str)
                    .contains(&&*code) =>
            {
                (code, error, version)
            }
            Err(error) => return Err(error.into()),
        };

        match format {
            Format::Json => {
                let mut body = serde_json::json!({"ok": false, "code": code});
                if let Some(version) = version {
                    body["version"] = version.into();
                }
                print_json(&body)?;
            }
            Format::Text if code == Code::KeyNotFound.as_str() => complain(&error, None, format),
            Format::Text => {
                let current = match version {
                    Some(version) => format!("the key has version {version}"),
                    None => "the key has no value".into(),
                };
                complain(&format!("{error}: {current}; nothing was changed"), None, format);
            }
        }
        Ok(ExitCode::FAILURE)
    }
}

/// Store a value
///
/// The value is stored as text, unless --json or --bytes is given.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: text, JSON, a file, and a value that no other client has changed since version 17
  sage put greeting hello
  sage put user:1 --json '{\"name\":\"Ada\"}'
  sage put logo --bytes --file logo.png
  date | sage put today --file -
  sage put greeting hi --if-version 17
  sage put session:7 open --ttl 30m
  sage put order:7 paid --idempotency-key 8e03978e")]
pub struct PutArgs {
    /// The key
    key: String,
    /// The value
    #[arg(
        required_unless_present = "file",
        conflicts_with = "file",
        allow_negative_numbers = true
    )]
    value: Option<String>,
    /// Read the value from a file, or from stdin if this is -
    #[arg(long, value_name = "PATH")]
    file: Option<PathBuf>,
    /// Store the value as JSON
    #[arg(long, conflicts_with = "bytes")]
    json: bool,
    /// Store the value as bytes
    #[arg(long)]
    bytes: bool,
    /// Write only if the key has no value. Otherwise nothing changes, and the exit code is 1
    #[arg(long, conflicts_with = "if_version")]
    if_absent: bool,
    /// Delete the value after this time, such as 30s, 12h or 7d. By default it never expires
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    once: OnceArgs,
    #[command(flatten)]
    write: WriteArgs,
}

impl PutArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let client = self.write.remote.client()?;
        let value = self.value()?;
        let mut options = WriteOptions { ttl: self.ttl, ..self.write.options(self.once) };
        if self.if_absent {
            options.condition = Some(Condition::Absent);
        }
        let key = self.write.database.key(&self.key);
        let written = client.put_with(&key, value, &options).await;
        self.write.finish(written, |written| format!("ok (version {})", written.version))
    }

    fn value(&self) -> anyhow::Result<Value> {
        let data = match (&self.value, &self.file) {
            (Some(text), _) => text.clone().into_bytes(),
            (None, Some(path)) if path != Path::new("-") => {
                let name = path.display().to_string();
                read(File::open(path).with_context(|| name.clone())?, &name, VALUE_BYTES_MAX)?
            }
            (None, _) => read(io::stdin().lock(), "stdin", VALUE_BYTES_MAX)?,
        };

        // Any other value keeps its bytes.
        let data = if self.json { text::decode(&data)?.into() } else { data };

        let kind = match (self.json, self.bytes) {
            (true, _) => ValueKind::Json,
            (false, true) => ValueKind::Bytes,
            (false, false) => ValueKind::Text,
        };
        Value::new(kind, data.into()).map_err(|error| match error {
            ValueError::NotUtf8 => anyhow::anyhow!("the value is not valid UTF-8; use --bytes"),
            ValueError::NotJson(_) => error.into(),
        })
    }
}

/// Reads everything, but fails beyond `most` bytes.
fn read(source: impl Read, name: &str, most: usize) -> anyhow::Result<Vec<u8>> {
    let mut data = Vec::new();
    source.take(most as u64 + 1).read_to_end(&mut data).with_context(|| name.to_owned())?;
    ensure!(data.len() <= most, "{name} is too large: at most {most} bytes are possible");
    Ok(data)
}

/// Change when a value expires
///
/// The value and its version stay as they are. Exits with 1 if the key has no value.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: expire in half an hour, extend a lock that is still held, and never expire
  sage touch session:7 30m
  sage touch lock:backup 10s --if-version 17
  sage touch session:7 none")]
pub struct TouchArgs {
    /// The key
    key: String,
    /// When the value expires, such as 30s, 12h or 7d from now; or `none`, to keep it for ever
    #[arg(value_parser = parse_ttl)]
    ttl: TtlArg,
    #[command(flatten)]
    write: WriteArgs,
}

/// The time until a value expires, if it does. clap gives a bare `Option` another meaning.
#[derive(Clone, Copy, Debug)]
struct TtlArg(Option<Duration>);

fn parse_ttl(text: &str) -> Result<TtlArg, UnitError> {
    if text == "none" {
        Ok(TtlArg(None))
    } else {
        parse_duration(text).map(|ttl| TtlArg(Some(ttl)))
    }
}

impl TouchArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let client = self.write.remote.client()?;
        let options = self.write.options(OnceArgs { idempotency_key: None });
        let key = self.write.database.key(&self.key);
        let written = client.touch(&key, self.ttl.0, &options).await;
        self.write.finish(written, |written| match written.expires {
            Some(expires) => format!("ok (until {expires} ms)"),
            None => "ok (for ever)".into(),
        })
    }
}

/// Add to a counter
///
/// Prints the new value. A key without a value counts as 0.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: add one, subtract ten, and count a visit only once
  sage incr visits
  sage incr stock:7 -10
  sage incr logins:ann --ttl 60s      # how many within a minute
  sage incr visits --idempotency-key 8e03978e")]
pub struct IncrArgs {
    /// The key
    key: String,
    /// The number to add
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
    /// The time to live of a new counter, such as 10s
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    once: OnceArgs,
    #[command(flatten)]
    write: WriteArgs,
}

impl IncrArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let client = self.write.remote.client()?;
        let options = WriteOptions { ttl: self.ttl, ..self.write.options(self.once) };
        let key = self.write.database.key(&self.key);
        let written = client.incr(&key, self.by, &options).await;

        if let Err(error) = &written
            && error.has_code(Code::NotAnInteger)
            && let Ok(Some(item)) = client.get(&key).await
            && item.value.kind == ValueKind::Text
        {
            return Err(error.clone()).context("the value is text; store numbers with --json");
        }
        self.write.finish(written, |written| written.value.unwrap_or_default().to_string())
    }
}

/// Delete a key, or all keys with a prefix
///
/// Succeeds if there is nothing to delete.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: a key, a key that still has version 17, all keys with a prefix, and every key
  sage del greeting
  sage del greeting --if-version 17
  sage del --prefix user:
  sage del --all")]
pub struct DelArgs {
    /// The key
    #[arg(required_unless_present_any = ["prefix", "all"], conflicts_with = "shard")]
    key: Option<String>,
    /// Delete all keys with this prefix instead
    #[arg(
        long,
        conflicts_with_all = ["key", "if_version", "idempotency_key"],
        allow_hyphen_values = true
    )]
    prefix: Option<String>,
    /// Delete every key, script and function library instead, or every key of --db. Asks for
    /// confirmation
    #[arg(long, conflicts_with_all = ["key", "prefix", "if_version", "idempotency_key"])]
    all: bool,
    /// Confirm --all. Required without a terminal, as in a script
    #[arg(long, requires = "all")]
    yes: bool,
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    once: OnceArgs,
    #[command(flatten)]
    write: WriteArgs,
}

impl DelArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let client = self.scope.client(&self.write.remote)?;
        if let Some(key) = &self.key {
            let key = self.write.database.key(key);
            let written = client.delete_with(&key, &self.write.options(self.once)).await;
            return self.write.finish(written, |written| match written.existed {
                Some(false) => "ok (was not there)".into(),
                Some(true) | None => "ok (deleted)".into(),
            });
        }

        let prefix = self.prefix.unwrap_or_default();
        ensure!(
            self.all || !prefix.is_empty(),
            "--prefix is empty; to delete every key, use --all"
        );
        let prefix = self.write.database.prefix(&prefix)?;
        if self.all && !self.yes {
            confirm_deletion(&client, &prefix).await?;
        }

        let deleted = if prefix.is_empty() {
            client.delete_all().await?
        } else {
            client.delete_prefix(&prefix).await?
        };
        let body = DeletedBody { ok: true, deleted };
        self.write.remote.form.output.print(&body, |_| format!("ok ({deleted} deleted)"))?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Fails unless the user confirms that every key with the prefix may be deleted.
async fn confirm_deletion(client: &Client, prefix: &str) -> anyhow::Result<()> {
    ensure!(can_ask(), "--all deletes every key; without a terminal, confirm with --yes");
    confirm(format!("Delete all {} keys?", client.count(prefix).await?)).await
}

/// Run several operations as one transaction
///
/// Runs all operations or none, depending on conditions. Exits with 1 if a condition does not hold.
#[derive(Args, Debug)]
#[command(
    after_help = r#"Example: take a free lock, and move 5 from one account to another if it has them
  sage txn '{"if": [{"key": "lock", "exists": false}],
    "then": [{"op": "put", "key": "lock", "value": "me", "ttl": "30s"}]}'
  sage txn '{"if": [{"key": "ann", "min": 5}],
    "then": [{"op": "incr", "key": "ann", "by": -5},
             {"op": "incr", "key": "bob", "by": 5}]}'
  sage txn - < transaction.json"#
)]
pub struct TxnArgs {
    #[command(flatten)]
    body: BodyArgs,
}

/// Run several independent operations in one request
///
/// The keys may belong to any shards. Exits with 2 if an operation failed, and with 1 if it only
/// lacked a value.
#[derive(Args, Debug)]
#[command(after_help = r#"Example: write one key and read another
  sage batch '{"ops": [{"op": "put", "key": "a", "value": 1},
    {"op": "get", "key": "b"}]}'"#)]
pub struct BatchArgs {
    #[command(flatten)]
    body: BodyArgs,
}

/// The arguments of `sage txn` and `sage batch`.
#[derive(Args, Debug)]
struct BodyArgs {
    /// The operations as JSON, or - to read them from stdin
    json: String,
    #[command(flatten)]
    once: OnceArgs,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl BodyArgs {
    /// Sends the request, prints the JSON of the response, and parses it.
    async fn send<T: for<'a> Deserialize<'a>>(self, path: &'static str) -> anyhow::Result<T> {
        let client = self.remote.client()?;
        let json = match self.json.as_str() {
            "-" => text::decode(&read(io::stdin().lock(), "stdin", TXN_BODY_BYTES_MAX)?)?.into(),
            _ => self.json.into_bytes(),
        };
        let name = self.remote.write_id(self.once.idempotency_key);
        let response = client.send_json(path, json, name.as_ref()).await?;
        print_line(response.get()).context(NOT_SHOWN)?;
        Ok(serde_json::from_str(response.get())?)
    }
}

impl TxnArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        #[derive(Deserialize)]
        struct TxnResult {
            succeeded: bool,
        }
        let response: TxnResult = self.body.send(PATH_TXN).await?;
        Ok(if response.succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

impl BatchArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        #[derive(Deserialize)]
        struct BatchResult {
            results: Vec<OperationResult>,
        }

        #[derive(Deserialize)]
        struct OperationResult {
            /// Why the operation failed.
            code: Option<String>,
        }

        let response: BatchResult = self.body.send(PATH_BATCH).await?;
        let codes = response.results.into_iter().filter_map(|result| result.code);
        let (missing, failed): (Vec<String>, Vec<String>) =
            codes.partition(|code| code == Code::KeyNotFound.as_str());

        ensure!(
            failed.is_empty(),
            "{} operations failed, or may have: see their codes",
            failed.len()
        );
        Ok(if missing.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}
