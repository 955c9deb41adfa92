//! Commands on drafts. `replies.txt` has commands, and what `redis-cli` showed with Redis 7.0.

use std::fmt::Write;
use std::sync::Arc;

use bytes::Bytes;

use crate::resp::command::{Call, Run};
use crate::resp::commands::find;
use crate::resp::draft::{Caller, Draft};
use crate::resp::fault::{Fault, Missing};
use crate::resp::parser::split;
use crate::resp::reply::Reply;
use crate::types::elements::{Edit, Elements, EntryId, Kind, Short, Step, pack};
use crate::types::item::{Expiry, Item};
use crate::types::key::Key;
use crate::types::txn::{OpError, OpResult};
use crate::types::value::Value;

#[test]
fn replies_are_those_of_redis() {
    let text = include_str!("replies.txt");
    let caller = Caller { user: None, value_bytes_max: 1 << 20, broker: Arc::default() };
    let mut draft = Draft::new(1_700_000_000_000, [].into_iter(), caller);
    let mut seen = 0;
    for part in text.split("\n> ").skip(1) {
        let (command, expected) = part.split_once('\n').expect("a reply");
        let expected = expected.split("\n\n#").next().expect("text").trim_end_matches('\n');
        let reply = answer(&mut draft, &split(command.as_bytes()).expect("words"))
            .unwrap_or_else(Reply::from);
        assert_eq!(show(&reply, 0), expected, "{command}");
        seen += 1;
    }
    assert!(seen > 150, "{seen} commands");
}

#[test]
fn a_full_stream_gets_consumers_and_can_be_trimmed() {
    let (mut stream, mut length) = (Elements::new(Kind::Stream), 0);
    // Shorter and shorter entries leave no room at all.
    for bytes in (0..=22).rev().map(|power| 1 << power) {
        let entry = pack(&["job", &".".repeat(bytes)]);
        loop {
            let id = EntryId { ms: length + 1, number: 0 }.to_name();
            let pairs = vec![(id.clone(), entry.clone()), (Short::default(), id)];
            let step = Step::Set { pairs, only_new: false };
            let Ok(_) = stream.edit(&Edit { kind: Kind::Stream, step }) else { break };
            length += 1;
        }
    }
    let item = Item { value: Value::elements(stream), ts: 1, version: 1, expires: Expiry::NEVER };
    let items = [(Key::new("jobs").expect("a key"), Some(item))];
    let caller = Caller { user: None, value_bytes_max: 1 << 20, broker: Arc::default() };
    let mut draft = Draft::new(1_000, items.into_iter(), caller);
    let mut call = |command: &str| answer(&mut draft, &split(command.as_bytes()).expect("words"));
    assert_eq!(call("XADD jobs * job x"), Err(OpError::Full.into()));
    // Few groups, and many. Each begins behind another entry.
    for number in 0..12 {
        assert_eq!(call(&format!("XGROUP CREATE jobs {number:02} {number}")), Ok(Reply::OK));
        let Ok(Reply::Array(groups)) = call("XINFO GROUPS jobs") else { panic!("no groups") };
        assert_eq!(groups.len() as u64, number + 1);
        for (group, read) in groups.iter().zip(0..) {
            let lag = (Reply::bulk("lag"), Reply::count(length - read));
            assert!(matches!(group, Reply::Map(fields) if fields.contains(&lag)), "{group:?}");
        }
    }
    call("XADD jobs MAXLEN ~ 5 * job x").expect("added");
    assert_eq!(call("XLEN jobs"), Ok(Reply::Integer(5)));
}

/// Carries out one command.
fn answer(draft: &mut Draft, words: &[Bytes]) -> Result<Reply, Fault> {
    let command = find(&words[0]).expect("a command");
    command.check_arity(words)?;
    let Run::Keys(run) = command.run else { panic!("{command:?} needs a connection") };
    let step = run(&Call { words, database: 0 })?;
    loop {
        match step.run(draft) {
            Err(Fault::Unread(Missing::Reads(ops))) => {
                let absent = |op| (op, OpResult::Read(None));
                draft.add(draft.now(), ops.into_iter().map(absent).collect());
            }
            reply => return reply,
        }
    }
}

/// A reply as `redis-cli` shows it.
fn show(reply: &Reply, indent: usize) -> String {
    match reply {
        Reply::Status(text) => text.to_string(),
        Reply::Error(text) => format!("(error) {text}"),
        Reply::Integer(number) => format!("(integer) {number}"),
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
