//! Compares commands on blocks with the same changes on the trees of `serde_json`.

use keyspace::collections::Json;
use keyspace::redis::budget::Budget;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde_json::{Value, json};

use super::{Replica, show};

const WRITES: [&str; 8] =
    ["SET", "MERGE", "DEL", "CLEAR", "STRAPPEND", "ARRINSERT", "ARRPOP", "ARRTRIM"];

/// Values of a few blocks, whose strings look like JSON and need escapes.
fn value() -> impl Strategy<Value = Value> {
    let piece = select(&["\\", "\"", "],{", "é\u{1}", "\\u:"][..]);
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        (piece, 0..500_usize).prop_map(|(piece, count)| json!(piece.repeat(count))),
        (0..400_i32).prop_map(|count| (-count..count).collect()),
    ];
    leaf.prop_recursive(4, 24, 5, |inner| {
        let name = select(&["a", "b", "c", "", "\":\\"][..]);
        prop_oneof![
            vec(inner.clone(), 0..5).prop_map(Value::from),
            vec((name, inner), 0..5).prop_map(Value::from_iter),
        ]
    })
}

/// Walks down a value. Returns the path and the pointer (RFC 6901) of where it ends.
fn descend(mut value: &Value, steps: &[Index]) -> (String, String) {
    let mut path = vec!["$".to_owned()];
    let mut pointer = vec![String::new()];
    for step in steps {
        match value {
            Value::Array(elements) if !elements.is_empty() => {
                let index = step.index(elements.len());
                path.push(format!("[{index}]"));
                pointer.push(index.to_string());
                value = &elements[index];
            }
            Value::Object(members) if !members.is_empty() => {
                let (name, member) = members.iter().nth(step.index(members.len())).unwrap();
                path.push(json!([name]).to_string());
                pointer.push(name.clone());
                value = member;
            }
            _ => break,
        }
    }
    (path.concat(), pointer.join("/"))
}

fn children(value: &mut Value) -> Vec<&mut Value> {
    match value {
        Value::Array(elements) => elements.iter_mut().collect(),
        Value::Object(members) => members.values_mut().collect(),
        _ => Vec::new(),
    }
}

/// The function `MergePatch` of RFC 7396.
fn merge(value: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else { return value.clone_from(patch) };
    if !value.is_object() {
        *value = json!({});
    }
    for (name, change) in patch {
        if change.is_null() {
            value.as_object_mut().unwrap().remove(name);
        } else {
            merge(&mut value[name], change);
        }
    }
}

/// What follows the path in a call, for the change that [`apply`] makes.
fn arguments(command: &str, new: &Value) -> String {
    match command {
        "SET" | "MERGE" => format!(" {new}"),
        "DEL" => "[?(@.a||@[0]||@.b)]".into(),
        "STRAPPEND" => r#" "\"]""#.into(),
        "ARRINSERT" => format!(" 0 {new}"),
        "ARRTRIM" => " 1 300".into(),
        _ => String::new(),
    }
}

fn apply(command: &str, value: &mut Value, new: &Value) {
    let is_kept = |child: &Value| child.get("a").or(child.get(0)).or(child.get("b")).is_none();
    match (command, value) {
        ("SET", value) => value.clone_from(new),
        ("MERGE", value) => merge(value, new),
        ("DEL", Value::Array(elements)) => elements.retain(is_kept),
        ("DEL", Value::Object(members)) => members.retain(|_, member| is_kept(member)),
        ("CLEAR", Value::Array(elements)) => elements.clear(),
        ("CLEAR", Value::Object(members)) => members.clear(),
        ("CLEAR", Value::Number(number)) if number.as_f64() != Some(0.0) => *number = 0.into(),
        ("STRAPPEND", Value::String(string)) => string.push_str("\"]"),
        ("ARRINSERT", Value::Array(elements)) => elements.insert(0, new.clone()),
        ("ARRPOP", Value::Array(elements)) => drop(elements.pop()),
        ("ARRTRIM", Value::Array(elements)) => {
            *elements = elements.drain(..).skip(1).take(300).collect();
        }
        _ => {}
    }
}

