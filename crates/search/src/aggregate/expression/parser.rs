//! Parses expressions by precedence climbing.
//!
//! ```text
//! expression = operand { operator operand }
//! operand    = number | string | "NULL" | "@" name | "!" expression | "(" expression ")"
//!            | function "(" [ expression { "," expression } ] ")"
//! ```
//!
//! Consecutive operators become one flat [`Node::Chain`]. So a thousand alternatives, as a semantic
//! router generates them, are no deeper than two.

use std::collections::BTreeMap;

use bytes::Bytes;
use keyspace::redis::error::{CommandError, Result};

use super::Expression;
use super::functions::{self, Function};
use super::operators::{OPERATORS, Operator, Precedence};
use crate::aggregate::value::Value;
use crate::arguments::shown;

/// The longest expression, in bytes.
const EXPRESSION_BYTES_MAX: usize = 128 * 1024;
/// The deepest nesting of parentheses, calls and right operands.
const DEPTH_MAX: usize = 64;

#[derive(Clone, Debug)]
pub(super) enum Node {
    Literal(Value),
    /// An index in [`Expression::properties`].
    Property(usize),
    Not(Box<Node>),
    /// A first operand, and operations on it that are evaluated from left to right.
    Chain(Box<Node>, Vec<(Operator, Node)>),
    /// The number of arguments is valid for the function.
    Call(Function, Vec<Node>),
}

pub(super) fn parse(text: &[u8]) -> Result<Expression> {
    if text.len() > EXPRESSION_BYTES_MAX {
        let text = format!("an expression can have at most {} KiB", EXPRESSION_BYTES_MAX >> 10);
        return Err(CommandError::error(text));
    }

    let mut parser = Parser { length: text.len(), rest: text, ..Parser::default() };
    let root = parser.expression(Precedence::Lowest)?;
    if !parser.rest.is_empty() {
        return Err(parser.syntax_error());
    }
    Ok(Expression { root, properties: parser.properties })
}

#[derive(Default)]
struct Parser<'a> {
    /// The length of the whole text.
    length: usize,
    rest: &'a [u8],
    depth: usize,
    properties: Vec<Bytes>,
    /// The index of each name in `properties`.
    indexes: BTreeMap<Bytes, usize>,
}

impl<'a> Parser<'a> {
    /// An expression whose operators bind more tightly than `outer`.
    fn expression(&mut self, outer: Precedence) -> Result<Node> {
        if self.depth == DEPTH_MAX {
            let text = format!("an expression can be nested at most {DEPTH_MAX} levels deep");
            return Err(CommandError::error(text));
        }
        self.depth += 1;

        let first = self.operand()?;
        let mut rest = Vec::new();
        while let Some((_, precedence, operator)) =
            OPERATORS.iter().find(|(symbol, precedence, _)| *precedence > outer && self.eat(symbol))
        {
            // Only `^` is right-associative: its right operand may contain another `^`.
            let right = self.expression(Precedence::Product.min(*precedence))?;
            rest.push((*operator, right));
        }

        self.depth -= 1;
        Ok(if rest.is_empty() { first } else { Node::Chain(Box::new(first), rest) })
    }

    fn operand(&mut self) -> Result<Node> {
        if self.eat("(") {
            let inner = self.expression(Precedence::Lowest)?;
            self.expect(")")?;
            return Ok(inner);
        }
        if self.eat("!") {
            // As in Redis, `!@a == 1` negates the comparison.
            return Ok(Node::Not(Box::new(self.expression(Precedence::And)?)));
        }
        if self.eat("@") {
            return self.property();
        }
        for quote in ["\"", "'"] {
            if self.eat(quote) {
                let text = self.unescape_while(|byte| [byte] != quote.as_bytes());
                self.expect(quote)?;
                return Ok(Node::Literal(Value::Text(text)));
            }
        }

        if self.rest.first().is_some_and(u8::is_ascii_alphabetic) {
            self.symbol()
        } else {
            self.number()
        }
    }

    fn property(&mut self) -> Result<Node> {
        let name = self.unescape_while(is_in_name);
        if name.is_empty() {
            return Err(self.syntax_error());
        }

        let index = *self.indexes.entry(name.clone()).or_insert(self.properties.len());
        if index == self.properties.len() {
            self.properties.push(name);
        }
        Ok(Node::Property(index))
    }

    /// A constant or a call.
    fn symbol(&mut self) -> Result<Node> {
        let name = shown(self.take(self.rest.iter().take_while(|byte| is_in_name(**byte)).count()));
        if !self.eat("(") {
            return match &*name {
                "NULL" => Ok(Node::Literal(Value::Null)),
                "inf" => Ok(Node::Literal(Value::Number(f64::INFINITY))),
                _ => Err(CommandError::error(format!("Unknown symbol '{name}'"))),
            };
        }

        let mut arguments = Vec::new();
        while !self.eat(")") {
            if !arguments.is_empty() {
                self.expect(",")?;
            }
            arguments.push(self.expression(Precedence::Lowest)?);
        }

        let function = functions::find(&name, arguments.len())?;
        if matches!(function, Function::Exists) && !matches!(arguments[0], Node::Property(_)) {
            return Err(CommandError::error("Function 'exists' expects a property"));
        }
        Ok(Node::Call(function, arguments))
    }

    fn number(&mut self) -> Result<Node> {
        let is_in_number = |at: &usize| match self.rest[*at] {
            b'+' | b'-' => *at == 0 || self.rest[at - 1].eq_ignore_ascii_case(&b'e'),
            byte => byte == b'.' || byte.is_ascii_alphanumeric(),
        };
        let length = (0..self.rest.len()).take_while(is_in_number).count();

        let number = String::from_utf8_lossy(&self.rest[..length]).parse();
        let number = number.map_err(|_| self.syntax_error())?;
        self.take(length);
        Ok(Node::Literal(Value::Number(number)))
    }

    /// Consumes the bytes that are accepted, and punctuation or white space after a backslash.
    fn unescape_while(&mut self, accepts: impl Fn(u8) -> bool) -> Bytes {
        let can_be_escaped = |byte: u8| byte.is_ascii_punctuation() || byte.is_ascii_whitespace();
        let mut text = Vec::new();
        loop {
            let (byte, length) = match *self.rest {
                [b'\\', byte, ..] if can_be_escaped(byte) => (byte, 2),
                [byte, ..] if accepts(byte) => (byte, 1),
                _ => return text.into(),
            };
            text.push(byte);
            self.take(length);
        }
    }

    /// Skips white space, and consumes `token` if it is next.
    fn eat(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        let Some(rest) = self.rest.strip_prefix(token.as_bytes()) else { return false };
        self.rest = rest;
        true
    }

    fn expect(&mut self, token: &str) -> Result<()> {
        if self.eat(token) { Ok(()) } else { Err(self.syntax_error()) }
    }

    fn take(&mut self, length: usize) -> &'a [u8] {
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        taken
    }

    fn syntax_error(&self) -> CommandError {
        let offset = self.length - self.rest.len();
        CommandError::error(format!("Syntax error at offset {offset} near '{}'", shown(self.rest)))
    }
}

fn is_in_name(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}
