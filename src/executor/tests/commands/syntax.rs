//! The syntax of every command, from `COMMAND DOCS`. The black-box tests use this file too.

use std::iter::Peekable;
use std::str::SplitWhitespace;

use keyspace::command::{Command, Run};
use keyspace::commands;

/// The syntax of a command or subcommand.
pub(super) struct Syntax {
    pub(super) name: &'static str,
    /// Its group in `COMMAND DOCS`, such as `hash`.
    pub(super) group: &'static str,
    pub(super) command: &'static Command,
    pub(super) arguments: Term,
}

pub(super) enum Term {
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
        // The session executes these, although `MEMORY USAGE` is a function.
        for name in names.split(',').filter(|name| !["memory|purge", "memory|stats"].contains(name))
        {
            let parent = name.split_once('|').map_or(name, |(parent, _)| parent);
            all.retain(|container: &Syntax| container.name != parent);
            if let Some(command) = commands::find(parent.as_bytes()).filter(is_function) {
                let arguments = Term::Choice(parse(&mut arguments.split_whitespace().peekable()));
                all.push(Syntax { name, group, command, arguments });
            }
        }
    }
    for Command { name, .. } in commands::all().filter(is_function) {
        assert!(all.iter().any(|syntax| syntax.command.name == *name), "{name} has no syntax");
    }

    // These need an index, and a query that fits it.
    all.retain(|syntax| syntax.group != "search");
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
        alternatives.last_mut().expect("there is a first one").push(term);
    }
    alternatives
}
