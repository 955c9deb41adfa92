//! The catalog: the definitions and aliases of all databases, as one value.
//!
//! The server stores it as a document, and changes it by compare-and-set:
//!
//! ```text
//! {"format":1,"last_id":2,
//!  "indexes":[{"id":2,"database":0,"name":"books",
//!              "create":["SCHEMA","title","TEXT"],"alter":[["year","NUMERIC"]]}],
//!  "aliases":[{"database":0,"name":"shop","index":"books"}]}
//! ```

use std::sync::Arc;

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};
use serde::{Deserialize, Serialize};

use crate::arguments::{keyword, name, plain, shown, unknown_argument, unsupported};
use crate::schema::{Definition, IndexId, Stored};

/// The longest encoding of a catalog, in bytes.
pub const CATALOG_BYTES_MAX: usize = 512 * 1024;
const INDEXES_MAX: usize = 256;
const ALIASES_MAX: usize = 1024;
/// The version of the encoding.
const FORMAT: u32 = 1;

/// All definitions and aliases. Each database has its own names.
#[derive(Clone, Default, Debug)]
pub struct Catalog {
    last_id: u64,
    definitions: Vec<Arc<Definition>>,
    aliases: Vec<Alias>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Alias {
    database: u8,
    name: String,
    index: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Encoded {
    format: u32,
    last_id: u64,
    indexes: Vec<Stored>,
    aliases: Vec<Alias>,
}

/// A command that changes the catalog.
#[derive(Clone, Debug)]
pub struct Change {
    database: u8,
    /// The index or alias in the first argument.
    name: String,
    action: Action,
    /// `IFNX` or `IFX`: the command succeeds if the change was already made.
    is_idempotent: bool,
}

#[derive(Clone, Debug)]
enum Action {
    Create(Arc<Definition>),
    Alter { fields: Vec<String> },
    Drop { deletes_documents: bool },
    AddAlias { index: String },
    UpdateAlias { index: String },
    DeleteAlias,
}

impl Change {
    /// Parses a whole command, also in the forms that Redis sends to its replicas.
    pub fn parse(arguments: &[Bytes], database: u8) -> Result<Self> {
        let mut args = Args::new(arguments, database);
        let command = keyword(arguments.first().ok_or_else(CommandError::syntax)?);
        let next_name = |args: &mut Args<'_>| {
            name(args.bytes().map_err(|_| CommandError::arity(&command.to_lowercase()))?)
        };

        let name = next_name(&mut args)?;
        let action = match command.as_str() {
            "FT.CREATE" | "FT._CREATEIFNX" => {
                let create = Stored::texts(args.take(args.rest().len())?)?;
                let name = name.clone();
                let stored = Stored { id: IndexId(0), database, name, create, alter: Vec::new() };
                Action::Create(Arc::new(Definition::new(stored)?))
            }
            "FT.ALTER" | "FT._ALTERIFNX" => {
                if args.option("SKIPINITIALSCAN") {
                    return Err(unsupported("SKIPINITIALSCAN"));
                }
                if !(args.option("SCHEMA") && args.option("ADD")) {
                    return Err(CommandError::error("ALTER must be followed by SCHEMA ADD"));
                }
                Action::Alter { fields: Stored::texts(args.take(args.rest().len())?)? }
            }
            "FT.DROPINDEX" | "FT._DROPINDEXIFX" => Action::Drop {
                deletes_documents: !args.option("_FORCEKEEPDOCS") && args.option("DD"),
            },
            "FT.DROP" | "FT._DROPIFX" => {
                let keeps_documents = args.option("KEEPDOCS") || args.option("_FORCEKEEPDOCS");
                Action::Drop { deletes_documents: !keeps_documents }
            }
            "FT.ALIASADD" | "FT._ALIASADDIFNX" => Action::AddAlias { index: next_name(&mut args)? },
            "FT.ALIASUPDATE" => Action::UpdateAlias { index: next_name(&mut args)? },
            "FT.ALIASDEL" | "FT._ALIASDELIFX" => Action::DeleteAlias,
            _ => return Err(unsupported(&command)),
        };

        // Older versions of redis-py send an empty argument for an absent option.
        if let Some(extra) = args.rest().iter().find(|extra| !extra.is_empty()) {
            return Err(unknown_argument(extra));
        }
        Ok(Self { database, name, action, is_idempotent: command.starts_with("FT._") })
    }

    /// Whether the caller must delete the documents of the index before it applies this.
    pub fn deletes_documents(&self) -> bool {
        matches!(self.action, Action::Drop { deletes_documents: true })
    }
}

impl Catalog {
    /// Reverts [`Catalog::encode`], and validates the result. The empty text is the empty catalog.
    pub fn decode(text: &str) -> Result<Self> {
        let invalid = |why: &str| CommandError::error(format!("invalid catalog of indexes: {why}"));
        if text.is_empty() {
            return Ok(Self::default());
        }
        if text.len() > CATALOG_BYTES_MAX {
            return Err(full());
        }

        let encoded: Encoded =
            serde_json::from_str(text).map_err(|why| invalid(&why.to_string()))?;
        if encoded.format != FORMAT {
            return Err(invalid("a newer version of SageDB has written it"));
        }

        let mut catalog = Self::default();
        for stored in encoded.indexes {
            if stored.id.0 <= catalog.last_id || stored.id.0 > encoded.last_id {
                return Err(invalid("its ids are out of order"));
            }
            // `add` assigns the next id, which must be the stored one.
            catalog.last_id = stored.id.0 - 1;
            catalog.add(Definition::new(stored)?)?;
        }
        for alias in &encoded.aliases {
            catalog.add_alias(alias.database, &alias.name, &alias.index)?;
        }
        catalog.last_id = encoded.last_id;
        Ok(catalog)
    }

