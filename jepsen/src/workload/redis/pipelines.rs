//! Short and long pipelines of `INCR`, `GET` and `MGET` on a few counters.

use checker::event::{Action, Event, Stage};
use checker::value::{Command, Value};
use rand::RngExt;
use redis::{Cmd, cmd};

use crate::client::Outcome;
use crate::workload::actor::Actor;
use crate::workload::redis::parse;

/// The name of all counters in the history.
pub(in crate::workload) const COUNTERS: &str = "counters";
const KEYS: u8 = 24;

pub(in crate::workload) async fn step(actor: &mut Actor) -> bool {
    let rng = &mut actor.rng;
    let length =
        if rng.random_bool(0.25) { rng.random_range(8..40) } else { rng.random_range(1..5) };
    let write_share = [0.0, 0.5, 1.0][rng.random_range(0..3)];

    let commands = (0..length).map(|_| {
        let increments = rng.random_bool(write_share);
        let keys = if increments || rng.random_bool(0.7) { 1 } else { rng.random_range(2..8) };
        let first = rng.random_range(0..KEYS);
        Command { increments, counts: (first..first + keys).map(|key| (key % KEYS, 0)).collect() }
    });
    let commands: Vec<Command> = commands.collect();

    let writes = commands.iter().any(|command| command.increments);
    send(actor, if writes { Action::Write } else { Action::Read }, commands).await.stage
        == Stage::Ok
}

/// Reads all counters after the last write of the run.
pub(in crate::workload) async fn final_read(actor: &mut Actor) -> Event {
    let all = Command { increments: false, counts: (0..KEYS).map(|key| (key, 0)).collect() };
    send(actor, Action::FinalRead, vec![all]).await
}

/// The completion has the commands that have succeeded, and the outcome of one that has not.
async fn send(actor: &mut Actor, action: Action, commands: Vec<Command>) -> Event {
    let (event, redis) = actor.invoke_redis(action, &COUNTERS.into(), Value::None);
    let replies = redis.pipeline(commands.iter().map(encode).collect(), action.is_write()).await;

    let mut done = Vec::new();
    let mut failures = Vec::new();
    for (mut command, reply) in commands.into_iter().zip(replies) {
        let listed = reply.map(|reply| match reply {
            redis::Value::Array(_) => reply,
            count => redis::Value::Array(vec![count]),
        });
        match listed.and_then(parse::<Vec<Option<u64>>>) {
            Ok(counts) => {
                for ((_, count), read) in command.counts.iter_mut().zip(counts) {
                    *count = read.unwrap_or(0);
                }
                done.push(command);
            }
            Err(outcome) => failures.push(outcome),
        }
    }

    let event = Event { value: Value::Pipeline(done), ..event };
    match failures.into_iter().max_by_key(|outcome| matches!(outcome, Outcome::Invalid(_))) {
        Some(outcome) => actor.complete_unsuccessful(event, outcome),
        None => actor.complete(Event { stage: Stage::Ok, ..event }),
    }
}

fn encode(Command { increments, counts }: &Command) -> Cmd {
    let name = match counts.len() {
        1 if *increments => "INCR",
        1 => "GET",
        _ => "MGET",
    };
    let keys: Vec<String> = counts.iter().map(|(key, _)| format!("counter-{key}")).collect();
    cmd(name).arg(keys).take()
}
