//! Redis's scoring functions. `docs/search-queries.md` has their formulas.

use keyspace::redis::error::Result;

use crate::arguments::{keyword, unsupported};
use crate::document::Header;

/// How quickly repetitions of a word stop counting in BM25.
const K1: f64 = 1.2;
/// How much the length of a document counts in BM25.
const B: f64 = 0.75;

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

/// The statistics of a shard's documents.
pub(crate) trait Corpus {
    fn documents(&self) -> usize;

    /// The sum of their lengths.
    fn total_length(&self) -> u64;

    /// The number of documents with a term.
    fn documents_with(&self, term: &[u8]) -> Result<usize>;
}

#[derive(Clone, Copy)]
pub(crate) struct Scoring<'a> {
    pub scorer: Scorer,
    pub corpus: &'a dyn Corpus,
}

#[expect(clippy::cast_precision_loss, reason = "scores are approximate")]
impl Scoring<'_> {
    /// The score of a word with this weighted frequency.
    pub(super) fn word(self, term: &[u8], frequency: f64, document: Header) -> Result<f64> {
        if frequency == 0.0 {
            return Ok(0.0);
        }
        let all = self.corpus.documents() as f64;
        let with_word = self.corpus.documents_with(term)? as f64;
        let legacy_idf = || (1.0 + (all + 1.0) / with_word).log2().floor();

        Ok(match self.scorer {
            Scorer::Bm25Std => {
                let idf = ((all - with_word + 0.5) / (with_word + 0.5)).ln_1p();
                let relative_length = f64::from(document.length) / self.average_length();
                idf * frequency * (K1 + 1.0) / (frequency + K1 * (1.0 - B + B * relative_length))
            }
            Scorer::Bm25 => legacy_idf() * self.saturate(frequency),
            Scorer::TfIdf | Scorer::TfIdfDocNorm => legacy_idf() * frequency,
            Scorer::DisMax | Scorer::DocScore => frequency,
        })
    }

    /// The score of a tag, and of `*`. Unlike in Redis, a rare tag counts no more than others.
    pub(super) fn tag(self) -> f64 {
        if self.scorer == Scorer::Bm25 { self.saturate(1.0) } else { 1.0 }
    }

    /// The score of a document, given that of the query's root.
    pub(super) fn finish(self, root: f64, document: Header) -> f64 {
        match self.scorer {
            Scorer::Bm25Std | Scorer::Bm25 => document.score * root,
            Scorer::TfIdf => document.score * root / f64::from(document.top_frequency.max(1)),
            Scorer::TfIdfDocNorm => document.score * root / f64::from(document.length.max(1)),
            Scorer::DisMax => root,
            Scorer::DocScore => document.score,
        }
    }

    fn saturate(self, frequency: f64) -> f64 {
        // Redis has this constant in single precision, which shows in its scores.
        frequency / (frequency + f64::from(1.2_f32) * self.average_length().midpoint(1.0))
    }

    fn average_length(self) -> f64 {
        self.corpus.total_length() as f64 / self.corpus.documents() as f64
    }
}
