//! Checks lists that grow by one number at a time, each number appended once (after Elle: Kingsbury
//! and Alvaro, "Elle: inferring isolation anomalies from experimental observations", 2020).
//!
//! The longest list that was read is the order of the key. Every other read is a prefix of it, and
//! it has exactly the numbers that took effect, each once. Each append makes one version, so
//! [`order`](crate::order) compares the lists with each other and with real time.

use std::collections::{HashMap, HashSet};

use crate::Keys;
use crate::anomaly::{Anomaly, Kind};
use crate::event::{Operation, Stage};
use crate::value::{Append, Value};

/// Checks that transactions which read a set of lists saw every append in all lists or in none.
pub(super) fn check_sets(keys: &Keys<'_>) -> Vec<Anomaly> {
    keys.iter().flat_map(|(set, operations)| check_set(set, operations)).collect()
}

fn check_set(set: &str, operations: &[Operation<'_>]) -> Vec<Anomaly> {
    let appends = operations.iter().filter_map(|operation| match &operation.invocation.value {
        Value::Appends { number, to } if to.len() > 1 => Some((*number, to)),
        _ => None,
    });
    let appends: HashMap<u64, &Vec<Append>> = appends.collect();

    let mut anomalies = Vec::new();
    for operation in operations {
        let Value::Lists(lists) = &operation.last_event().value else { continue };
        let lists: Vec<HashSet<u64>> =
            lists.iter().map(|list| list.numbers.iter().copied().collect()).collect();
        let numbers: HashSet<u64> = lists.iter().flatten().copied().collect();

        let has = |number: u64, append: &Append| {
            lists.get(append.list).is_some_and(|list| list.contains(&number))
        };
        let torn = numbers.into_iter().filter(|number| {
            appends.get(number).is_some_and(|to| !to.iter().all(|append| has(*number, append)))
        });
        anomalies.extend(torn.min().map(|number| {
            let detail = format!("only a part of {number} was read");
            Anomaly::new(Kind::NotSerializable, set, detail, operation.positions())
        }));
    }
    anomalies
}

/// Checks each list by itself.
pub(super) fn check(keys: &Keys<'_>) -> Vec<Anomaly> {
    keys.iter().flat_map(|(key, operations)| check_key(key, operations)).collect()
}

fn check_key(key: &str, operations: &[Operation<'_>]) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let mut report = |kind, detail, operation: &Operation<'_>| {
        anomalies.push(Anomaly::new(kind, key, detail, operation.positions()));
    };

    let mut appends: HashMap<u64, &Operation<'_>> = HashMap::new();
    let mut reads: Vec<(&[u64], &Operation<'_>)> = Vec::new();
    for operation in operations {
        match (&operation.invocation.value, operation.ok()) {
            (Value::Number(number), _) => {
                appends.insert(*number, operation);
            }
            (_, Some((_, event))) => match &event.value {
                Value::List(list) => reads.push((list, operation)),
                value => report(Kind::ForeignValue, format!("read {value}"), operation),
            },
            (_, None) => {}
        }
    }

    // The longest read gives the order of the appends.
    let Some((order, longest)) = reads.iter().max_by_key(|(list, _)| list.len()) else {
        return anomalies;
    };

    for (list, read) in reads.iter().filter(|(list, _)| !order.starts_with(list)) {
        report(Kind::ListBroken, format!("{list:?} is no prefix of {order:?}"), read);
    }

    let mut present = HashSet::new();
    for number in *order {
        if !present.insert(number) {
            report(Kind::ListBroken, format!("{number} is in the list twice"), longest);
        }
        match appends.get(number) {
            None => report(Kind::ForeignValue, format!("{number} was never appended"), longest),
            Some(append) if append.stage() == Stage::Fail => {
                report(Kind::FailedWriteSeen, format!("{number} was refused and read"), append);
            }
            Some(_) => {}
        }
    }

    let last_read = reads.iter().map(|(_, read)| read.invoked_at).max();
    for (number, append) in appends.iter().filter(|(number, _)| !present.contains(number)) {
        if append.ok().is_some_and(|(at, _)| Some(at) < last_read) {
            report(Kind::LostWrite, format!("{number} was acknowledged and is missing"), append);
        }
    }
    anomalies
}
