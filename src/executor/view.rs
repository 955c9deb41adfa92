//! One request's view of a state. It enforces the user's rights, the group's ranges, and the locks.
//!
//! Commands know nothing about users, groups or locks. They use a key space, which asks the
//! [`View`] for permission and for items. So the checks also cover the keys that a script computes
//! while it runs.
//!
//! A key is looked up in three layers, and the first layer that knows the key wins:
//!
//! 1. The *write set*: the request's own uncommitted effects.
//! 2. The *overlay*: items that earlier requests have written to the executor's tip, and that are
//!    not merged into the tip's map yet. A read outside the executor has no overlay.
//! 3. The map of the state.
//!
//! A request changes only its write set, so [`View::run`] can roll it back without touching the
//! state. The [`ViewRole`] decides which locks stand in the request's way.

use std::any::Any;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::{self, AssertUnwindSafe};
use std::slice;

use keyspace::effect::LogPosition;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::names;
use keyspace::{Base, Context, Keyspace, Permission, WriteSet, merge_keys};
use sagedb_base::limits::{PIPELINE_UNITS_MAX, VALUE_BYTES_MAX};
use sagedb_base::planted::{self, Bug};
use sagedb_base::{invariants, panics};
use sagedb_protocol::redis::RedisClient;
use sagedb_protocol::versions::check_loggable;
use sagedb_types::clock::TimestampMs;
use sagedb_types::item::{Item, Version};
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_users::{Right, User, channels};

use crate::executor::order::OrderCheck;
use crate::executor::sampling::Sampler;
use crate::executor::subtxns::Subtxns;
use crate::executor::tip::Tip;
use crate::executor::{Inputs, recency};
use crate::store::state::State;

/// How far the time can advance during a request: by a microsecond with each unit.
const PIPELINE_MS_MAX: u64 = PIPELINE_UNITS_MAX.div_ceil(1000) as u64;

/// Who uses a state.
#[derive(Clone, Copy)]
pub(super) enum ViewRole<'a> {
    /// A read-only request, on the applied state.
    Reader,
    /// A request in one group, on the tip. Locks in memory exclude only its writes: their
    /// transactions have not prepared, so a reader is serialized before them.
    Writer {
        subtxns: &'a Subtxns,
        /// Set if the result may depend on an expiry that the log doesn't show yet.
        saw_expiry: &'a Cell<bool>,
        /// Set if the request may have to wait behind others, or others behind it.
        order: Option<&'a OrderCheck<'a>>,
        sampler: Option<&'a Sampler<'a>>,
    },
    /// A cross-shard transaction that has locked these keys.
    Participant(&'a BTreeSet<Key>),
    /// A cross-shard transaction that lists this group's share of a span.
    Lister,
}

/// A state as one request may see it.
pub(super) struct View<'a> {
    pub(super) state: &'a State,
    /// Set if `state` belongs to the tip. No item of the overlay has the read lock of a prepared
    /// transaction.
    pub(super) tip: Option<&'a Tip>,
    pub(super) role: ViewRole<'a>,
    /// `None` for HTTP, where the rights on all keys were checked in advance.
    pub(super) client: Option<&'a RedisClient>,
    pub(super) now_us: u64,
}

