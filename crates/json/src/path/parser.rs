//! A recursive-descent parser for paths. Spaces may precede any token.
//!
//! ```text
//! path       "$" segment*
//! segment    ("." | "..") (name | "*")  |  ["." | ".."] "[" selector "]"
//! selector   "*" | string,… | integer,… | [integer] ":" [integer] [":" [integer]] | "?" or
//! or         and ("||" and)*
//! and        test ("&&" test)*
//! test       "(" or ")" | operand [operator operand]
//! operand    ("@" | "$") segment* | string | number | "true" | "false" | "null"
//! ```

use std::cmp::Ordering::{Equal, Greater, Less};

use keyspace::redis::error::{CommandError, Result};

use super::{Comparison, Filter, Literal, Operand, Segment, Selector};
use crate::node::{Scalar, is_long_integer, quote};

/// The deepest nesting of filters and parentheses.
const NESTING_MAX: usize = 32;
/// The ASCII characters that a name without quotes may have, besides letters and digits.
const NAME_PUNCTUATION: &str = "#$%+-/:^_`~";
/// Each operator precedes those that are a prefix of it.
const OPERATORS: [(&str, Comparison); 6] = [
    ("==", |order| order == Some(Equal)),
    ("!=", |order| order != Some(Equal)),
    ("<=", |order| matches!(order, Some(Less | Equal))),
    (">=", |order| matches!(order, Some(Greater | Equal))),
    ("<", |order| order == Some(Less)),
    (">", |order| order == Some(Greater)),
];

pub(super) fn parse(path: &str) -> Result<Vec<Segment>> {
    let mut parser = Parser { path, rest: path, nesting: 0 };
    parser.expect("$")?;
    let segments = parser.segments()?;
    if !parser.rest.is_empty() {
        return Err(parser.error("expected '.' or '['"));
    }
    Ok(segments)
}

struct Parser<'a> {
    path: &'a str,
    rest: &'a str,
    nesting: usize,
}

impl<'a> Parser<'a> {
    fn segments(&mut self) -> Result<Vec<Segment>> {
        let mut segments = Vec::new();
        loop {
            let is_recursive = self.accept("..");
            let has_dot = is_recursive || self.accept(".");

            let selector = if self.accept("[") {
                let selector = self.selector()?;
                self.expect("]")?;
                selector
            } else if !has_dot {
                return Ok(segments);
            } else if self.accept("*") {
                Selector::Wildcard
            } else {
                Selector::Names(vec![quote(self.name()?)])
            };
            segments.push(Segment { is_recursive, selector });
        }
    }

    fn selector(&mut self) -> Result<Selector> {
        if self.accept("*") {
            return Ok(Selector::Wildcard);
        }
        if self.accept("?") {
            return Ok(Selector::Filter(Box::new(self.or()?)));
        }

        if let Some(first) = self.string()? {
            let mut names = vec![quote(&first)];
            while self.accept(",") {
                names.push(quote(&self.string()?.ok_or_else(|| self.error("expected a string"))?));
            }
            return Ok(Selector::Names(names));
        }

        let first = self.integer()?;
        if self.accept(":") {
            return self.slice(first.unwrap_or(0));
        }

        let mut indexes = vec![first.ok_or_else(|| self.error("expected a selector"))?];
        while self.accept(",") {
            indexes.push(self.integer()?.ok_or_else(|| self.error("expected an index"))?);
        }
        Ok(Selector::Indexes(indexes))
    }

    /// Parses a slice after its first colon.
    fn slice(&mut self, start: i64) -> Result<Selector> {
        let end = self.integer()?.unwrap_or(i64::MAX);
        let step = if self.accept(":") { self.integer()? } else { None };
        match usize::try_from(step.unwrap_or(1)) {
            Ok(step @ 1..) => Ok(Selector::Slice { start, end, step }),
            _ => Err(self.error("expected a positive step")),
        }
    }

    fn or(&mut self) -> Result<Filter> {
        if self.nesting == NESTING_MAX {
            return Err(self.error("the filter is nested too deeply"));
        }

        self.nesting += 1;
        let mut filters = vec![self.and()?];
        while self.accept("||") {
            filters.push(self.and()?);
        }
        self.nesting -= 1;
        Ok(Filter::Or(filters))
    }

