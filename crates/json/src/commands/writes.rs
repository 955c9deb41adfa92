//! Commands that set, delete and clear values of any type.

use bytes::Bytes;
use keyspace::Keyspace;
use keyspace::collections::json::{Json, canonical};
use keyspace::event::KeyEvent;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::Reply;

use super::errors;
use super::target::Target;
use crate::editor::Editor;
use crate::node::Type;
use crate::path::Path;

/// When `JSON.SET` writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    Always,
    IfAbsent,
    IfPresent,
}

impl Condition {
    fn allows(self, exists: bool) -> bool {
        match self {
            Self::Always => true,
            Self::IfAbsent => !exists,
            Self::IfPresent => exists,
        }
    }
}

/// `JSON.SET key path json [NX | XX]`
pub(super) fn set(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse(args)?;
    let json = args.bytes()?;
    let condition = if args.option("nx") {
        Condition::IfAbsent
    } else if args.option("xx") {
        Condition::IfPresent
    } else {
        Condition::Always
    };
    errors::refuse_option(args, "FORMAT")?;
    errors::refuse_option(args, "FPHA")?;
    args.end()?;

    let has_written = set_value(db, &target, json, condition, KeyEvent::JsonSet)?;
    Ok(if has_written { Reply::OK } else { Reply::Nil })
}

/// `JSON.MSET <key path json>...`
pub(super) fn mset(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    if !args.rest().len().is_multiple_of(3) {
        return Err(CommandError::arity("json.mset"));
    }

    // Across shards, the coordinator fetches the keys that a command has looked up before it fails
    // on an absent one. So look up all keys first, or each would take a round trip.
    for name in args.rest().iter().step_by(3) {
        db.fetch(&args.key_of(name)?)?;
    }

    let mut has_written_all = true;
    while !args.is_empty() {
        let target = Target::parse(args)?;
        db.budget.step(target.path.as_str().len())?;
        has_written_all &=
            set_value(db, &target, args.bytes()?, Condition::Always, KeyEvent::JsonMset)?;
    }
    Ok(if has_written_all { Reply::OK } else { Reply::Nil })
}

/// Replaces all matches, or else adds a member. Returns whether it has written.
fn set_value(
    db: &mut Keyspace<'_>,
    target: &Target,
    json: &[u8],
    condition: Condition,
    event: KeyEvent,
) -> Result<bool> {
    let exists = target.exists(db)?;
    let numbers = target.numbers(db)?;
    if !exists || target.path.is_root() {
        let document = Json::parse_with(json, numbers, &db.budget)?;
        if !condition.allows(exists) {
            return Ok(false);
        }
        return set_root(db, target, document, event).map(|()| true);
    }

    let text = Bytes::from(canonical(json, numbers, &db.budget)?);
    let changes = target.write(db, event, &mut |editor, matches| {
        if !condition.allows(!matches.is_empty()) {
            return Ok(());
        }
        if matches.is_empty() {
            return add_member(editor, &target.path, &text);
        }
        matches.into_iter().try_for_each(|node| editor.replace(node, text.clone()))
    })?;
    Ok(changes > 0)
}

/// Creates or replaces a document.
pub(super) fn set_root(
    db: &mut Keyspace<'_>,
    target: &Target,
    document: Json,
    event: KeyEvent,
) -> Result<()> {
    if !target.path.is_root() {
        return Err(CommandError::error("new objects must be created at the root"));
    }
    target.store(db, document, event)
}

/// Adds the member that a path without a match names, if its parent is an object.
pub(super) fn add_member(editor: &mut Editor<'_>, path: &Path, text: &[u8]) -> Result<()> {
    if !path.is_singular() {
        return Err(CommandError::error("wrong static path"));
    }
    let name = path.last_name().ok_or_else(|| CommandError::error("array index out of range"))?;

    match path.parent(editor.reader)? {
        Some(parent) if parent.kind() == Type::Object => {
            let comma: &[u8] = if parent.has_children() { b"," } else { b"" };
            editor.insert(parent.interior().end, [comma, name, b":", text].concat().into())
        }
        _ => Ok(()),
    }
}

/// `JSON.DEL key [path]`
pub(super) fn del(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse_last(args)?;
    if !target.exists(db)? {
        return Ok(Reply::Integer(0));
    }
    if target.path.is_root() {
        return db.delete(&target.key, KeyEvent::JsonDel).map(Reply::count);
    }

    let removed = target.write(db, KeyEvent::JsonDel, &mut |editor, matches| {
        matches.into_iter().try_for_each(|node| editor.remove(node))
    })?;
    Ok(Reply::count(removed))
}

/// `JSON.CLEAR key [path]`
pub(super) fn clear(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse_last(args)?;
    let cleared = target.write(db, KeyEvent::JsonClear, &mut |editor, matches| {
        for node in matches {
            if node.is_container() {
                editor.remove_children(node.interior())?;
            } else if node.kind() == Type::Number && node.number()?.as_f64() != Some(0.0) {
                editor.replace(node, "0".into())?;
            }
        }
        Ok(())
    })?;
    Ok(Reply::count(cleared))
}
