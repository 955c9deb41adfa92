//! Queues of jobs, as Redis clients use them. Half of them are streams, with a consumer group. The
//! others are lists, to which `LPUSH` adds a job. From one, `BLMOVE` takes it and keeps it in a
//! second list, until `LREM` removes it. From the other two, `BRPOP` takes it, with and without
//! `redeliver-keys`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use checker::event::{Action, Stage};
use checker::names::{REDELIVERED_PREFIX, is_popped, is_redelivered, taken_key};
use checker::value::Value;
use rand::RngExt;

use crate::client::{OpResult, Reply, Request};
use crate::workload::actor::Actor;
use crate::workload::keys::Keys;

/// How long a client waits for a job, in seconds.
const TIMEOUT: &str = "0.3";
/// The consumers of a stream.
const GROUP: &str = "workers";
/// Removes the entry of a job that is done. Returns 0 unless it was there and pending.
const FINISH: &str =
    "return redis.call('XACK', KEYS[1], ARGV[1], ARGV[2]) * redis.call('XDEL', KEYS[1], ARGV[2])";

#[derive(Clone, Debug)]
pub(super) struct Queue {
    queues: Arc<Keys>,
    has_setting: Arc<AtomicBool>,
}

impl Default for Queue {
    fn default() -> Self {
        Self { queues: Arc::new(Keys::new("queue", 6, 600)), has_setting: Arc::default() }
    }
}

impl Queue {
    pub(super) async fn step(&mut self, actor: &mut Actor) -> bool {
        let queue = self.queues.draw(&mut actor.rng);
        let name = &queue.name;
        let is_stream = ["queue-1-", "queue-3-", "queue-5-"].iter().any(|it| name.starts_with(it));

        if is_redelivered(name) && !self.has_setting.load(Ordering::Relaxed) {
            let set =
                command(["CONFIG", "SET", "redeliver-keys", &format!("{REDELIVERED_PREFIX}*")]);
            let succeeded = actor.send_unrecorded(&set).await;
            self.has_setting.fetch_or(succeeded, Ordering::Relaxed);
            return succeeded;
        }

        if actor.rng.random_bool(0.5) {
            let job = Value::Number(actor.next_number());
            let number = job.number().to_string();
            let push = if is_stream {
                command(["XADD", name, "*", "job", &number])
            } else {
                command(["LPUSH", name, &number])
            };
            return queue.completed(&actor.write(Action::Push, name, job, push).await);
        }

        let taken = taken_key(name);
        let take = if is_stream {
            let consumer = format!("worker-{}", actor.rng.random_range(0..20));
            let group = ["XREADGROUP", "GROUP", GROUP, &consumer, "COUNT", "1"];
            command(group.into_iter().chain(["BLOCK", "300", "STREAMS", name, ">"]))
        } else if is_popped(name) {
            command(["BRPOP", name, TIMEOUT])
        } else {
            command(["BLMOVE", name, &taken, "RIGHT", "LEFT", TIMEOUT])
        };

        // What removes the job.
        let mut held = String::new();
        let found = |reply: &Reply| {
            let Some(OpResult::Read(Some((json, _)))) = reply.results.first() else {
                return Some(Value::Number(0));
            };
            let job = if is_stream { entry(json) } else { element(json).or_else(|| popped(json)) };
            let number = job.as_ref().and_then(|(_, number)| number.parse().ok());
            held = job.map(|(held, _)| held).unwrap_or_default();
            Some(number.map_or_else(|| Value::Foreign(json.clone()), Value::Number))
        };
        let event = actor.perform(Action::Take, name, Value::None, take, found).await;

        if event.error.as_ref().is_some_and(|error| error.starts_with("NOGROUP")) {
            let create = command(["XGROUP", "CREATE", name, GROUP, "0", "MKSTREAM"]);
            return queue.completed(&actor.write(Action::Read, name, Value::None, create).await);
        }

        let succeeded = queue.completed(&event);
        let job = event.value;
        // Some workers fail before their job is done.
        if event.stage == Stage::Ok
            && job.number() > 0
            && !is_popped(name)
            && actor.rng.random_bool(0.9)
        {
            let finish = if is_stream {
                command(["EVAL", FINISH, "1", name, GROUP, &held])
            } else {
                command(["LREM", &taken, "1", &held])
            };
            return queue.completed(&actor.write(Action::Finish, name, job, finish).await);
        }
        succeeded
    }
}

/// The job in the reply to `BLMOVE`.
fn element(json: &str) -> Option<(String, String)> {
    let job: String = serde_json::from_str(json).ok()?;
    Some((job.clone(), job))
}

/// The job in the reply to `BRPOP`.
fn popped(json: &str) -> Option<(String, String)> {
    serde_json::from_str(json).ok()
}

/// The id of an entry and its job, in the reply to `XREADGROUP`.
fn entry(json: &str) -> Option<(String, String)> {
    type Streams = [(String, [(String, [String; 2]); 1]); 1];
    let [(_, [(id, [_, job])])] = serde_json::from_str::<Streams>(json).ok()?;
    Some((id, job))
}

fn command<'a>(args: impl IntoIterator<Item = &'a str>) -> Request {
    Request::Command(args.into_iter().map(str::to_owned).collect())
}
