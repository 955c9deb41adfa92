//! Registers that are hashes or JSON documents, and that clients read only through `FT.SEARCH`.
//!
//! Write 17 of the key `search-hash-3-0` stores the tag `name` = `search_hash_3_0`, and the field
//! `number` = 17. A read searches for the name, and no hit means that the register has no value.
//! So a missing hit and a hit of a deleted key both break linearizability.
//!
//! That doesn't show whether the index has followed an overwrite: the name is the same, and the
//! returned fields come from the key. So a read that has found 17 also searches for that number.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use checker::anomaly::{Anomaly, Kind};
use checker::event::{Action, Event};
use checker::value::Value;
use rand::RngExt;
use redis::{Value as Reply, cmd};
use serde_json::json;

use crate::client::{Outcome, RedisClient, Request};
use crate::recorder::Recorder;
use crate::workload::actor::Actor;
use crate::workload::keys::Keys;
use crate::workload::redis::{Completed, complete, parse};

/// The time to live that clients give to keys.
const TIME_TO_LIVE: Duration = Duration::from_millis(15);
/// How often a client looks whether its key has expired.
const EXPIRY_POLLS_MAX: usize = 100;

/// The type of a register's key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyType {
    Hash,
    Json,
}

impl KeyType {
    const ALL: [Self; 2] = [Self::Hash, Self::Json];

