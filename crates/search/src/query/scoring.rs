//! Redis's scoring functions. `docs/search-queries.md` has their formulas.

use keyspace::redis::error::Result;

use crate::arguments::{keyword, unsupported};
use crate::document::Header;
use crate::schema::Schema;

/// How quickly repetitions of a word stop counting in BM25.
const K1: f64 = 1.2;
/// How much the length of a document counts in BM25.
const B: f64 = 0.75;
/// Nested weights must not overflow a score, because a factor of 0 would then make it `NaN`.
const WEIGHTED_SCORE_MAX: f64 = 1e300;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Scorer {
    /// Okapi BM25.
    #[default]
    Bm25Std,
    /// Redis's older variant, which ignores the length of the document.
    Bm25,
    TfIdf,
    TfIdfDocNorm,
    DisMax,
    DocScore,
}

impl Scorer {
    pub(crate) fn parse(name: &[u8]) -> Result<Self> {
        match keyword(name).as_str() {
            "BM25STD" => Ok(Self::Bm25Std),
            "BM25" => Ok(Self::Bm25),
            "TFIDF" => Ok(Self::TfIdf),
            "TFIDF.DOCNORM" => Ok(Self::TfIdfDocNorm),
            "DISMAX" => Ok(Self::DisMax),
            "DOCSCORE" => Ok(Self::DocScore),
            other => Err(unsupported(&format!("the scorer {other}"))),
        }
    }

    /// These scorers divide by the distance between words. They also depend on the lengths of
    /// documents if the query has no words.
    pub(crate) fn is_legacy(self) -> bool {
        matches!(self, Self::Bm25 | Self::TfIdf | Self::TfIdfDocNorm)
    }
}

/// A scorer, with the statistics of a shard's documents.
#[derive(Clone, Copy)]
pub(crate) struct Scoring {
    pub scorer: Scorer,
    /// The `SCORE` of all documents, unless they have their own.
    common_score: Option<f64>,
    documents: f64,
    average_length: f64,
}

#[expect(clippy::cast_precision_loss, reason = "scores are approximate")]
impl Scoring {
    pub(crate) fn new(
        scorer: Scorer,
        schema: &Schema,
        documents: usize,
        total_length: u64,
    ) -> Self {
        let documents = documents as f64;
        let common_score = schema.score_field.is_none().then_some(schema.score);
        Self { scorer, common_score, documents, average_length: total_length as f64 / documents }
    }

    /// The inverse document frequency of a word that this many documents have.
    pub(crate) fn idf(self, with_word: usize) -> f64 {
        let with_word = with_word as f64;
        match self.scorer {
            Scorer::Bm25Std => ((self.documents - with_word + 0.5) / (with_word + 0.5)).ln_1p(),
            Scorer::Bm25 | Scorer::TfIdf | Scorer::TfIdfDocNorm => {
                (1.0 + (self.documents + 1.0) / with_word).log2().floor()
            }
            Scorer::DisMax | Scorer::DocScore => 1.0,
        }
    }

    /// The score of a word with this weighted frequency.
    #[inline]
    pub(crate) fn word(self, idf: f64, frequency: f64, length: u32) -> f64 {
        match self.scorer {
            _ if frequency == 0.0 => 0.0,
            Scorer::Bm25Std => {
                let relative_length = f64::from(length) / self.average_length;
                idf * frequency * (K1 + 1.0) / (frequency + K1 * (1.0 - B + B * relative_length))
            }
            Scorer::Bm25 => idf * self.saturate(frequency),
            Scorer::TfIdf | Scorer::TfIdfDocNorm | Scorer::DisMax | Scorer::DocScore => {
                idf * frequency
            }
        }
    }

    /// Adds the score of an alternative to that of a union.
    pub(crate) fn unite(self, total: f64, score: f64) -> f64 {
        if self.scorer == Scorer::DisMax { total.max(score) } else { total + score }
    }

    /// Applies the `$weight` of a clause.
    pub(crate) fn weigh(weight: f64, score: f64) -> f64 {
        WEIGHTED_SCORE_MAX.min(weight * score)
    }

    /// The score of a tag, and of `*`. Unlike in Redis, a rare tag counts no more than others.
    pub(crate) fn tag(self) -> f64 {
        if self.scorer == Scorer::Bm25 { self.saturate(1.0) } else { 1.0 }
    }

    /// The score of a document, given that of the query's root.
    #[inline]
    pub(crate) fn finish(self, root: f64, header: impl Fn() -> Header) -> f64 {
        let score = self.common_score.unwrap_or_else(|| header().score);
        match self.scorer {
            Scorer::Bm25Std | Scorer::Bm25 => score * root,
            Scorer::TfIdf => score * root / f64::from(header().top_frequency.max(1)),
            Scorer::TfIdfDocNorm => score * root / f64::from(header().length.max(1)),
            Scorer::DisMax => root,
            Scorer::DocScore => score,
        }
    }

    fn saturate(self, frequency: f64) -> f64 {
        // Redis has this constant in single precision, which shows in its scores.
        frequency / (frequency + f64::from(1.2_f32) * self.average_length.midpoint(1.0))
    }
}
