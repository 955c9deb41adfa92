//! `KEYS` on a draft.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use crate::resp::draft::Draft;
use crate::resp::fault::{Fault, Missing};
use crate::resp::glob::{Pattern, Steps};
use crate::resp::names;
use crate::resp::reply::Reply;
use crate::types::key::Key;
use crate::types::scan::Span;
use crate::users::Right;

/// The most memory of the names that the commands of a draft return, in bytes.
const NAMES_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The names of a database that match a pattern.
#[derive(Clone, PartialEq, Debug)]
pub(in crate::resp) struct KeyPattern {
    database: u8,
    pattern: Arc<Pattern>,
}

impl KeyPattern {
    /// # Errors
    /// If the pattern is too long.
    pub(in crate::resp) fn new(database: u8, pattern: &[u8]) -> Result<Self, Fault> {
        Ok(Self { database, pattern: Arc::new(Pattern::new(pattern, &mut Steps::default())?) })
    }

    /// Where the keys are.
    pub(in crate::resp) fn spans(&self) -> Vec<Span> {
        names::spans(self.database, self.pattern.prefix())
    }

    /// The name of a key, if it matches.
    pub(in crate::resp) fn name_of(&self, key: &Key, steps: &mut Steps) -> Option<Bytes> {
        let (database, name) = names::name(key);
        steps.add(name.len());
        (database == self.database && self.pattern.matches(&name, steps)).then_some(name)
    }
}

impl Draft {
    /// How many bytes the next names may have.
    pub(in crate::resp) fn room_for_names(&self) -> usize {
        NAMES_BYTES_MAX - self.names_bytes
    }

    pub(in crate::resp) fn add_names(&mut self, pattern: KeyPattern, found: Option<Vec<Key>>) {
        self.listed.push((pattern, found));
    }

    /// The names that match, with the changes so far.
    pub(in crate::resp) fn names(&mut self, wanted: &KeyPattern) -> Result<Vec<Reply>, Fault> {
        wanted.spans().iter().try_for_each(|span| self.caller.check_span(Right::Read, span))?;
        let listed = self.listed.iter().find(|(listed, _)| listed == wanted);
        let (_, listed) = listed.ok_or_else(|| {
            Fault::Unread(Missing::Names(wanted.database, wanted.pattern.source().clone()))
        })?;
        let too_many = || Fault::error("too many keys match; use SCAN");
        let listed = listed.as_ref().ok_or_else(too_many)?;
        let own: BTreeSet<&Key> = self.read.keys().chain(self.changes.keys()).collect();
        let own = own.into_iter().filter(|key| self.state.map.contains_key(*key));
        let (mut steps, mut names) = (Steps::default(), Vec::new());
        for key in own {
            steps.check()?;
            names.extend(wanted.name_of(key, &mut steps).map(Reply::Bulk));
        }
        let others = listed.iter().filter(|key| !self.has(key));
        names.extend(others.map(|key| Reply::Bulk(names::name(key).1)));
        let bytes = self.names_bytes + names.iter().map(Reply::held_bytes).sum::<usize>();
        if bytes > NAMES_BYTES_MAX {
            return Err(too_many());
        }
        self.names_bytes = bytes;
        Ok(names)
    }
}
