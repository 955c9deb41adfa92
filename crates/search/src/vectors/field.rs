//! The definition of a vector field in `FT.CREATE`, and its attributes in `FT.INFO`.
//!
//! ```text
//! embedding VECTOR HNSW 8 TYPE FLOAT32 DIM 384 DISTANCE_METRIC COSINE M 32
//! ```
//!
//! Each number has a type that enforces its bounds.

use std::fmt::Display;

use bytes::Bytes;
use distance::ElementType;
use keyspace::encoding::number;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::Reply;

const DIMENSIONS_MAX: usize = 32_768;
/// The most links of a node in an upper layer of the graph. The base layer has twice as many.
const LINKS_MAX: usize = 512;
/// The most candidates of an insertion.
const EF_CONSTRUCTION_MAX: usize = 4096;
/// The most candidates of a query. A query that asks for very many scans.
const EF_RUNTIME_MAX: usize = 1_000_000;
/// An error quotes at most this much of an argument.
const QUOTED_BYTES_MAX: usize = 64;

const UNKNOWN: &str = "Unknown argument";
const MISSING: &str = "Expected an argument, but none provided";
const NOT_A_NUMBER: &str = "Could not convert argument to expected type";

/// The definition of a vector field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VectorField {
    pub(super) element: ElementType,
    pub(super) dimensions: Bounded<1, DIMENSIONS_MAX>,
    pub(super) metric: Metric,
    pub(super) algorithm: Algorithm,
}

impl VectorField {
    /// Consumes the arguments after `VECTOR`: the algorithm, a count, and that many parameters.
    pub fn parse(args: &mut Args<'_>) -> Result<Self> {
        let mut algorithm = Algorithm::parse(args)?;
        let algorithm_name = algorithm.name();

        let mut element = None;
        let mut dimensions = None;
        let mut metric = None;
        for [name, value] in parameters(args)? {
            let name = quoted(name).to_uppercase();
            let bad = |why: String| bad_argument(&format!("{algorithm_name} index `{name}`"), why);

            match (name.as_str(), &mut algorithm) {
                ("TYPE", _) => {
                    let chosen = choose(value, &ElementType::ALL, ElementType::name);
                    element = Some(chosen.map_err(bad)?);
                }
                ("DIM", _) => dimensions = Some(Bounded::parse(value).map_err(bad)?),
                ("DISTANCE_METRIC", _) => {
                    metric = Some(choose(value, &Metric::ALL, Metric::name).map_err(bad)?);
                }
                // These only tell Redis how to allocate memory.
                ("INITIAL_CAP", _) | ("BLOCK_SIZE", Algorithm::Flat) => {
                    parse_count(value).map_err(bad)?;
                }
                ("M", Algorithm::Hnsw(hnsw)) => hnsw.links = Bounded::parse(value).map_err(bad)?,
                ("EF_CONSTRUCTION", Algorithm::Hnsw(hnsw)) => {
                    hnsw.ef_construction = Bounded::parse(value).map_err(bad)?;
                }
                ("EF_RUNTIME", Algorithm::Hnsw(hnsw)) => {
                    hnsw.ef_runtime = Bounded::parse(value).map_err(bad)?;
                }
                ("EPSILON", Algorithm::Hnsw(hnsw)) => {
                    hnsw.epsilon = Epsilon::parse(value).map_err(bad)?;
                }
                _ => {
                    let text = format!("Bad arguments for algorithm {algorithm_name}: {name}");
                    return Err(CommandError::error(text));
                }
            }
        }

        let missing = |name: &str| {
            CommandError::error(format!(
                "Missing mandatory parameter: cannot create {algorithm_name} index without \
                 specifying {name} argument"
            ))
        };
        Ok(Self {
            element: element.ok_or_else(|| missing("TYPE"))?,
            dimensions: dimensions.ok_or_else(|| missing("DIM"))?,
            metric: metric.ok_or_else(|| missing("DISTANCE_METRIC"))?,
            algorithm,
        })
    }

    /// The attributes that follow `type VECTOR` in `FT.INFO`, in Redis's order.
    pub fn attributes(&self) -> Vec<(&'static str, Reply)> {
        let mut attributes = vec![
            ("algorithm", Reply::Status(self.algorithm.name().into())),
            ("data_type", Reply::Status(self.element.name().into())),
            ("dim", Reply::count(self.dimensions.get())),
            ("distance_metric", Reply::Status(self.metric.name().into())),
        ];
        if let Algorithm::Hnsw(hnsw) = self.algorithm {
            attributes.push(("M", Reply::count(hnsw.links.get())));
            attributes.push(("ef_construction", Reply::count(hnsw.ef_construction.get())));
        }
        attributes
    }

