//! Redis's glob patterns, as in `KEYS h[ae]llo*`.
//!
//! | pattern | matches |
//! |---|---|
//! | `*` | any bytes, or none |
//! | `?` | any byte |
//! | `[a-cx]` | one of these bytes |
//! | `[^a-cx]` | any other byte |
//! | `\*` | `*` itself |
//!
//! Matching never backtracks. What precedes the first `*` and what follows the last one have fixed
//! positions in the text. One pass over the remaining text finds the segments between them. The
//! work is counted in [`Steps`], so that loops over many texts or patterns can yield. A regular
//! expression would take much longer to compile, and has a worst case of pattern × text.

use std::iter::from_fn;

use bytes::Bytes;
use memchr::memmem;

use crate::limits::VALUE_BYTES_MAX;
use crate::redis::error::CommandError;

/// The longest pattern, in bytes.
const PATTERN_BYTES_MAX: usize = 1024;
/// The steps that any attempt to match counts for.
const OVERHEAD_STEPS: usize = 32;
/// The steps after which a task lets other tasks run.
const SLICE_STEPS: usize = 256 * 1024;
/// The most steps of a command that can't yield. They suffice to search the largest collection for
/// a literal.
const UNINTERRUPTED_STEPS_MAX: usize = 2 * VALUE_BYTES_MAX;
/// The states of an [`Automaton`] that one step advances.
const LANE_BITS: usize = u64::BITS as usize;

/// A compiled pattern.
#[derive(Debug)]
pub struct Pattern {
    source: Bytes,
    prefix: Bytes,
    /// What precedes the first `*`.
    head: Anchored,
    /// What lies between the first and the last `*`, and what follows. `None` without a `*`.
    rest: Option<(Middle, Anchored)>,
}

/// A part of a pattern without `*`, at either end.
#[derive(Debug)]
struct Anchored {
    source: Bytes,
    /// The length of every text that it matches.
    length: usize,
}

/// Segments that must occur in order. The earliest occurrence of each is the best one, because it
/// leaves the most text to the others.
#[derive(Debug)]
enum Middle {
    Literals(Vec<Vec<u8>>),
    Automaton(Automaton),
}

/// The bit-parallel Shift-And automaton (Baeza-Yates and Gonnet, 1992). Bit `n` of its state is set
/// if the text so far ends with a match of the tokens up to `n`.
#[derive(Debug)]
struct Automaton {
    /// For each of the 256 bytes, the tokens that match it.
    table: Vec<u64>,
    /// The tokens before a `*`. Their bits stay set.
    sticky: Vec<u64>,
    /// The number of the last token.
    last: usize,
}

/// The steps that a task has spent on patterns since it last yielded.
#[derive(Debug, Default)]
pub struct Steps(usize);

impl Steps {
    /// Whether the task should let other tasks run.
    pub fn should_yield(&self) -> bool {
        self.0 >= SLICE_STEPS
    }

    /// Whether the task has used up its time slice and should yield now. Starts the next slice.
    pub fn ends_slice(&mut self) -> bool {
        let is_over = self.should_yield();
        if is_over {
            self.0 = 0;
        }
        is_over
    }

    /// For commands that can't yield: fails after [`UNINTERRUPTED_STEPS_MAX`].
    pub fn check(&self) -> Result<(), CommandError> {
        if self.0 > UNINTERRUPTED_STEPS_MAX {
            return Err(CommandError::error("matching takes too long; use a simpler pattern"));
        }
        Ok(())
    }

    /// Counts other work in the same loop.
    pub fn add(&mut self, steps: usize) {
        self.0 = self.0.saturating_add(steps);
    }
}

