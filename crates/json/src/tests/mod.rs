//! A replica without a cluster, and the tests of replies, limits and formats.

mod model;

use std::collections::BTreeMap;
use std::iter;

use bytes::Bytes;
use keyspace::chunk::Chunks;
use keyspace::command::{Access, Run};
use keyspace::dates::DateConversion;
use keyspace::item::{Expiry, Item, Version};
use keyspace::key::Key;
use keyspace::redis::args::Args;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{Abort, Result};
use keyspace::redis::reply::Reply;
use keyspace::span::Span;
use keyspace::value::{Value, ValueKind};
use keyspace::{Base, Context, Effect, Keyspace, Permission, TimestampMs, WriteSet, commands, rdb};

const VALUE_BYTES_MAX: usize = 2 << 20;

/// Applies the effects of each command, after encoding and decoding them.
#[derive(Default)]
struct Replica {
    items: BTreeMap<Key, Item>,
    /// The effects of the last command.
    effects: Vec<Effect>,
    steps_max: Option<usize>,
}

impl Replica {
    fn with(json: &str) -> Self {
        let mut replica = Self::default();
        assert_eq!(replica.call(&["JSON.SET", "k", "$", json]), Reply::OK);
        replica
    }

    /// Executes a command whose arguments are separated by spaces, and shows its reply.
    fn run(&mut self, line: &str) -> String {
        show(&self.call(&line.split(' ').collect::<Vec<_>>()))
    }

    fn call(&mut self, args: &[impl AsRef<[u8]>]) -> Reply {
        commands::install(crate::COMMANDS);
        let args: Vec<_> = args.iter().map(|arg| Bytes::copy_from_slice(arg.as_ref())).collect();
        let command = commands::find(&args[0]).unwrap();
        let Run::Function(function) = command.run else { panic!("{command:?} is no function") };
        self.effects.clear();
        if let Err(error) = command.check_arity(&args) {
            return error.into();
        }

        let value_bytes_max = VALUE_BYTES_MAX;
        let dates = DateConversion::default();
        let context =
            Context { now_us: 1, dates, ts: 1, seed: 1, value_bytes_max, is_importing: false };
        let budget = self.steps_max.map_or(Budget::until(None), Budget::of_steps);
        let mut db = Keyspace::new(self, WriteSet::default(), context, budget);
        let reply = match db.call(function, Args::new(&args, 0)) {
            Ok(reply) => reply,
            Err(abort) => return Reply::Error(abort.to_string()),
        };

        self.effects = db.finish().into_effects();
        assert!(self.effects.is_empty() || command.access != Access::Read);
        for effect in &self.effects {
            let encoded = postcard::to_stdvec(effect).unwrap();
            assert!(encoded.len() <= effect.bytes());
            let effect: Effect = postcard::from_bytes(&encoded).unwrap();
            match effect.apply(self.item(effect.input()), 1) {
                Some(item) => self.items.insert(effect.key, item),
                None => self.items.remove(&effect.key),
            };
        }
        postcard::from_bytes(&postcard::to_stdvec(&reply).unwrap()).unwrap()
    }

    /// The item of the key `k`.
    fn stored(&self) -> Item {
        self.item(&Key::new("k").unwrap()).unwrap()
    }

    fn store(&mut self, value: Value) {
        let item = Item { value, ts: 1, version: 1, expires: Expiry::NEVER };
        self.items.insert(Key::new("k").unwrap(), item);
    }
}

impl Base for Replica {
    fn check(&self, _: Permission<'_>) -> Result<()> {
        Ok(())
    }

    fn item(&self, key: &Key) -> Option<Item> {
        let item = self.items.get(key)?;
        Some(item.pack().map_or_else(|| item.clone(), |packed| Item::unpack(&packed)))
    }

    fn keys(&self, span: Span, _: TimestampMs) -> Box<dyn Iterator<Item = (Key, bool)> + '_> {
        let keys = self.items.keys().filter(move |key| span.holds(key));
        Box::new(keys.cloned().zip(iter::repeat(false)))
    }

    fn version_floor(&self) -> Version {
        0
    }

    fn floor_of(&self, _: &Key) -> Version {
        0
    }
}

/// A reply in the notation of `replies.txt`.
fn show(reply: &Reply) -> String {
    let join = |replies: &[Reply], gap| replies.iter().map(show).collect::<Vec<_>>().join(gap);
    match reply {
        Reply::Status(text) => format!("+{text}"),
        Reply::Error(text) => format!("-{text}"),
        Reply::Integer(number) => format!(":{number}"),
        Reply::Double(number) => format!(",{number}"),
        Reply::Bulk(text) => String::from_utf8_lossy(text).into(),
        Reply::Nil => "nil".into(),
        Reply::Array(replies) => format!("({})", join(replies, " ")),
        Reply::ByProtocol(forms) => join(forms, " or "),
        other => panic!("unexpected {other:?}"),
    }
}

fn nested(levels: usize) -> String {
    "[".repeat(levels) + &"]".repeat(levels)
}

