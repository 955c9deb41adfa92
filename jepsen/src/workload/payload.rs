//! The stored values, and how each identifies the write that produced it.

use std::collections::BTreeSet;

use checker::names::{
    BURST_PREFIX, COUNTER_PREFIX, RISING_PREFIX, is_bank, is_list, is_list_set, is_queue, taken_key,
};
use checker::value::{ACCOUNTS, Account, LISTS, List, Value, part_key};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use crate::client::{Op, OpResult, Reply, Txn};

/// Lengths of padding, in bytes. Most are short.
const PADDING: [usize; 8] = [0, 1, 10, 60, 100, 300, 1_000, 5_000];

/// The text that write `number` stores under a key.
pub(super) fn text(key: &str, number: u64) -> String {
    let at = usize::try_from(number).unwrap_or_default().wrapping_add(key.len());
    format!("{key}={number};{}", ".".repeat(PADDING[at % PADDING.len()]))
}

/// The write that a text under a key comes from.
pub(super) fn number(key: &str, stored: &str) -> Value {
    let rest = stored.strip_prefix(key).and_then(|rest| rest.strip_prefix('='));
    let number = rest.and_then(|rest| rest.split_once(';')?.0.parse::<u64>().ok());
    match number.filter(|number| *number > 0 && stored == text(key, *number)) {
        Some(number) => Value::Number(number),
        None => Value::Foreign(stored.into()),
    }
}

/// What an account holds: its balance, and the transfer that wrote it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Holding {
    balance: i64,
    by: u64,
}

pub(super) fn holding(balance: i64, by: u64) -> Json {
    json!(Holding { balance, by })
}

/// A list, or the entries and consumer groups of a stream.
#[derive(Deserialize)]
#[serde(untagged)]
enum Queue {
    List(Vec<String>),
    Stream(Vec<(String, Vec<String>)>),
}

impl Queue {
    /// The jobs that a worker can still get. An entry that the consumer group has passed is lost
    /// unless it is pending.
    fn jobs(self) -> Vec<String> {
        let pairs = match self {
            Self::List(jobs) => return jobs,
            Self::Stream(pairs) => pairs,
        };

        let id = |text: &str| {
            let (ms, sequence) = text.split_once('-')?;
            ms.parse::<u64>().ok().zip(sequence.parse::<u64>().ok())
        };
        // The id at an index of the pairs with a label.
        let ids = |label, at: usize| {
            let labelled = pairs.iter().filter(move |(name, _)| name == label);
            labelled.filter_map(move |(_, fields)| id(fields.get(at)?))
        };

        let passed = ids("group", 3).next();
        let pending = ids("pending", 1).collect::<BTreeSet<_>>();
        let is_left = |entry| Some(entry) > passed || pending.contains(&entry);
        let left = pairs.iter().filter(|(name, _)| id(name).is_some_and(is_left));
        left.filter_map(|(_, fields)| fields.get(1).cloned()).collect()
    }
}

/// Reads all accounts of a bank, all lists of a set, or all jobs of a queue.
pub(super) fn read_all(name: &str) -> Option<Txn> {
    if is_queue(name) {
        let get = |key| Op::Get { key };
        return Some(Txn { then: vec![get(name.into()), get(taken_key(name))], ..Txn::default() });
    }
    let parts = match () {
        () if is_bank(name) => ACCOUNTS,
        () if is_list_set(name) => LISTS,
        () => return None,
    };
    let get = |part| Op::Get { key: part_key(name, part) };
    Some(Txn { then: (0..parts).map(get).collect(), ..Txn::default() })
}

