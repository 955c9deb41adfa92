//! What most commands share: a key and a path, and a reply for each match.
//!
//! | | with `$` | legacy |
//! |---|---|---|
//! | a read returns | an array with all results | the first result |
//! | a write returns | the same | the last result |
//! | a match of another type | is nil | fails a read; a write skips it |
//! | no match | is an empty array | usually fails |

use keyspace::Keyspace;
use keyspace::collections::Json;
use keyspace::event::KeyEvent;
use keyspace::key::Key;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::Reply;

use super::errors;
use crate::editor::Editor;
use crate::node::{Node, Reader, Type, document_of};
use crate::path::Path;

/// The key and the path of a command.
pub(super) struct Target {
    pub(super) key: Key,
    pub(super) path: Path,
}

/// The result of a read.
pub(super) enum Found {
    Reply(Reply),
    NoKey,
    /// A legacy path has no match.
    NoMatch,
    /// The first match of a legacy path has the type with this name.
    WrongType(&'static str),
}

impl Target {
    /// Parses `key [path]`. The default is the root, as a legacy path.
    pub(super) fn parse(args: &mut Args<'_>) -> Result<Self> {
        let key = args.key()?;
        let path = Path::parse(if args.is_empty() { b"." } else { args.bytes()? })?;
        Ok(Self { key, path })
    }

    /// The same, if no argument may follow.
    pub(super) fn parse_last(args: &mut Args<'_>) -> Result<Self> {
        let target = Self::parse(args)?;
        args.end().map(|()| target)
    }

    /// Calls `reply_to` for the matches that have the type `wanted`, or else for all.
    pub(super) fn read(
        &self,
        db: &Keyspace<'_>,
        wanted: Option<Type>,
        reply_to: &dyn Fn(Node<'_>) -> Result<Reply>,
    ) -> Result<Found> {
        let Some(document) = readable(db, &self.key)? else { return Ok(Found::NoKey) };
        let reader = Reader::new(&document, &db.budget)?;
        let matches = self.path.select(&reader)?;
        let is_wanted = |node: Node<'_>| wanted.is_none_or(|wanted| node.kind() == wanted);

        if self.path.is_legacy() {
            return Ok(match matches.first() {
                Some(&first) if is_wanted(first) => Found::Reply(reply_to(first)?),
                Some(first) => Found::WrongType(first.type_name()?),
                None => Found::NoMatch,
            });
        }

        let mut replies = Vec::new();
        for node in matches {
            db.budget.reserve_empty_reply()?;
            replies.push(if is_wanted(node) { reply_to(node)? } else { Reply::Nil });
        }
        Ok(Found::Reply(Reply::Array(replies)))
    }

    /// The document at the key, for a command that changes it.
    pub(super) fn writable<'a>(&self, db: &'a Keyspace<'_>) -> Result<Option<&'a Json>> {
        let Some(item) = db.item(&self.key)? else { return Ok(None) };
        match item.value.as_document() {
            Some(document) => Ok(Some(document)),
            None if document_of(&item.value, &db.budget)?.is_some() => Err(CommandError::Refused(
                "WRONGTYPE JSON commands can only read a value that was written with PUT /kv"
                    .into(),
            )),
            None => Err(errors::wrong_key_type()),
        }
    }

    /// Calls `change` with all matches in an existing document, and records its changes as one
    /// effect. Returns their number.
    pub(super) fn write(
        &self,
        db: &mut Keyspace<'_>,
        event: KeyEvent,
        change: &mut dyn FnMut(&mut Editor<'_>, Vec<Node<'_>>) -> Result<()>,
    ) -> Result<usize> {
        let document = self.writable(db)?.ok_or_else(errors::no_key)?;
        let reader = Reader::new(document, &db.budget)?;
        let mut editor = Editor::new(&reader);
        change(&mut editor, self.path.select(&reader)?)?;

        let count = editor.normalize();
        if let Some(mutation) = editor.finish(db.context.value_bytes_max)? {
            db.mutate(&self.key, mutation, event)?;
        }
        Ok(count)
    }

    /// Calls `change` for each match of one type. Returns its results, and `None` for the others.
    pub(super) fn write_each(
        &self,
        db: &mut Keyspace<'_>,
        wanted: Type,
        event: KeyEvent,
        change: &dyn Fn(&mut Editor<'_>, Node<'_>) -> Result<Reply>,
    ) -> Result<Vec<Option<Reply>>> {
        let mut results = Vec::new();
        self.write(db, event, &mut |editor, matches| {
            for node in matches {
                editor.reader.budget.reserve_empty_reply()?;
                let result = if node.kind() == wanted { Some(change(editor, node)?) } else { None };
                results.push(result);
            }
            Ok(())
        })?;
        Ok(results)
    }

    /// The reply for the results of [`Self::write_each`]. `reason` ends the error of a legacy path.
    pub(super) fn reply(&self, results: Vec<Option<Reply>>, reason: &str) -> Result<Reply> {
        if !self.path.is_legacy() {
            return Ok(array_of(results));
        }
        let last = results.into_iter().flatten().next_back();
        last.ok_or_else(|| errors::no_path_or(&self.path.rooted(), reason))
    }

    /// What most reads return for an absent key.
    pub(super) fn without_key(&self) -> Result<Reply> {
        if self.path.is_legacy() { Ok(Reply::Nil) } else { Err(errors::no_key()) }
    }
}

/// The document at a key, for a command that only reads it.
pub(super) fn readable(db: &Keyspace<'_>, key: &Key) -> Result<Option<Json>> {
    let Some(item) = db.item(key)? else { return Ok(None) };
    document_of(&item.value, &db.budget)?.map(Some).ok_or_else(errors::wrong_key_type)
}

/// An array with nil for each missing result.
pub(super) fn array_of(results: Vec<Option<Reply>>) -> Reply {
    Reply::Array(results.into_iter().map(|result| result.unwrap_or(Reply::Nil)).collect())
}
