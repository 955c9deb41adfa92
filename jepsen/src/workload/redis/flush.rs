//! The whole database as one register. A write sets all of its [`KEYS`] to one number, a flush
//! or a `DEL` deletes the register, and a read gets any one of those keys, or all of them. If a
//! flush were not atomic, a client could find one key absent, and another one still there
//! afterwards.

use std::iter;

use checker::event::{Action, Event, Stage};
use checker::value::Value;
use rand::RngExt;
use redis::{Cmd, cmd};

use crate::client::Request;
use crate::workload::actor::Actor;
use crate::workload::redis::{complete, parse};

/// The name of the register in the history.
pub(in crate::workload) const REGISTER: &str = "database";
/// The [`PADDING_KEYS`] lie between the two halves.
const KEYS: [&str; 8] = ["a0", "a1", "a2", "a3", "z0", "z1", "z2", "z3"];
/// Some flushes have this many further keys, which one log entry would not delete one by one.
const PADDING_KEYS: usize = 4500;

pub(in crate::workload) async fn step(actor: &mut Actor) -> bool {
    let event = match actor.rng.random_range(0..100) {
        0..15 => {
            let number = actor.next_number();
            let set = cmd("MSET").arg(&KEYS.map(|key| (key, number))).take();
            write(actor, Action::Write, number, set).await
        }
        15..18 => write(actor, Action::Delete, 0, cmd("DEL").arg(&KEYS).take()).await,
        draw @ 18..28 => {
            if draw == 18 {
                pad(actor).await;
            }
            let flush = cmd(if draw % 2 == 0 { "FLUSHDB" } else { "FLUSHALL" });
            write(actor, Action::Delete, 0, flush).await
        }
        28..40 => read(actor, Action::Read).await,
        _ => {
            let key = actor.rng.random_range(0..KEYS.len());
            read_keys(actor, Action::Read, &KEYS[key..=key]).await
        }
    };
    event.stage == Stage::Ok
}

/// Reads all keys in one transaction.
pub(in crate::workload) async fn read(actor: &mut Actor, action: Action) -> Event {
    read_keys(actor, action, &KEYS).await
}

async fn read_keys(actor: &mut Actor, action: Action, keys: &[&str]) -> Event {
    let (event, redis) = actor.invoke_redis(action, &REGISTER.into(), Value::None);
    let gets: Vec<Cmd> = keys.iter().map(|key| cmd("GET").arg(key).take()).collect();
    let replies = match &gets[..] {
        [get] => redis.command(get.clone(), false).await.map(|reply| vec![reply]),
        _ => redis.exec(gets, false).await.map(Option::unwrap_or_default),
    };

    let numbers = replies.and_then(|all| parse::<Vec<Option<u64>>>(redis::Value::Array(all)));
    let value = numbers.map(|numbers| match numbers.first() {
        Some(first) if numbers.iter().all(|other| other == first) => {
            Value::Number(first.unwrap_or(0))
        }
        _ => Value::Foreign(format!("{numbers:?}")),
    });
    complete(actor, event, value.map(|value| (value, None)))
}

async fn write(actor: &mut Actor, action: Action, number: u64, command: Cmd) -> Event {
    let (event, redis) = actor.invoke_redis(action, &REGISTER.into(), Value::Number(number));
    let done = redis.command(command, true).await;
    complete(actor, event, done.map(|_| (Value::Number(number), None)))
}

/// Adds keys that no client reads. The history doesn't have this request.
async fn pad(actor: &mut Actor) {
    let pairs =
        (0..PADDING_KEYS).flat_map(|number| [format!("m{{padding}}{number}"), String::new()]);
    let set = iter::once("MSET".to_owned()).chain(pairs);
    actor.send_unrecorded(&Request::Command(set.collect())).await;
}