    /// The catalog as JSON, of at most [`CATALOG_BYTES_MAX`].
    ///
    /// # Panics
    /// Never: strings and integers have a JSON form.
    pub fn encode(&self) -> String {
        let encoded = Encoded {
            format: FORMAT,
            last_id: self.last_id,
            indexes: self.definitions.iter().map(|definition| definition.stored.clone()).collect(),
            aliases: self.aliases.clone(),
        };
        serde_json::to_string(&encoded).expect("a catalog has a JSON form")
    }

    /// Whether there is no index.
    pub fn is_empty(&self) -> bool {
        self.definitions.is_empty()
    }

    /// The definitions of all databases, in the order of their ids.
    pub fn definitions(&self) -> &[Arc<Definition>] {
        &self.definitions
    }

    /// The definition with this id.
    pub fn get(&self, id: IndexId) -> Option<&Arc<Definition>> {
        self.definitions.iter().find(|definition| definition.id() == id)
    }

    /// Whether the id is or was in use. If not, it comes from a newer copy of the catalog.
    pub fn has_assigned(&self, id: IndexId) -> bool {
        id.0 <= self.last_id
    }

    /// The index with this name or alias.
    pub fn resolve(&self, database: u8, name: &[u8]) -> Result<&Arc<Definition>> {
        let name = self.alias(database, name).map_or(name, |alias| alias.index.as_bytes());
        self.index(database, name)
    }

    /// The same, with the error that Redis has for a `command` in lower case. Libraries compare its
    /// text, down to the case.
    pub fn resolve_for(
        &self,
        command: &str,
        database: u8,
        name: &[u8],
    ) -> Result<&Arc<Definition>> {
        self.resolve(database, name).map_err(|error| match command {
            // Clients take the first word for a code, such as `MOVED`.
            _ if name.iter().any(u8::is_ascii_whitespace) => error,
            "ft.aggregate" | "ft.hybrid" | "ft.search" => {
                plain(format!("{}: no such index", shown(name)))
            }
            "ft.dropindex" | "ft.tagvals" => plain("Unknown Index name"),
            _ => error,
        })
    }

    /// The definitions on which a client needs rights for a change.
    pub fn affected(&self, change: &Change) -> Vec<Arc<Definition>> {
        let mut names = vec![&change.name];
        match &change.action {
            Action::Create(definition) => return vec![Arc::clone(definition)],
            Action::AddAlias { index } | Action::UpdateAlias { index } => names.push(index),
            Action::Alter { .. } | Action::Drop { .. } | Action::DeleteAlias => {}
        }

        let found = names.iter().flat_map(|name| self.resolve(change.database, name.as_bytes()));
        found.cloned().collect()
    }

    /// Applies a change, and returns whether it had an effect. An error changes nothing.
    pub fn apply(&mut self, change: &Change) -> Result<bool> {
        if change.is_idempotent && self.reflects(change) {
            return Ok(false);
        }

        let Change { database, ref name, .. } = *change;
        // The change goes to a copy, because it can fail halfway.
        let mut next = self.clone();
        match &change.action {
            Action::Create(definition) => next.add(Definition::clone(definition))?,
            Action::Alter { fields } => {
                let mut stored = self.resolve(database, name.as_bytes())?.stored.clone();
                stored.alter.push(fields.clone());
                next.definitions.retain(|definition| definition.id() != stored.id);
                next.add(Definition::new(stored)?)?;
            }
            Action::Drop { .. } => {
                let dropped = self.resolve_for("ft.dropindex", database, name.as_bytes())?;
                next.definitions.retain(|definition| definition.id() != dropped.id());
                next.aliases
                    .retain(|alias| alias.database != database || alias.index != dropped.name());
            }
            Action::AddAlias { index } => next.add_alias(database, name, index)?,
            Action::UpdateAlias { index } => {
                next.remove_alias(database, name);
                next.add_alias(database, name, index)?;
            }
            Action::DeleteAlias => {
                self.alias(database, name.as_bytes())
                    .ok_or_else(|| plain("Alias does not exist"))?;
                next.remove_alias(database, name);
            }
        }

        self.replace(next)
    }