/// Applies a command to all descendants, the innermost first.
fn apply_below(command: &str, value: &mut Value, new: &Value) {
    for child in children(value) {
        apply_below(command, child, new);
        apply(command, child, new);
    }
}

fn assert_reads(replica: &mut Replica, path: &str, expected: &Value) {
    let text = replica.run(&format!("JSON.GET k {path}"));
    assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), json!([expected]));
    assert_eq!(text.len(), json!([expected]).to_string().len(), "not canonical: {text}");

    let (command, len) = match expected {
        Value::Array(elements) => ("ARRLEN", elements.len()),
        Value::Object(members) => ("OBJLEN", members.len()),
        Value::String(string) => ("STRLEN", string.len()),
        _ => return,
    };
    assert_eq!(replica.run(&format!("JSON.{command} k {path}")), format!("(:{len})"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn a_document_behaves_like_a_tree(
        mut model in value(),
        writes in vec((select(&WRITES[..]), vec(any::<Index>(), 0..4), value(), any::<bool>()), 8),
    ) {
        let mut replica = Replica::with(&model.to_string());
        for (command, steps, new, is_recursive) in writes {
            let (mut path, pointer) = descend(&model, &steps);
            let value = model.pointer_mut(&pointer).unwrap();
            assert_reads(&mut replica, &path, value);

            if is_recursive && !["MERGE", "DEL"].contains(&command) {
                path += "..*";
                apply_below(command, value, &json!([7]));
                path += &arguments(command, &json!([7]));
            } else {
                apply(command, value, &new);
                path += &arguments(command, &new);
            }
            replica.run(&format!("JSON.{command} k {path}"));
            assert_reads(&mut replica, "$", &model);

            // Blocks stay at least half full.
            let value = replica.stored().value;
            prop_assert!(value.as_collection().unwrap().len() <= value.limited_bytes() / 480 + 1);
        }
    }

    #[test]
    fn text_is_parsed_and_indented_as_by_serde_json(model in value()) {
        let pretty = format!("{model:#}");
        let mut replica = Replica::with(&pretty);
        prop_assert_eq!(replica.run("JSON.GET k"), model.to_string());

        let reply = replica.call(&["JSON.GET", "k", "INDENT", "  ", "NEWLINE", "\n", "SPACE", " "]);
        prop_assert_eq!(show(&reply), pretty);
    }

    #[test]
    fn corrupt_blocks_cause_no_panic(
        model in value(),
        changes in vec((any::<Index>(), 0..12_usize, select(&b"\0\x01\xff[]{}\",\\"[..])), 1..6),
    ) {
        let document = Json::parse(model.to_string().as_bytes(), &Budget::until(None)).unwrap();
        let encoded = postcard::to_stdvec(&document).unwrap();
        let mut blocks: Vec<Vec<u8>> = postcard::from_bytes(&encoded).unwrap();
        for (block, at, byte) in changes {
            let block = block.get_mut(&mut blocks);
            match block.get_mut(at) {
                Some(old) => *old = byte,
                None => block.truncate(at / 2),
            }
        }
        let corrupt: Json = postcard::from_bytes(&postcard::to_stdvec(&blocks).unwrap()).unwrap();

        let mut replica = Replica { steps_max: Some(5000), ..Replica::default() };
        for command in WRITES.into_iter().chain(["GET", "RESP"]) {
            for path in ["$", "$.*"] {
                replica.store(keyspace::value::Value::collection(corrupt.clone().into()));
                let arguments = arguments(command, &json!({"a": null, "b": 1}));
                replica.run(&format!("JSON.{command} k {path}{arguments}"));
            }
        }
    }
}
