//! `replies.txt` has commands, and Redis's replies as `redis-cli` shows them. For options that
//! only Valkey has, they are Valkey's.

use std::fmt::Write;

use bytes::Bytes;

use crate::redis::reply::Reply;
use crate::testing::TestDb;

#[test]
fn replies_are_those_of_redis() {
    let mut db = TestDb::new();
    let mut seen = 0;
    let mut wrong = Vec::new();
    for part in include_str!("replies.txt").split("\n> ").skip(1) {
        let (command, expected) = part.split_once('\n').expect("a reply");
        let expected = expected.split("\n\n#").next().expect("text").trim_end_matches('\n');
        let shown = show(&db.call(&split(command)), 0);
        if shown != expected {
            wrong.push(format!("> {command}\n{shown}\nbut Redis replies\n{expected}"));
        }
        seen += 1;
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(seen > 150, "{seen} commands");
}

/// The arguments of a command. Those in quotes may have spaces and escapes such as `\xff`.
fn split(command: &str) -> Vec<Bytes> {
    let mut args = Vec::new();
    for (number, part) in command.split('"').enumerate() {
        if number % 2 == 0 {
            args.extend(part.split_whitespace().map(|arg| Bytes::from(arg.to_owned())));
            continue;
        }
        let mut pieces = part.split("\\x");
        let mut arg = pieces.next().unwrap_or_default().as_bytes().to_vec();
        for (digits, rest) in pieces.map(|piece| piece.split_at(2)) {
            arg.push(u8::from_str_radix(digits, 16).expect("a byte"));
            arg.extend(rest.bytes());
        }
        args.push(arg.into());
    }
    args
}

/// A reply as `redis-cli` shows it.
fn show(reply: &Reply, indent: usize) -> String {
    match reply {
        Reply::Status(text) => text.to_string(),
        Reply::Error(text) => format!("(error) {text}"),
        Reply::Integer(number) => format!("(integer) {number}"),
        Reply::Double(number) => format!("\"{number}\""),
        Reply::Nil | Reply::NilArray => "(nil)".into(),
        Reply::Bulk(data) => {
            let mut text = String::from('"');
            for byte in data {
                match byte {
                    b'"' | b'\\' => write!(text, "\\{}", char::from(*byte)),
                    8 => write!(text, "\\b"),
                    b' '..=b'~' => write!(text, "{}", char::from(*byte)),
                    _ => write!(text, "\\x{byte:02x}"),
                }
                .expect("text");
            }
            text + "\""
        }
        Reply::Named(pairs) => {
            let pair = |(name, value): &(Reply, Reply)| vec![name.clone(), value.clone()];
            show(&Reply::Array(pairs.iter().map(pair).map(Reply::Array).collect()), indent)
        }
        Reply::Map(pairs) => {
            let parts = pairs.iter().flat_map(|(name, value)| [name.clone(), value.clone()]);
            show(&Reply::Array(parts.collect()), indent)
        }
        Reply::Array(items) if items.is_empty() => "(empty array)".into(),
        Reply::Array(items) => {
            let lines = items
                .iter()
                .zip(1..)
                .map(|(item, number)| format!("{number}) {}", show(item, indent + 3)));
            lines.collect::<Vec<_>>().join(&format!("\n{}", " ".repeat(indent)))
        }
        other => panic!("unexpected {other:?}"),
    }
}
