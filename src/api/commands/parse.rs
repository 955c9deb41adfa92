//! Reads commands from JSON. An argument is a string, a number or a boolean.
//!
//! A malformed body fails as a whole. But JavaScript turns `undefined` into `null`, and can cut a
//! string within a character. Such an argument fails only its own command, because the JavaScript
//! client merges the commands of unrelated callers into one body.

use std::fmt;

use bytes::Bytes;
use keyspace::redis::error::CommandError;
use sagedb_protocol::redis::Argv;
use sagedb_types::error::Error;
use serde::Deserializer;
use serde::de::{self, DeserializeSeed, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// The most commands in one request.
const COMMANDS_MAX: usize = 100_000;
/// The most arguments of all commands of one request, including their names.
const ARGUMENTS_MAX: usize = 300_000;

/// A command, or why it has no Redis form.
type Parsed = Result<Argv, CommandError>;

/// Reads one command, such as `["SET","k",1]`.
pub(super) fn command(body: &[u8]) -> Result<Parsed, Error> {
    let example = r#"send one command, such as ["GET","k"], or several to /pipeline"#;
    read(body, example, |json| OneCommand { arguments: &mut 0 }.deserialize(json))
}

/// Reads an array of commands.
pub(super) fn commands(body: &[u8]) -> Result<Vec<Parsed>, Error> {
    let example = r#"send an array of commands, such as [["SET","k","v"],["GET","k"]]"#;
    read(body, example, |json| json.deserialize_seq(Commands))
}

type Json<'a> = serde_json::Deserializer<serde_json::de::SliceRead<'a>>;

fn read<T>(
    body: &[u8],
    example: &str,
    parse: impl FnOnce(&mut Json<'_>) -> serde_json::Result<T>,
) -> Result<T, Error> {
    let mut json = Json::from_slice(body);
    let parsed = parse(&mut json).and_then(|parsed| json.end().map(|()| parsed));
    parsed.map_err(|error| Error::InvalidJson(format!("{error}; {example}")))
}

struct Commands;

impl<'de> Visitor<'de> for Commands {
    type Value = Vec<Parsed>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut commands = Vec::new();
        let mut arguments = 0;
        while let Some(command) =
            array.next_element_seed(OneCommand { arguments: &mut arguments })?
        {
            if commands.len() == COMMANDS_MAX {
                return Err(de::Error::custom(format!("more than {COMMANDS_MAX} commands")));
            }
            commands.push(command);
        }
        Ok(commands)
    }
}

struct OneCommand<'a> {
    /// The number of arguments in the request so far.
    arguments: &'a mut usize,
}

impl<'de> DeserializeSeed<'de> for OneCommand<'_> {
    type Value = Parsed;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Parsed, D::Error> {
        json.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for OneCommand<'_> {
    type Value = Parsed;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a command")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Parsed, A::Error> {
        let mut args = Vec::new();
        while let Some(json) = array.next_element::<&RawValue>()? {
            *self.arguments += 1;
            if *self.arguments > ARGUMENTS_MAX {
                return Err(de::Error::custom(format!("more than {ARGUMENTS_MAX} arguments")));
            }
            if json.get().starts_with(['[', '{']) {
                return Err(de::Error::custom("an argument is an array or object, not a string"));
            }
            args.push(argument(json.get()));
        }

        if args.is_empty() {
            return Err(de::Error::invalid_length(0, &self));
        }
        let args: Option<_> = args.into_iter().collect();
        Ok(args.map(Argv::new).ok_or_else(|| {
            CommandError::error("an argument is null, or a string with half of a surrogate pair")
        }))
    }
}

/// The bytes of a valid JSON value. Numbers and booleans stay as they were written.
fn argument(json: &str) -> Option<Bytes> {
    let text = match json {
        "null" => return None,
        _ if json.starts_with('"') => serde_json::from_str::<Box<str>>(json).ok()?,
        _ => json.into(),
    };
    Some(text.into_boxed_bytes().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn show(body: &str) -> String {
        let show_command = |parsed: Parsed| match parsed {
            Ok(args) => String::from_utf8_lossy(&args.join(&b' ')).into_owned(),
            Err(_) => "refused".to_owned(),
        };
        match commands(body.as_bytes()) {
            Ok(all) => all.into_iter().map(show_command).collect::<Vec<_>>().join("; "),
            Err(_) => "malformed".to_owned(),
        }
    }

    #[test]
    fn arguments_keep_their_digits_and_only_a_malformed_body_fails_as_a_whole() {
        for (body, expected) in [
            (r#"[["a", 9007199254740993, 1.50, -0, 1e400]]"#, "a 9007199254740993 1.50 -0 1e400"),
            (r#" [["a", true, false, "null", "\u00eb\"", ""]] "#, "a true false null ë\" "),
            (r#"[["a"], ["b", null], ["c", "\ud83d"], ["d"]]"#, "a; refused; refused; d"),
            ("[]", ""),
            (r#"[["a"], ["b", {}]]"#, "malformed"),
            (r#"[["a"], ["b", ["c"]]]"#, "malformed"),
            (r#"[["a"], []]"#, "malformed"),
            (r#"[["a"], "b"]"#, "malformed"),
            (r#"[["a"]] [["b"]]"#, "malformed"),
            (r#"[["a"], ["b""#, "malformed"),
            ("", "malformed"),
        ] {
            assert_eq!(show(body), expected, "{body}");
        }
    }

    #[test]
    fn commands_and_arguments_are_bounded() {
        let repeated = |count, item| format!("[{}]", vec![item; count].join(","));
        assert!(commands(repeated(COMMANDS_MAX, "[1]").as_bytes()).is_ok());
        assert!(commands(repeated(COMMANDS_MAX + 1, "[1]").as_bytes()).is_err());
        assert!(commands(repeated(ARGUMENTS_MAX / 4 + 1, "[1,2,3,4]").as_bytes()).is_err());
        assert!(command(repeated(ARGUMENTS_MAX, "1").as_bytes()).is_ok());
        assert!(command(repeated(ARGUMENTS_MAX + 1, "1").as_bytes()).is_err());
    }
}
