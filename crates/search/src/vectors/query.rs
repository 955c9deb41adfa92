//! The vector part of a query, with its options.
//!
//! ```text
//! *=>[KNN 10 @embedding $blob EF_RUNTIME 100]
//! @embedding:[VECTOR_RANGE 0.2 $blob]=>{$EPSILON: 0.5}
//! ```

use std::fmt::Display;

use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};

use super::field::{Algorithm, Bounded, Epsilon, Metric, VectorField, parse_count, quoted};
use super::vector::Vector;

/// Which documents a query asks for.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Goal {
    /// `KNN`: this many nearest documents, and all that tie with the last one. Document numbers
    /// differ between replicas, so the caller breaks ties by key.
    Nearest(usize),
    /// `VECTOR_RANGE`: the documents with at most this distance.
    Within(f64),
}

/// A validated query for one field.
#[derive(Clone, Debug)]
pub struct VectorQuery {
    pub(super) field: VectorField,
    pub(super) vector: Vector,
    pub(super) goal: Goal,
    /// The field's algorithm, with the options of this query.
    pub(super) algorithm: Algorithm,
    /// The client has asked for a scan.
    pub(super) must_scan: bool,
}

impl VectorQuery {
    /// Validates the blob and the goal.
    pub fn new(field: &VectorField, blob: &[u8], mut goal: Goal) -> Result<Self> {
        let vector = Vector::from_blob(field, blob);
        let vector = vector.map_err(|why| bad_query(format!("query {why}")))?;

        if let Goal::Within(radius) = &mut goal {
            if radius.is_nan() || *radius < 0.0 {
                let why = format!("negative radius ({radius}) given in a range query");
                return Err(bad_query(why));
            }
            *radius = field.element.round_distance(*radius);
        }
        Ok(Self { field: *field, vector, goal, algorithm: field.algorithm, must_scan: false })
    }

    /// Sets `EF_RUNTIME`, `EPSILON`, `HYBRID_POLICY` or `BATCH_SIZE`.
    ///
    /// # Errors
    /// The option is unknown, does not apply to this field or goal, or has an invalid value.
    pub fn set_option(&mut self, name: &[u8], value: &[u8]) -> Result<()> {
        let name = quoted(name).to_uppercase();
        let bad = |why: String| bad_option(format!("Invalid value was given for {name}: {why}"));

        match (name.as_str(), self.goal, &mut self.algorithm) {
            ("EF_RUNTIME", Goal::Nearest(_), Algorithm::Hnsw(hnsw)) => {
                hnsw.ef_runtime = Bounded::parse(value).map_err(bad)?;
            }
            ("EPSILON", Goal::Within(_), Algorithm::Hnsw(hnsw)) => {
                hnsw.epsilon = Epsilon::parse(value).map_err(bad)?;
            }
            ("HYBRID_POLICY", Goal::Nearest(_), _) => {
                self.must_scan = match quoted(value).to_uppercase().as_str() {
                    "ADHOC_BF" => true,
                    "BATCHES" => false,
                    _ => return Err(bad_option("invalid hybrid policy was given")),
                };
            }
            // Redis filters batches of neighbors. We filter during the traversal, and need none.
            ("BATCH_SIZE", Goal::Nearest(_), _) => {
                parse_count(value).map_err(bad)?;
            }
            _ => return Err(bad_option(format!("Invalid option {name}"))),
        }
        Ok(())
    }

    /// The distance of a document with these vectors, which need not be indexed; `None` if none is
    /// within the radius. A search reports exactly the same distance.
    pub fn matches(&self, vectors: &[Vector], budget: &Budget) -> Result<Option<f64>> {
        let mut nearest = f64::INFINITY;
        for vector in vectors {
            nearest = nearest.min(self.distance(vector, budget)?);
        }
        Ok((!vectors.is_empty() && nearest <= self.radius()).then_some(nearest))
    }

    /// A distance as a score of `FT.HYBRID`: 1 for a distance of 0, and less for a greater one.
    pub fn similarity(&self, distance: f64) -> f64 {
        match self.field.metric {
            Metric::L2 => 1.0 / (1.0 + distance),
            Metric::InnerProduct | Metric::Cosine => 1.0 - distance / 2.0,
        }
    }

    pub(super) fn distance(&self, vector: &Vector, budget: &Budget) -> Result<f64> {
        budget.step(vector.blob().len())?;
        Ok(self.vector.distance(vector, &self.field))
    }

    pub(super) fn radius(&self) -> f64 {
        match self.goal {
            Goal::Nearest(_) => f64::INFINITY,
            Goal::Within(radius) => radius,
        }
    }
}

fn bad_query(why: impl Display) -> CommandError {
    CommandError::error(format!("Error parsing vector similarity query: {why}"))
}

fn bad_option(why: impl Display) -> CommandError {
    CommandError::error(format!("Error parsing vector similarity parameters: {why}"))
}