#[test]
fn commands_have_the_expected_replies_and_events() {
    let mut replica = Replica::default();
    let lines = include_str!("replies.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (command, expected) = line.split_once(" -> ").expect(line);
        assert_eq!(replica.run(command), expected, "{command}");

        let name = command.split(' ').next().unwrap().to_lowercase().replace("forget", "del");
        if let Some(effect) = replica.effects.first().filter(|_| name.starts_with("json.")) {
            assert_eq!(effect.event.unwrap().name(), name);
        }
    }
}

#[test]
fn every_row_has_a_function() {
    let rows = commands::all().filter(|command| command.name.starts_with("json."));
    assert_eq!(rows.count(), crate::COMMANDS.len());
}

#[test]
fn a_small_update_of_a_large_document_logs_and_moves_few_blocks() {
    let rows: Vec<_> = (0..25_000).map(|id| format!(r#"{{"id":{id},"on":true}}"#)).collect();
    let text = "x".repeat(500_000);
    let mut replica = Replica::with(&format!(r#"{{"rows":[{}],"text":"{text}"}}"#, rows.join(",")));

    // Visiting each row would take more steps.
    replica.steps_max = Some(10_000);
    for command in [
        "JSON.SET k $.new 1",
        "JSON.SET k $.rows[12345].id null",
        "JSON.NUMINCRBY k $.rows[-1].id 1",
        "JSON.TOGGLE k $.rows[7].on",
        r#"JSON.STRAPPEND k $.text "y""#,
        r#"JSON.MERGE k $ {"new":null,"newer":2}"#,
        "JSON.ARRAPPEND k $.rows 1",
        "JSON.ARRINSERT k $.rows 9000 1",
        "JSON.ARRPOP k $.rows 0",
        "JSON.ARRTRIM k $.rows 100 -100",
        "JSON.DEL k $.text",
    ] {
        let old = replica.stored();
        let reply = replica.run(command);
        let logged: usize = replica.effects.iter().map(Effect::bytes).sum();
        assert!((1..=4000).contains(&logged), "{command}: {reply}, {logged} bytes");

        let mut moved = Some(old.clone());
        for chunk in Chunks::new(Some(&old), Some(replica.stored())) {
            assert!(chunk.bytes() < 8000, "{command}");
            moved = chunk.apply(moved).unwrap();
        }
        assert!(moved == Some(replica.stored()), "{command}");
    }

    let mut chunks = Chunks::new(None, Some(replica.stored()));
    let loaded = chunks.try_fold(None, |item, chunk| chunk.apply(item)).unwrap();
    assert!(loaded == Some(replica.stored()));
    assert_eq!(replica.stored().value.page(0).1, None);
}

#[test]
fn clearing_an_array_and_its_only_element_leaves_it_empty() {
    let arrays = |array: &str| format!("[{}]", [array; 40].join(","));
    let mut replica = Replica::with(&arrays("[1]"));
    assert_eq!(replica.run("JSON.CLEAR k $..*"), ":40");
    assert_eq!(replica.run("JSON.GET k"), arrays("[]"));
}

#[test]
fn a_regular_expression_has_a_bounded_size_and_pays_for_its_steps() {
    let mut replica = Replica::with(&format!(r#"["{}"]"#, "a".repeat(10_000)));
    replica.steps_max = Some(100_000);
    let mut filter = |pattern: &str| replica.run(&format!("JSON.GET k $[?(@=~'{pattern}')]"));

    // With backtracking, this would take exponential time.
    assert_eq!(filter("(a+)+b"), "[]");
    assert_eq!(filter("a{200}b"), format!("-{}", Abort::Timeout));
    for pattern in ["((a{999}){999}){999}", &"a".repeat(5000), &"()".repeat(65), &"(".repeat(4000)]
    {
        assert!(filter(pattern).starts_with("-ERR invalid regular expression"), "{pattern:.30}");
    }
}

#[test]
fn the_limits_apply_to_the_result() {
    let mut replica = Replica::with(&nested(120));
    assert!(replica.run("JSON.RESP k $").starts_with("((+[ (+["));
    for command in [
        format!("JSON.SET k $ {}", nested(121)),
        format!("JSON.SET k $ {}", nested(100_000)),
        format!("JSON.SET k $[0] {}", nested(120)),
        "JSON.ARRAPPEND k $..* []".into(),
    ] {
        assert!(replica.run(&command).starts_with("-ERR recursion limit exceeded"));
    }

    for command in [
        format!(r#"JSON.ARRAPPEND k $..* "{}""#, "x".repeat(VALUE_BYTES_MAX / 100)),
        format!("JSON.SET k $ [{}0]", "1e15,".repeat(VALUE_BYTES_MAX / 18)),
    ] {
        assert!(replica.run(&command).ends_with("bytes (--max-value-size)"));
    }
    assert_eq!(replica.run("JSON.GET k"), nested(120));
}

#[test]
fn hostile_paths_end_with_an_error() {
    let mut replica = Replica::with(&nested(100));
    let indented = replica.run(&format!("JSON.GET k INDENT {}", "x".repeat(100_000)));
    assert!(indented.contains("a reply can have at most"));

    replica.steps_max = Some(50_000);
    for (path, error) in [
        (".a".repeat(40_000), "a path can have at most"),
        (format!("[?{}", "(".repeat(50_000)), "nested too deeply"),
        ("[?@".repeat(10_000), "nested too deeply"),
        ("..*".repeat(20), "took too long"),
        ("[0,0]".repeat(90), "took too long"),
        ("..[?@".repeat(32) + &"]".repeat(32), "took too long"),
    ] {
        assert!(replica.run(&format!("JSON.DEL k ${path}")).contains(error), "{error}");
    }
}

#[test]
fn a_filter_evaluates_each_path_from_the_root_once() {
    let mut replica = Replica::with(&format!(r#"{{"a":[{}1,2],"s":1,"t":2}}"#, "0,".repeat(1000)));
    replica.steps_max = Some(100_000);
    assert_eq!(replica.run("JSON.GET k $.a[?(@==$..s||@==$..t)]"), "[1,2]");
}

#[test]
fn a_path_pays_for_the_bytes_that_it_parses_and_compares() {
    let text = "x".repeat(30_000);
    let zeros = "0,".repeat(400);
    let document = format!(r#"{{"a":[{zeros}0],"b":["a","b"],"s":"{text}","o":{{"{text}":1}}}}"#);
    let mut replica = Replica::with(&document);

    replica.steps_max = Some(3000);
    for path in [
        "$.b[?(@==$.s)]".into(),
        "$.o['y','z']".into(),
        format!("$.a[{}0]", "400,".repeat(100)),
        format!("$.a[?('{text}'<'{text}')]"),
    ] {
        assert!(replica.run(&format!("JSON.GET k {path}")).contains("took too long"), "{path:.20}");
    }
}

#[test]
fn an_object_of_the_http_api_is_changed_by_path_and_keeps_its_other_members() {
    let string = |json: &str| Value::new(ValueKind::Json, json.to_owned().into()).unwrap();
    let kept = r#""id":123456789012345678901234567890,"-1 \"2":[1.50,-1E+2,true,0]"#;
    let mut replica = Replica::default();
    replica.store(string(&format!(r#"{{ "\u0061": [1, 2], {kept} }}"#)));
    assert_eq!(replica.call(&["JSON.GET", "k", "$.a[ ?( @ > 1 ) ]"]), Reply::bulk("[2]"));
    assert_eq!(replica.run("JSON.MGET k .id"), "(123456789012345678901234567890)");
    assert_eq!(replica.run("JSON.ARRINDEX k $.* 1.5"), "(:-1 nil :0)");

    assert_eq!(replica.run("JSON.NUMINCRBY k .a[0] 4"), "5 or (:5)");
    assert_eq!(replica.run("JSON.ARRAPPEND k .a 0.10"), ":3");
    assert_eq!(replica.run(r#"JSON.MERGE k $ {"b":2.0E0}"#), "+OK");
    assert_eq!(replica.stored().value, string(&format!(r#"{{"a":[5,2,0.10],{kept},"b":2.0E0}}"#)));

    // As doubles, these ids would be equal.
    let [one, two] = ["123456789012345678901234567891", "123456789012345678901234567892"];
    replica.store(string(&format!("[{one},{two}]")));
    assert_eq!(replica.run(&format!("JSON.GET k $[?(@=={two})]")), format!("[{two}]"));
    assert_eq!(replica.run(&format!("JSON.GET k $[?(@<{two})]")), format!("[{one}]"));
    assert_eq!(replica.run(&format!("JSON.ARRINDEX k . {two}")), ":1");
    assert!(replica.run("JSON.NUMINCRBY k [0] 1").starts_with("-ERR"));

    assert_eq!(replica.run("JSON.SET k $ [1.10]"), "+OK");
    assert_eq!(replica.stored().value, string("[1.10]"));
    assert_eq!(replica.run("JSON.SET k $ 1.10"), "+OK");
    assert_eq!(replica.run("JSON.GET k"), "1.1");

    replica.store(Value::string("[1]"));
    assert!(replica.run("JSON.ARRPOP k").starts_with("-WRONGTYPE"));
}

#[test]
fn a_dump_is_the_module_type_of_redis() {
    let mut replica = Replica::with("[1]");
    let dump = rdb::dump(&replica.stored().value);
    assert!(dump.starts_with(b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x03[1]\0\x09\0"));

    let mut restore = |mode: &[u8]| replica.call(&[&b"RESTORE"[..], b"copy", b"0", &dump, mode]);
    assert_eq!(restore(b"REPLACE"), Reply::OK);
    assert_eq!(show(&restore(b"APPEND")), "-ERR Bad data format");
    assert_eq!(replica.run("JSON.GET copy"), "[1]");
}
