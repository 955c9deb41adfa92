//! What `FT.SEARCH` and `FT.AGGREGATE` share: a query with its options.

use std::collections::BTreeSet;
use std::time::Duration;

use keyspace::key::Key;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};

use crate::arguments::{
    bad_arguments, keyword, next, next_count, next_list, shown, unknown_argument, unsupported,
};
use crate::document::Words;
use crate::query::{Dialect, Query, QueryOptions, Scorer};
use crate::schema::Schema;
use crate::text::Language;
use crate::view::{View, Visit};

/// The most arguments of a command. Parsing has no budget, so this bounds its time.
const ARGUMENTS_MAX: usize = 64 * 1024;
/// A longer `TIMEOUT` is cut to this, so that it can be added to any time.
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Which documents a command reads, and how they are scored.
pub(super) struct Selection {
    pub query: Query,
    /// `INKEYS`
    pub keys: Option<BTreeSet<Key>>,
    /// `None` if the command needs no scores.
    pub scorer: Option<Scorer>,
    pub timeout: Option<Duration>,
}

/// A selection while its options are parsed.
#[derive(Default)]
pub(super) struct Options<'a> {
    text: &'a [u8],
    pub query: QueryOptions<'a>,
    pub needs_scores: bool,
    keys: Option<BTreeSet<Key>>,
    scorer: Scorer,
    timeout: Option<Duration>,
}

impl<'a> Options<'a> {
    /// Consumes the text of the query.
    pub(super) fn new(args: &mut Args<'a>) -> Result<Self> {
        if args.all.len() > ARGUMENTS_MAX {
            return Err(CommandError::error(format!(
                "a search can have at most {ARGUMENTS_MAX} arguments"
            )));
        }
        let text = args.bytes().map_err(|_| CommandError::arity(&args.name()))?;
        Ok(Self { text, ..Self::default() })
    }

    /// Consumes an option, or refuses it.
    pub(super) fn parse_next(&mut self, args: &mut Args<'a>) -> Result<()> {
        let argument = args.bytes()?;
        let option = keyword(argument);
        let query = &mut self.query;

        match option.as_str() {
            "VERBATIM" => query.is_verbatim = true,
            "LANGUAGE" => query.language = Some(Language::parse(next(&option, args)?)?),
            "INORDER" => query.proximity.is_ordered = true,
            "SLOP" if args.option("-1") => query.proximity.slop = None,
            "SLOP" => query.proximity.slop = Some(next_count(&option, args)?),
            "INFIELDS" => query.fields = next_list(&option, args)?,
            "INKEYS" => {
                let keys = next_list(&option, args)?.iter().map(|name| args.key_of(name));
                self.keys = Some(keys.collect::<Result<_>>()?);
            }
            "PARAMS" => {
                let (pairs, []) = next_list(&option, args)?.as_chunks() else {
                    return Err(bad_arguments(&option, "expected pairs of a name and a value"));
                };
                for [name, value] in pairs {
                    if query.parameters.insert(name, value).is_some() {
                        let text = format!("Duplicate parameter `{}`", shown(name));
                        return Err(CommandError::error(text));
                    }
                }
            }
            "DIALECT" => match next_count(&option, args)? {
                1 => query.dialect = Dialect::One,
                2 => query.dialect = Dialect::Two,
                other => return Err(unsupported(&format!("DIALECT {other}"))),
            },
            "SCORER" => self.scorer = Scorer::parse(next(&option, args)?)?,
            "TIMEOUT" => {
                let timeout = Duration::from_millis(next_count(&option, args)? as u64);
                self.timeout = (!timeout.is_zero()).then_some(timeout.min(TIMEOUT_MAX));
            }
            // These name what we always do.
            "WITHCOUNT" => {}
            "FORMAT" if args.option("STRING") => {}
            "SUMMARIZE" | "HIGHLIGHT" | "EXPANDER" | "EXPLAINSCORE" | "PAYLOAD" | "NOSTOPWORDS"
            | "WITHOUTCOUNT" | "WITHSCHEMA" | "FORMAT" => return Err(unsupported(&option)),
            _ => return Err(unknown_argument(argument)),
        }
        Ok(())
    }

    pub(super) fn finish(self, schema: &Schema) -> Result<Selection> {
        Ok(Selection {
            query: Query::parse(self.text, schema, &self.query)?,
            keys: self.keys,
            scorer: self.needs_scores.then_some(self.scorer),
            timeout: self.timeout,
        })
    }
}

impl Selection {
    /// Whether the result depends on the words of documents.
    pub(super) fn words(&self) -> Words {
        if self.query.has_text || self.scorer.is_some_and(Scorer::is_legacy) {
            Words::Needed
        } else {
            Words::Skipped
        }
    }

    /// Visits each selected document with its score.
    pub(super) fn visit<'a>(&self, view: &'a View<'_>, visit: Visit<'_, 'a>) -> Result<()> {
        view.search(&self.query, self.scorer, self.keys.as_ref(), visit)
    }
}
