//! All that a Redis client can read of a cluster. No backup is involved, so this also sees what a
//! backup would lose.

use std::collections::{BTreeMap, BTreeSet};

use keyspace::redis::names::DATABASES;
use redis::{Commands, Connection, FromRedisValue, Value, cmd};
use sagedb_types::clock::{Clock, SystemClock};

use crate::common::world::redis;

/// The clocks of a test and of its groups differ by less, in milliseconds.
const TOLERANCE_MS: i64 = 1000;

pub(super) struct State {
    keys: BTreeMap<(u8, Vec<u8>), Entry>,
    functions: Value,
}

#[derive(Clone, PartialEq, Debug)]
struct Entry {
    kind: String,
    /// As `PEXPIRETIME` returns it.
    deadline: i64,
    /// The value and the deadline of each field of a hash.
    fields: BTreeMap<Vec<u8>, (Vec<u8>, i64)>,
    /// Of the other types.
    content: Vec<Value>,
}

impl State {
    pub(super) fn read(url: &str) -> Self {
        let client = &mut redis(url);
        let mut keys = BTreeMap::new();
        for database in 0..DATABASES {
            cmd("SELECT").arg(database).exec(client).expect("selected");
            for key in client.keys::<_, Vec<Vec<u8>>>("*").expect("listed") {
                let entry = Entry::read(client, &key);
                keys.insert((database, key), entry);
            }
        }
        Self { keys, functions: cmd("FUNCTION").arg("DUMP").query(client).expect("dumped") }
    }

    /// The deadlines of all keys and fields, in order.
    pub(super) fn deadlines(&self) -> Vec<i64> {
        let of_fields = self.keys.values().flat_map(|entry| entry.fields.values().map(|own| own.1));
        let all = self.keys.values().map(|entry| entry.deadline).chain(of_fields);
        all.filter(|at| *at > 0).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Takes the deadlines of keys from `old`, where they differ by less than `slack_ms`.
    pub(super) fn with_deadlines_of(mut self, old: &Self, slack_ms: u64) -> Self {
        for (name, entry) in &mut self.keys {
            let old = old.keys.get(name).map(|old| old.deadline);
            let near = old.filter(|old| *old > 0 && old.abs_diff(entry.deadline) < slack_ms);
            entry.deadline = near.unwrap_or(entry.deadline);
        }
        self
    }

    /// The keys that differ, apart from what has expired by now, each with a description.
    pub(super) fn differences(&self, other: &Self) -> Vec<(Vec<u8>, String)> {
        assert_eq!(self.functions, other.functions);
        let now = SystemClock.now_ms().cast_signed() + TOLERANCE_MS;
        let names: BTreeSet<_> = self.keys.keys().chain(other.keys.keys()).collect();
        let differing = names.into_iter().filter_map(|name| {
            let [old, new] = [self, other].map(|state| state.keys.get(name)?.at(now));
            (old != new).then(|| (name.1.clone(), describe(name.0, &old, &new)))
        });
        differing.collect()
    }
}

/// Shows where two entries begin to differ.
fn describe(database: u8, old: &impl std::fmt::Debug, new: &impl std::fmt::Debug) -> String {
    let [old, new] = [format!("{old:?}"), format!("{new:?}")];
    let common = old.chars().zip(new.chars()).take_while(|(one, two)| one == two).count();
    let [old, new] = [old, new]
        .map(|text| text.chars().skip(common.saturating_sub(150)).take(300).collect::<String>());
    format!("in database {database}\n  was {old}\n  is  {new}")
}

impl Entry {
    /// The key may expire meanwhile. Its deadlines are read last, so they show that.
    fn read(client: &mut Connection, key: &[u8]) -> Self {
        fn call<T: FromRedisValue + Default>(client: &mut Connection, line: &str, key: &[u8]) -> T {
            let args = line.split(' ').map(|arg| if arg == "KEY" { key } else { arg.as_bytes() });
            match redis::Cmd::new().arg(args.collect::<Vec<_>>()).query(client) {
                Err(error) if error.to_string().contains("no such key") => T::default(),
                reply => reply.expect(line),
            }
        }
        let kind: String = call(client, "TYPE KEY", key);
        let mut fields = BTreeMap::new();
        let content = match &*kind {
            "hash" => {
                let pairs: Vec<(Vec<u8>, Vec<u8>)> = call(client, "HGETALL KEY", key);
                let names: Vec<_> = pairs.iter().map(|(name, _)| name).collect();
                let mut expiry = cmd("HPEXPIRETIME");
                expiry.arg((key, "FIELDS", names.len(), &names));
                let deadlines: Vec<i64> =
                    if names.is_empty() { vec![] } else { expiry.query(client).expect("read") };
                for ((name, value), deadline) in pairs.into_iter().zip(deadlines) {
                    fields.insert(name, (value, deadline));
                }
                vec![]
            }
            "set" => {
                let members: BTreeSet<Vec<u8>> = call(client, "SMEMBERS KEY", key);
                members.into_iter().map(Value::BulkString).collect()
            }
            "list" => call(client, "LRANGE KEY 0 -1", key),
            "zset" => call(client, "ZRANGE KEY 0 -1 WITHSCORES", key),
            "ReJSON-RL" => vec![call(client, "JSON.GET KEY", key)],
            "stream" => {
                let info: Vec<Value> = call(client, "XINFO STREAM KEY FULL COUNT 0", key);
                // These count the IDMP entries that have not expired. A dump has all of them.
                let lasts = |pair: &&[Value]| !matches!(&pair[0], Value::BulkString(name) if name.ends_with(b"-tracked"));
                let info = info.chunks(2).filter(lasts).flatten().cloned();
                info.chain([call(client, "DUMP KEY", key)]).collect()
            }
            _ => vec![call(client, "GET KEY", key)],
        };
        Self { kind, deadline: call(client, "PEXPIRETIME KEY", key), fields, content }
    }

    /// What is left of the entry at a time.
    fn at(&self, now: i64) -> Option<Self> {
        let lives = |deadline: i64| deadline == -1 || deadline > now;
        let mut entry = self.clone();
        entry.fields.retain(|_, (_, deadline)| lives(*deadline));
        let is_empty = entry.kind == "hash" && entry.fields.is_empty();
        (lives(entry.deadline) && !is_empty).then_some(entry)
    }
}
