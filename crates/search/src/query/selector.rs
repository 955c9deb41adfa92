//! A set of terms: some ranges, and a test for the terms in them.
//!
//! | clause | ranges | test |
//! |---|---|---|
//! | `@color:{red \| bl*}` | `red`, and all that begin with `bl` | |
//! | `*ing` | all words | the suffix |
//! | `@at:[13.4 52.5 2 km]` | the geohashes of a few cells | the distance |

use std::mem;
use std::ops::Range;

use keyspace::commands::Point;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;

use crate::document::terms::{self, Dictionary, Term, number_of, text_of};
use crate::schema::FieldMask;

pub(crate) struct Selector {
    pub dictionary: Dictionary,
    /// Sorted and disjoint.
    pub ranges: Vec<Range<Term>>,
    test: Option<Test>,
    /// For words and stems, the fields in which they must occur.
    pub fields: Option<FieldMask>,
}

pub(super) enum Test {
    Suffix(String),
    Infix(String),
    Wildcard(String),
    Fuzzy {
        word: Vec<char>,
        edits: usize,
    },
    /// The radius is in metres.
    Circle {
        centre: Point,
        radius: f64,
    },
}

/// Whether a term passes the test of a selector.
#[derive(PartialEq, Eq)]
pub(crate) enum Verdict<'a> {
    Passes,
    Fails,
    /// It fails, and so does each other term with this prefix.
    PrefixFails(&'a [u8]),
}

impl Selector {
    pub(super) fn new(
        dictionary: Dictionary,
        mut ranges: Vec<Range<Term>>,
        test: Option<Test>,
        fields: Option<FieldMask>,
    ) -> Self {
        ranges.retain(|range| !range.is_empty());
        ranges.sort_unstable_by(|left, right| left.start.cmp(&right.start));

        // Merge the ranges that overlap or touch.
        ranges.dedup_by(|next, previous| {
            let overlaps = next.start <= previous.end;
            if overlaps && next.end > previous.end {
                previous.end = mem::take(&mut next.end);
            }
            overlaps
        });
        Self { dictionary, ranges, test, fields }
    }

    /// Whether a term is in the set.
    pub(crate) fn contains(&self, term: &[u8], budget: &Budget) -> Result<bool> {
        let index = self.ranges.partition_point(|range| *range.end <= *term);
        if self.ranges.get(index).is_none_or(|range| *term < *range.start) {
            return Ok(false);
        }
        Ok(self.test(term, budget)? == Verdict::Passes)
    }

    /// Tests a term from one of the ranges.
    #[inline]
    pub(crate) fn test<'a>(&self, term: &'a [u8], budget: &Budget) -> Result<Verdict<'a>> {
        let passes = match &self.test {
            None => true,
            Some(Test::Suffix(suffix)) => text_of(term).ends_with(suffix),
            Some(Test::Infix(infix)) => infix.len() < term.len() && text_of(term).contains(infix),
            Some(Test::Wildcard(pattern)) => matches_wildcard(pattern, text_of(term), budget)?,
            Some(Test::Fuzzy { word, edits }) => {
                return test_similarity(word, term, *edits, budget);
            }
            Some(Test::Circle { centre, radius }) => {
                centre.distance(Point::of_score(number_of(term))) <= *radius
            }
        };
        Ok(if passes { Verdict::Passes } else { Verdict::Fails })
    }
}

/// `*` matches any characters, and `?` one. After a mismatch, only the last `*` needs to grow.
fn matches_wildcard(pattern: &str, text: &str, budget: &Budget) -> Result<bool> {
    let mut pattern = pattern.chars();
    let mut text = text.chars();
    let mut last_star = None;
    loop {
        budget.step(0)?;
        let is_match = match pattern.next() {
            Some('*') => {
                last_star = Some((pattern.clone(), text.clone()));
                true
            }
            Some('?') => text.next().is_some(),
            Some('\\') => text.next() == pattern.next().or(Some('\\')),
            Some(literal) => text.next() == Some(literal),
            None if text.as_str().is_empty() => return Ok(true),
            None => false,
        };
        if is_match {
            continue;
        }

        let Some((after_star, unmatched)) = &mut last_star else { return Ok(false) };
        if unmatched.next().is_none() {
            return Ok(false);
        }
        pattern = after_star.clone();
        text = unmatched.clone();
    }
}

/// Whether the Levenshtein distance is at most `edits` (Wagner and Fischer, 1974).
fn test_similarity<'a>(
    word: &[char],
    term: &'a [u8],
    edits: usize,
    budget: &Budget,
) -> Result<Verdict<'a>> {
    let text = text_of(term);
    let mut row: Vec<usize> = (0..=word.len()).collect();
    for (start, character) in text.char_indices() {
        budget.step(word.len())?;
        let mut diagonal = row[0];
        row[0] += 1;
        for (index, wanted) in word.iter().enumerate() {
            let replaced = diagonal + usize::from(*wanted != character);
            diagonal = row[index + 1];
            row[index + 1] = replaced.min(diagonal + 1).min(row[index] + 1);
        }

        // No further character can lower the least distance of a row.
        if row.iter().all(|distance| *distance > edits) {
            return Ok(Verdict::PrefixFails(terms::prefix(term, start + character.len_utf8())));
        }
    }

    let passes = !text.is_empty() && row[word.len()] <= edits;
    Ok(if passes { Verdict::Passes } else { Verdict::Fails })
}