    fn and(&mut self) -> Result<Filter> {
        let mut filters = vec![self.test()?];
        while self.accept("&&") {
            filters.push(self.test()?);
        }
        Ok(Filter::And(filters))
    }

    fn test(&mut self) -> Result<Filter> {
        if self.accept("(") {
            let filter = self.or()?;
            self.expect(")")?;
            return Ok(filter);
        }

        let left = self.operand()?;
        if self.accept("=~") {
            return Ok(Filter::Matches { text: left, pattern: self.operand()? });
        }
        match OPERATORS.into_iter().find(|(operator, _)| self.accept(operator)) {
            Some((_, comparison)) => Ok(Filter::Compare(left, comparison, self.operand()?)),
            None => Ok(Filter::Exists(left)),
        }
    }

    fn operand(&mut self) -> Result<Operand> {
        if self.accept("@") {
            return self.segments().map(Operand::Relative);
        }
        if self.accept("$") {
            return Ok(Operand::Absolute { id: self.rest.len(), segments: self.segments()? });
        }
        if let Some(string) = self.string()? {
            return Ok(Operand::Literal(Literal { value: Scalar::String(string), digits: None }));
        }

        let token = self.take_while(|next| next.is_ascii_alphanumeric() || "+-.".contains(next));
        let value = match token {
            "null" => Scalar::Null,
            "true" => Scalar::Boolean(true),
            "false" => Scalar::Boolean(false),
            _ => Scalar::Number(token.parse().map_err(|_| self.error("expected an operand"))?),
        };
        let digits = is_long_integer(token.as_bytes()).then(|| token.to_owned());
        Ok(Operand::Literal(Literal { value, digits }))
    }

    fn name(&mut self) -> Result<&'a str> {
        let name = self.take_while(|next| {
            next.is_ascii_alphanumeric() || !next.is_ascii() || NAME_PUNCTUATION.contains(next)
        });
        if name.is_empty() { Err(self.error("expected a name")) } else { Ok(name) }
    }

    /// Parses an integer, if one is next.
    fn integer(&mut self) -> Result<Option<i64>> {
        match self.take_while(|next| next.is_ascii_digit() || next == '-') {
            "" => Ok(None),
            digits => digits.parse().map(Some).map_err(|_| self.error("expected a 64-bit integer")),
        }
    }

    /// Parses a string in single or double quotes, if one is next.
    fn string(&mut self) -> Result<Option<String>> {
        self.skip_spaces();
        let mut characters = self.rest.chars();
        let Some(quote @ ('"' | '\'')) = characters.next() else { return Ok(None) };

        let mut string = String::new();
        loop {
            match characters.next() {
                Some(next) if next == quote => break,
                Some('\\') => match characters.next() {
                    Some(escaped @ ('\\' | '"' | '\'')) => string.push(escaped),
                    _ => return Err(self.error("only quotes and backslashes can be escaped")),
                },
                Some(next) => string.push(next),
                None => return Err(self.error("the string has no end")),
            }
        }
        self.rest = characters.as_str();
        Ok(Some(string))
    }

    /// Consumes a token, if it is next.
    fn accept(&mut self, token: &str) -> bool {
        self.skip_spaces();
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn expect(&mut self, token: &str) -> Result<()> {
        if self.accept(token) { Ok(()) } else { Err(self.error(&format!("expected '{token}'"))) }
    }

    fn take_while(&mut self, belongs: fn(char) -> bool) -> &'a str {
        self.skip_spaces();
        let end = self.rest.find(|next| !belongs(next)).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(end);
        self.rest = rest;
        taken
    }

    fn skip_spaces(&mut self) {
        self.rest = self.rest.trim_start_matches(' ');
    }

    fn error(&self, reason: &str) -> CommandError {
        let position = self.path.len() - self.rest.len();
        let (before, after) = self.path.split_at(position);
        CommandError::error(format!(
            "Error occurred on position {position}, \"{before} ---->>>> {after}\", {reason}."
        ))
    }
}
