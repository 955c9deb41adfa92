//! A write-back cache of the small values that a cross-shard transaction has locked.
//!
//! Without it, each command of a script would cost a round trip. Most use counters, flags and
//! settings, which are piggybacked on the reply that locks them, so no other transaction can change
//! them. Effects on them are sent with the next step to their group.
//!
//! Values that depend on their group's clock are never cached: streams, and those that expire.
//!
//! A *blind write* has the same reply and effects whatever its key holds, so it needs no round trip
//! either. Its key is locked when the effects arrive. If that fails, or the key has another type,
//! the transaction starts again with the key among its declared ones.

use std::collections::{BTreeMap, BTreeSet};

use keyspace::Effect;
use keyspace::redis::reply::Reply;

use crate::coordinator::requests::redis::gather::{Gathered, Try};
use crate::limits::INLINE_TIME_MAX;
use crate::protocol::cross_shard::is_cacheable;
use crate::protocol::redis::{Invocation, RedisClient};
use crate::types::host;
use crate::types::item::Item;
use crate::types::key::Key;

pub(super) struct TxnCache {
    copies: Gathered,
    /// The keys that the transaction locks up front.
    declared: BTreeSet<Key>,
}

impl TxnCache {
    pub(super) fn new(declared: BTreeSet<Key>) -> Self {
        Self { copies: Gathered::default(), declared }
    }

    pub(super) fn extend(&mut self, items: Vec<(Key, Option<Item>)>) {
        self.copies.items.extend(items);
    }

    /// Invalidates a key, because a command uses it in its group.
    pub(super) fn remove(&mut self, key: &Key) {
        self.copies.items.remove(key);
    }

    /// Executes a command, if all its keys are cached and can stay so. Returns its effects, which
    /// the caller must send to their groups.
    pub(super) fn execute(
        &mut self,
        client: &RedisClient,
        call: &Invocation,
        now_us: u64,
    ) -> Option<(Reply, Vec<Effect>)> {
        let mut keys = Vec::new();
        call.add_keys(&mut keys);
        if keys.is_empty() || !keys.iter().all(|key| self.copies.items.contains_key(key)) {
            return None;
        }
        let deadline = (!host::is_simulated()).then(|| host::now() + INLINE_TIME_MAX);
        let Ok(Try::Done(reply, effects)) =
            self.copies.execute((client, call), (now_us, host::seed()), deadline)
        else {
            return None;
        };
        let mut changed = BTreeMap::new();
        for effect in &effects {
            let input =
                changed.remove(&effect.key).or_else(|| self.copies.items.get(&effect.key).cloned());
            let item = effect.apply(input?, 0);
            if !is_cacheable(item.as_ref()) {
                return None;
            }
            changed.insert(effect.key.clone(), item);
        }
        self.copies.items.extend(changed);
        Some((reply, effects))
    }

    /// Executes a command if it is a blind write of a key that was not declared.
    pub(super) fn write_blindly(
        &self,
        client: &RedisClient,
        call: &Invocation,
        now_us: u64,
    ) -> Option<(Reply, Vec<Effect>)> {
        if !matches!((call.command().ok()?.name, call.args.len()), ("hmset", _) | ("set", 3)) {
            return None;
        }
        let mut keys = Vec::new();
        call.add_keys(&mut keys);
        let key = keys.pop().filter(|key| !self.declared.contains(key))?;
        if self.copies.items.contains_key(&key) {
            return None;
        }
        let mut absent = Self::new(BTreeSet::new());
        absent.extend(vec![(key, None)]);
        absent.execute(client, call, now_us).filter(|(reply, _)| *reply == Reply::OK)
    }
}
