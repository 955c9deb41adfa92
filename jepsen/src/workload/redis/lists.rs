//! Sets of Redis lists: a client appends a number to some lists of a set in one transaction, or
//! reads them all. Other clients append to single lists and read them meanwhile, outside of any
//! transaction.

use std::sync::Arc;

use checker::event::{Action, Event};
use checker::value::{Append, LISTS, List, Value, letter, part_key};
use rand::RngExt;
use redis::{Value as Reply, cmd};

use crate::client::{Outcome, RedisClient};
use crate::model::setup::Method;
use crate::workload::actor::Actor;
use crate::workload::keys::Keys;
use crate::workload::lists::{draw_lists, sets};
use crate::workload::redis::{
    Completed, Query, aborted, complete, multi, parse, queries, read, script,
};

pub(super) const QUERY: Query = ("LRANGE", &["0", "-1"]);

/// Appends `ARGV[3]` to each list `ARGV[1]:x`, for the letters `x` of `ARGV[2]`. It returns the new
/// lengths as they follow from its reads, so that a stale read shows.
const APPEND: &str = "
    local lengths = {}
    for at = 1, #ARGV[2] do
        local key = ARGV[1] .. ':' .. string.sub(ARGV[2], at, at)
        lengths[at] = redis.call('LLEN', key) + 1
        redis.call('RPUSH', key, ARGV[3])
    end
    return lengths";

#[derive(Clone, Debug)]
pub(crate) struct RedisLists {
    sets: Arc<Keys>,
}

impl Default for RedisLists {
    fn default() -> Self {
        Self { sets: sets() }
    }
}

impl RedisLists {
    pub(crate) async fn step(&self, actor: &mut Actor) -> bool {
        let set = self.sets.draw(&mut actor.rng);
        let one = part_key(&set.name, actor.rng.random_range(0..LISTS)).into();
        let event = match actor.rng.random_range(0..10) {
            0..5 => append(actor, &set.name).await,
            5 => append_to_one(actor, &one).await,
            6 => read(actor, Action::Read, &one).await,
            _ => read(actor, Action::Read, &set.name).await,
        };
        set.completed(&event)
    }
}

/// Appends a number to some lists of a set.
async fn append(actor: &mut Actor, set: &Arc<str>) -> Event {
    let number = actor.next_number();
    let lists = draw_lists(&mut actor.rng);
    let keys: Vec<String> = lists.iter().map(|list| part_key(set, *list)).collect();
    let appends = |lengths: &[u64]| {
        let append =
            |(at, list): (usize, &usize)| Append { list: *list, version: lengths.get(at).copied() };
        Value::Appends { number, to: lists.iter().enumerate().map(append).collect() }
    };

    let method = actor.draw_method();
    let once = Arc::clone(&actor.once);
    let (event, redis) = actor.invoke_redis(Action::Append, set, appends(&[]));
    let pushes = keys.iter().map(|key| cmd("RPUSH").arg(key).arg(number).take()).collect();
    let lengths = match method {
        Method::Multi => multi(redis, pushes).await.map(Reply::Array).and_then(parse),
        Method::Http => once.exec(number, pushes).await.map(Reply::Array).and_then(parse),
        Method::Watch => append_by_watch(redis, &keys, number).await,
        Method::Script => {
            let letters: String = lists.iter().copied().map(letter).collect();
            let script = script("EVAL", APPEND, (&**set, letters, number));
            redis.command(script, true).await.and_then(parse)
        }
    };

    let result = lengths.and_then(|lengths: Vec<u64>| {
        if lengths.len() != lists.len() {
            return Err(Outcome::Invalid(format!("lengths {lengths:?} for the lists {lists:?}")));
        }
        Ok((appends(&lengths), None))
    });
    complete(actor, event, result)
}

/// Reads the lists and replaces them, so that an append that `WATCH` misses is lost. Returns the
/// new lengths.
async fn append_by_watch(
    redis: &mut RedisClient,
    keys: &[String],
    number: u64,
) -> Result<Vec<u64>, Outcome> {
    let lists = redis.watch(keys, queries(keys, QUERY)).await?;
    let lists: Vec<Vec<u64>> = parse(Reply::Array(lists))?;
    let writes = keys.iter().zip(lists).flat_map(|(key, list)| {
        [cmd("DEL").arg(key).take(), cmd("RPUSH").arg(key).arg(list).arg(number).take()]
    });
    let replies = redis.exec(writes.collect(), true).await?;
    let counts: Vec<u64> = parse(Reply::Array(replies.ok_or_else(|| aborted(Method::Watch))?))?;
    Ok(counts.into_iter().skip(1).step_by(2).collect())
}

async fn append_to_one(actor: &mut Actor, key: &Arc<str>) -> Event {
    let number = actor.next_number();
    let (event, redis) = actor.invoke_redis(Action::Append, key, Value::Number(number));
    let push = cmd("RPUSH").arg(&**key).arg(number).take();
    let length = redis.command(push, true).await.and_then(parse);
    complete(actor, event, length.map(|length| (Value::Number(number), Some(length))))
}

pub(super) async fn read_one(redis: &mut RedisClient, key: &str) -> Completed {
    let reply = redis.command(cmd(QUERY.0).arg(key).arg(QUERY.1).take(), false).await?;
    let List { numbers, version } = list(parse(reply)?);
    Ok((Value::List(numbers), (version > 0).then_some(version)))
}

/// A set, from the replies to [`QUERY`] for all its lists.
pub(super) fn decode(replies: Reply) -> Completed {
    Ok((Value::Lists(parse::<[Vec<u64>; LISTS]>(replies)?.map(list).into()), None))
}

fn list(numbers: Vec<u64>) -> List {
    List { version: numbers.len() as u64, numbers }
}
