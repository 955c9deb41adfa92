//! Commands that read values of any type, and the names of objects.

use std::collections::HashSet;

use keyspace::Keyspace;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::Reply;

use super::errors;
use super::scalars::number_reply;
use super::target::{Found, Target, readable};
use crate::node::{Node, Reader, Scalar, Type, document_of, quote};
use crate::output::{Layout, Output};
use crate::path::{self, Path};

/// `JSON.GET key [INDENT indent] [NEWLINE newline] [SPACE space] [path...]`
pub(super) fn get(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let mut layout = Layout::default();
    let mut paths: Vec<&[u8]> = Vec::new();
    while !args.is_empty() {
        errors::refuse_option(args, "FORMAT")?;
        if args.option("indent") {
            layout.indent = args.bytes()?;
        } else if args.option("newline") {
            layout.newline = args.bytes()?;
        } else if args.option("space") {
            layout.space = args.bytes()?;
        } else if !args.option("noescape") {
            paths.push(args.bytes()?);
        }
    }

    let Some(document) = readable(db, &key)? else { return Ok(Reply::Nil) };
    let reader = Reader::new(&document, &db.budget)?;
    let mut output = Output::new(&db.budget);
    match paths[..] {
        [] => output.push_node(reader.root())?,
        [path] => {
            let path = Path::parse(path)?;
            if !push_matches(&mut output, &path.select(&reader)?, path.is_legacy())? {
                return Err(errors::no_path(&path.rooted()));
            }
        }
        _ => push_by_path(&mut output, &reader, &paths)?,
    }
    output.format(&layout)?.finish().map(Reply::Bulk)
}

/// Writes an object with the matches of each path. If one path has `$`, none counts as legacy.
fn push_by_path<'a>(
    output: &mut Output<'_>,
    reader: &'a Reader<'a>,
    paths: &[&[u8]],
) -> Result<()> {
    let is_legacy = paths.iter().all(|path| path::is_legacy(path));
    let mut seen = HashSet::new();

    output.push(b"{")?;
    for &path in paths {
        if !seen.insert(path) {
            continue;
        }

        let path = Path::parse(path)?;
        output.begin_member(&quote(path.as_str()))?;
        if !push_matches(output, &path.select(reader)?, is_legacy)? {
            return Err(errors::no_path(path.as_str()));
        }
    }
    output.push(b"}")
}

/// Writes an array of matches, or only the first for a legacy path. Returns whether it has written.
fn push_matches(output: &mut Output<'_>, matches: &[Node<'_>], is_legacy: bool) -> Result<bool> {
    if is_legacy {
        let Some(first) = matches.first() else { return Ok(false) };
        output.push_node(*first)?;
        return Ok(true);
    }

    output.push(b"[")?;
    for node in matches {
        output.begin_element()?;
        output.push_node(*node)?;
    }
    output.push(b"]")?;
    Ok(true)
}

/// `JSON.MGET key... path`
pub(super) fn mget(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let names = args.take(args.rest().len() - 1)?;
    let path = Path::parse(args.bytes()?)?;

    let mut replies = Vec::new();
    for name in names {
        db.budget.reserve_empty_reply()?;
        let mut output = Output::new(&db.budget);
        if let Some(item) = db.fetch(&args.key_of(name)?)?
            && let Some(document) = document_of(&item.value, &db.budget)?
            && let reader = Reader::new(&document, &db.budget)?
            && push_matches(&mut output, &path.select(&reader)?, path.is_legacy())?
        {
            replies.push(Reply::Bulk(output.finish()?));
        } else {
            replies.push(Reply::Nil);
        }
    }
    Ok(Reply::Array(replies))
}

/// `JSON.TYPE key [path]`
pub(super) fn type_of(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let found = Target::parse_last(args)?.read(db, None, &|node| {
        // The reply has each name twice.
        let name = node.type_name()?;
        db.budget.reserve(2 * name.len())?;
        Ok(Reply::Bulk(name.into()))
    })?;

    let reply = if let Found::Reply(reply) = found { reply } else { Reply::Nil };
    Ok(Reply::by_protocol(reply.clone(), Reply::Array(vec![reply])))
}

/// `JSON.OBJKEYS key [path]`
pub(super) fn objkeys(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse_last(args)?;
    let found = target.read(db, Some(Type::Object), &|object| {
        let names = object.children().map(|member| db.budget.bulk(member?.name()?.as_bytes()));
        names.collect::<Result<_>>().map(Reply::Array)
    })?;

    match found {
        Found::Reply(reply) => Ok(reply),
        Found::NoKey => target.without_key(),
        Found::NoMatch => Ok(Reply::Nil),
        Found::WrongType(_) => Err(errors::no_path_or(&target.path.rooted(), "not an object")),
    }
}

/// `JSON.OBJLEN key [path]`
pub(super) fn objlen(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse_last(args)?;
    match target.read(db, Some(Type::Object), &|object| object.child_count().map(Reply::count))? {
        Found::Reply(reply) => Ok(reply),
        Found::NoKey if !target.path.is_legacy() => {
            Err(errors::no_path_or(target.path.as_str(), "not an object"))
        }
        Found::NoKey | Found::NoMatch => Ok(Reply::Nil),
        Found::WrongType(found) => Err(errors::wrong_value_type("object", found)),
    }
}

/// `JSON.RESP key [path]`
pub(super) fn resp(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = Target::parse_last(args)?;
    match target.read(db, None, &to_resp)? {
        Found::Reply(reply) => Ok(reply),
        Found::NoKey => Ok(Reply::Nil),
        Found::NoMatch | Found::WrongType(_) => Err(errors::no_path(&target.path.rooted())),
    }
}

/// An array or object becomes an array whose first element is the opening bracket.
fn to_resp(node: Node<'_>) -> Result<Reply> {
    let budget = node.reader.budget;
    budget.reserve("false".len())?;
    match node.scalar()? {
        Some(Scalar::Null) => return Ok(Reply::Nil),
        Some(Scalar::Boolean(is_true)) => return Ok(Reply::Status(is_true.to_string().into())),
        Some(Scalar::Number(number)) => return Ok(number_reply(&number)),
        Some(Scalar::String(string)) => return budget.bulk(string.as_bytes()),
        None => budget.reserve_empty_reply()?,
    }

    let is_object = node.kind() == Type::Object;
    let mut replies = vec![Reply::Status(if is_object { "{" } else { "[" }.into())];
    for child in node.children() {
        let child = child?;
        if is_object {
            replies.push(budget.bulk(child.name()?.as_bytes())?);
        }
        replies.push(to_resp(child)?);
    }
    Ok(Reply::Array(replies))
}

/// `JSON.DEBUG MEMORY key [path]`: the length of each match's text.
pub(super) fn debug(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    if !args.option("memory") {
        return Err(CommandError::error("unknown subcommand - try `JSON.DEBUG HELP`"));
    }
    if args.is_empty() {
        return Err(CommandError::arity("json.debug|memory"));
    }

    let target = Target::parse_last(args)?;
    match target.read(db, None, &|node| Ok(Reply::count(node.range().len())))? {
        Found::Reply(reply) => Ok(reply),
        Found::NoKey if target.path.is_legacy() => Ok(Reply::Integer(0)),
        Found::NoKey => Ok(Reply::Array(Vec::new())),
        Found::NoMatch | Found::WrongType(_) => Err(errors::no_path(&target.path.rooted())),
    }
}
