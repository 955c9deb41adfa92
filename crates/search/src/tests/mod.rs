//! Tests of the catalog, of indexes and of queries, through the crate's public interface.

mod catalog;
mod hybrid;
mod limits;
mod model;
mod oracle;
mod queries;
mod replies;

use std::cell::Cell;
use std::sync::Arc;

use keyspace::key::Key;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::{Protocol, Reply};

use crate::fuzz::{Shard, execute, item, split};
use crate::{Catalog, Change, Definition, Hits, Outcome, Request};

/// The analysis of this key panics.
pub(crate) const PANICKING_KEY: &str = "panicking";

thread_local! {
    /// The bytes of words, strings and white space that this thread has scanned.
    static SCANNED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Counts the parser's work, because its lookahead charges no budget.
pub(crate) fn count_scanned(bytes: usize) {
    SCANNED_BYTES.set(SCANNED_BYTES.get() + bytes);
}

fn unlimited() -> Budget {
    Budget::until(None)
}

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

fn change(command: &str) -> Result<Change> {
    Change::parse(&split(command.as_bytes()), 0)
}

fn define(schema: &str) -> Result<Arc<Definition>> {
    let mut catalog = Catalog::default();
    catalog.apply(&change(&format!("FT.CREATE i {schema}"))?)?;
    catalog.resolve(0, b"i").cloned()
}

/// An index of documents, one in each line: a key, and a JSON text or the pairs of a hash.
fn indexed(schema: &str, documents: &str) -> [Shard; 1] {
    let mut shard = Shard::new(&define(schema).unwrap());
    for line in documents.lines() {
        let arguments = split(line.as_bytes());
        shard.write(&Key::new(&arguments[0]).unwrap(), item(&arguments[1..]));
    }
    shard.catch_up(usize::MAX);
    [shard]
}

fn request(shards: &[Shard], command: &str) -> Result<Request> {
    Request::parse(shards[0].index.definition(), &split(command.as_bytes()), 0)
}

fn search(shards: &[Shard], arguments: &str) -> Result<Hits> {
    match execute(&request(shards, &format!("FT.SEARCH i {arguments}"))?, shards, &unlimited())? {
        Outcome::Hits(hits) => Ok(hits),
        other => panic!("{other:?}"),
    }
}

fn reply(shards: &[Shard], command: &str, protocol: Protocol) -> Result<Reply> {
    execute(&request(shards, command)?, shards, &unlimited())?.into_reply(protocol, &unlimited())
}

/// The reply in RESP2, as text.
fn run(shards: &[Shard], command: &str) -> Result<String> {
    reply(shards, command, Protocol::Resp2).map(|reply| show(&reply))
}

fn show(reply: &Reply) -> String {
    let pair = |(name, value): &(Reply, Reply)| format!("{}={}", show(name), show(value));
    match reply {
        Reply::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
        Reply::Status(text) => text.to_string(),
        Reply::Integer(number) => number.to_string(),
        Reply::Double(number) => number.to_string(),
        Reply::Array(list) | Reply::Set(list) => {
            format!("[{}]", list.iter().map(show).collect::<Vec<_>>().join(" "))
        }
        Reply::Map(map) => format!("{{{}}}", map.iter().map(pair).collect::<Vec<_>>().join(" ")),
        other => format!("{other:?}"),
    }
}

/// Checks lines of the form `input -> output`, or `input -> !part of an error`.
fn check(table: &str, mut actual: impl FnMut(&str) -> Result<String>) {
    let mut failures = Vec::new();
    for line in table.trim().lines() {
        let (input, expected) = line.trim().split_once(" ->").unwrap();
        let expected = expected.trim();
        match (actual(input).map_err(CommandError::into_text), expected.strip_prefix('!')) {
            (Ok(output), None) if output == expected => {}
            (Err(error), Some(part)) if error.contains(part) => {}
            (other, _) => failures.push(format!("{input}: expected {expected}, got {other:?}")),
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}