    /// `None` for the keys of other workloads.
    pub(crate) fn of(key: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|key_type| key.starts_with(key_type.prefix()))
    }

    /// The prefix of the keys. It is also the name of their permanent index.
    pub(crate) fn prefix(self) -> &'static str {
        match self {
            Self::Hash => "search-hash",
            Self::Json => "search-json",
        }
    }

    /// The arguments of `FT.CREATE` after the name of the index.
    fn definition(self) -> String {
        let (name, schema) = match self {
            Self::Hash => ("HASH", "name TAG number NUMERIC"),
            Self::Json => ("JSON", "$.name AS name TAG $.number AS number NUMERIC"),
        };
        format!("ON {name} PREFIX 1 {} SCHEMA {schema}", self.prefix())
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Search {
    keys: Arc<[(KeyType, Keys); 2]>,
    has_permanent_indexes: Arc<AtomicBool>,
    /// An index that this client may have created, and must drop.
    temporary_index: Option<String>,
}

impl Default for Search {
    fn default() -> Self {
        let keys = KeyType::ALL.map(|key_type| (key_type, Keys::new(key_type.prefix(), 15, 500)));
        Self { keys: Arc::new(keys), has_permanent_indexes: Arc::default(), temporary_index: None }
    }
}

impl Search {
    pub(crate) async fn step(&mut self, actor: &mut Actor) -> bool {
        if !self.prepare_indexes(actor).await {
            return false;
        }

        let (key_type, keys) = &self.keys[actor.rng.random_range(0..self.keys.len())];
        let key = keys.draw(&mut actor.rng);
        let event = match actor.rng.random_range(0..100) {
            0..35 => write(actor, *key_type, &key.name).await,
            35..45 => actor.delete(&key.name, None).await,
            45..48 => expire(actor, &key.name).await,
            48..50 if actor.index() == 0 => {
                // The name is new, because a drop with an unknown outcome may still take effect.
                let index = format!("temporary-{}", actor.next_number());
                self.temporary_index = Some(index.clone());
                if !send(actor, &format!("FT.CREATE {index} {}", key_type.definition())).await {
                    return false;
                }
                read(actor, Action::Read, &index, &key.name).await
            }
            _ => read(actor, Action::Read, key_type.prefix(), &key.name).await,
        };
        key.completed(&event)
    }

    /// Creates the permanent indexes, and drops the temporary one. Returns whether that is done.
    async fn prepare_indexes(&mut self, actor: &mut Actor) -> bool {
        if !self.has_permanent_indexes.load(Ordering::Relaxed) {
            for key_type in KeyType::ALL {
                let line =
                    format!("FT._CREATEIFNX {} {}", key_type.prefix(), key_type.definition());
                if !send(actor, &line).await {
                    return false;
                }
            }
            self.has_permanent_indexes.store(true, Ordering::Relaxed);
        }

        if let Some(index) = &self.temporary_index
            && !send(actor, &format!("FT._DROPINDEXIFX {index}")).await
        {
            return false;
        }
        self.temporary_index = None;
        true
    }
}

/// Sends a command that is not part of the history. Returns whether it has succeeded.
async fn send(actor: &mut Actor, line: &str) -> bool {
    let request = Request::Command(line.split(' ').map(str::to_owned).collect());
    actor.send_unrecorded(&request).await
}

/// The tag of a key. It needs no escapes in a query.
fn tag(key: &str) -> String {
    key.replace('-', "_")
}

async fn write(actor: &mut Actor, key_type: KeyType, key: &Arc<str>) -> Event {
    let number = actor.next_number();
    let command = match key_type {
        KeyType::Hash => cmd("HSET").arg((&**key, "name", tag(key), "number", number)).take(),
        KeyType::Json => {
            let document = json!({"name": tag(key), "number": number});
            cmd("JSON.SET").arg((&**key, "$", document.to_string())).take()
        }
    };

    let (event, redis) = actor.invoke_redis(Action::Write, key, Value::Number(number));
    let result = redis.command(command, true).await;
    complete(actor, event, result.map(|_| (Value::Number(number), None)))
}

/// Deletes a key by expiry. The operation lasts until the key has expired.
async fn expire(actor: &mut Actor, key: &Arc<str>) -> Event {
    let (event, redis) = actor.invoke_redis(Action::Delete, key, Value::Number(0));
    let result = expire_and_wait(redis, key).await;
    complete(actor, event, result)
}

async fn expire_and_wait(redis: &mut RedisClient, key: &str) -> Completed {
    let command = cmd("PEXPIRE").arg((key, TIME_TO_LIVE.as_millis().to_string(), "NX")).take();
    let is_set: bool = parse(redis.command(command, true).await?)?;
    if !is_set {
        return Err(Outcome::Failed("the key is missing, or expires already".into()));
    }

    // Writes keep the time to live. So a key without one has expired or was deleted, whatever the
    // clocks of the servers say.
    for _ in 0..EXPIRY_POLLS_MAX {
        tokio::time::sleep(TIME_TO_LIVE).await;
        let poll = cmd("PTTL").arg(key).take();
        match redis.command(poll, false).await.and_then(parse::<i64>) {
            Ok(..0) => return Ok((Value::Number(0), None)),
            Ok(_) => {}
            Err(invalid @ Outcome::Invalid(_)) => return Err(invalid),
            Err(_) => break,
        }
    }
    Err(Outcome::Unknown("the key may not have expired yet".into()))
}

/// Reads a register through an index.
pub(crate) async fn read(actor: &mut Actor, action: Action, index: &str, key: &Arc<str>) -> Event {
    let recorder = Arc::clone(&actor.recorder);
    let (event, redis) = actor.invoke_redis(action, key, Value::None);
    let result = find_by_name_and_number(redis, &recorder, index, key).await;
    complete(actor, event, result.map(|number| (Value::Number(number), None)))
}

/// Returns the number of a key, or 0. Reports an anomaly if a search for that number disagrees.
async fn find_by_name_and_number(
    redis: &mut RedisClient,
    recorder: &Recorder,
    index: &str,
    key: &str,
) -> Result<u64, Outcome> {
    let by_name = format!("@name:{{{}}}", tag(key));
    let Some(number) = find(redis, index, &by_name, key).await? else { return Ok(0) };

    let by_number = format!("@number:[{number} {number}]");
    let detail = match find(redis, index, &by_number, key).await? {
        Some(found) if found == number => return Ok(number),
        Some(found) => format!("{by_number} in {index} found the number {found}"),
        None => {
            // A number is written only once. If the key still has it, it had it all the time.
            if find(redis, index, &by_name, key).await? != Some(number) {
                return Ok(number);
            }
            format!("{by_number} in {index} missed the key, which had that number")
        }
    };
    recorder.report(Anomaly::new(Kind::StaleRead, key, detail, []));
    Ok(number)
}

/// Sends a query that only `key` can match. Returns the number in the hit.
async fn find(
    redis: &mut RedisClient,
    index: &str,
    query: &str,
    key: &str,
) -> Result<Option<u64>, Outcome> {
    let search = cmd("FT.SEARCH").arg((index, query, "RETURN", 1, "number", "DIALECT", 2)).take();
    let reply = redis.command(search, false).await?;
    if reply == Reply::Array(vec![Reply::Int(0)]) {
        return Ok(None);
    }

    let (total, found, (_field, number)): (u64, String, (String, u64)) = parse(reply)?;
    if total != 1 || found != key {
        return Err(Outcome::Invalid(format!("{query} found {found}, with a total of {total}")));
    }
    Ok(Some(number))
}
