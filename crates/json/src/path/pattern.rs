//! The regular expressions of `=~`.
//!
//! `regex-lite` simulates an NFA (Thompson, 1968), so a match visits each state at most once for
//! each byte of the text. It can't be interrupted, so the budget pays for that worst case first.
//!
//! A pattern is compiled during the evaluation of its path: it may come from the document, and
//! parsing a path has no budget.

use std::collections::BTreeMap;

use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use regex_lite::{Regex, RegexBuilder};

/// The longest pattern, in bytes.
const PATTERN_BYTES_MAX: usize = 4096;
/// The most capturing groups of a pattern.
const GROUPS_MAX: usize = 64;
/// The first and the last limit on the states of an NFA.
const STATES_MIN: usize = 16;
const STATES_MAX: usize = 4096;
/// The memory of a state, in bytes. A match needs as much again for each group.
const STATE_BYTES: usize = 32;
/// The memory of the patterns that one evaluation keeps, apart from the latest, in bytes.
const CACHE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Parsing one byte, or compiling one state, is charged like copying this many bytes.
const COMPILATION_BYTES: usize = 256;
/// About this many states can be visited in a microsecond.
const VISITS_PER_MICROSECOND: usize = 64;

/// The patterns that one evaluation of a path has compiled.
#[derive(Default)]
pub(super) struct Patterns {
    compiled: BTreeMap<String, Pattern>,
    held_bytes: usize,
}

struct Pattern {
    regex: Regex,
    /// An upper bound for the states of the NFA.
    states: usize,
}

impl Patterns {
    /// Whether a pattern matches anywhere in a text.
    ///
    /// # Errors
    /// [`CommandError::Refused`] if the pattern is invalid or too large, or else the budget's.
    pub(super) fn is_match(&mut self, pattern: &str, text: &str, budget: &Budget) -> Result<bool> {
        if !self.compiled.contains_key(pattern) {
            self.add(pattern, budget)?;
        }
        let Pattern { regex, states } = &self.compiled[pattern];

        let visits = states.saturating_mul(text.len() + 1);
        budget.step(visits.saturating_mul(STATE_BYTES))?;
        budget.afford(visits / VISITS_PER_MICROSECOND)?;
        Ok(regex.is_match(text))
    }

    fn add(&mut self, pattern: &str, budget: &Budget) -> Result<()> {
        if self.held_bytes > CACHE_BYTES_MAX {
            *self = Self::default();
        }

        // The library counts the whole match as a group, too.
        let compiled = Pattern::compile(pattern, budget)?;
        let groups = compiled.regex.captures_len();
        if groups > GROUPS_MAX + 1 {
            return Err(invalid(&format!("it has more than {GROUPS_MAX} capturing groups")));
        }

        let bytes = pattern.len() + compiled.states * STATE_BYTES * (1 + groups);
        budget.step(bytes)?;
        self.held_bytes += bytes;
        self.compiled.insert(pattern.into(), compiled);
        Ok(())
    }
}

impl Pattern {
    fn compile(pattern: &str, budget: &Budget) -> Result<Self> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(invalid(&format!("it has more than {PATTERN_BYTES_MAX} bytes")));
        }

        // The library doesn't report the size of an NFA, so double the limit until the NFA fits.
        let mut states = STATES_MIN;
        loop {
            budget.step((pattern.len() + states) * COMPILATION_BYTES)?;
            match RegexBuilder::new(pattern).size_limit(states * STATE_BYTES).build() {
                Ok(regex) => return Ok(Self { regex, states }),
                Err(_) if states < STATES_MAX => states *= 2,
                Err(why) => return Err(invalid(&why.to_string())),
            }
        }
    }
}

fn invalid(reason: &str) -> CommandError {
    CommandError::error(format!("invalid regular expression: {reason}"))
}