impl View<'_> {
    /// Runs `work` on `writes` above this view. Returns its result, the new write set, and the time
    /// afterwards. After an abort or a panic, the write set is as before.
    pub(super) fn run<T>(
        &self,
        writes: WriteSet,
        (ts, inputs): (TimestampMs, &Inputs),
        work: impl FnOnce(&mut Keyspace<'_>) -> Result<T, Abort>,
    ) -> (Result<T, Abort>, WriteSet, u64) {
        let value_bytes_max = self.client.map_or(VALUE_BYTES_MAX, |client| client.value_bytes_max);
        let is_importing = self.client.is_some_and(|client| client.is_importing);
        let Inputs { dates, seed, .. } = *inputs;
        let context =
            Context { now_us: self.now_us, dates, ts, seed, value_bytes_max, is_importing };
        let mut db = Keyspace::new(self, writes, context, inputs.limit.budget());
        let savepoint = db.savepoint();
        let earlier = db.writes().effects().len();

        // A panic in a command fails only its request, not the process.
        let result = panics::contain(|| panic::catch_unwind(AssertUnwindSafe(|| work(&mut db))));
        let result = result.unwrap_or_else(|_| {
            invariants::count_violation();
            Err(Abort::Failed("ERR internal error; see the server's log".into()))
        });

        // The group's protocol level must be able to express the new effects.
        let result = result.and_then(|result| {
            let loggable = check_loggable(self.state.level, &db.writes().effects()[earlier..]);
            loggable.map(|()| result).map_err(Abort::from)
        });

        if result.is_err() && !planted::bug(Bug::KeepAborted) {
            db.roll_back(savepoint);
        }

        let now_us = db.context.now_us;
        (result, db.finish(), now_us)
    }

    /// Fails if the key belongs to another group, or if a lock excludes this access. A cross-shard
    /// transaction may use only the keys that it has locked.
    #[inline]
    fn check_key(&self, key: &Key, right: Right) -> Result<(), Abort> {
        let is_locked = match self.role {
            ViewRole::Participant(locked) if locked.contains(key) => return Ok(()),
            // The copy of a pop has a new name, in the range of its locked list.
            ViewRole::Participant(_) if right == Right::Write && names::is_kept(key) => {
                return Ok(());
            }
            ViewRole::Participant(_) | ViewRole::Lister => return Err(Abort::Foreign(key.clone())),
            ViewRole::Reader if right == Right::Read => {
                self.state.is_undecided(key, self.state.clock)
            }
            ViewRole::Writer { .. } if right == Right::Read => {
                self.state.is_undecided(key, self.now_us / 1000)
            }
            ViewRole::Writer { subtxns, .. } => {
                self.state.open_txns.locks(key) || subtxns.holder(key).is_some()
            }
            ViewRole::Reader => return Err(only_reads()),
        };

        if self.state.check_owned(key).is_err() && !self.restores(key) {
            return Err(Abort::Foreign(key.clone()));
        }
        if is_locked {
            return Err(Abort::Locked(key.clone()));
        }

        // A renewal may be in flight, so only the executor can tell whether a key expires.
        if matches!(self.role, ViewRole::Reader) && self.state.is_expiring(key, self.now_us / 1000)
        {
            return Err(Abort::NeedsExecutor);
        }
        Ok(())
    }

    /// Whether the request restores this key of a lost group. The keys of an HTTP write are checked
    /// in advance, so no other one gets here.
    fn restores(&self, key: &Key) -> bool {
        matches!(self.role, ViewRole::Writer { .. })
            && self.client.is_none()
            && self.state.incoming_from_lost().is_some()
            && self.state.is_copying(key)
    }

    /// The time by which listed keys expire. For a reader, only the log decides that.
    fn listing_time(&self, now: TimestampMs) -> TimestampMs {
        match self.role {
            ViewRole::Reader => self.state.clock,
            ViewRole::Writer { saw_expiry, .. } => {
                saw_expiry.set(true);
                now
            }
            ViewRole::Participant(_) | ViewRole::Lister => now,
        }
    }

    /// The keys of a span in the overlay, with whether each exists at the time `now`.
    fn written(&self, span: Span, now: TimestampMs) -> impl Iterator<Item = (&Key, bool)> {
        let written = self.tip.map(|tip| tip.overlay().span(span)).into_iter().flatten();
        let visible = written.filter(|(key, _)| names::staging_token(key).is_none());
        visible.map(move |(key, (_, item))| {
            (key, item.as_ref().is_some_and(|item| !item.is_expired(now)))
        })
    }

    /// Fails if other groups may own keys of the span, or a prepared transaction has locked one.
    /// As for a single key, a reader also fails if a key is due.
    fn check_span(&self, span: &Span) -> Result<(), Abort> {
        let is_only_group =
            self.state.claim.as_ref().is_none_or(|claim| claim.topology.groups.len() == 1);
        let owns_all = (is_only_group && !self.state.owns_nothing())
            || span.tag().is_some_and(|key| self.state.check_owned(&key).is_ok());

        match self.role {
            ViewRole::Lister => Ok(()),
            ViewRole::Reader | ViewRole::Writer { .. } if owns_all => {
                if let Some(key) = self.state.open_txns.first_locked(span) {
                    return Err(Abort::Locked(key.clone()));
                }
                let is_due = matches!(self.role, ViewRole::Reader)
                    && self.state.expiring_key(span, self.now_us / 1000).is_some();
                if is_due { Err(Abort::NeedsExecutor) } else { Ok(()) }
            }
            ViewRole::Reader | ViewRole::Writer { .. } | ViewRole::Participant(_) => {
                Err(Abort::ForeignSpan(Box::new(span.clone())))
            }
        }
    }
}

fn only_reads() -> Abort {
    Abort::Failed("ERR the request may only read".into())
}

/// Fails if a user lacks the right for something. Each call has passed [`User::check_call`]; this
/// adds the keys that no argument names.
pub(crate) fn check_rights(
    user: Option<&User>,
    permission: Permission<'_>,
) -> Result<(), CommandError> {
    Ok(match (user, permission) {
        (_, Permission::Publish(message)) => return channels::check_publish(user, message),
        (None, _) => Ok(()),
        // No client can name such a key.
        (_, Permission::Write(key)) if names::is_kept(key) => Ok(()),
        (Some(user), Permission::Read(key)) => user.check_key(&[], Right::Any, key),
        (Some(user), Permission::Write(key)) => user.check_key(&[], Right::Write, key),
        (Some(user), Permission::List(span)) => user.check_span(&[], Right::Read, span),
        (Some(user), Permission::Flush(span)) => user.check_flush(span),
    }?)
}

