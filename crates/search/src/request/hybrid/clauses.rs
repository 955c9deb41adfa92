//! Parses the arguments of `FT.HYBRID`. Each `n` counts the arguments that follow it.
//!
//! ```text
//! [2] SEARCH query [SCORER name] [YIELD_SCORE_AS name]
//! VSIM @field $vector [KNN n K k … | RANGE n RADIUS r …] [FILTER [n] query …]
//!     [YIELD_SCORE_AS name]
//! [COMBINE <RRF | LINEAR> n option value … [YIELD_SCORE_AS name]]
//! [clauses of an aggregation] [NOSORT] [PARAMS n name value …] [TIMEOUT milliseconds]
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};

use super::fusion::{
    ALPHA_DEFAULT, BETA_DEFAULT, CONSTANT_DEFAULT, Fusion, Method, Score, WINDOW_DEFAULT,
};
use crate::aggregate::Pipeline;
use crate::arguments::{
    bad_arguments, count, keyword, name, next, next_list, number_in, out_of_bounds, shown,
    unknown_argument, unsupported,
};
use crate::query::{Dialect, Query, QueryOptions, VectorClause};
use crate::request::selection::Options;
use crate::schema::Schema;
use crate::vectors::Goal;

/// The property that has the combined score.
pub(super) const SCORE_PROPERTY: &str = "__score";
const YIELD: &str = "YIELD_SCORE_AS";
/// The neighbors without `KNN` or `RANGE`, as in Redis.
const NEIGHBORS_DEFAULT: usize = 10;
/// The rows without `LIMIT` or `NOSORT`, as in Redis.
const ROWS_DEFAULT: usize = 10;
/// What a row has without `LOAD`.
static KEY_AND_SCORE: [Bytes; 2] =
    [Bytes::from_static(b"__key"), Bytes::from_static(SCORE_PROPERTY.as_bytes())];

/// The clauses of a command, before the schema is known.
pub(super) struct Clauses<'a> {
    /// `SEARCH`, with `PARAMS` and `TIMEOUT`.
    pub search: Options<'a>,
    pub vsim: Vsim<'a>,
    pub fusion: Fusion,
    pub aliases: Aliases,
    pub pipeline: Pipeline<'a>,
}

/// The names from `YIELD_SCORE_AS`.
pub(super) type Aliases = BTreeMap<Score, String>;

/// The `VSIM` clause.
pub(super) struct Vsim<'a> {
    field: &'a [u8],
    vector: &'a [u8],
    goal: Goal,
    filter: &'a [u8],
    /// With the names that they have in a query of `FT.SEARCH`.
    options: Vec<(&'static str, &'a [u8])>,
}

/// `VSIM` as a query.
pub(super) struct Similarity {
    /// It has exactly one vector clause.
    pub query: Query,
    /// The most documents of the ranking.
    pub count: usize,
}

impl<'a> Clauses<'a> {
    pub(super) fn parse(args: &mut Args<'a>) -> Result<Self> {
        let mut aliases = Aliases::new();
        let mut search = parse_search(args, &mut aliases)?;
        let vsim = Vsim::parse(args)?;
        accept_alias(args, Score::Similarity, &mut aliases)?;

        let mut fusion = None;
        let mut pipeline = Pipeline::default();
        let mut has_sort_by = false;
        let mut has_no_sort = false;
        while let Some(argument) = args.rest().first() {
            let option = keyword(argument);
            has_sort_by |= option == "SORTBY";

            if fusion.is_none() && args.option("COMBINE") {
                fusion = Some(parse_combine(args, &mut aliases)?);
            } else if args.option("NOSORT") {
                has_no_sort = true;
            } else if ["PARAMS", "TIMEOUT", "FORMAT"].contains(&&*option) {
                search.parse_next(args)?;
            } else if ["DIALECT", "EXPLAINSCORE", "WITHCURSOR", "WITHSCORES"].contains(&&*option) {
                return Err(unsupported(&format!("{option} in FT.HYBRID")));
            } else if !pipeline.accept(args)? {
                return Err(unknown_argument(argument));
            }
        }

        if !has_no_sort {
            pipeline.limit_by_default(ROWS_DEFAULT)?;
        } else if has_sort_by {
            return Err(CommandError::error("NOSORT is not allowed with SORTBY"));
        }

        // An alias of the combined score replaces `__score`.
        let is_renamed = aliases.contains_key(&Score::Combined);
        pipeline.load_by_default(if is_renamed { &KEY_AND_SCORE[..1] } else { &KEY_AND_SCORE });
        Ok(Self { search, vsim, fusion: fusion.unwrap_or_default(), aliases, pipeline })
    }
}

