//! `JSON.MERGE`, which applies a merge patch (RFC 7396).
//!
//! ```text
//! {"a":1,"b":{"c":2}}   with   {"a":null,"b":{"d":3}}   becomes   {"b":{"c":2,"d":3}}
//! ```
//!
//! Each member of the patch is a change of its own, so a small patch logs only a few blocks.

use std::collections::HashMap;

use keyspace::Keyspace;
use keyspace::collections::Json;
use keyspace::event::KeyEvent;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::Reply;

use super::errors;
use super::target::Target;
use super::writes::{add_member, set_root};
use crate::editor::Editor;
use crate::node::{Node, Reader, Type};
use crate::output::Output;

/// `JSON.MERGE key path json`
pub(super) fn merge(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse(args)?;
    let json = args.bytes()?;
    errors::refuse_option(args, "FORMAT")?;
    args.end()?;

    // As in Redis, a patch for a new key or member is stored as it is, with its nulls.
    let patch = Json::parse_with(json, target.numbers(db)?, &db.budget)?;
    if !target.exists(db)? {
        return set_root(db, &target, patch, KeyEvent::JsonMerge).map(|()| Reply::OK);
    }

    let mut has_match = false;
    let changes = target.write(db, KeyEvent::JsonMerge, &mut |editor, mut matches| {
        has_match = !matches.is_empty();
        if !has_match {
            return add_member(editor, &target.path, &patch.text());
        }

        // Two patches of one object could conflict, because both refer to its old text.
        let patch = Reader::new(&patch, editor.reader.budget)?;
        matches.sort_unstable_by_key(|node| node.start);
        matches.dedup_by_key(|node| node.start);
        let are_nested = matches.windows(2).any(|pair| pair[1].start < pair[0].end);
        if are_nested && patch.root().kind() == Type::Object {
            return Err(CommandError::error("can't merge into matches that contain each other"));
        }
        matches.into_iter().try_for_each(|node| apply(editor, node, patch.root()))
    })?;
    Ok(if has_match || changes > 0 { Reply::OK } else { Reply::Nil })
}

fn apply(editor: &mut Editor<'_>, node: Node<'_>, patch: Node<'_>) -> Result<()> {
    let budget = editor.reader.budget;
    let mut output = Output::new(budget);
    if node.kind() != Type::Object || patch.kind() != Type::Object {
        push_without_nulls(&mut output, patch)?;
        return editor.replace(node, output.finish()?);
    }

    let mut unused = HashMap::new();
    for change in patch.children() {
        let change = change?;
        budget.reserve(size_of::<Node<'_>>())?;
        unused.insert(change.quoted_name()?, change);
    }

    // Change or remove the existing members.
    let mut is_empty = true;
    for member in node.children() {
        let member = member?;
        match unused.remove(&*member.quoted_name()?) {
            Some(change) if change.kind() == Type::Null => {
                editor.remove(member)?;
                continue;
            }
            Some(change) => apply(editor, member, change)?,
            None if unused.is_empty() => return Ok(()),
            None => {}
        }
        is_empty = false;
    }

    // Append the new members in the order of the patch, each after a comma.
    for change in patch.children() {
        let change = change?;
        let name = change.quoted_name()?;
        if change.kind() != Type::Null && unused.contains_key(&name) {
            output.begin_member(&name)?;
            push_without_nulls(&mut output, change)?;
        }
    }
    let added = output.finish()?;
    let skips_comma = is_empty && !added.is_empty();
    editor.insert(node.interior().end, added.slice(usize::from(skips_comma)..))
}

/// Writes the result of applying a patch to nothing.
fn push_without_nulls(output: &mut Output<'_>, patch: Node<'_>) -> Result<()> {
    if patch.kind() != Type::Object {
        return output.push_node(patch);
    }

    output.push(b"{")?;
    for member in patch.children() {
        let member = member?;
        if member.kind() != Type::Null {
            output.begin_member(&member.quoted_name()?)?;
            push_without_nulls(output, member)?;
        }
    }
    output.push(b"}")
}
