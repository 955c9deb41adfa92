//! Executes a cross-shard `MULTI` of `GET` and `MGET` without locks, and without log entries.
//!
//! redis-py wraps every pipeline in a `MULTI` by default, so many applications read their caches
//! this way. The coordinator takes a [snapshot](read_snapshot) of the keys, and executes the
//! commands on that. Whatever is unusual falls back to a transaction with locks.

use std::collections::BTreeSet;

use keyspace::redis::reply::Reply;
use sagedb_base::limits::TXN_KEYS_MAX;
use sagedb_protocol::kv::ReadAll;
use sagedb_protocol::redis::{Invocation, Unit};
use sagedb_types::error::Error;
use sagedb_types::item::Item;
use sagedb_types::value::ValueKind;

use crate::backend::Origin;
use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::requests::read_txn::read_snapshot;
use crate::coordinator::requests::redis::gather::{Gathered, Try};

/// The most bytes of values in all replies. More need the admission control of other transactions.
const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// Executes the first units on one snapshot, and returns their replies. There are none if the first
/// unit needs locks.
///
/// # Errors
/// If a group is unavailable.
pub(super) async fn execute(
    dispatcher: &Dispatcher,
    origin: Origin<'_>,
    units: &[Unit],
) -> Result<Vec<Reply>, Error> {
    let mut keys = Vec::new();
    let mut count = 0;
    for unit in units.iter().take_while(|unit| is_multi_of_gets(unit)) {
        let own = unit.keys();
        let has_rights = own.iter().all(|key| origin.client.may_lock(key));
        if keys.len() + own.len() > TXN_KEYS_MAX || !has_rights {
            break;
        }
        keys.extend(own);
        count += 1;
    }
    if count == 0 {
        return Ok(Vec::new());
    }

    let distinct: BTreeSet<_> = keys.iter().collect();
    let accepts = |round: &[ReadAll]| are_small_strings(round.iter().flat_map(|read| &read.items));
    let Some(snapshot) = read_snapshot(dispatcher, &distinct, accepts, origin.deadline).await?
    else {
        return Ok(Vec::new());
    };
    // The replies may repeat a value many times.
    if !are_small_strings(keys.iter().filter_map(|key| snapshot.items.get(key))) {
        return Ok(Vec::new());
    }

    // The items were alive when they were read, and these commands use no time and no randomness.
    let copies = Gathered { items: snapshot.items, ..Gathered::default() };
    let mut replies = Vec::new();
    for unit in &units[..count] {
        let mut own = Vec::new();
        for call in unit.calls() {
            let Ok(Try::Done(reply, _)) = copies.execute(origin.client, call, 0, 0, None) else {
                return Ok(replies);
            };
            own.push(reply);
        }
        replies.push(Reply::Array(own));
    }
    Ok(replies)
}

fn is_multi_of_gets(unit: &Unit) -> bool {
    let Unit::Exec(exec) = unit else { return false };
    exec.watched.is_empty() && exec.calls.iter().all(reads_strings)
}

/// A collection needs locks, because its fields may expire without changing its version.
fn are_small_strings<'a>(items: impl Iterator<Item = &'a Option<Item>>) -> bool {
    let mut bytes = 0;
    for item in items.flatten() {
        bytes += item.value.data.len();
        if bytes > VALUE_BYTES_MAX || item.value.kind == ValueKind::Collection {
            return false;
        }
    }
    true
}

fn reads_strings(call: &Invocation) -> bool {
    call.command().is_ok_and(|command| matches!(command.name, "get" | "mget"))
}