impl Pattern {
    /// Compiles a pattern, and counts the work.
    ///
    /// # Errors
    /// If it is longer than [`PATTERN_BYTES_MAX`].
    pub fn new(source: &[u8], steps: &mut Steps) -> Result<Self, CommandError> {
        check(source)?;
        steps.add(OVERHEAD_STEPS + source.len());

        let source = Bytes::copy_from_slice(source);
        let tokens: Vec<&[u8]> = tokens(&source).collect();
        let anchored = |start: usize, tokens: &[&[u8]]| {
            let bytes: usize = tokens.iter().map(|token| token.len()).sum();
            Anchored { source: source.slice(start..start + bytes), length: tokens.len() }
        };

        let mut segments = tokens.split(|token| *token == b"*");
        let head = anchored(0, segments.next().unwrap_or_default());
        let rest = segments.next_back().map(|tail| {
            let start = source.len() - tail.iter().map(|token| token.len()).sum::<usize>();
            let segments: Vec<_> = segments.filter(|segment| !segment.is_empty()).collect();
            (Middle::new(&segments, steps), anchored(start, tail))
        });
        Ok(Self { prefix: literal_prefix(&source).into(), source, head, rest })
    }

    /// The pattern as it was given.
    pub fn source(&self) -> &Bytes {
        &self.source
    }

    /// The bytes with which every match begins.
    pub fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    /// Whether it is its [prefix](Self::prefix), followed by one `*`.
    pub fn is_prefix(&self) -> bool {
        tokens(&self.source).skip(self.prefix.len()).eq([&b"*"[..]])
    }

    /// Whether all of `text` matches. Adds at most [`Pattern::steps_max`] to `steps`.
    pub fn matches(&self, text: &[u8], steps: &mut Steps) -> bool {
        steps.add(OVERHEAD_STEPS);
        let Some((middle, tail)) = &self.rest else {
            return text.len() == self.head.length && self.head.matches(text, steps);
        };
        if text.len() < self.head.length + tail.length {
            return false;
        }

        let (start, text) = text.split_at(self.head.length);
        let (text, end) = text.split_at(text.len() - tail.length);
        self.head.matches(start, steps) && tail.matches(end, steps) && {
            steps.add(middle.steps(text.len()));
            middle.occurs_in(text)
        }
    }

    /// The most steps for a text of this many bytes.
    pub fn steps_max(&self, text_bytes: usize) -> usize {
        let rest = self.rest.as_ref();
        let rest = rest.map_or(0, |(middle, tail)| middle.steps(text_bytes) + tail.source.len());
        OVERHEAD_STEPS + self.head.source.len() + rest
    }

