//! Generates calls of every command from its syntax in `COMMAND DOCS`.

use std::iter::Peekable;
use std::str::SplitWhitespace;

use bytes::Bytes;
use keyspace::command::{Command, Run};
use keyspace::{commands, rdb};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::protocol::redis::Invocation;
use crate::types::value::Value;

/// The syntax of a command or subcommand.
pub(super) struct Syntax {
    pub(super) name: &'static str,
    /// Its group in `COMMAND DOCS`, such as `hash`.
    pub(super) group: &'static str,
    pub(super) command: &'static Command,
    arguments: Term,
}

enum Term {
    /// A keyword, or the name of an argument.
    Token(String),
    /// One of several sequences.
    Choice(Vec<Vec<Term>>),
    Repeated(Box<Term>),
}

/// The syntax of all commands that are functions on the key space.
pub(super) fn all() -> Vec<Syntax> {
    let is_function = |command: &&Command| matches!(command.run, Run::Function(_));
    let lines = include_str!("../../../resp/reference.txt").lines();
    let mut all = Vec::new();
    let mut group = "";
    for line in lines.filter(|line| !line.starts_with('#')) {
        let Some((line, _summary)) = line.split_once(" -- ") else {
            group = line.trim_matches(['[', ']']);
            continue;
        };
        let (names, arguments) = line.split_once(' ').unwrap_or((line, ""));
        let separate = |text: String, sign: &&str| text.replace(sign, &format!(" {sign} "));
        let arguments = ["[", "]", "<", ">", "..."].iter().fold(arguments.to_owned(), separate);
        for name in names.split(',') {
            let parent = name.split('|').next().unwrap();
            all.retain(|container: &Syntax| container.name != parent);
            if let Some(command) = commands::find(parent.as_bytes()).filter(is_function) {
                let arguments = Term::Choice(parse(&mut arguments.split_whitespace().peekable()));
                all.push(Syntax { name, group, command, arguments });
            }
        }
    }
    for Command { name, .. } in commands::all().filter(is_function) {
        assert!(all.iter().any(|it| it.command.name == *name), "{name} has no syntax");
    }
    all
}

/// Parses alternatives, up to a closing bracket.
fn parse(tokens: &mut Peekable<SplitWhitespace<'_>>) -> Vec<Vec<Term>> {
    let mut alternatives = vec![Vec::new()];
    while let Some(token) = tokens.next() {
        let mut term = match token {
            "]" | ">" => break,
            "|" => {
                alternatives.push(Vec::new());
                continue;
            }
            "<" => Term::Choice(parse(tokens)),
            "[" => Term::Choice(vec![vec![], vec![Term::Choice(parse(tokens))]]),
            token => Term::Token(token.into()),
        };
        if tokens.next_if_eq(&"...").is_some() {
            term = Term::Repeated(Box::new(term));
        }
        alternatives.last_mut().unwrap().push(term);
    }
    alternatives
}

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