    /// Drops the indexes of one database, or of all. Returns whether there were any.
    pub fn flush(&mut self, database: Option<u8>) -> bool {
        let stays = |other: u8| database.is_some_and(|flushed| flushed != other);
        let before = self.definitions.len();
        self.definitions.retain(|definition| stays(definition.database()));
        self.aliases.retain(|alias| stays(alias.database));
        self.definitions.len() < before
    }

    /// Drops the indexes that `keeps` rejects, with their aliases.
    pub fn retain(&mut self, keeps: &dyn Fn(&Definition) -> bool) {
        self.definitions.retain(|definition| keeps(definition));
        self.aliases.retain(|alias| {
            let mut indexes = self.definitions.iter();
            indexes.any(|index| index.database() == alias.database && index.name() == alias.index)
        });
    }

    /// Adds the indexes and aliases of a backup, under new ids. Returns whether any were missing.
    ///
    /// # Errors
    /// A name stands for something else here. Nothing is changed then.
    pub fn merge(&mut self, restored: &Self) -> Result<bool> {
        let conflict = |name: &str| {
            CommandError::error(format!(
                "a different index or alias `{name}` exists; drop it first"
            ))
        };

        let mut next = self.clone();
        for theirs in &restored.definitions {
            match self.resolve(theirs.database(), theirs.name().as_bytes()) {
                Ok(ours) if ours.name() == theirs.name() && ours.schema == theirs.schema => {}
                Ok(_) => return Err(conflict(theirs.name())),
                Err(_) => next.add(Definition::clone(theirs))?,
            }
        }
        for alias in &restored.aliases {
            match self.resolve(alias.database, alias.name.as_bytes()) {
                Ok(ours) if ours.name() == alias.index => {}
                Ok(_) => return Err(conflict(&alias.name)),
                Err(_) => next.add_alias(alias.database, &alias.name, &alias.index)?,
            }
        }
        self.replace(next)
    }

    /// Whether a change was already made.
    fn reflects(&self, change: &Change) -> bool {
        let existing = self.resolve(change.database, change.name.as_bytes());
        match &change.action {
            Action::Create(_) | Action::AddAlias { .. } => existing.is_ok(),
            Action::Drop { .. } | Action::DeleteAlias => existing.is_err(),
            Action::UpdateAlias { .. } => false,
            // As in Redis, the first field decides.
            Action::Alter { fields } => {
                let is_renamed = fields.get(1).is_some_and(|next| next.eq_ignore_ascii_case("AS"));
                let Some(name) = fields.get(if is_renamed { 2 } else { 0 }) else { return false };
                existing.is_ok_and(|definition| definition.schema.field(name.as_bytes()).is_some())
            }
        }
    }

    fn replace(&mut self, next: Self) -> Result<bool> {
        let encoded = next.encode();
        if encoded.len() > CATALOG_BYTES_MAX {
            return Err(full());
        }

        let has_changed = encoded != self.encode();
        *self = next;
        Ok(has_changed)
    }

    /// Adds a definition under the next id.
    fn add(&mut self, mut definition: Definition) -> Result<()> {
        if self.resolve(definition.database(), definition.name().as_bytes()).is_ok() {
            return Err(plain("Index already exists"));
        }
        if self.definitions.len() == INDEXES_MAX {
            return Err(full());
        }

        self.last_id = self.last_id.checked_add(1).ok_or_else(full)?;
        definition.stored.id = IndexId(self.last_id);
        self.definitions.push(Arc::new(definition));
        Ok(())
    }

    fn add_alias(&mut self, database: u8, name: &str, index: &str) -> Result<()> {
        if self.index(database, index.as_bytes()).is_err() {
            return Err(plain("Unknown index name (or name is an alias itself)"));
        }
        if self.resolve(database, name.as_bytes()).is_ok() {
            return Err(plain("Alias already exists"));
        }
        if self.aliases.len() == ALIASES_MAX {
            return Err(full());
        }

        self.aliases.push(Alias { database, name: name.into(), index: index.into() });
        Ok(())
    }

    fn remove_alias(&mut self, database: u8, name: &str) {
        self.aliases.retain(|alias| alias.database != database || alias.name != name);
    }

    fn index(&self, database: u8, name: &[u8]) -> Result<&Arc<Definition>> {
        let mut indexes = self.definitions.iter();
        let found =
            indexes.find(|index| index.database() == database && index.name().as_bytes() == name);
        found.ok_or_else(|| plain("Unknown index name"))
    }

    fn alias(&self, database: u8, name: &[u8]) -> Option<&Alias> {
        self.aliases
            .iter()
            .find(|alias| alias.database == database && alias.name.as_bytes() == name)
    }
}

fn full() -> CommandError {
    CommandError::error(format!(
        "a cluster can have at most {INDEXES_MAX} indexes and {ALIASES_MAX} aliases, with {} KiB \
         of definitions",
        CATALOG_BYTES_MAX >> 10
    ))
}