    /// The size of a vector in a hash or in a query.
    pub fn blob_bytes(&self) -> usize {
        self.dimensions.get() * self.element.bytes()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Algorithm {
    Flat,
    Hnsw(Hnsw),
}

impl Algorithm {
    fn parse(args: &mut Args<'_>) -> Result<Self> {
        let name = args.bytes().map_err(|_| bad_argument("algorithm", MISSING))?;
        choose(name, &[Self::Flat, Self::Hnsw(Hnsw::DEFAULT)], Self::name).map_err(|why| {
            bad_argument("algorithm", format!("{why} `{}`; use FLAT or HNSW", quoted(name)))
        })
    }

    fn name(self) -> &'static str {
        match self {
            Self::Flat => "FLAT",
            Self::Hnsw(_) => "HNSW",
        }
    }
}

/// The parameters of a graph (Malkov and Yashunin, "Efficient and robust approximate nearest
/// neighbor search using Hierarchical Navigable Small World graphs", 2016).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Hnsw {
    /// `M`.
    pub(super) links: Bounded<2, LINKS_MAX>,
    pub(super) ef_construction: Bounded<1, EF_CONSTRUCTION_MAX>,
    pub(super) ef_runtime: Bounded<1, EF_RUNTIME_MAX>,
    pub(super) epsilon: Epsilon,
}

impl Hnsw {
    /// Redis's defaults, except that its `EF_RUNTIME` of 10 misses too many neighbors.
    const DEFAULT: Self = Self {
        links: Bounded(16),
        ef_construction: Bounded(200),
        ef_runtime: Bounded(64),
        epsilon: Epsilon(0.01),
    };
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Metric {
    /// The square of the Euclidean distance.
    L2,
    /// One minus the inner product.
    InnerProduct,
    /// One minus the cosine of the angle.
    Cosine,
}

impl Metric {
    pub(super) const ALL: [Self; 3] = [Self::L2, Self::InnerProduct, Self::Cosine];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::L2 => "L2",
            Self::InnerProduct => "IP",
            Self::Cosine => "COSINE",
        }
    }
}

/// A number from `MIN` to `MAX`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Bounded<const MIN: usize, const MAX: usize>(usize);

impl<const MIN: usize, const MAX: usize> Bounded<MIN, MAX> {
    pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
        let value = parse_count(text)?;
        if !(MIN..=MAX).contains(&value) {
            return Err(format!("Value is outside acceptable bounds ({MIN} to {MAX})"));
        }
        Ok(Self(value))
    }

    pub(super) fn get(self) -> usize {
        self.0
    }
}

/// How far beyond its radius a range query explores the graph, as a share of the radius.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Epsilon(f64);

/// It is never `NaN`.
impl Eq for Epsilon {}

impl Epsilon {
    pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
        let value = number::float(text).ok_or(NOT_A_NUMBER)?;
        if !value.is_finite() || value < 0.0 {
            return Err("Value is outside acceptable bounds (finite and not negative)".into());
        }
        Ok(Self(value))
    }

    pub(super) fn widen(self, radius: f64) -> f64 {
        radius * (1.0 + self.0)
    }
}

/// Consumes a count, and that many arguments as pairs of a name and a value.
fn parameters<'a>(args: &mut Args<'a>) -> Result<&'a [[Bytes; 2]]> {
    let count = args.bytes().map_err(|_| bad_argument("number of parameters", MISSING))?;
    let count = parse_count(count).map_err(|why| bad_argument("number of parameters", why))?;
    if !count.is_multiple_of(2) {
        return Err(CommandError::error(format!(
            "Bad number of arguments for vector similarity index: got {count} but expected even \
             number"
        )));
    }

    let left = args.rest().len();
    if left < count {
        return Err(CommandError::error(format!("Expected {count} parameters but got {left}")));
    }
    Ok(args.take(count)?.as_chunks().0)
}

fn choose<T: Copy>(text: &[u8], choices: &[T], name: fn(T) -> &'static str) -> Result<T, String> {
    let chosen = choices.iter().find(|choice| text.eq_ignore_ascii_case(name(**choice).as_bytes()));
    chosen.copied().ok_or_else(|| UNKNOWN.into())
}

pub(super) fn parse_count(text: &[u8]) -> Result<usize, String> {
    let count = number::integer(text).and_then(|count| usize::try_from(count).ok());
    count.ok_or_else(|| NOT_A_NUMBER.into())
}

/// The beginning of an argument, for an error message.
pub(super) fn quoted(argument: &[u8]) -> String {
    argument[..argument.len().min(QUOTED_BYTES_MAX)].escape_ascii().to_string()
}

fn bad_argument(subject: &str, why: impl Display) -> CommandError {
    CommandError::error(format!("Bad arguments for vector similarity {subject}: {why}"))
}