    /// The memory that the pattern has allocated, in bytes.
    pub fn held_bytes(&self) -> usize {
        let middle = self.rest.as_ref().map_or(0, |(middle, _)| match middle {
            Middle::Literals(all) => {
                size_of_val(&all[..]) + all.iter().map(Vec::len).sum::<usize>()
            }
            Middle::Automaton(automaton) => size_of_val(&automaton.table[..]),
        });
        self.source.len() + self.prefix.len() + middle
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl Anchored {
    /// Whether a text of the right length matches.
    fn matches(&self, text: &[u8], steps: &mut Steps) -> bool {
        let mut rest = &self.source[..];
        let matches = text.iter().all(|byte| {
            let is_match;
            (is_match, rest) = match_byte(rest, *byte);
            is_match
        });
        steps.add(self.source.len() - rest.len());
        matches
    }
}

impl Middle {
    fn new(segments: &[&[&[u8]]], steps: &mut Steps) -> Self {
        let literal = |segment: &&[&[u8]]| segment.iter().map(|token| literal(token)).collect();
        match segments.iter().map(literal).collect() {
            Some(literals) => Self::Literals(literals),
            None => Self::Automaton(Automaton::new(segments, steps)),
        }
    }

    fn occurs_in(&self, text: &[u8]) -> bool {
        match self {
            Self::Literals(literals) => {
                let rest = literals.iter().try_fold(text, |text, literal| {
                    Some(&text[memmem::find(text, literal)? + literal.len()..])
                });
                rest.is_some()
            }
            Self::Automaton(automaton) => automaton.accepts(text),
        }
    }

    /// The most steps of [`Middle::occurs_in`].
    fn steps(&self, text_bytes: usize) -> usize {
        match self {
            Self::Literals(literals) if literals.is_empty() => 0,
            Self::Literals(literals) => literals.len() * OVERHEAD_STEPS + text_bytes,
            Self::Automaton(automaton) => (automaton.sticky.len() + 1) * text_bytes,
        }
    }
}

impl Automaton {
    /// Needs at least one token.
    fn new(segments: &[&[&[u8]]], steps: &mut Steps) -> Self {
        let count: usize = segments.iter().map(|segment| segment.len()).sum();
        let lanes = count.div_ceil(LANE_BITS);
        let mut table = vec![0; 256 * lanes];
        let mut sticky = vec![0; lanes];

        let mut number = 0;
        for segment in segments {
            for (at, token) in segment.iter().enumerate() {
                let lane = number / LANE_BITS;
                let bit = 1 << (number % LANE_BITS);
                let bytes = literal(token).map_or(0..=u8::MAX, |byte| byte..=byte);
                steps.add(bytes.len() * token.len());
                for byte in bytes.filter(|byte| match_byte(token, *byte).0) {
                    table[usize::from(byte) * lanes + lane] |= bit;
                }

                if at + 1 == segment.len() {
                    sticky[lane] |= bit;
                }
                number += 1;
            }
        }
        Self { table, sticky, last: count - 1 }
    }

    fn accepts(&self, text: &[u8]) -> bool {
        let lanes = self.sticky.len();
        let mut state = [0_u64; PATTERN_BYTES_MAX / LANE_BITS];
        text.iter().any(|byte| {
            let row = &self.table[usize::from(*byte) * lanes..][..lanes];
            // A match may begin at any byte.
            let mut carry = 1;
            for ((bits, matching), sticky) in state.iter_mut().zip(row).zip(&self.sticky) {
                let advanced = *bits << 1 | carry;
                carry = *bits >> (LANE_BITS - 1);
                *bits = advanced & matching | *bits & sticky;
            }
            state[lanes - 1] >> (self.last % LANE_BITS) == 1
        })
    }
}

/// Fails if a pattern is too long.
pub fn check(pattern: &[u8]) -> Result<(), CommandError> {
    if pattern.len() <= PATTERN_BYTES_MAX {
        return Ok(());
    }
    Err(CommandError::error(format!("a pattern can have at most {PATTERN_BYTES_MAX} bytes")))
}

/// The bytes with which every match begins.
pub fn literal_prefix(pattern: &[u8]) -> Vec<u8> {
    tokens(pattern).map_while(literal).collect()
}

/// Splits a pattern into `*` and the parts that match one byte.
fn tokens(mut pattern: &[u8]) -> impl Iterator<Item = &[u8]> {
    from_fn(move || {
        let (_, rest) = match_byte(pattern, 0);
        pattern.split_off(..pattern.len() - rest.len()).filter(|token| !token.is_empty())
    })
}

/// The byte that a token stands for, unless it is a wildcard.
fn literal(token: &[u8]) -> Option<u8> {
    match token {
        [b'*' | b'?' | b'[', ..] => None,
        token => token.last().copied(),
    }
}

/// Matches a byte with the first part of a pattern, and returns the rest of the pattern.
fn match_byte(pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    match pattern {
        [] => (false, pattern),
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', rest @ ..] => {
            let (matches, rest) = match_set(rest, byte);
            (!matches, rest)
        }
        [b'[', rest @ ..] => match_set(rest, byte),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte, rest),
    }
}

/// Whether a set has a byte, and the pattern after its `]`. As in Redis, a set may lack its end.
fn match_set(mut set: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut matches = false;
    loop {
        let (from, to, rest) = match set {
            [] => return (matches, set),
            [b']', rest @ ..] => return (matches, rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [from, b'-', to, rest @ ..] => (from, to, rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        matches |= (from.min(to)..=from.max(to)).contains(&&byte);
        set = rest;
    }
}

#[cfg(test)]
mod tests;
