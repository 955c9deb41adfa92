//! `sage dump`: shows the contents of a log segment or a snapshot.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, ValueEnum};
use keyspace::chunk::Chunk;
use sagedb_base::limits::WAL_SEGMENT_BYTES_MAX;
use sagedb_cli::args::FormArgs;
use sagedb_cli::output::{Format, escaped, print_json, print_line, show_bytes};
use sagedb_protocol::command::{Action, RaftCommand};
use sagedb_protocol::log::Payload;
use serde::Serialize;
use serde_json::json;

use crate::store::disk::Real;
use crate::store::snapshot::{self, SnapshotElement};
use crate::store::wal::{SegmentPiece, SegmentPieces, WalRecord};

/// Show the contents of a data file
///
/// Prints one line for each record, also of a corrupt file. Exits with 0 if the file is intact, 1
/// if it is corrupt, and 2 if it can't be read.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: the log and the state of a stopped replica
  sage dump wal data/wal/00000000000000000001.seg
  sage dump snapshot data/snapshot/*.snap -o json | jq .key")]
pub(crate) struct DumpArgs {
    /// The kind of file
    what: What,
    /// The file
    file: PathBuf,
    #[command(flatten)]
    form: FormArgs,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum What {
    /// A segment of the log, `wal/*.seg`
    Wal,
    /// A snapshot, `snapshot/*.snap`
    Snapshot,
}

impl DumpArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self.what {
            What::Wal => dump_segment(&self.file, self.form.output),
            What::Snapshot => dump_snapshot(&self.file, self.form.output),
        }
    }
}

fn dump_segment(file: &Path, format: Format) -> anyhow::Result<ExitCode> {
    let name = || file.display().to_string();
    let bytes = std::fs::metadata(file).with_context(name)?.len();
    anyhow::ensure!(
        bytes <= WAL_SEGMENT_BYTES_MAX,
        "{} has {}, but no log segment has more than {}",
        name(),
        show_bytes(bytes),
        show_bytes(WAL_SEGMENT_BYTES_MAX)
    );

    let bytes = std::fs::read(file).with_context(name)?;
    let mut exit = ExitCode::SUCCESS;
    for piece in SegmentPieces::new(&bytes) {
        if matches!(piece, SegmentPiece::Unreadable { .. }) {
            exit = ExitCode::FAILURE;
        }
        format.print(&piece, show_piece)?;
    }
    Ok(exit)
}

fn show_piece(piece: &SegmentPiece) -> String {
    match piece {
        SegmentPiece::Header { number, node, identity } => {
            format!("segment {number}, written by {node}, identity {identity}")
        }
        SegmentPiece::Batch { offset, bytes, sequence, records } => {
            let records = records.iter().map(|record| format!("\n           {}", line(record)));
            let records: String = records.collect();
            format!("{offset:>9}  batch {sequence}, {bytes} bytes{records}")
        }
        SegmentPiece::Unreadable { offset, end, why } => {
            format!("{offset:>9}  UNREADABLE up to byte {end}: {why}")
        }
    }
}

fn line(record: &WalRecord) -> String {
    match record {
        WalRecord::Entry(entry) => format!("entry {}  {}", entry.id, payload(&entry.payload)),
        WalRecord::Vote(vote) => {
            let state = if vote.committed { "leads" } else { "is voted for" };
            format!("vote  term {}: {} {state}", vote.term, vote.node)
        }
        WalRecord::Committed(None) => "committed  nothing".into(),
        WalRecord::Committed(Some(id)) => format!("committed  {id}"),
        WalRecord::Truncate(None) => "truncate  everything".into(),
        WalRecord::Truncate(Some(id)) => format!("truncate  after {id}"),
        WalRecord::Purge(id) => format!("purge  up to {id}"),
    }
}

fn payload(payload: &Payload) -> String {
    let Payload::Batch(batch) = payload else { return short(payload) };
    let commands = batch.commands.iter().map(|RaftCommand { ts, action, .. }| {
        let Action::Commit(commit) = action else { return format!("at {ts}  {}", short(action)) };

        let once = commit.keyed.as_ref().map(|keyed| short(&keyed.0.key));
        let once = once.or_else(|| commit.session.as_ref().map(|(write, _)| short(write)));
        let once = once.map(|id| format!("  once {id}")).unwrap_or_default();
        format!("at {ts}  {}{once}", short(&commit.effects))
    });
    commands.collect::<Vec<_>>().join("; ")
}

/// The beginning of a record or value as JSON, which is usually all of it.
fn short(value: &impl Serialize) -> String {
    const SHOWN: usize = 300;
    let json = serde_json::to_string(value).unwrap_or_else(|error| error.to_string());
    let begin: String = json.chars().take(SHOWN).collect();
    let more = if begin.len() < json.len() { "…" } else { "" };
    escaped(begin.as_bytes()) + more
}

fn dump_snapshot(file: &Path, format: Format) -> anyhow::Result<ExitCode> {
    // The callback can't fail, so it keeps the first error and prints nothing after that.
    let mut printed = Ok(());
    let print = |part: SnapshotElement<'_>| {
        if printed.is_ok() {
            printed = print_part(&part, format);
        }
    };
    let shown = snapshot::show(&Real, file, print);
    printed?;

    match shown {
        Ok(_) => Ok(ExitCode::SUCCESS),
        Err(error @ snapshot::SnapshotError::Corrupt { .. }) => {
            let body = json!({"part": "unreadable", "why": error.to_string()});
            format.print(&body, |_| format!("UNREADABLE from here on: {error}"))?;
            Ok(ExitCode::FAILURE)
        }
        Err(error) => Err(error.into()),
    }
}

fn print_part(part: &SnapshotElement<'_>, format: Format) -> anyhow::Result<()> {
    if format == Format::Text {
        return print_line(&show_part(part));
    }

    let (name, mut body) = match part {
        SnapshotElement::Header(head) => ("head", serde_json::to_value(head)?),
        SnapshotElement::Chunk(key, Chunk::Put(item)) => {
            let mut body = serde_json::to_value(&item.value)?;
            body["key"] = json!(key);
            body["ts"] = json!(item.ts);
            body["version"] = json!(item.version);
            ("record", body)
        }
        SnapshotElement::Chunk(key, chunk) => ("chunk", json!({"key": key, "chunk": chunk})),
        SnapshotElement::Remembered(outcome) => ("remembered", serde_json::to_value(outcome)?),
        SnapshotElement::OpenTxn(txn) => ("open_txn", serde_json::to_value(txn)?),
    };
    body["part"] = name.into();
    print_json(&body)
}

fn show_part(part: &SnapshotElement<'_>) -> String {
    match part {
        SnapshotElement::Header(head) => {
            let last = head.last.map_or_else(|| "nothing".into(), |last| format!("entry {last}"));
            let name = head.group.as_ref().map_or("no shard", |(_, name)| name);
            let keys = head.keys;
            let bytes = show_bytes(head.bytes);
            format!("{name} up to {last}: {keys} keys, {bytes}")
        }
        SnapshotElement::Chunk(key, Chunk::Put(item)) => {
            let version = item.version;
            let ts = item.ts;
            let value = short(&item.value);
            format!("{key:?}  version {version}, at {ts}, {value}")
        }
        SnapshotElement::Chunk(key, chunk) => format!("{key:?}  {}", short(chunk)),
        SnapshotElement::Remembered(outcome) => format!("remembered  {outcome:?}"),
        SnapshotElement::OpenTxn(txn) => format!("open txn  {txn:?}"),
    }
}
