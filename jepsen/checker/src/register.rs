//! Checks registers: the history of each key must be linearizable.
//!
//! Linearizability is local (Herlihy and Wing 1990, theorem 1), so keys are searched one by one, on
//! all cores. Two findings that have a clearer name than "not linearizable" are kept out of the
//! search: values that were never written, and values whose write was refused (aborted reads).
//! Stale reads promise less; their age is checked by [`online`](crate::online).

use std::collections::{HashMap, HashSet};

use crate::anomaly::{Anomaly, Kind};
use crate::event::{Action, Operation, Stage};
use crate::value::Value;
use crate::wgl::{self, Input, Op, Verdict};
use crate::{Checked, Keys};

/// The step limit of the search for one key, which takes a few seconds.
const STEPS_MAX: u64 = 20_000_000;

pub(super) fn check(keys: &Keys<'_>) -> Checked {
    let keys: Vec<_> = keys.iter().collect();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let share = keys.len().div_ceil(cores).max(1);

    let checked: Vec<Checked> = std::thread::scope(|scope| {
        let check = |(key, operations): &(&&str, &Vec<_>)| check_key(key, operations);
        let shares = keys.chunks(share);
        let workers: Vec<_> = shares
            .map(|keys| scope.spawn(move || keys.iter().map(check).collect::<Vec<_>>()))
            .collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("no checker panics")).collect()
    });

    checked.into_iter().fold(Checked::default(), |mut all, one| {
        all.anomalies.extend(one.anomalies);
        all.unknown.extend(one.unknown);
        all
    })
}

fn check_key(key: &str, operations: &[Operation<'_>]) -> Checked {
    let mut checked = Checked::default();
    let mut sent: HashMap<u64, usize> = HashMap::new();
    let mut refused: HashSet<u64> = HashSet::new();
    for operation in operations {
        if let Some(number) = written(operation).filter(|number| *number > 0) {
            sent.insert(number, operation.invoked_at);
            if operation.stage() == Stage::Fail {
                refused.insert(number);
            }
        }
    }

    let mut ops = Vec::new();
    let mut sources = Vec::new();
    for operation in operations {
        let mut report = |kind, detail: String| {
            checked.anomalies.push(Anomaly::new(kind, key, detail, operation.positions()));
        };
        let input = match input(operation) {
            Ok(Some(input)) => input,
            Ok(None) => continue,
            Err(value) => {
                report(Kind::ForeignValue, format!("read {value}"));
                continue;
            }
        };

        let ret = operation.ok().map(|(at, _)| at);
        if let Some(seen) = input.observes().filter(|seen| ret.is_some() && refused.contains(seen))
        {
            report(Kind::FailedWriteSeen, format!("{seen} was refused and read"));
        } else if operation.invocation.action != Action::StaleRead {
            ops.push(Op { call: operation.invoked_at, ret, input });
            sources.push(operation);
        } else if let Some(seen) = input.observes().filter(|seen| *seen > 0)
            && sent.get(&seen).is_none_or(|sent| Some(*sent) > ret)
        {
            report(Kind::ReadFromFuture, format!("{seen} was read before it was sent"));
        }
    }

    match wgl::check(&ops, STEPS_MAX) {
        Verdict::Linearizable => {}
        Verdict::Unknown => checked.unknown.push(format!("{key} has too many possible orders")),
        Verdict::Violation(minimal) => {
            let texts: Vec<String> = minimal.iter().map(|at| ops[*at].input.to_string()).collect();
            let detail = format!("no order explains: {}", texts.join(", "));
            let events = minimal.iter().flat_map(|at| sources[*at].positions());
            checked.anomalies.push(Anomaly::new(Kind::NotLinearizable, key, detail, events));
        }
    }
    checked
}

/// The number that an operation writes; 0 for a delete.
fn written(operation: &Operation<'_>) -> Option<u64> {
    match (operation.invocation.action, &operation.invocation.value) {
        (Action::Write | Action::Delete, Value::Number(number))
        | (Action::Cas, Value::Cas { to: number, .. }) => Some(*number),
        _ => None,
    }
}

/// What an operation did to the register, if it may have done anything; `Err` with a foreign value.
fn input<'a>(operation: &Operation<'a>) -> Result<Option<Input>, &'a Value> {
    let last = operation.last_event();
    match (operation.stage(), &operation.invocation.value) {
        (Stage::Fail, _) => Ok(None),
        // A delete that found nothing is a read of nothing.
        _ if last.existed == Some(false) => Ok(Some(Input::Read(0))),
        (_, Value::Cas { from, to }) => Ok(Some(Input::Cas { from: *from, to: *to })),
        (_, Value::Number(number)) => Ok(Some(Input::Write(*number))),
        (Stage::Ok, _) => match &last.value {
            Value::Number(number) => Ok(Some(Input::Read(*number))),
            foreign => Err(foreign),
        },
        // A read without a result says nothing.
        (Stage::Info | Stage::Invoke, _) => Ok(None),
    }
}
