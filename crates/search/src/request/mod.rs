//! The commands that read an index, each in two halves.
//!
//! ```text
//!               ┌─▶ shard 1: parse, run ──▶ bytes ─┐
//! arguments ────┤                                  ├──▶ merge ──▶ Outcome ──▶ Reply
//!               └─▶ shard 2: parse, run ──▶ bytes ─┘
//! ```
//!
//! The coordinator and the shards parse the same arguments against the same definition, so only
//! results need an encoding. That is postcard, and part of the protocol between nodes.

mod aggregate;
mod hits;
mod hybrid;
mod info;
mod listing;
mod row;
mod search;
mod selection;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::key::Key;
use keyspace::limits::REPLY_BYTES_MAX;
use keyspace::redis::args::Args;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{Abort, CommandError, Result};
use keyspace::redis::names;
use keyspace::redis::reply::{Protocol, Reply};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::aggregate::Aggregate;
pub use self::hits::{Hit, Hits};
use self::hybrid::Hybrid;
pub use self::info::Info;
use self::search::Search;
use self::selection::Selection;
use crate::aggregate::{CursorOptions, Output};
use crate::arguments::{keyword, next, next_count, unsupported};
use crate::document::Words;
use crate::index::Index;
use crate::schema::{Definition, FieldType};
use crate::view::{State, View};

/// The name of the request of [`Request::keys_command`].
const KEYS_COMMAND: &str = "FT._KEYS";

/// A validated command that reads one index.
pub struct Request {
    definition: Arc<Definition>,
    command: Command,
}

enum Command {
    Search(Search),
    Aggregate(Aggregate),
    Hybrid(Box<Hybrid>),
    Info,
    Tags { field: u16 },
    Keys { after: Bytes, count: usize },
}

/// The result of a request over all shards.
#[derive(Debug)]
pub enum Outcome {
    /// Of `FT.SEARCH`.
    Hits(Hits),
    /// Of `FT.AGGREGATE`. If the client wants a cursor, the caller opens it.
    Rows(Output, Option<CursorOptions>),
    /// Of `FT.HYBRID`, with the time since the request was parsed.
    Fused(Output, Duration),
    /// Of `FT.INFO`.
    Info(Info),
    /// Of `FT.TAGVALS`, sorted.
    Tags(Vec<Bytes>),
    /// Of [`Request::keys_command`], sorted. It is empty after the last page.
    Keys(Vec<Key>),
}

impl Request {
    /// Parses a whole command, whose first argument has named `definition`. `seed` is a random
    /// number for `RANDOM_SAMPLE`.
    pub fn parse(definition: &Arc<Definition>, arguments: &[Bytes], seed: u64) -> Result<Self> {
        let mut args = Args::new(arguments, definition.database());
        args.bytes().map_err(|_| CommandError::arity(&args.name()))?;

        let schema = &definition.schema;
        let name = keyword(&arguments[0]);
        let command = match name.as_str() {
            "FT.SEARCH" => Command::Search(Search::parse(&mut args, schema)?),
            "FT.AGGREGATE" => Command::Aggregate(Aggregate::parse(&mut args, schema, seed)?),
            "FT.HYBRID" => Command::Hybrid(Hybrid::parse(&mut args, schema, seed)?.into()),
            "FT.INFO" => Command::Info,
            "FT.TAGVALS" => match schema.field(next(&name, &mut args)?) {
                Some(field) if matches!(field.kind, FieldType::Tag { .. }) => {
                    Command::Tags { field: field.number }
                }
                Some(_) => return Err(CommandError::error("Not a tag field")),
                None => return Err(CommandError::error("No such field")),
            },
            KEYS_COMMAND => {
                let after = next(&name, &mut args)?.clone();
                Command::Keys { after, count: next_count(&name, &mut args)? }
            }
            _ => return Err(unsupported(&name)),
        };

        args.end()?;
        Ok(Self { definition: Arc::clone(definition), command })
    }

    /// The arguments of a request for the keys of the first `count` documents above `after`.
    /// `FT.DROPINDEX DD` pages through an index with it.
    pub fn keys_command(after: Option<&Key>, count: usize) -> Vec<Bytes> {
        let after = Bytes::copy_from_slice(after.map_or(&[], Key::as_bytes));
        vec![KEYS_COMMAND.into(), Bytes::new(), after, count.to_string().into()]
    }

    /// The arguments of a request for the keys of the rows, if this one opens a cursor that loads
    /// its documents page by page.
    pub fn listing_command(&self) -> Option<&[Bytes]> {
        let Command::Aggregate(aggregate) = &self.command else { return None };
        aggregate.listing.as_deref()
    }

