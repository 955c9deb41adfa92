//! A cursor over the text of a query. What a character means depends on the clause around it, so
//! the parser asks for the token that it expects.

use keyspace::redis::error::{CommandError, Result};

use super::Dialect;
use crate::arguments::plain;
use crate::text::{is_separator, take_until, unescape};

/// Outside of brackets, all other punctuation is white space, as in Redis.
const OPERATORS: &str = "\"|(){}[]:;-~*%";

#[derive(Clone, Copy)]
pub(super) struct Scanner<'a> {
    pub rest: &'a str,
    total_bytes: usize,
    /// The offset of the last `'` without an escape, or 0. Each earlier one begins a string, so
    /// peeking need not look for its end at every level of nesting.
    last_quote: usize,
    dialect: Dialect,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(text: &'a str, dialect: Dialect) -> Self {
        let mut quotes = text.rmatch_indices('\'').map(|(offset, _)| offset);
        let last_quote = quotes.find(|&offset| {
            let backslashes = offset - text[..offset].trim_end_matches('\\').len();
            backslashes.is_multiple_of(2)
        });
        Self { rest: text, total_bytes: text.len(), last_quote: last_quote.unwrap_or(0), dialect }
    }

    pub(super) fn error(&self) -> CommandError {
        let offset = self.total_bytes - self.rest.len();
        plain(format!("Syntax error at offset {offset} near `{:.32}`", self.rest))
    }

    pub(super) fn skip_space(&mut self) {
        #[cfg(test)]
        crate::tests::count_scanned(self.rest.len() - self.rest.trim_ascii_start().len());
        self.rest = self.rest.trim_ascii_start();
    }

    /// Skips white space and punctuation without a meaning, and returns the next character.
    pub(super) fn peek(&mut self) -> Option<char> {
        loop {
            let mut after = self.rest.chars();
            let next = after.next()?;
            let has_meaning = match next {
                '=' => after.as_str().starts_with('>'),
                '@' => after.as_str().starts_with(|first| !is_separator(first) || first == '$'),
                '$' => after.as_str().starts_with(|first| !is_separator(first)),
                '\'' => self.is_at_single_quoted_phrase(),
                _ => !is_separator(next) || OPERATORS.contains(next),
            };
            if has_meaning {
                return Some(next);
            }
            self.rest = after.as_str();
        }
    }

    /// Whether a phrase in single quotes is next. In dialect 1, they only separate words.
    pub(super) fn is_at_single_quoted_phrase(&self) -> bool {
        let is_closed = self.total_bytes - self.rest.len() < self.last_quote;
        self.dialect == Dialect::Two && self.rest.starts_with('\'') && is_closed
    }

    /// Consumes a token, in any case, if it follows without white space.
    pub(super) fn adjacent(&mut self, token: &str) -> bool {
        match self.rest.split_at_checked(token.len()) {
            Some((next, rest)) if next.eq_ignore_ascii_case(token) => self.rest = rest,
            _ => return false,
        }
        true
    }

    /// Consumes a token if it is next.
    pub(super) fn accept(&mut self, token: &str) -> bool {
        self.accept_all(&[token])
    }

    /// Consumes several tokens, or nothing.
    pub(super) fn accept_all(&mut self, tokens: &[&str]) -> bool {
        self.skip_space();
        let mut ahead = *self;
        for token in tokens {
            ahead.skip_space();
            if !ahead.adjacent(token) {
                return false;
            }
        }
        *self = ahead;
        true
    }

    pub(super) fn expect(&mut self, token: &str) -> Result<()> {
        if self.accept(token) { Ok(()) } else { Err(self.error()) }
    }

    /// Whether a word without an operator is next.
    pub(super) fn is_at_plain_word(mut self) -> bool {
        self.peek();
        self.word().is_ok() && !self.rest.starts_with(['*', '('])
    }

    /// A word or a name, without its escapes.
    pub(super) fn word(&mut self) -> Result<String> {
        self.until(is_separator).map(unescape)
    }

    /// A number, a name or a parameter inside of brackets, with its escapes.
    pub(super) fn operand(&mut self) -> Result<&'a str> {
        self.skip_space();
        self.until(|next| next.is_ascii_whitespace() || ",;|)]}=".contains(next))
    }

    /// The text before an end, with its escapes. It must not be empty.
    pub(super) fn until(&mut self, is_end: fn(char) -> bool) -> Result<&'a str> {
        let text = take_until(&mut self.rest, is_end);
        if text.is_empty() { Err(self.error()) } else { Ok(text) }
    }

    /// The text in single or double quotes, with its escapes, if one is next.
    pub(super) fn quoted(&mut self) -> Option<&'a str> {
        let quote = self.rest.chars().next().filter(|first| matches!(first, '"' | '\''))?;
        let mut rest = &self.rest[1..];
        let text = take_until(&mut rest, |next| next == quote);
        self.rest = rest.strip_prefix(quote)?;
        Some(text)
    }

    /// Whether the word `w` is next, and only looks like a pattern: `@a:'plan w' @b:'x'`.
    pub(super) fn is_at_word_w(mut self) -> bool {
        self.dialect == Dialect::One && self.wildcard().is_some_and(|text| text.contains(' '))
    }

    /// The pattern in `w'…'`, if that is next.
    pub(super) fn wildcard(&mut self) -> Option<&'a str> {
        let mut ahead = Self { rest: self.rest.strip_prefix('w')?, ..*self };
        let pattern = ahead.quoted()?;
        *self = ahead;
        Some(pattern)
    }
}