/// What a read found: a list, a set of them, the accounts of a bank, or the write of a register.
pub(super) fn decode(key: &str, reply: &Reply) -> Value {
    let found = reply.results.iter().map(|result| match result {
        OpResult::Read(Some((json, version))) => Some((&**json, *version)),
        OpResult::Read(None) | OpResult::Written(_) => None,
    });

    if is_bank(key) {
        let accounts = found.map(account).collect::<Result<_, _>>();
        return accounts.map_or_else(Value::Foreign, Value::Bank);
    }
    if is_list_set(key) {
        let lists = found.map(list).collect::<Result<_, _>>();
        return lists.map_or_else(Value::Foreign, Value::Lists);
    }

    if is_queue(key) {
        let jobs = found.flatten().map(|(json, _)| {
            let queue: Queue = serde_json::from_str(json).map_err(|_| json.to_owned())?;
            queue.jobs().into_iter().map(|job| job.parse().map_err(|_| job)).collect()
        });
        let jobs: Result<Vec<Vec<u64>>, String> = jobs.collect();
        return jobs.map_or_else(Value::Foreign, |jobs| Value::List(jobs.concat()));
    }

    let found = found.flatten().next();
    if is_list(key) {
        return list(found).map_or_else(Value::Foreign, |list| Value::List(list.numbers));
    }
    let Some((json, _)) = found else { return Value::Number(0) };
    if [RISING_PREFIX, COUNTER_PREFIX, BURST_PREFIX].iter().any(|prefix| key.starts_with(prefix)) {
        return json.parse().map_or_else(|_| Value::Foreign(json.into()), Value::Number);
    }
    match serde_json::from_str::<String>(json) {
        Ok(stored) => number(key, &stored),
        Err(_) => Value::Foreign(json.into()),
    }
}

fn list(found: Option<(&str, u64)>) -> Result<List, String> {
    let Some((json, version)) = found else { return Ok(List::default()) };
    let numbers = serde_json::from_str(json).map_err(|_| json.to_string())?;
    Ok(List { numbers, version })
}

fn account(found: Option<(&str, u64)>) -> Result<Account, String> {
    let Some((json, version)) = found else { return Ok(Account::default()) };
    match serde_json::from_str(json) {
        Ok(Holding { balance, by }) if by > 0 => Ok(Account { balance, by, version }),
        Ok(Holding { .. }) | Err(_) => Err(json.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(key: &str, json: &str) -> Value {
        let results = vec![OpResult::Read(Some((json.into(), 3))), OpResult::Read(None)];
        decode(key, &Reply { results, ..Reply::default() })
    }

    #[test]
    fn an_entry_that_the_consumers_have_passed_is_lost_unless_it_is_pending() {
        let entries = r#"["1-0",["job","1"]],["2-0",["job","2"]],["3-0",["job","3"]]"#;
        let notes = r#"["group",["name","g","last-delivered-id","2-0","entries-read","2"]],
            ["consumer",["name","ann","seen-time","9","active-time","9"]],
            ["pending",["id","1-0","delivery-time","9","delivery-count","1"]]"#;
        assert_eq!(decoded("queue-1-0", &format!("[{entries}]")), Value::List(vec![1, 2, 3]));
        assert_eq!(decoded("queue-1-0", &format!("[{entries},{notes}]")), Value::List(vec![1, 3]));
    }

    #[test]
    fn a_text_belongs_to_one_write_of_one_key() {
        for written in [1, 2, 3, 77, 100_000] {
            let text = text("key-1", written);
            let json = json!(text).to_string();
            assert_eq!(decoded("key-1", &json), Value::Number(written));
            assert_eq!(number("key", &text), Value::Foreign(text.clone()));
            let cut = &text[..text.len() - 1];
            assert_eq!(number("key-1", cut), Value::Foreign(cut.into()));
        }
        for text in ["", "key-1=", "key-1=0;", "key-1=x;", "key-1=1"] {
            assert_eq!(number("key-1", text), Value::Foreign(text.into()));
        }
        assert_eq!(decoded("key-1", "17"), Value::Foreign("17".into()));
        assert_eq!(decode("key-1", &Reply::default()), Value::Number(0));
    }
}