    /// The client's `TIMEOUT`, unless it is 0. The caller applies it to the budget.
    pub fn timeout(&self) -> Option<Duration> {
        self.selection()?.timeout
    }

    /// Whether the request can run before the indexer has caught up, as `FT.INFO` must.
    pub fn tolerates_backlog(&self) -> bool {
        matches!(self.command, Command::Info)
    }

    /// Computes the result of one shard, of at most [`REPLY_BYTES_MAX`]. It changes nothing, and
    /// releases the memory that it has reserved.
    ///
    /// # Panics
    /// If the index has another definition than the request.
    pub fn run(&self, index: &Index, state: &dyn State, budget: &Budget) -> Result<Bytes> {
        assert_eq!(index.definition().id(), self.definition.id(), "request for another index");
        let words = match &self.command {
            Command::Hybrid(hybrid) => hybrid.words(),
            _ => self.selection().map_or(Words::Skipped, Selection::words),
        };
        let view = View::new(index, state, words, budget)?;

        let reserved = budget.reserved();
        let result = match &self.command {
            Command::Search(search) => encode(search.run(&view)),
            Command::Aggregate(aggregate) => encode(aggregate.run(&view)),
            Command::Hybrid(hybrid) => encode(hybrid.run(&view)),
            Command::Info => encode(info::Figures::of(&view)),
            Command::Tags { field } => encode(listing::tags(&view, *field)),
            Command::Keys { after, count } => encode(listing::keys(&view, after, *count)),
        };
        budget.set_reserved(reserved);
        result
    }

    /// Merges the results of all shards, in any order.
    pub fn merge(&self, shards: &[Bytes], budget: &Budget) -> Result<Outcome> {
        let reserved = budget.reserved();
        let outcome = match &self.command {
            Command::Search(search) => search.merge(decode(shards), budget).map(Outcome::Hits),
            Command::Aggregate(aggregate) => aggregate.merge(decode(shards), budget),
            Command::Hybrid(hybrid) => hybrid.merge(decode(shards), budget),
            Command::Info => Info::merge(&self.definition, decode(shards)).map(Outcome::Info),
            Command::Tags { .. } => {
                listing::merge(decode(shards), usize::MAX, budget).map(Outcome::Tags)
            }
            Command::Keys { count, .. } => {
                listing::merge(decode(shards), *count, budget).map(Outcome::Keys)
            }
        };
        budget.set_reserved(reserved);
        outcome
    }

    #[cfg(test)]
    pub(crate) fn query(&self) -> Option<&crate::query::Query> {
        Some(&self.selection()?.query)
    }

    fn selection(&self) -> Option<&Selection> {
        match &self.command {
            Command::Search(search) => Some(&search.selection),
            Command::Aggregate(aggregate) => Some(&aggregate.selection),
            Command::Hybrid(hybrid) => Some(&hybrid.text),
            Command::Info | Command::Tags { .. } | Command::Keys { .. } => None,
        }
    }
}

impl Outcome {
    /// The reply to the client.
    pub fn into_reply(self, protocol: Protocol, budget: &Budget) -> Result<Reply> {
        match self {
            Self::Hits(hits) => hits.into_reply(protocol, budget),
            Self::Rows(output, None) => output.into_reply(protocol, budget),
            Self::Rows(_, Some(_)) => Err(CommandError::error("WITHCURSOR is not allowed here")),
            Self::Info(info) => Ok(info.into_reply(protocol)),
            Self::Fused(output, elapsed) => hybrid::reply(output, elapsed, budget),
            Self::Tags(tags) => {
                tags.iter().map(|tag| budget.bulk(tag)).collect::<Result<_>>().map(Reply::Set)
            }
            Self::Keys(keys) => {
                let names = keys.iter().map(|key| budget.bulk(&names::split(key).1));
                names.collect::<Result<_>>().map(Reply::Array)
            }
        }
    }
}

fn encode(result: Result<impl Serialize>) -> Result<Bytes> {
    let encoded = postcard::to_stdvec(&result?).map_err(CommandError::error)?;
    if encoded.len() > REPLY_BYTES_MAX {
        return Err(Abort::ReplyLimit.into());
    }
    Ok(encoded.into())
}

/// Decodes one result at a time, so that merging can discard what it doesn't need.
fn decode<T: DeserializeOwned>(shards: &[Bytes]) -> impl Iterator<Item = Result<T>> {
    let invalid = |why| CommandError::error(format!("a shard has sent an invalid result: {why}"));
    shards.iter().map(move |bytes| postcard::from_bytes(bytes).map_err(invalid))
}
