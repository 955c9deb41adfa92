//! Turns any JSON text into its canonical form, without building a tree.
//!
//! ```text
//! { "b": 1e2, "\u0061": 1, "b": 2.50 }      becomes      {"b":2.5,"a":1}
//! ```
//!
//! The result has no white space, and one spelling of each string and number, so names can be
//! compared byte by byte. As in Redis, a repeated name keeps its first position and its last value.
//! Numbers can also [keep their digits](Numbers::AsWritten).

use std::fmt;

use serde::Serialize;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::Lexer;
use crate::encoding::json::DEPTH_MAX;
use crate::limits::DOCUMENT_BYTES_MAX;
use crate::redis::budget::Budget;
use crate::redis::error::{CommandError, Result};

pub(super) const TOO_DEEP: &str = "recursion limit exceeded";
/// Estimates for the work that can't be interrupted: parsing one string, and sorting names.
const STRING_BYTES_PER_MICROSECOND: usize = 256;
const SORTED_NAMES_PER_MICROSECOND: usize = 4;

/// How the numbers of a text are spelled in the result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Numbers {
    /// As in Redis: what is no integer of 64 bits becomes a double.
    Canonical,
    /// As in the text.
    AsWritten,
}

/// The canonical form of a JSON text.
///
/// # Errors
/// If the text is invalid, or the result exceeds [`DEPTH_MAX`] or [`DOCUMENT_BYTES_MAX`].
pub fn canonical(text: &[u8], numbers: Numbers, budget: &Budget) -> Result<Vec<u8>> {
    budget.afford(text.len() / STRING_BYTES_PER_MICROSECOND)?;
    budget.step(text.len())?;

    let output = Vec::with_capacity(text.len().min(DOCUMENT_BYTES_MAX));
    let unread = (numbers == Numbers::AsWritten).then_some(text);
    let mut writer =
        Writer { output, unread, depth: 0, members: Vec::new(), budget, failure: None };
    let mut parser = serde_json::Deserializer::from_slice(text);
    match (&mut writer).deserialize(&mut parser).and_then(|()| parser.end()) {
        Ok(()) => writer.offset().map(|_| writer.output),
        Err(error) => Err(writer.failure.unwrap_or_else(|| CommandError::error(error))),
    }
}

/// The error for a document of more than `bytes_max` bytes.
pub(crate) fn too_large(bytes_max: usize) -> CommandError {
    let flag = if bytes_max < DOCUMENT_BYTES_MAX { " (--max-value-size)" } else { "" };
    CommandError::error(format!("a JSON document can have at most {bytes_max} bytes{flag}"))
}

/// Writes each value that the parser visits.
struct Writer<'a> {
    output: Vec<u8>,
    /// The text after the last number, if numbers are copied from it.
    unread: Option<&'a [u8]>,
    depth: usize,
    /// The members of all open objects.
    members: Vec<Member>,
    budget: &'a Budget,
    /// Why the writer has stopped the parser, whose own errors are only text.
    failure: Option<CommandError>,
}

/// The offsets of `"name":value,` in the output.
#[derive(Clone, Copy)]
struct Member {
    start: u32,
    colon: u32,
    end: u32,
}

impl Writer<'_> {
    /// The length of the output, unless that or the time exceeds its limit.
    fn offset(&self) -> Result<u32> {
        self.budget.step(0)?;
        match u32::try_from(self.output.len()) {
            Ok(offset) if self.output.len() <= DOCUMENT_BYTES_MAX => Ok(offset),
            _ => Err(too_large(DOCUMENT_BYTES_MAX)),
        }
    }

    /// Converts an error into one that stops the parser.
    fn check<T, E: Error>(&mut self, result: Result<T>) -> Result<T, E> {
        result.map_err(|error| {
            self.failure = Some(error);
            E::custom("stopped")
        })
    }

    fn scalar<E: Error>(&mut self, value: impl Serialize) -> Result<(), E> {
        serde_json::to_writer(&mut self.output, &value).map_err(E::custom)
    }

    /// The parser gives only the value of a number, so its digits are looked up in the text.
    fn number<E: Error>(&mut self, value: impl Serialize) -> Result<(), E> {
        let Some(text) = self.unread else { return self.scalar(value) };
        let mut lexer = Lexer::default();
        let is_start = |byte: &u8| lexer.advance(*byte) && matches!(byte, b'-' | b'0'..=b'9');
        let text = &text[text.iter().position(is_start).unwrap_or(text.len())..];

        let is_part = |byte: &&u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
        let (digits, rest) = text.split_at(text.iter().take_while(is_part).count());
        self.output.extend_from_slice(digits);
        self.unread = Some(rest);
        Ok(())
    }

    fn open<E: Error>(&mut self, bracket: u8) -> Result<(), E> {
        if self.depth == DEPTH_MAX {
            return Err(E::custom(TOO_DEEP));
        }
        self.depth += 1;
        self.output.push(bracket);
        Ok(())
    }

    fn close(&mut self, bracket: u8) {
        self.depth -= 1;
        self.output.pop_if(|last| *last == b',');
        self.output.push(bracket);
    }

    /// Rewrites the innermost object, whose members begin at index `first`, if it repeats a name.
    fn deduplicate(&mut self, first: usize) -> Result<()> {
        let members = &mut self.members[first..];
        let [Member { start, .. }, _, ..] = *members else { return Ok(()) };
        self.budget.afford(members.len() / SORTED_NAMES_PER_MICROSECOND)?;

        let name = |member: &Member| &self.output[member.start as usize..member.colon as usize];
        members.sort_unstable_by_key(|member| (name(member), member.start));
        let groups = || members.chunk_by(|one, other| name(one) == name(other));
        if groups().count() == members.len() {
            return Ok(());
        }

        let mut kept: Vec<_> = groups().map(|same| (same[0].start, same[same.len() - 1])).collect();
        kept.sort_unstable_by_key(|(position, _)| *position);
        let old = self.output.split_off(start as usize);
        for (_, member) in kept {
            let text = &old[(member.start - start) as usize..(member.end - start) as usize];
            self.budget.step(text.len())?;
            self.output.extend_from_slice(text);
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for &mut Writer<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<(), D::Error> {
        self.check(self.offset())?;
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Writer<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.scalar(())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.scalar(value)
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.number(value)
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.number(value)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.number(value)
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        self.scalar(value)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        self.open(b'[')?;
        while elements.next_element_seed(&mut *self)?.is_some() {
            self.output.push(b',');
        }
        self.close(b']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        self.open(b'{')?;
        let first = self.members.len();
        let mut start = self.check(self.offset())?;
        while members.next_key_seed(&mut *self)?.is_some() {
            let colon = self.check(self.offset())?;
            self.output.push(b':');
            members.next_value_seed(&mut *self)?;
            self.output.push(b',');

            let end = self.check(self.offset())?;
            self.members.push(Member { start, colon, end });
            start = end;
        }

        let deduplicated = self.deduplicate(first);
        self.members.truncate(first);
        self.close(b'}');
        self.check(deduplicated)
    }
}
