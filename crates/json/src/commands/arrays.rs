//! Commands on arrays. A negative index counts from the end.

use bytes::Bytes;
use keyspace::Keyspace;
use keyspace::collections::json::{Json, Numbers, canonical};
use keyspace::event::KeyEvent;
use keyspace::redis::args::Args;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::Reply;

use super::errors;
use super::target::{Found, Target};
use crate::editor::Editor;
use crate::node::{Node, Reader, Type, clamp_index};
use crate::output::Output;

const NOT_AN_ARRAY: &str = "not an array";

/// The new elements of a command.
struct Insertion {
    count: usize,
    /// Has a comma at both ends, as in `,1,2,`, so that all matches can share it.
    text: Bytes,
}

impl Insertion {
    fn parse(values: &[Bytes], numbers: Numbers, budget: &Budget) -> Result<Self> {
        let mut output = Output::new(budget);
        output.push(b",")?;
        for value in values {
            output.push(&canonical(value, numbers, budget)?)?;
            output.push(b",")?;
        }
        Ok(Self { count: values.len(), text: output.finish()? })
    }

    /// Inserts the elements before `next`, or else at the end of the array.
    fn apply(
        &self,
        editor: &mut Editor<'_>,
        array: Node<'_>,
        next: Option<Node<'_>>,
    ) -> Result<()> {
        if let Some(next) = next {
            return editor.insert(next.start, self.text.slice(1..));
        }
        let start = usize::from(!array.has_children());
        editor.insert(array.interior().end, self.text.slice(start..self.text.len() - 1))
    }
}

/// `JSON.ARRAPPEND key path json...`
pub(super) fn append(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse(args)?;
    let insertion = Insertion::parse(args.rest(), target.numbers(db)?, &db.budget)?;

    let results =
        target.write_each(db, Type::Array, KeyEvent::JsonArrappend, &|editor, array| {
            insertion.apply(editor, array, None)?;
            Ok(Reply::count(array.child_count()? + insertion.count))
        })?;

    // Unlike other writes, Redis shows this path as it was given.
    let reply = target.reply(results, NOT_AN_ARRAY);
    reply.map_err(|_| errors::no_path_or(target.path.as_str(), NOT_AN_ARRAY))
}

/// `JSON.ARRINSERT key path index json...`
pub(super) fn insert(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse(args)?;
    let index = args.integer()?;
    let insertion = Insertion::parse(args.rest(), target.numbers(db)?, &db.budget)?;

    let results =
        target.write_each(db, Type::Array, KeyEvent::JsonArrinsert, &|editor, array| {
            let len = array.child_count()?;
            if index.unsigned_abs() > len as u64 {
                return Err(CommandError::error("index out of bounds"));
            }
            insertion.apply(editor, array, array.child(clamp_index(index, len))?)?;
            Ok(Reply::count(len + insertion.count))
        })?;
    target.reply(results, NOT_AN_ARRAY)
}

/// `JSON.ARRPOP key [path [index]]`
pub(super) fn pop(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let mut after_key = *args;
    after_key.bytes()?;
    errors::refuse_option(&mut after_key, "FORMAT")?;

    let target = Target::parse(args)?;
    let index = if args.is_empty() { -1 } else { args.integer()? };
    args.end()?;

    let results = target.write_each(db, Type::Array, KeyEvent::JsonArrpop, &|editor, array| {
        let index = nearest_index(index, array.child_count()?);
        let Some(element) = array.child(index)? else { return Ok(Reply::Nil) };
        editor.remove(element)?;
        editor.reader.budget.bulk(&element.text()?)
    })?;
    target.reply(results, NOT_AN_ARRAY)
}

/// `JSON.ARRTRIM key path start stop`. It keeps the element at `stop`.
pub(super) fn trim(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse(args)?;
    let start = args.integer()?;
    let stop = args.integer()?;

    let results = target.write_each(db, Type::Array, KeyEvent::JsonArrtrim, &|editor, array| {
        let len = array.child_count()?;
        let start = clamp_index(start, len);
        let stop = nearest_index(stop, len);
        let all = array.interior();
        match (array.child(start)?, array.child(stop)?) {
            (Some(first), Some(last)) if start <= stop => {
                editor.remove_children(all.start..first.start - 1)?;
                editor.remove_children(last.end + 1..all.end)?;
                Ok(Reply::count(stop - start + 1))
            }
            _ => editor.remove_children(all).map(|()| Reply::Integer(0)),
        }
    })?;
    target.reply(results, NOT_AN_ARRAY)
}

/// `JSON.ARRLEN key [path]`
pub(super) fn len(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse_last(args)?;
    match target.read(db, Some(Type::Array), &|array| array.child_count().map(Reply::count))? {
        Found::Reply(reply) => Ok(reply),
        Found::NoKey => target.without_key(),
        Found::NoMatch => Err(errors::no_path(target.path.as_str())),
        Found::WrongType(_) => Err(errors::no_path_or(target.path.as_str(), NOT_AN_ARRAY)),
    }
}

/// `JSON.ARRINDEX key path json [start [stop]]`. It ends before `stop`, where 0 means the end.
pub(super) fn index(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse(args)?;
    let wanted = Json::parse_with(args.bytes()?, target.numbers(db)?, &db.budget)?;
    let start = if args.is_empty() { 0 } else { args.integer()? };
    let stop = if args.is_empty() { 0 } else { args.integer()? };
    args.end()?;

    let wanted = Reader::new(&wanted, &db.budget)?;
    let found = target.read(db, Some(Type::Array), &|array| {
        let len = array.child_count()?;
        let start = nearest_index(start, len);
        let stop = if stop == 0 { len } else { clamp_index(stop, len) };
        for (index, element) in (start..stop).zip(array.children_from(start)?) {
            if element?.equals(wanted.root())? {
                return Ok(Reply::count(index));
            }
        }
        Ok(Reply::Integer(-1))
    })?;

    match found {
        Found::Reply(reply) => Ok(reply),
        Found::NoKey => Err(errors::no_path(target.path.as_str())),
        Found::NoMatch => Err(errors::no_path(&target.path.rooted())),
        Found::WrongType(found) => Err(errors::wrong_value_type("array", found)),
    }
}

/// The index of the nearest existing element; 0 in an empty array.
fn nearest_index(index: i64, len: usize) -> usize {
    clamp_index(index, len).min(len.saturating_sub(1))
}