/// Consumes the `SEARCH` clause, and the keyword `VSIM` that ends it.
fn parse_search<'a>(args: &mut Args<'a>, aliases: &mut Aliases) -> Result<Options<'a>> {
    // The number of queries is optional.
    args.option("2");
    if !args.option("SEARCH") {
        return Err(CommandError::error("SEARCH keyword is required"));
    }

    let mut search = Options::new(args)?;
    search.query.dialect = Dialect::Two;
    search.query.tags_only_filter = true;
    search.needs_scores = true;

    while !args.option("VSIM") {
        let Some(argument) = args.rest().first() else {
            return Err(CommandError::error("VSIM argument is required"));
        };
        match keyword(argument).as_str() {
            "SCORER" => search.parse_next(args)?,
            YIELD => accept_alias(args, Score::Text, aliases)?,
            _ => return Err(unknown_in("SEARCH", argument)),
        }
    }
    Ok(search)
}

impl<'a> Vsim<'a> {
    fn parse(args: &mut Args<'a>) -> Result<Self> {
        let Some(field) = next("VSIM", args)?.strip_prefix(b"@") else {
            return Err(CommandError::error("Missing @ prefix for vector field name"));
        };
        let vector = next("VSIM", args)?;

        let mut options = Vec::new();
        let goal = if args.option("KNN") {
            let names = ["K", "EF_RUNTIME", "SHARD_K_RATIO"];
            let [neighbors, ef_runtime, ratio] = named("KNN", next_list("KNN", args)?, names)?;
            options.extend(ef_runtime.map(|value| ("EF_RUNTIME", value)));

            // The ratio permits a shard to return fewer than K neighbors. Ours return all.
            if let Some(ratio) = ratio {
                number_in("SHARD_K_RATIO", ratio, f64::MIN_POSITIVE..=1.0)?;
            }
            Goal::Nearest(positive("K", required("K", neighbors)?)?)
        } else if args.option("RANGE") {
            let names = ["RADIUS", "EPSILON"];
            let [radius, epsilon] = named("RANGE", next_list("RANGE", args)?, names)?;
            options.extend(epsilon.map(|value| ("EPSILON", value)));
            Goal::Within(number_in("RADIUS", required("RADIUS", radius)?, 0.0..=f64::INFINITY)?)
        } else {
            Goal::Nearest(NEIGHBORS_DEFAULT)
        };

        let mut vsim = Self { field, vector, goal, filter: b"*", options };
        if args.option("FILTER") {
            vsim.parse_filter(args)?;
        }
        Ok(vsim)
    }

    /// Consumes a query, or a counted list of a query and its options.
    fn parse_filter(&mut self, args: &mut Args<'a>) -> Result<()> {
        if args.lookahead().integer().is_err() {
            self.filter = next("FILTER", args)?;
            return Ok(());
        }

        let [filter, pairs @ ..] = next_list("FILTER", args)? else {
            return Err(bad_arguments("FILTER", "expected a query"));
        };
        self.filter = filter;

        let [policy, batch_size] = named("FILTER", pairs, ["POLICY", "BATCH_SIZE"])?;
        if let Some(policy) = policy {
            let is_scan = policy.eq_ignore_ascii_case(b"ADHOC");
            self.options.push(("HYBRID_POLICY", if is_scan { b"ADHOC_BF" } else { policy }));
        }
        self.options.extend(batch_size.map(|value| ("BATCH_SIZE", value)));
        Ok(())
    }

    /// Validates the clause for a schema. It will find at most `window` documents.
    pub(super) fn resolve(
        self,
        schema: &Schema,
        options: &QueryOptions<'_>,
        window: usize,
    ) -> Result<Similarity> {
        let Some(field) = schema.field(self.field) else {
            return Err(CommandError::error(format!("Unknown field `{}`", shown(self.field))));
        };

        let (goal, count) = match self.goal {
            Goal::Nearest(count) => (Goal::Nearest(count.min(window)), count.min(window)),
            Goal::Within(_) => (self.goal, window),
        };

        // Some clients send the vector itself, whose first byte can be a `$`, too.
        let name = self.vector.strip_prefix(b"$").and_then(|name| str::from_utf8(name).ok());
        let clause_for = |blob| VectorClause::new(field, blob, goal);
        let mut clause = match name.map(|name| options.parameter(name)) {
            Some(Ok(blob)) => clause_for(blob)?,
            Some(Err(missing)) => clause_for(self.vector).map_err(|_| missing)?,
            None => clause_for(self.vector)?,
        };
        for (option, value) in self.options {
            clause.query.set_option(option.as_bytes(), value)?;
        }

        let filter = Query::parse(self.filter, schema, options)?;
        refuse_vectors("VSIM FILTER", &filter)?;
        Ok(Similarity { query: filter.with_vector(clause, goal), count })
    }
}

