//! Commands on numbers, strings and booleans.

use bytes::Bytes;
use keyspace::Keyspace;
use keyspace::collections::Json;
use keyspace::event::KeyEvent;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::Reply;
use serde_json::Number;

use super::errors;
use super::target::{Found, Target, array_of};
use crate::node::{Reader, Scalar, Type};
use crate::output::Output;
use crate::path::Path;

/// What a command does with a number and its operand.
#[derive(Clone, Copy)]
pub(super) enum Operation {
    Add,
    Multiply,
    Power,
}

impl Operation {
    fn event(self) -> KeyEvent {
        match self {
            Self::Add => KeyEvent::JsonNumincrby,
            Self::Multiply => KeyEvent::JsonNummultby,
            Self::Power => KeyEvent::JsonNumpowby,
        }
    }

    /// The result is an integer if both numbers are signed integers of 64 bits.
    fn apply(self, left: &Number, right: &Number) -> Result<Number> {
        if let (Some(left), Some(right)) = (left.as_i64(), right.as_i64()) {
            let result = match self {
                Self::Add => left.checked_add(right),
                Self::Multiply => left.checked_mul(right),
                Self::Power => u32::try_from(right).ok().and_then(|right| left.checked_pow(right)),
            };
            return result.map(Number::from).ok_or_else(|| CommandError::error("numeric overflow"));
        }

        let left = left.as_f64().unwrap_or(f64::NAN);
        let right = right.as_f64().unwrap_or(f64::NAN);
        let result = match self {
            Self::Add => left + right,
            Self::Multiply => left * right,
            Self::Power => left.powf(right),
        };
        Number::from_f64(result).ok_or_else(|| CommandError::error("result is not a number"))
    }
}

/// `JSON.NUMINCRBY key path operand`, `JSON.NUMMULTBY` and `JSON.NUMPOWBY`
pub(super) fn calculate(
    db: &mut Keyspace<'_>,
    args: &mut Args<'_>,
    operation: Operation,
) -> Result<Reply> {
    let target = Target::parse(args)?;
    let operand = Json::parse(args.bytes()?, &db.budget)?;
    let Some(Scalar::Number(operand)) = Reader::new(&operand, &db.budget)?.root().scalar()? else {
        return Err(CommandError::error("bad input number"));
    };

    let results = target.write_each(db, Type::Number, operation.event(), &|editor, node| {
        let number = node.number()?;
        if number.is_f64() && node.long_integer()?.is_some() {
            return Err(CommandError::error("the integer has more than 64 bits"));
        }
        let result = operation.apply(&number, &operand)?;
        editor.replace(node, result.to_string().into())?;
        Ok(number_reply(&result))
    })?;

    // RESP2 has the usual reply as JSON text. RESP3 has an array, also for a legacy path.
    let mut output = Output::new(&db.budget);
    push_numbers(&mut output, &target.reply(results.clone(), "does not contains a number")?)?;
    Ok(Reply::by_protocol(Reply::Bulk(output.finish()?), array_of(results)))
}

pub(super) fn number_reply(number: &Number) -> Reply {
    match number.as_i64() {
        Some(integer) => Reply::Integer(integer),
        None => number.as_f64().map_or(Reply::Nil, Reply::Double),
    }
}

/// Writes a number, or an array of numbers and nils, as JSON.
fn push_numbers(output: &mut Output<'_>, reply: &Reply) -> Result<()> {
    match reply {
        Reply::Integer(integer) => output.push(integer.to_string().as_bytes()),
        Reply::Double(float) => output.push(serde_json::Value::from(*float).to_string().as_bytes()),
        Reply::Array(numbers) => {
            output.push(b"[")?;
            for number in numbers {
                output.begin_element()?;
                push_numbers(output, number)?;
            }
            output.push(b"]")
        }
        _ => output.push(b"null"),
    }
}

/// `JSON.TOGGLE key path`
pub(super) fn toggle(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse(args)?;
    let results = target.write_each(db, Type::Boolean, KeyEvent::JsonToggle, &|editor, node| {
        let is_true = !node.is_true();
        let text = Bytes::from(if is_true { "true" } else { "false" });
        editor.replace(node, text.clone())?;
        Ok(if target.path.is_legacy() { Reply::Bulk(text) } else { Reply::count(is_true) })
    })?;
    target.reply(results, "not a bool")
}

/// `JSON.STRAPPEND key [path] json-string`
pub(super) fn strappend(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let path = Path::parse(if args.rest().len() > 1 { args.bytes()? } else { b"." })?;
    let target = Target { key, path };
    let suffix = Json::parse(args.bytes()?, &db.budget)?;
    args.end()?;

    let reader = Reader::new(&suffix, &db.budget)?;
    if reader.root().kind() != Type::String {
        return Err(errors::wrong_value_type("string", reader.root().type_name()?));
    }
    let added = reader.root().string_bytes()?;
    let text = Bytes::from(suffix.text()).slice(reader.root().interior());

    let results =
        target.write_each(db, Type::String, KeyEvent::JsonStrappend, &|editor, node| {
            editor.insert(node.interior().end, text.clone())?;
            Ok(Reply::count(node.string_bytes()? + added))
        })?;
    target.reply(results, "not a string")
}

/// `JSON.STRLEN key [path]`
pub(super) fn strlen(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse_last(args)?;
    match target.read(db, Some(Type::String), &|node| node.string_bytes().map(Reply::count))? {
        Found::Reply(reply) => Ok(reply),
        Found::NoKey => target.without_key(),
        Found::NoMatch => Err(errors::no_path(&target.path.rooted())),
        Found::WrongType(found) => Err(errors::wrong_value_type("string", found)),
    }
}
