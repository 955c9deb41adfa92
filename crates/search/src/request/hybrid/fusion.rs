//! `COMBINE`: fuses two rankings into one. Each ranking that has a document adds to its score.
//!
//! | method | a ranking adds |
//! |---|---|
//! | `RRF` | `1 / (CONSTANT + rank)`, where the first rank is 1 |
//! | `LINEAR` | `ALPHA` times the text score, or `BETA` times the similarity |
//!
//! `RRF` is reciprocal rank fusion (Cormack, Clarke and Büttcher, SIGIR 2009). All defaults are
//! those of Redis 8.4.

use std::collections::BTreeMap;

use bytes::Bytes;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};

use crate::aggregate::{Ranked, Row, SortValue, TopRows, Value};
use crate::vectors::VectorQuery;

pub(super) const WINDOW_DEFAULT: usize = 20;
pub(super) const CONSTANT_DEFAULT: f64 = 60.0;
pub(super) const ALPHA_DEFAULT: f64 = 0.3;
pub(super) const BETA_DEFAULT: f64 = 0.7;
/// About this many documents can be sorted in a microsecond.
const SORTED_PER_MICROSECOND: usize = 4;

pub(super) struct Fusion {
    pub method: Method,
    /// The most documents of each ranking.
    pub window: usize,
}

#[derive(Clone, Copy)]
pub(super) enum Method {
    ReciprocalRank { constant: f64 },
    Linear { alpha: f64, beta: f64 },
}

/// A score that `YIELD_SCORE_AS` can name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Score {
    Text,
    Similarity,
    Combined,
}

/// A document of either ranking, or of both.
#[derive(Default)]
pub(super) struct Fused {
    pub row: Row,
    text: Option<f64>,
    similarity: Option<f64>,
    combined: f64,
}

impl Default for Fusion {
    fn default() -> Self {
        let method = Method::ReciprocalRank { constant: CONSTANT_DEFAULT };
        Self { method, window: WINDOW_DEFAULT }
    }
}

impl Fusion {
    /// The documents of both rankings, by descending combined score, and then by key.
    pub(super) fn fuse(
        &self,
        text: TopRows,
        vector: TopRows,
        vector_query: &VectorQuery,
        budget: &Budget,
    ) -> Result<Vec<Fused>> {
        let mut by_key = BTreeMap::new();

        for (rank, ranked) in (1_u32..).zip(text.into_sorted(0, budget)?) {
            let score = sort_number(&ranked)?;
            let fused = entry(&mut by_key, ranked.row, budget)?;
            fused.text = Some(score);
            fused.combined += match self.method {
                Method::ReciprocalRank { constant } => 1.0 / (constant + f64::from(rank)),
                Method::Linear { alpha, .. } => weigh(alpha, score),
            };
        }

        for (rank, ranked) in (1_u32..).zip(vector.into_sorted(0, budget)?) {
            let similarity = vector_query.similarity(sort_number(&ranked)?);
            let fused = entry(&mut by_key, ranked.row, budget)?;
            fused.similarity = Some(similarity);
            fused.combined += match self.method {
                Method::ReciprocalRank { constant } => 1.0 / (constant + f64::from(rank)),
                Method::Linear { beta, .. } => weigh(beta, similarity),
            };
        }

        // The sort is stable, so ties stay in the order of their keys.
        budget.afford(by_key.len() / SORTED_PER_MICROSECOND)?;
        let mut documents: Vec<Fused> = by_key.into_values().collect();
        documents.sort_by(|left, right| right.combined.total_cmp(&left.combined));
        Ok(documents)
    }
}

/// The product is finite, so that neither a weight of 0 nor a sum can make a score `NaN`.
fn weigh(weight: f64, score: f64) -> f64 {
    let finite = |number: f64| number.clamp(f64::MIN, f64::MAX);
    finite(finite(weight) * finite(score))
}

impl Fused {
    /// `None` if the document is not in that ranking.
    pub(super) fn score(&self, score: Score) -> Option<Value> {
        match score {
            Score::Text => self.text.map(Value::Number),
            Score::Similarity => self.similarity.map(Value::Number),
            Score::Combined => Some(Value::Number(self.combined)),
        }
    }
}

/// Finds or adds the document of a row.
fn entry<'a>(
    by_key: &'a mut BTreeMap<Bytes, Fused>,
    row: Row,
    budget: &Budget,
) -> Result<&'a mut Fused> {
    budget.step(row.key.len())?;
    Ok(by_key.entry(row.key.clone()).or_insert(Fused { row, ..Fused::default() }))
}

/// The text score or the distance by which a shard has ranked a row.
fn sort_number(ranked: &Ranked) -> Result<f64> {
    match ranked.by.first().and_then(SortValue::value) {
        Some(Value::Number(number)) => Ok(*number),
        _ => Err(CommandError::error("a shard has sent a row without a score")),
    }
}
