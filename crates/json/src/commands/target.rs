//! What most commands share: a key and a path, and a reply for each match.
//!
//! | | with `$` | legacy |
//! |---|---|---|
//! | a read returns | an array with all results | the first result |
//! | a write returns | the same | the last result |
//! | a match of another type | is nil | fails a read; a write skips it |
//! | no match | is an empty array | usually fails |

use keyspace::Keyspace;
use keyspace::collections::json::{Json, Numbers};
use keyspace::event::KeyEvent;
use keyspace::item::Expiry;
use keyspace::key::Key;
use keyspace::redis::args::Args;
use keyspace::redis::error::Result;
use keyspace::redis::reply::Reply;
use keyspace::value::{Value, ValueKind};

use super::errors;
use crate::editor::Editor;
use crate::node::{Node, Reader, Type, document_of, is_json_string};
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

    /// Whether the key exists. Fails if it has neither a document nor a JSON string.
    pub(super) fn exists(&self, db: &Keyspace<'_>) -> Result<bool> {
        match db.item(&self.key)? {
            None => Ok(false),
            Some(item) if item.value.as_document().is_some() || is_json_string(&item.value) => {
                Ok(true)
            }
            Some(_) => Err(errors::wrong_key_type()),
        }
    }

    /// How the key spells its numbers: a string from the HTTP API keeps their digits.
    pub(super) fn numbers(&self, db: &Keyspace<'_>) -> Result<Numbers> {
        let is_string = db.item(&self.key)?.is_some_and(|item| item.value.as_string().is_some());
        Ok(if is_string { Numbers::AsWritten } else { Numbers::Canonical })
    }

    /// Writes the whole value. Unlike `SET`, that keeps the key's expiry. A string stays a string,
    /// unless only a document could hold the new value for later commands.
    pub(super) fn store(&self, db: &mut Keyspace<'_>, json: Json, event: KeyEvent) -> Result<()> {
        let value = match self.numbers(db)? {
            Numbers::Canonical => Value::collection(json.into()),
            Numbers::AsWritten => {
                let string = Value { kind: ValueKind::Json, data: json.text().into() };
                if is_json_string(&string) {
                    string
                } else {
                    Value::collection(Json::parse(&string.content(), &db.budget)?.into())
                }
            }
        };

        let expires = db.item(&self.key)?.map_or(Expiry::NEVER, |item| item.expires);
        db.put(&self.key, value, expires, event).map(drop)
    }

    /// Calls `change` with all matches in an existing document, and records its changes as one
    /// effect. Returns their number.
    pub(super) fn write(
        &self,
        db: &mut Keyspace<'_>,
        event: KeyEvent,
        change: &mut dyn FnMut(&mut Editor<'_>, Vec<Node<'_>>) -> Result<()>,
    ) -> Result<usize> {
        let mut document = readable(db, &self.key)?.ok_or_else(errors::no_key)?;
        let reader = Reader::new(&document, &db.budget)?;
        let mut editor = Editor::new(&reader);
        change(&mut editor, self.path.select(&reader)?)?;

        let count = editor.normalize();
        let Some(mutation) = editor.finish(db.context.value_bytes_max)? else { return Ok(count) };
        if self.numbers(db)? == Numbers::AsWritten {
            document.apply(&mutation);
            self.store(db, document, event)?;
        } else {
            // While a copy shares its blocks, the mutation would have to copy them.
            drop(document);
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

/// The document at a key.
pub(super) fn readable(db: &Keyspace<'_>, key: &Key) -> Result<Option<Json>> {
    let Some(item) = db.item(key)? else { return Ok(None) };
    document_of(&item.value, &db.budget)?.map(Some).ok_or_else(errors::wrong_key_type)
}

/// An array with nil for each missing result.
pub(super) fn array_of(results: Vec<Option<Reply>>) -> Reply {
    Reply::Array(results.into_iter().map(|result| result.unwrap_or(Reply::Nil)).collect())
}