impl Base for View<'_> {
    fn check(&self, permission: Permission<'_>) -> Result<(), CommandError> {
        check_rights(self.client.and_then(|client| client.user.as_deref()), permission)?;
        if let ViewRole::Writer { order: Some(order), .. } = self.role {
            order.record(permission);
        }
        if let ViewRole::Writer { sampler: Some(sampler), .. } = self.role {
            sampler.record(permission);
        }

        Ok(match permission {
            Permission::Read(key) => self.check_key(key, Right::Read),
            Permission::Write(key) => self.check_key(key, Right::Write),
            Permission::List(span) | Permission::Flush(span) => self.check_span(span),
            // Any group logs messages. They need no lock, because no request reads them.
            Permission::Publish(_) => match self.role {
                ViewRole::Reader | ViewRole::Lister => Err(only_reads()),
                ViewRole::Writer { .. } | ViewRole::Participant(_) => Ok(()),
            },
        }?)
    }

    fn stored_state(&self) -> Option<&dyn Any> {
        Some(self.state)
    }

    fn begin_search(
        &self,
        command: &str,
        span: &Span,
        now: TimestampMs,
    ) -> Result<Vec<(Key, Option<Item>)>, CommandError> {
        if let Some(user) = self.client.and_then(|client| client.user.as_deref()) {
            user.check_span(&[command], Right::Read, span)?;
        }
        self.check_span(span)?;

        // As for a single key, only the executor can tell whether a key that is due expires.
        if let ViewRole::Writer { saw_expiry, .. } = self.role {
            saw_expiry.set(true);
        } else if self.state.unlogged_expiry(slice::from_ref(span), now).is_some() {
            return Err(Abort::NeedsExecutor.into());
        }

        let Some(tip) = self.tip else { return Ok(Vec::new()) };
        let written = tip.overlay().span(span.clone());
        Ok(written.map(|(key, (_, item))| (key.clone(), item.clone())).collect())
    }

    fn item(&self, key: &Key) -> Option<Item> {
        let item = match self.tip.and_then(|tip| tip.overlay().get(key)) {
            Some((_, item)) => item.clone(),
            None => self.state.map.get(key),
        };

        // Time advances during a pipeline, so an item that is about to expire counts, too.
        if let ViewRole::Writer { saw_expiry, .. } = self.role
            && let Some(item) = &item
            && self.state.expires_by(item, self.now_us / 1000 + PIPELINE_MS_MAX)
        {
            saw_expiry.set(true);
        }

        if item.is_some() {
            recency::touch(key);
        }
        item
    }

    fn prefetch(&self, keys: &mut dyn Iterator<Item = Key>) {
        self.state.map.prefetch(keys);
    }

    fn keys(&self, span: Span, now: TimestampMs) -> Box<dyn Iterator<Item = (Key, bool)> + '_> {
        let now = self.listing_time(now);
        let stored = self
            .state
            .range(&span)
            .map(move |stored| (stored.key, stored.header.expires.has_passed(now)));
        let written = self.written(span, now).map(|(key, exists)| (key.clone(), !exists));
        Box::new(merge_keys(written, stored))
    }

    fn count(
        &self,
        span: &Span,
        now: TimestampMs,
        budget: &Budget,
    ) -> Result<Option<usize>, CommandError> {
        let now = self.listing_time(now);
        let Some(mut count) = self.state.count(span, now, budget)? else { return Ok(None) };

        // Correct the count for the keys that the overlay creates or deletes.
        for (key, exists) in self.written(span.clone(), now) {
            budget.step(key.as_bytes().len())?;
            let header = self.state.map.header(key);
            let existed = header.is_some_and(|header| !header.expires.has_passed(now));
            count = count + usize::from(exists) - usize::from(existed);
        }
        Ok(Some(count))
    }

    fn estimate(&self, span: &Span) -> usize {
        self.state.map.ranks(span).len() + self.written(span.clone(), 0).count()
    }

    fn key_near(&self, span: &Span, rank: usize) -> Option<Key> {
        let ranks = self.state.map.ranks(span);
        self.state.map.range(ranks.start + rank..ranks.end).next().map(|stored| stored.key)
    }

    fn position(&self) -> Option<LogPosition> {
        let index = match self.tip {
            // The last batch of the tip may still be open.
            Some(tip) => tip.index(),
            None => self.state.next_index(),
        };
        Some(LogPosition { group: self.group()?, index })
    }

    fn may_have_existed(&self, key: &Key, since: LogPosition) -> Result<bool, CommandError> {
        // Only the executor has the history.
        let Some(tip) = self.tip else { return Err(Abort::NeedsExecutor.into()) };

        // The history lacks the changes that a key has had in another group.
        let has_moved =
            self.group() != Some(since.group) || self.state.owner_since() >= since.index;
        Ok(has_moved || tip.may_have_written(key, since.index))
    }

    fn group(&self) -> Option<u64> {
        self.state.group.as_ref().map(|(id, _)| id.0)
    }

    fn token_of(&self, key: &Key) -> u64 {
        self.state.token(key).0
    }

    fn version_floor(&self) -> Version {
        self.state.version_floor
    }

    fn floor_of(&self, key: &Key) -> Version {
        self.state.floors.of(key)
    }
}
