//! Reads the keys of several groups atomically, without locks and without log entries.
//!
//! In a first round, each group returns the stamp of each key, as for `WATCH`, and then executes
//! the commands on that key. In a second round, it checks the stamps. If no key has changed, all
//! replies are those of any instant between the two rounds.

use bytes::Bytes;
use futures::future::try_join_all;
use keyspace::command::Access;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use sagedb_base::knobs;
use sagedb_base::limits::PIPELINE_UNITS_MAX;
use sagedb_base::planted::{self, Bug};
use sagedb_base::small::SmallMap;
use sagedb_protocol::redis::{Exec, Invocation, Unit};
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;

use crate::backend::Origin;
use crate::coordinator::requests::redis::split::{self, ReplyMerge};
use crate::coordinator::requests::redis::{Router, gather, program};
use crate::coordinator::ring_snapshot::RingSnapshot;

/// One group's share of the first round.
struct Share {
    /// A key that routes to the group.
    route: Key,
    /// Each command follows the stamps of its keys.
    units: Vec<Unit>,
    /// How many of them belong to the client's first unit.
    of_first: usize,
}

/// How the reply to a command is put together.
struct Assembly {
    /// The group of each part.
    groups: Vec<GroupId>,
    /// `None` if the command is its only part.
    merge: Option<ReplyMerge>,
}

/// The first round for some units.
#[derive(Default)]
struct Plan {
    shares: SmallMap<GroupId, Share>,
    /// For each unit, those of its commands.
    assemblies: Vec<Vec<Assembly>>,
}

impl Plan {
    /// Plans the first units that need no locks, and that fit into one request to each group.
    fn of(ring: &RingSnapshot, units: &[Unit]) -> Self {
        let mut plan = Self::default();
        for unit in units {
            let is_plain = match unit {
                Unit::Exec(exec) => exec.watched.is_empty(),
                other => matches!(other, Unit::Call(_)),
            };
            let is_full = plan.shares.values().any(|share| share.units.len() >= PIPELINE_UNITS_MAX);
            if !is_plain || is_full || unit.access() != Access::Read {
                break;
            }

            let assemblies = unit.calls().iter().map(|call| plan.add_command(ring, call)).collect();
            let Some(assemblies) = assemblies else { break };
            if plan.assemblies.is_empty() {
                for share in plan.shares.values_mut() {
                    share.of_first = share.units.len();
                }
            }
            plan.assemblies.push(assemblies);
        }
        plan
    }

    /// Adds a command, or its parts. Returns `None` if it needs the keys of two groups together.
    fn add_command(&mut self, ring: &RingSnapshot, call: &Invocation) -> Option<Assembly> {
        if call.script.is_some() || call.may_publish() || gather::has_hidden_keys(call) {
            return None;
        }
        if let Some(group) = self.add_part(ring, call) {
            return Some(Assembly { groups: vec![group], merge: None });
        }

        let split = split::split(ring, call)?;
        let groups = split.calls.iter().map(|part| self.add_part(ring, part));
        Some(Assembly { groups: groups.collect::<Option<_>>()?, merge: Some(split.merge) })
    }

    /// Adds a command if one group has all its keys, and returns that group.
    fn add_part(&mut self, ring: &RingSnapshot, call: &Invocation) -> Option<GroupId> {
        let mut keys = Vec::new();
        call.add_keys(&mut keys);
        let route = keys.first().cloned().unwrap_or_else(|| ring.default_route());
        let group = ring.owner(&route).id;
        if keys.iter().skip(1).any(|key| ring.owner(key).id != group) {
            return None;
        }

        let new = || Share { route, units: Vec::new(), of_first: 0 };
        let share = self.shares.entry(group).or_insert_with(new);
        share.units.extend(keys.into_iter().map(Unit::Stamp));
        share.units.push(Unit::Call(call.clone()));
        Some(group)
    }
}

/// What a group has returned in the first round. It may have stopped early.
struct Provisional {
    stamps: Vec<(Key, Bytes)>,
    replies: Vec<Reply>,
}

