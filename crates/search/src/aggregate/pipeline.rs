//! Splits the arguments of `FT.AGGREGATE` into clauses, before the index is known.

use std::ops::Range;

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};

use super::cursors::CursorOptions;
use crate::arguments::{next, next_count, next_list};

/// The most clauses. This also bounds the nesting of lists, as each `GROUPBY` can add one level.
const CLAUSES_MAX: usize = 100;
/// The most reducers of one `GROUPBY`.
const REDUCERS_MAX: usize = 256;
/// The most bytes of all clauses, with a separator for each argument.
const PIPELINE_BYTES_MAX: usize = 256 * 1024;

/// The clauses of an aggregation. Options of the query, such as `PARAMS`, may stand between them.
#[derive(Default, Debug)]
pub struct Pipeline<'a> {
    pub(super) clauses: Vec<Clause<'a>>,
    pub(super) cursor: Option<CursorOptions>,
    /// The indexes of the arguments of each `LOAD` clause in the command.
    pub(super) loads: Vec<Range<usize>>,
    bytes: usize,
}

#[derive(Debug)]
pub(super) enum Clause<'a> {
    LoadAll,
    Load(&'a [Bytes]),
    Apply { expression: &'a Bytes, alias: Option<&'a Bytes> },
    Filter(&'a Bytes),
    GroupBy { properties: &'a [Bytes], reducers: Vec<Reduce<'a>> },
    Sort(SortAndLimit<'a>),
}

/// A `REDUCE` clause.
#[derive(Debug)]
pub(super) struct Reduce<'a> {
    pub function: &'a Bytes,
    pub arguments: &'a [Bytes],
    pub alias: Option<&'a Bytes>,
}

/// `SORTBY`, `LIMIT`, or both.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct SortAndLimit<'a> {
    pub by: Option<&'a [Bytes]>,
    pub offset: usize,
    pub count: Option<usize>,
}

impl<'a> Pipeline<'a> {
    /// Consumes a clause, if the next argument begins one. Otherwise returns false, and the caller
    /// parses or refuses that argument.
    pub fn accept(&mut self, args: &mut Args<'a>) -> Result<bool> {
        let before = args.rest();
        if args.option("LOAD") {
            if args.option("*") {
                self.clauses.push(Clause::LoadAll);
            } else {
                self.clauses.push(Clause::Load(next_list("LOAD", args)?));
            }
            self.loads.push(args.all.len() - before.len()..args.all.len() - args.rest().len());
        } else if args.option("APPLY") {
            let expression = next("APPLY", args)?;
            self.clauses.push(Clause::Apply { expression, alias: alias(args)? });
        } else if args.option("FILTER") {
            self.clauses.push(Clause::Filter(next("FILTER", args)?));
        } else if args.option("GROUPBY") {
            self.clauses.push(group_by(args)?);
        } else if args.option("SORTBY") {
            self.change_sort(|sort| sort.parse_sort_by(args))?;
        } else if args.option("LIMIT") {
            self.change_sort(|sort| sort.parse_limit(args))?;
        } else if args.option("WITHCURSOR") {
            self.cursor = Some(CursorOptions::parse(args)?);
        } else {
            return Ok(false);
        }

        let consumed = &before[..before.len() - args.rest().len()];
        self.bytes += consumed.iter().map(|argument| argument.len() + 1).sum::<usize>();
        if self.clauses.len() > CLAUSES_MAX || self.bytes > PIPELINE_BYTES_MAX {
            return Err(CommandError::error(format!(
                "an aggregation can have at most {CLAUSES_MAX} clauses, with {} KiB in all",
                PIPELINE_BYTES_MAX >> 10
            )));
        }
        Ok(true)
    }

    /// Loads these fields first, unless the pipeline has a `LOAD`.
    pub(crate) fn load_by_default(&mut self, fields: &'a [Bytes]) {
        if self.loads.is_empty() {
            self.clauses.insert(0, Clause::Load(fields));
        }
    }

    /// Limits the result to `count` rows, unless it has a limit.
    pub(crate) fn limit_by_default(&mut self, count: usize) -> Result<()> {
        self.change_sort(|sort| {
            sort.count.get_or_insert(count);
            Ok(())
        })
    }

    /// As in Redis, `SORTBY` and `LIMIT` are one clause unless a `GROUPBY` stands between them.
    fn change_sort(
        &mut self,
        change: impl FnOnce(&mut SortAndLimit<'a>) -> Result<()>,
    ) -> Result<()> {
        for clause in self.clauses.iter_mut().rev() {
            match clause {
                Clause::Sort(sort) => return change(sort),
                Clause::GroupBy { .. } => break,
                _ => {}
            }
        }

        let mut sort = SortAndLimit::default();
        change(&mut sort)?;
        self.clauses.push(Clause::Sort(sort));
        Ok(())
    }
}

impl<'a> SortAndLimit<'a> {
    fn parse_sort_by(&mut self, args: &mut Args<'a>) -> Result<()> {
        if self.by.is_some() {
            return Err(CommandError::error(
                "Multiple SORTBY steps are not allowed. Sort multiple fields in a single step",
            ));
        }

        self.by = Some(next_list("SORTBY", args)?);
        if args.option("MAX") {
            let count = next_count("MAX", args)?;
            self.count = (count > 0).then_some(count);
        }
        Ok(())
    }

    fn parse_limit(&mut self, args: &mut Args<'a>) -> Result<()> {
        self.offset = next_count("LIMIT", args)?;
        self.count = Some(next_count("LIMIT", args)?);
        if self.offset > 0 && self.count == Some(0) {
            return Err(CommandError::error("The `offset` of the LIMIT must be 0 when `num` is 0"));
        }
        Ok(())
    }
}

fn group_by<'a>(args: &mut Args<'a>) -> Result<Clause<'a>> {
    let properties = next_list("GROUPBY", args)?;

    let mut reducers = Vec::new();
    while args.option("REDUCE") {
        if reducers.len() == REDUCERS_MAX {
            let text = format!("GROUPBY can have at most {REDUCERS_MAX} reducers");
            return Err(CommandError::error(text));
        }
        let function = next("REDUCE", args)?;
        let arguments = next_list("REDUCE", args)?;
        reducers.push(Reduce { function, arguments, alias: alias(args)? });
    }
    Ok(Clause::GroupBy { properties, reducers })
}

fn alias<'a>(args: &mut Args<'a>) -> Result<Option<&'a Bytes>> {
    if args.option("AS") { next("AS", args).map(Some) } else { Ok(None) }
}
