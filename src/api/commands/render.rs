//! Writes the results of commands as JSON. A reply has the structure that it has in RESP2.

use std::io::{self, Write};
use std::sync::Arc;

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::{Reply, show_double};
use sagedb_base::limits::memory_share;
use sagedb_protocol::redis::UnitResult;
use serde::ser::{self, Serialize, SerializeMap, Serializer};

use crate::backend::{Options, ResponseMemory};

/// The most bytes of a response on any node. The largest value fits in base64.
const RESPONSE_BYTES_MAX: usize = 96 * 1024 * 1024;
/// A result of this many bytes is sent even if the response is full. So a large reply doesn't take
/// the `OK` of a later write with it.
const SHORT_RESULT_BYTES: usize = 256;
/// An error that doesn't fit is cut to this many characters. In JSON, each takes up to six bytes.
const SHORT_ERROR_CHARS: usize = 40;

const TOO_LARGE: &str =
    "the response would exceed 96 MiB, or a quarter of --max-memory; read less at a time";
const NOT_TEXT: &str = "it is not UTF-8; send the header Upstash-Encoding: base64";

/// How the strings of replies are written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoding {
    Text,
    Base64,
}

/// Why the client doesn't get the reply to a command.
pub(super) enum Failure {
    Command(CommandError),
    /// The command has executed, but its reply can't be sent for this reason.
    ReplyDropped(&'static str),
}

impl Failure {
    /// The text of the error, which begins with a Redis error code.
    pub(super) fn text(&self) -> String {
        match self {
            Self::Command(error) => error.clone().into_text(),
            Self::ReplyDropped(reason) => {
                format!("ERR the command was executed, but its reply was dropped: {reason}")
            }
        }
    }
}

/// The body of a response, while it grows.
pub(super) struct Results {
    json: Vec<u8>,
    encoding: Encoding,
    is_array: bool,
    /// Counts the capacity of `json`.
    memory: Arc<ResponseMemory>,
    /// Beyond this length of `json`, only short results are added.
    limit_bytes: usize,
}

impl Results {
    /// The body is an array of results if it `is_array`, and else one result.
    pub(super) fn new(
        encoding: Encoding,
        is_array: bool,
        memory: Arc<ResponseMemory>,
        options: &Options,
    ) -> Self {
        let largest_value = options.max_value_bytes / 2 * 3;
        let limit_bytes =
            memory_share(options.max_memory, 4, RESPONSE_BYTES_MAX).max(largest_value);
        let json = if is_array { b"[".to_vec() } else { Vec::new() };
        Self { json, encoding, is_array, memory, limit_bytes }
    }

    /// Appends `{"result":…}`, or else `{"error":…}`, which is also returned.
    pub(super) fn push(&mut self, result: UnitResult) -> Result<(), Failure> {
        if self.json.len() > 1 {
            self.json.push(b',');
        }

        let failure = match result {
            Err(error) => Failure::Command(error),
            Ok(Reply::Error(text)) => Failure::Command(CommandError::Refused(text)),
            Ok(reply) => {
                // Clients don't decode this status.
                let encoding = if reply == Reply::OK { Encoding::Text } else { self.encoding };
                let Err(reason) = self.write("result", &AsJson(&reply, encoding)) else {
                    return Ok(());
                };
                Failure::ReplyDropped(reason)
            }
        };

        // The error of a script can be as large as any reply.
        let text = failure.text();
        if self.write("error", &text).is_err() {
            let beginning: String = text.chars().take(SHORT_ERROR_CHARS).collect();
            self.write("error", &beginning).expect("a short result always fits");
        }
        Err(failure)
    }

    /// Appends an object with one field, or else nothing.
    fn write(&mut self, name: &str, value: &impl Serialize) -> Result<(), &'static str> {
        let start = self.json.len();
        let mut out = Bounded { results: self, start, refusal: NOT_TEXT };
        if one_field(&mut serde_json::Serializer::new(&mut out), name, value).is_ok() {
            self.memory.resize(self.json.capacity());
            return Ok(());
        }

        // The request may go on for long, and must not keep the memory of a dropped reply.
        let refusal = out.refusal;
        self.json.truncate(start);
        self.json.shrink_to(2 * start);
        self.memory.resize(self.json.capacity());
        Err(refusal)
    }

    /// Makes space for more bytes. The body grows by half, but not far beyond its limit.
    fn reserve(&mut self, bytes: usize) {
        let json = &mut self.json;
        if json.capacity() - json.len() < bytes {
            let spare = (json.len() / 2).min(self.limit_bytes.saturating_sub(json.len() + bytes));
            json.reserve_exact(bytes + spare.max(SHORT_RESULT_BYTES + json.len() / 64));
        }
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        if self.is_array {
            self.json.push(b']');
        }
        self.json
    }
}

fn one_field<S: Serializer>(out: S, name: &str, value: &impl Serialize) -> Result<S::Ok, S::Error> {
    let mut object = out.serialize_map(Some(1))?;
    object.serialize_entry(name, value)?;
    object.end()
}

/// Appends one result to a body, as long as it is short or the body is within its limit.
struct Bounded<'a> {
    results: &'a mut Results,
    /// Where the result begins.
    start: usize,
    /// Why the result can't be sent, if serializing it fails.
    refusal: &'static str,
}

impl Write for Bounded<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let end = self.results.json.len() + bytes.len();
        if end > self.results.limit_bytes.max(self.start + SHORT_RESULT_BYTES) {
            self.refusal = TOO_LARGE;
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.results.reserve(bytes.len());
        self.results.json.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct AsJson<'a>(&'a Reply, Encoding);

impl Serialize for AsJson<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let Self(reply, encoding) = *self;
        let nested = |reply| AsJson(reply, encoding);
        let string = |out: S, bytes: &[u8]| match encoding {
            Encoding::Base64 => out.collect_str(&Base64Display::new(bytes, &BASE64_STANDARD)),
            Encoding::Text => out.serialize_str(str::from_utf8(bytes).map_err(ser::Error::custom)?),
        };

        match reply {
            Reply::Status(text) => string(out, text.as_bytes()),
            Reply::Bulk(bytes) => string(out, bytes),
            Reply::Double(number) => string(out, show_double(*number).as_bytes()),
            Reply::Integer(number) => out.serialize_i64(*number),
            Reply::Boolean(is_true) => out.serialize_u8((*is_true).into()),
            Reply::Nil | Reply::NilArray => out.serialize_none(),
            // Only within an array, as a script can return it.
            Reply::Error(text) => one_field(out, "error", text),
            Reply::Array(items)
            | Reply::Set(items)
            | Reply::Push(items)
            | Reply::Several(items) => out.collect_seq(items.iter().map(nested)),
            Reply::Map(pairs) | Reply::Pairs(pairs) => {
                out.collect_seq(pairs.iter().flat_map(|(name, value)| [name, value]).map(nested))
            }
            Reply::Named(pairs) => {
                out.collect_seq(pairs.iter().map(|(name, value)| [nested(name), nested(value)]))
            }
            Reply::ByProtocol(forms) => nested(forms.first().unwrap_or(&Reply::Nil)).serialize(out),
        }
    }
}
