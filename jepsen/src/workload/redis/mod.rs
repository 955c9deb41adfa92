//! `bank` and `list-append` as Redis clients write them. Each transaction uses one of the run's
//! [`Method`]s, drawn at random.
//!
//! The checkers order writes by version, and Redis replies have none. So the data carries them: the
//! version of a list is its length, and an account counts its writes. That is why these clients
//! share no keys with HTTP clients.
//!
//! The workloads [`search`], [`flush`] and [`pipelines`] have only Redis clients, and need no
//! versions.

mod bank;
pub(super) mod flush;
mod lists;
pub(super) mod pipelines;
pub(super) mod search;

use std::sync::Arc;

use checker::event::{Action, Event, Stage};
use checker::names::{is_credit_bank, is_list};
use checker::value::{ACCOUNTS, LISTS, Value, letter, part_key};
use redis::{Cmd, FromRedisValue, cmd};

use crate::client::{Outcome, RedisClient};
use crate::model::setup::Method;
use crate::workload::actor::Actor;
pub(super) use crate::workload::redis::bank::CreditBanks;
pub(super) use crate::workload::redis::lists::RedisLists;

/// Executes the command `ARGV[3]` with the arguments after it on each key `ARGV[1]:x`, for the
/// letters `x` of `ARGV[2]`.
const READ_ALL: &str = "
    local replies = {}
    for at = 1, #ARGV[2] do
        local key = ARGV[1] .. ':' .. string.sub(ARGV[2], at, at)
        replies[at] = redis.call(ARGV[3], key, unpack(ARGV, 4))
    end
    return replies";

/// The value of a successful operation, and the key's version if it is about one key.
type Completed = Result<(Value, Option<u64>), Outcome>;

/// A command that reads a key: its name, and its arguments after the key.
type Query = (&'static str, &'static [&'static str]);

/// Reads all accounts of a bank, all lists of a set, or one list.
pub(super) async fn read(actor: &mut Actor, action: Action, name: &Arc<str>) -> Event {
    let method = actor.draw_method();
    let (event, redis) = actor.invoke_redis(action, name, Value::None);
    let result = async {
        if is_list(name) {
            lists::read_one(redis, name).await
        } else if is_credit_bank(name) {
            bank::decode(read_all(redis, method, name, ACCOUNTS, bank::QUERY).await?)
        } else {
            lists::decode(read_all(redis, method, name, LISTS, lists::QUERY).await?)
        }
    };
    let result = result.await;
    complete(actor, event, result)
}

/// Reads all keys of a bank or set in one transaction.
async fn read_all(
    redis: &mut RedisClient,
    method: Method,
    name: &str,
    count: usize,
    query: Query,
) -> Result<redis::Value, Outcome> {
    let keys: Vec<String> = (0..count).map(|part| part_key(name, part)).collect();
    let replies = match method {
        Method::Multi | Method::Http => redis.exec(queries(&keys, query), false).await?,
        Method::Watch => {
            // An empty transaction succeeds only if the reads before it were a snapshot.
            let replies = redis.watch(&keys, queries(&keys, query)).await?;
            redis.exec(Vec::new(), false).await?.map(|_| replies)
        }
        Method::Script => {
            let letters: String = (0..count).map(letter).collect();
            let script = script("EVAL_RO", READ_ALL, (name, letters, query.0, query.1));
            return redis.command(script, false).await;
        }
    };

    let replies = replies.ok_or_else(|| aborted(method))?;
    Ok(redis::Value::Array(replies))
}

/// Executes writes between `MULTI` and `EXEC`.
async fn multi(redis: &mut RedisClient, writes: Vec<Cmd>) -> Result<Vec<redis::Value>, Outcome> {
    redis.exec(writes, true).await?.ok_or_else(|| aborted(Method::Multi))
}

fn queries(keys: &[String], (name, arguments): Query) -> Vec<Cmd> {
    keys.iter().map(|key| cmd(name).arg(key).arg(arguments).take()).collect()
}

/// A script that declares no keys, so that the server learns them only while it runs.
fn script(command: &str, source: &str, arguments: impl redis::ToRedisArgs) -> Cmd {
    cmd(command).arg(source).arg(0).arg(arguments).take()
}

/// What a nil reply to `EXEC` means.
fn aborted(method: Method) -> Outcome {
    match method {
        Method::Watch => Outcome::Failed("a watched key has changed".into()),
        Method::Multi | Method::Script | Method::Http => {
            Outcome::Invalid("EXEC aborted without WATCH".into())
        }
    }
}

/// Converts a reply. One of another shape, or with an error inside, is invalid.
fn parse<T: FromRedisValue>(reply: redis::Value) -> Result<T, Outcome> {
    let invalid = |error: String| Outcome::Invalid(format!("unexpected reply: {error}"));
    let reply = reply.extract_error().map_err(|error| invalid(error.to_string()))?;
    T::from_redis_value(reply).map_err(|error| invalid(error.to_string()))
}

fn complete(actor: &mut Actor, invocation: Event, result: Completed) -> Event {
    match result {
        Ok((value, version)) => {
            actor.complete(Event { stage: Stage::Ok, value, version, ..invocation })
        }
        Err(outcome) => actor.complete_unsuccessful(invocation, outcome),
    }
}
