//! Generates calls of every command from its syntax.

use bytes::Bytes;
use keyspace::rdb;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use sagedb_protocol::redis::Invocation;
use sagedb_types::value::Value;

use super::syntax::{Syntax, Term};

/// The element with this number, padded to `width` bytes.
pub(super) fn element(number: usize, width: usize) -> String {
    let digits = number.to_string();
    "0".repeat(width.saturating_sub(digits.len())) + &digits
}

/// Draws arguments for the keys `a` and `b`, which exist, and `new`.
pub(super) struct Generator {
    pub(super) random: SmallRng,
    /// The length of an element, in bytes.
    pub(super) width: usize,
    /// How often an argument may be repeated.
    pub(super) repetitions: Vec<usize>,
}

/// A call that is being generated.
struct PartialCall {
    args: Vec<Bytes>,
    repetitions: usize,
    next_element: usize,
}

impl Generator {
    pub(super) fn call(&mut self, syntax: &Syntax) -> Invocation {
        let mut call = PartialCall {
            args: syntax.name.split('|').map(Bytes::from).collect(),
            repetitions: *self.repetitions.choose(&mut self.random).unwrap(),
            next_element: self.pick(&[0, 0, 0, 1, 100, 1_000_000]),
        };
        if syntax.command.keys != keyspace::command::Keys::FIRST {
            call.repetitions = call.repetitions.min(2);
        }
        self.expand(&syntax.arguments, &mut call);
        Invocation::new(0, call.args.into())
    }

    fn expand(&mut self, term: &Term, call: &mut PartialCall) {
        match term {
            Term::Token(token) => {
                let argument = self.argument(token, call);
                call.args.push(argument);
            }
            Term::Choice(alternatives) => {
                for term in alternatives.choose(&mut self.random).unwrap() {
                    self.expand(term, call);
                }
            }
            Term::Repeated(term) => (0..call.repetitions).for_each(|_| self.expand(term, call)),
        }
    }

    fn argument(&mut self, token: &str, call: &mut PartialCall) -> Bytes {
        let counts_fields = call.args.last().is_some_and(|last| last == "FIELDS");
        let choices: &[&'static str] = match token {
            _ if counts_fields || token == "numkeys" => return call.repetitions.to_string().into(),
            _ if !token.starts_with(char::is_lowercase) => return token.to_owned().into(),
            "field" | "member" | "element" | "pivot" => {
                call.next_element += 1;
                return element(call.next_element - 1, self.width).into();
            }
            "payload" => return rdb::dump(&Value::text("dumped")).into(),
            "key" | "source" => &["a", "a", "a", "a", "b", "new"],
            "target" => &["a", "b", "new", "new"],
            "value" => &["0", "1", "1", "é"],
            "group" | "consumer" => &["first", "first", "second"],
            "id" | "last-id" => &["1", "2", ">", "2000000"],
            "min" => &["0", "1", "-"],
            "max" => &["1", "50", "[1"],
            "offset" => &["0", "1", "9", "5000", "2000000"],
            "encoding" => &["u8", "i64"],
            "pattern" => &["*", "#"],
            "path" => &["$", "$.*", "$.*", ".a", "$.a[0]", "$.new"],
            "json" => &["1", "[]", r#"{"n":null,"o":{}}"#],
            "json-string" => &["\"é\""],
            "expected" => &[""],
            "time" | "ttl" | "seconds" | "milliseconds" => &["1", "9000", "9000", "9000"],
            _ => &["0", "1", "1", "2", "50", "-1"],
        };
        self.pick(choices).into()
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())]
    }
}