impl Router {
    /// Executes the first units at one instant, and returns their replies. There are none if a key
    /// has changed meanwhile, or if the first unit needs locks.
    ///
    /// # Errors
    /// If a group is unavailable.
    pub(super) async fn read_validated(
        &self,
        ring: &RingSnapshot,
        origin: Origin<'_>,
        units: &[Unit],
    ) -> Result<Vec<Reply>, CommandError> {
        let origin = Origin { consistency: Consistency::Linearizable, ..origin };
        let Plan { shares, assemblies } = Plan::of(ring, units);
        if assemblies.is_empty() {
            return Ok(Vec::new());
        }

        let reads = shares.iter().map(|(group, share)| self.read_share(origin, *group, share));
        let mut parts = SmallMap::new();
        let mut checks = Vec::new();
        for ((group, share), read) in shares.iter().zip(try_join_all(reads).await?) {
            parts.insert(*group, read.replies.into_iter());
            checks.push(self.are_current(origin, (*group, share.route.clone()), read.stamps));
        }

        let mut replies = Vec::new();
        for (unit, commands) in units.iter().zip(assemblies) {
            let own = commands.into_iter().map(|Assembly { groups, merge }| {
                let parts = groups.iter().map(|group| parts.get_mut(group)?.next());
                let mut parts: Vec<Reply> = parts.collect::<Option<_>>()?;
                let Some(merge) = merge else { return parts.pop() };
                Some(merge.apply(parts.into_iter().map(Ok).collect()).unwrap_or_else(Reply::from))
            });
            let Some(mut own) = own.collect::<Option<Vec<Reply>>>() else { break };
            replies.extend(if let Unit::Exec(_) = unit {
                Some(Reply::Array(own))
            } else {
                own.pop()
            });
        }

        // With locks, the unit gets the error for that.
        if program::check_reply(replies.iter().map(Reply::held_bytes).sum()).is_err() {
            return Ok(Vec::new());
        }

        let needs_check = !replies.is_empty() && !planted::bug(Bug::ReadOnce);
        if needs_check && try_join_all(checks).await?.contains(&false) {
            replies.clear();
        }
        Ok(replies)
    }

    /// Sends a group its share, until at least the part of the first unit is executed. It stops
    /// at replies that exceed those of one request, which need the admission control of
    /// transactions.
    async fn read_share(
        &self,
        origin: Origin<'_>,
        group: GroupId,
        share: &Share,
    ) -> Result<Provisional, CommandError> {
        let mut read = Provisional { stamps: Vec::new(), replies: Vec::new() };
        let mut done = 0;
        let mut bytes = 0;
        loop {
            let units = &share.units[done..share.units.len().min(done + PIPELINE_UNITS_MAX)];
            let results = self.in_group(origin, (group, share.route.clone()), units).await;
            let received: usize = results.iter().flatten().flatten().map(Reply::held_bytes).sum();
            for (unit, result) in units.iter().zip(results.into_iter().flatten()) {
                done += 1;
                match (unit, result) {
                    (_, Err(error @ CommandError::Unavailable(_))) => return Err(error),
                    (Unit::Stamp(key), Ok(Reply::Bulk(stamp))) => {
                        read.stamps.push((key.clone(), stamp));
                    }
                    // The unit gets this error on its own, or with locks.
                    (Unit::Stamp(_), _) | (_, Err(_)) => return Ok(read),
                    (_, Ok(reply)) => {
                        bytes += reply.held_bytes();
                        read.replies.push(reply);
                    }
                }
            }

            // Each key that has moved would need a transaction of its own.
            let is_own = |key: &Key| {
                self.dispatcher.ring.active().is_ok_and(|ring| ring.owner(key).id == group)
            };
            let has_moved = read.stamps.last().is_some_and(|(key, _)| !is_own(key));
            let is_large = bytes.max(received) > knobs::READ_REPLY_BYTES.get();
            if done >= share.of_first || is_large || has_moved {
                return Ok(read);
            }
        }
    }

    /// Whether the keys of one group still have these stamps.
    async fn are_current(
        &self,
        origin: Origin<'_>,
        route: (GroupId, Key),
        watched: Vec<(Key, Bytes)>,
    ) -> Result<bool, CommandError> {
        if watched.is_empty() {
            return Ok(true);
        }

        let check = Unit::Exec(Exec { watched, calls: Vec::new() }.into());
        match self.in_group(origin, route, &[check]).await.pop().flatten() {
            Some(Err(error @ CommandError::Unavailable(_))) => Err(error),
            result => Ok(matches!(result, Some(Ok(Reply::Array(_))))),
        }
    }
}
