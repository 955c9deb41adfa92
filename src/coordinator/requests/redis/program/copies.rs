//! Executes a command in the coordinator, on copies of its keys and on listings of the groups.

use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use keyspace::Effect;
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use sagedb_base::small::SmallMap;
use sagedb_protocol::cross_shard::{RedisWork, Survey, Work, WorkResult};
use sagedb_protocol::redis::{Invocation, Unit};
use sagedb_protocol::versions::ATOMIC_FLUSHES;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::{Found, Span};

use crate::coordinator::requests::redis::gather::{Counted, Fetched, Gathered, Try};
use crate::coordinator::requests::transaction::{GroupStep, TxnStop};
use crate::store::threads::on_thread;

use super::Program;

impl Program<'_> {
    /// Executes a command on copies of its keys, and sends its effects to their groups.
    pub(super) async fn execute_on_copies(&mut self, call: &Invocation) -> Result<Reply, TxnStop> {
        let mut gathered = Gathered { dates: self.transaction.dates(), ..Gathered::default() };
        let mut fetched = Vec::new();
        let seed = host::seed();
        self.listing.begin(call);

        // Each execution may reveal more keys. All use the same seed, to make the same choices.
        loop {
            let client = Arc::clone(self.client);
            let call_copy = call.clone();
            let now_us = self.transaction.now_us;
            let limit = self.time_limit;
            let new = take(&mut fetched);
            gathered.listing = take(&mut self.listing);
            let executed = on_thread(move || {
                for item in new {
                    gathered.add(item);
                }
                (gathered.execute(&client, &call_copy, now_us, seed, limit), gathered)
            });
            let (result, returned) = executed.await.map_err(|_| TxnStop::unexpected())?;
            gathered = returned;
            self.listing = take(&mut gathered.listing);

            match result.map_err(TxnStop::Aborted)? {
                Try::NeedsKeys(keys) => fetched = self.fetch(keys, &gathered).await?,
                Try::NeedsList(span) => self.list(span).await?,
                Try::NeedsRefresh(span) => self.refresh(span).await?,
                Try::NeedsCount(span, want) => gathered.counts.push(self.count(span, want).await?),
                Try::Done(reply, effects) => {
                    self.pushes.record_keys(self.unit, call, gathered.items.keys());

                    // A participant assumes that the command uses no fields of a fetched hash. So
                    // read the stamps of the hashes that the command did read.
                    let stamps = gathered.read_hashes(call).map(Unit::Stamp).collect();
                    self.scatter(stamps).await?;

                    for effect in &effects {
                        self.listing.invalidate(&effect.key);
                    }
                    let grows = call.grows();
                    let effects =
                        self.by_group(effects, |effect: &Effect| vec![effect.key.clone()]);
                    self.step(effects, RedisWork::Record, self.allows_oom || !grows).await?;
                    return Ok(reply);
                }
            }
        }
    }

    /// Locks keys, and returns the items that `gathered` lacks.
    async fn fetch(
        &mut self,
        keys: BTreeSet<Key>,
        gathered: &Gathered,
    ) -> Result<Vec<Fetched>, TxnStop> {
        let groups = self.by_group(keys, |key: &Key| vec![key.clone()]);
        let allows_oom = true;
        let mut results = self.step(groups.clone(), RedisWork::Fetch, allows_oom).await?;

        let mut fetched = Vec::new();
        for (group, (_, keys)) in groups {
            let deciding = self.transaction.id.decides;
            let shift_in = self.transaction.shift(group, deciding);
            let shift_out = self.transaction.shift(deciding, group);
            match results.remove(&group) {
                Some(WorkResult::Items(items)) if items.len() == keys.len() => {
                    let own = keys.into_iter().zip(items);
                    fetched.extend(own.map(|(key, item)| Fetched {
                        key,
                        item,
                        shift_in,
                        shift_out,
                    }));
                }
                _ => return Err(TxnStop::unexpected()),
            }
        }

        let items = gathered.items.values().chain(fetched.iter().map(|new| &new.item));
        self.hold(items.flatten().map(|item| item.value.data.len()).sum())?;
        Ok(fetched)
    }

    /// Adds the first keys of a span to the listing.
    async fn list(&mut self, span: Span) -> Result<(), TxnStop> {
        let limit = self.listing.page_keys(self.transaction.ring.groups_of(&span).len());
        let mut pages = Vec::new();
        for result in self.survey(&span, Survey::Keys(limit)).await? {
            let WorkResult::Keys(keys) = result else { return Err(TxnStop::unexpected()) };
            pages.push(keys);
        }

        self.listing.add(span, pages, limit);
        self.memory.hold(self.listing.bytes)
    }

    /// Counts the keys of a span, and chooses one if the survey asks for that.
    async fn count(&mut self, span: Span, want: Survey) -> Result<Counted, TxnStop> {
        let mut all = (None, 0);
        for result in self.survey(&span, want).await? {
            let own = match result {
                WorkResult::Counted(sample, keys) => (sample, keys),
                WorkResult::Keys(keys) => {
                    let rank = usize::try_from(host::random()).unwrap_or(0) % keys.len().max(1);
                    (keys.get(rank).cloned(), keys.len() as u64)
                }
                _ => return Err(TxnStop::unexpected()),
            };
            all = Found::either(all, own);
        }
        Ok(Counted { span, want, sample: all.0, keys: all.1 })
    }

    /// Sends a survey to the groups that have keys of a span. Before the cluster is finalized, each
    /// lists all of them instead.
    async fn survey(&mut self, span: &Span, want: Survey) -> Result<Vec<WorkResult>, TxnStop> {
        let ring = Arc::clone(&self.transaction.ring);
        let owners = ring.owners_of(span).ok_or_else(|| Error::from(ring.wrong_shard()))?;

        let mut steps = SmallMap::new();
        for owner in owners.iter().filter(|owner| !owner.ranges.is_empty()) {
            let work = if owner.group.level() >= ATOMIC_FLUSHES {
                RedisWork::Survey { span: span.clone(), want, owner_since: owner.since }
            } else {
                RedisWork::List(span.clone())
            };
            let work = Work::Redis { client: Arc::clone(self.client), allows_oom: true, work };
            steps.insert(owner.group.id, GroupStep { lock: BTreeSet::new(), work });
        }

        // The first step also locks the declared keys, which may be in other groups.
        let asked: Vec<GroupId> = steps.keys().copied().collect();
        let mut results = self.send(steps).await?;
        Ok(asked.iter().filter_map(|group| results.remove(group)).collect())
    }

    /// Finds out which of the stale keys in a listed span exist.
    async fn refresh(&mut self, span: Span) -> Result<(), TxnStop> {
        let stale: Vec<Key> = self.listing.stale_in(span).cloned().collect();
        let probes = stale.iter().map(|key| {
            let (database, name) = names::name(key);
            Invocation::new(database, vec![Bytes::from("exists"), name].into())
        });
        let replies = self.scatter_or_abort(probes.collect()).await?;

        for (key, reply) in stale.into_iter().zip(replies) {
            self.listing.update(key, reply == Reply::Integer(1));
        }
        self.memory.hold(self.listing.bytes)
    }
}
