//! Splits each transaction into concurrent operations, one per key, so that the same checks apply
//! to transactions and to single operations.

use crate::event::{Action, Event, Operation, Stage, operations};
use crate::value::{Account, Append, List, Put, Value, part_key};

/// The process of a transaction that reads because its conditions do not hold is this much higher.
/// Otherwise, the reads would look like the results of its writes.
const READER: u32 = 1_000_000_000;

/// The history without transactions on banks and sets of lists. Each event has the position of the
/// one that it comes from.
pub(crate) fn take_apart(history: &[Event]) -> Vec<(usize, Event)> {
    let mut events = Vec::with_capacity(history.len());
    for Operation { invoked_at, invocation, completion } in operations(history) {
        let sent = parts(invocation);
        if let Some(sent) = &sent {
            events.extend(sent.iter().map(|part| (invoked_at, part.clone())));
            if let Some((at, Event { stage, time, .. })) = completion {
                let done = completion.filter(|_| *stage == Stage::Ok);
                let done = done.and_then(|(_, event)| parts(event)).unwrap_or_else(|| {
                    let failed =
                        |part: &Event| Event { stage: *stage, time: *time, ..part.clone() };
                    sent.iter().map(failed).collect()
                });
                events.extend(done.into_iter().map(|part| (at, part)));
            }
        }

        let read = completion.filter(|(_, event)| event.value.is_whole());
        if let Some((at, event)) = read {
            let process = event.process + if sent.is_some() { READER } else { 0 };
            let action = if event.action.is_read() { event.action } else { Action::Read };
            for part in parts(event).into_iter().flatten() {
                let read = Event { process, action, stage: Stage::Ok, ..part };
                let stage = Stage::Invoke;
                let time = invocation.time;
                let invoked =
                    Event { stage, time, value: Value::None, version: None, ..read.clone() };
                events.extend([(invoked_at, invoked), (at, read)]);
            }
        } else if sent.is_none() {
            events.push((invoked_at, invocation.clone()));
            events.extend(completion.map(|(at, event)| (at, event.clone())));
        }
    }

    events.sort_by_key(|(at, _)| *at);
    events
}

/// An event for each key that a transaction writes or has read.
fn parts(event: &Event) -> Option<Vec<Event>> {
    let part = |(part, value, version): (usize, Value, Option<u64>)| {
        let key = part_key(&event.key, part).into();
        Event { key, value, version, ..event.clone() }
    };

    Some(match &event.value {
        Value::Transfer { id, puts } => {
            let put = |put: &Put| part((put.account, Value::Number(*id), put.version));
            puts.iter().map(put).collect()
        }
        Value::Payment(payment) => {
            let write = |(account, _)| part((account, Value::Number(payment.id), None));
            payment.changes().map(write).into()
        }
        Value::Bank(accounts) => {
            let read =
                |(at, one): (usize, &Account)| part((at, Value::Number(one.by), Some(one.version)));
            accounts.iter().enumerate().map(read).collect()
        }
        Value::Appends { number, to } => {
            let append = |one: &Append| part((one.list, Value::Number(*number), one.version));
            to.iter().map(append).collect()
        }
        Value::Lists(lists) => {
            let read = |(at, one): (usize, &List)| {
                part((at, Value::List(one.numbers.clone()), Some(one.version)))
            };
            lists.iter().enumerate().map(read).collect()
        }
        _ => return None,
    })
}