impl Similarity {
    pub(super) fn clause(&self) -> &VectorClause {
        &self.query.vectors[0]
    }
}

/// Only `VSIM` itself may search by a vector.
pub(super) fn refuse_vectors(clause: &str, query: &Query) -> Result<()> {
    if query.vectors.is_empty() {
        return Ok(());
    }
    Err(CommandError::error(format!("Vector expressions are not allowed in FT.HYBRID {clause}")))
}

/// Consumes what follows `COMBINE`.
fn parse_combine(args: &mut Args<'_>, aliases: &mut Aliases) -> Result<Fusion> {
    let (method, window, alias) = if args.option("RRF") {
        let names = ["CONSTANT", "WINDOW", YIELD];
        let [constant, window, alias] = named("RRF", next_list("RRF", args)?, names)?;
        let constant = match constant {
            Some(constant) => number_in("CONSTANT", constant, 0.0..=f64::MAX)?,
            None => CONSTANT_DEFAULT,
        };
        (Method::ReciprocalRank { constant }, window, alias)
    } else if args.option("LINEAR") {
        let names = ["ALPHA", "BETA", "WINDOW", YIELD];
        let [alpha, beta, window, alias] = named("LINEAR", next_list("LINEAR", args)?, names)?;
        let weight = |name, value| number_in(name, required(name, value)?, f64::MIN..=f64::MAX);
        let method = match (alpha, beta) {
            (None, None) => Method::Linear { alpha: ALPHA_DEFAULT, beta: BETA_DEFAULT },
            _ => Method::Linear { alpha: weight("ALPHA", alpha)?, beta: weight("BETA", beta)? },
        };
        (method, window, alias)
    } else {
        return Err(bad_arguments("COMBINE", "expected RRF or LINEAR"));
    };

    // Some clients count the alias among the options, and others send it after them.
    if let Some(alias) = alias {
        aliases.insert(Score::Combined, name(alias)?);
    }
    accept_alias(args, Score::Combined, aliases)?;

    let window = window.map_or(Ok(WINDOW_DEFAULT), |window| positive("WINDOW", window))?;
    Ok(Fusion { method, window })
}

/// Consumes `YIELD_SCORE_AS name`, if that is next.
fn accept_alias(args: &mut Args<'_>, score: Score, aliases: &mut Aliases) -> Result<()> {
    if !args.option(YIELD) {
        return Ok(());
    }
    match aliases.insert(score, name(next(YIELD, args)?)?) {
        Some(_) => Err(duplicate(YIELD)),
        None => Ok(()),
    }
}

/// The value for each of `names`, from pairs of a name and a value in any order.
fn named<'a, const N: usize>(
    clause: &str,
    arguments: &'a [Bytes],
    names: [&str; N],
) -> Result<[Option<&'a [u8]>; N]> {
    let (pairs, []) = arguments.as_chunks() else {
        return Err(bad_arguments(clause, "expected pairs of a name and a value"));
    };

    let mut values = [None; N];
    for [option, value] in pairs {
        let index = names.iter().position(|name| option.eq_ignore_ascii_case(name.as_bytes()));
        let index = index.ok_or_else(|| unknown_in(clause, option))?;
        if values[index].is_some() {
            return Err(duplicate(names[index]));
        }
        values[index] = Some(&value[..]);
    }
    Ok(values)
}

fn required<'a>(option: &str, value: Option<&'a [u8]>) -> Result<&'a [u8]> {
    value.ok_or_else(|| CommandError::error(format!("Missing required argument {option}")))
}

fn positive(option: &str, value: &[u8]) -> Result<usize> {
    match count(option, value)? {
        0 => Err(out_of_bounds(option)),
        count => Ok(count),
    }
}

fn duplicate(option: &str) -> CommandError {
    CommandError::error(format!("Duplicate {option} argument"))
}

fn unknown_in(clause: &str, argument: &[u8]) -> CommandError {
    CommandError::error(format!("Unknown argument `{}` in {clause}", shown(argument)))
}
