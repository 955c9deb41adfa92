//! The terms of one document, with the occurrences of its words.

use std::ops::Range;

use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;

use super::terms::{self, Dictionary};
use crate::schema::{FieldMask, TEXT_FIELDS_MAX};
use crate::text::Language;

/// As in Redis, a shorter word of a document is not stemmed.
const STEMMED_BYTES_MIN: usize = 4;
/// About this many tokens can be sorted in a microsecond.
const SORTED_PER_MICROSECOND: usize = 8;

/// The position of a word in its document, and the slot of its field.
#[derive(Clone, Copy)]
pub(crate) struct Occurrence(pub u32);

impl Occurrence {
    const SLOTS: u32 = TEXT_FIELDS_MAX as u32;
    pub(super) const POSITION_MAX: u32 = u32::MAX / Self::SLOTS;

    pub(super) fn new(position: u32, slot: u16) -> Self {
        Self(position * Self::SLOTS + u32::from(slot))
    }

    pub(crate) fn position(self) -> u32 {
        self.0 / Self::SLOTS
    }

    pub(crate) fn slot(self) -> usize {
        (self.0 % Self::SLOTS) as usize
    }

    pub(crate) fn is_in(self, fields: FieldMask) -> bool {
        fields >> self.slot() & 1 == 1
    }
}

/// A list of terms with repetitions, in two allocations.
#[derive(Default)]
pub(crate) struct Tokens {
    terms: Vec<u8>,
    tokens: Vec<Token>,
}

#[derive(Clone)]
struct Token {
    /// See [`terms::head`].
    head: u64,
    /// A range in [`Tokens::terms`]. After sorting, equal terms have the same range.
    term: Range<u32>,
    /// Only words and stems have one.
    occurrence: Option<Occurrence>,
}

impl Tokens {
    /// The distinct terms in order, each with its occurrences. The tokens must be sorted.
    pub(crate) fn entries(
        &self,
    ) -> impl Iterator<Item = (&[u8], impl Iterator<Item = Occurrence>)> {
        let runs = self.tokens.chunk_by(|one, other| one.term == other.term);
        runs.map(|run| (run[0].term(&self.terms), run.iter().filter_map(|token| token.occurrence)))
    }

    pub(super) fn push_text(
        &mut self,
        dictionary: Dictionary,
        text: &str,
        occurrence: Option<Occurrence>,
    ) {
        let start = end_of(&self.terms);
        dictionary.append_text(text, &mut self.terms);
        self.tokens.push(Token::new(&self.terms, start, occurrence));
    }

    pub(super) fn push_number(&mut self, dictionary: Dictionary, number: f64) {
        let start = end_of(&self.terms);
        self.terms.extend(dictionary.number(number));
        self.tokens.push(Token::new(&self.terms, start, None));
    }

    /// Sorts the tokens, and stems each distinct word that occurs in one of the `stemmed` fields.
    /// Queries ignore a stem's occurrences in other fields.
    pub(super) fn sort_and_stem(
        &mut self,
        language: Language,
        stemmed: FieldMask,
        budget: &Budget,
    ) -> Result<()> {
        sort(&mut self.tokens, &self.terms, budget)?;

        let is_stemmed = |token: &Token| token.occurrence.is_some_and(|word| word.is_in(stemmed));
        let mut stems = Vec::new();
        for run in self.tokens.chunk_by(|one, other| one.term == other.term) {
            budget.step(size_of_val(run))?;
            if !run.iter().any(is_stemmed) {
                continue;
            }

            let word = terms::text_of(run[0].term(&self.terms));
            let stem =
                if word.len() < STEMMED_BYTES_MIN { word.into() } else { language.stem(word) };
            if stem != word {
                let stem = stem.into_owned();
                let start = end_of(&self.terms);
                Dictionary::Stems.append_text(&stem, &mut self.terms);
                stems
                    .extend(run.iter().map(|word| Token::new(&self.terms, start, word.occurrence)));
            }
        }

        // Stems come after all other terms.
        sort(&mut stems, &self.terms, budget)?;
        self.tokens.append(&mut stems);
        Ok(())
    }
}

impl Token {
    /// The token of the last term, which begins at `start`.
    fn new(terms: &[u8], start: u32, occurrence: Option<Occurrence>) -> Self {
        Self { head: terms::head(&terms[start as usize..]), term: start..end_of(terms), occurrence }
    }

    fn term<'a>(&self, terms: &'a [u8]) -> &'a [u8] {
        &terms[self.term.start as usize..self.term.end as usize]
    }
}

/// Sorts tokens by their terms, and gives equal terms the same range.
fn sort(tokens: &mut [Token], terms: &[u8], budget: &Budget) -> Result<()> {
    budget.afford(tokens.len() / SORTED_PER_MICROSECOND)?;
    let compare = |one: &Token, other: &Token| {
        one.head.cmp(&other.head).then_with(|| one.term(terms).cmp(other.term(terms)))
    };
    tokens.sort_by(compare);

    for at in 1..tokens.len() {
        if compare(&tokens[at], &tokens[at - 1]).is_eq() {
            tokens[at].term = tokens[at - 1].term.clone();
        }
    }
    Ok(())
}

fn end_of(terms: &[u8]) -> u32 {
    u32::try_from(terms.len()).expect("the analysis bounds a document")
}
