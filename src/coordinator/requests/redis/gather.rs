//! Executes a command such as `SUNIONSTORE` or `RENAME` in the coordinator, on copies of its keys.
//!
//! Keys that were not fetched yet count as absent, and are recorded as misses. The caller fetches
//! them under locks, and executes the command again. The same holds for listings and counts.
//!
//! The command executes in the time of the deciding group. If another group's time differs, the
//! times of its items are shifted on their way in, and those of its effects on their way out.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::time::Instant;

use keyspace::command::Run;
use keyspace::dates::DateConversion;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::Reply;
use keyspace::{Base, Context, Effect, Keyspace, Permission, WriteSet};
use sagedb_base::limits::VALUE_BYTES_MAX;
use sagedb_protocol::cross_shard::Survey;
use sagedb_protocol::redis::{Invocation, RedisClient};
use sagedb_types::clock::TimestampMs;
use sagedb_types::item::{Item, Version};
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::time_shift::TimeShift;

use crate::coordinator::requests::redis::listing::Listing;
use crate::executor::read::check_rights;

/// The most keys that one command can fetch.
const KEYS_MAX: usize = 256 * 1024;

/// What was fetched so far.
#[derive(Default)]
pub(super) struct Gathered {
    pub(super) items: BTreeMap<Key, Option<Item>>,
    pub(super) listing: Listing,
    /// The results of [`Survey::Count`] and [`Survey::Sample`].
    pub(super) counts: Vec<Counted>,
    /// How the deciding group converts dates.
    pub(super) dates: DateConversion,
    /// For each fetched key whose group has another time, the shift to that time.
    pub(super) shifts: BTreeMap<Key, TimeShift>,
}

/// What all groups together have replied to a survey.
pub(super) struct Counted {
    pub(super) span: Span,
    pub(super) want: Survey,
    pub(super) sample: Option<Key>,
    pub(super) keys: u64,
}

/// A key as its group has returned it.
pub(super) struct Fetched {
    pub(super) key: Key,
    pub(super) item: Option<Item>,
    /// From the time of the key's group to that of the deciding group.
    pub(super) shift_in: TimeShift,
    /// The way back.
    pub(super) shift_out: TimeShift,
}

/// The result of one execution: the reply and the effects, or what must be fetched first.
pub(super) enum Try {
    Done(Reply, Vec<Effect>),
    NeedsKeys(BTreeSet<Key>),
    /// The first keys of this span.
    NeedsList(Span),
    /// Whether the stale keys of this listed span exist.
    NeedsRefresh(Span),
    NeedsCount(Span, Survey),
}

/// The fetched keys as a keyspace, which records the keys that a command misses.
struct Copies<'a> {
    gathered: &'a Gathered,
    client: &'a RedisClient,
    missing: RefCell<BTreeSet<Key>>,
    /// The first listing or count that it has missed. What the command does afterwards is void.
    unlisted: OnceCell<Try>,
}

impl Copies<'_> {
    fn counted(&self, span: &Span, want: Survey) -> Option<&Counted> {
        let found = self.gathered.counts.iter().find(|own| own.want == want && own.span == *span);
        if found.is_none() {
            self.unlisted.get_or_init(|| Try::NeedsCount(span.clone(), want));
        }
        found
    }

    /// The number of keys that a survey has found; 0 if it is missing.
    fn number(&self, span: &Span, want: Survey) -> usize {
        let keys = self.counted(span, want).map_or(0, |counted| counted.keys);
        usize::try_from(keys).unwrap_or(usize::MAX)
    }
}

impl Gathered {
    /// Adds a key. If its group has another time, that can take long.
    pub(super) fn add(&mut self, Fetched { key, mut item, shift_in, shift_out }: Fetched) {
        if !shift_in.is_zero() {
            if let Some(item) = &mut item {
                shift_in.apply_to_item(item);
            }
            self.shifts.insert(key.clone(), shift_out);
        }
        self.items.insert(key, item);
    }

    /// The hashes with expiring fields that a command may have looked into. Only `SORT` does that.
    pub(super) fn read_hashes(&self, call: &Invocation) -> impl Iterator<Item = Key> + use<'_> {
        let sorts = call.command().is_ok_and(|command| command.name.starts_with("sort"));
        self.items.iter().filter_map(move |(key, item)| {
            if !sorts {
                return None;
            }
            let hash = item.as_ref()?.value.as_hash()?;
            hash.next_expiry(None).map(|_| key.clone())
        })
    }

    /// Executes a command at the time `now_us`, with this seed.
    pub(super) fn execute(
        &self,
        client: &RedisClient,
        call: &Invocation,
        now_us: u64,
        seed: u64,
        deadline: Option<Instant>,
    ) -> Result<Try, Abort> {
        let copies = Copies {
            gathered: self,
            client,
            missing: RefCell::default(),
            unlisted: OnceCell::new(),
        };

        // Each item and field was alive by the clock of its own group. So the command runs before
        // the earliest expiry, even if `now_us` is later.
        let expiries = self.items.values().flatten().filter_map(|item| item.next_expiry(0));
        let now_us =
            expiries.map(|at| at.saturating_mul(1000).saturating_sub(1)).fold(now_us, u64::min);

        let RedisClient { value_bytes_max, is_importing, .. } = *client;
        // `ts` stamps only the copies. The real items get the time of the transaction.
        let context =
            Context { now_us, dates: self.dates, ts: 0, seed, value_bytes_max, is_importing };
        let mut db = Keyspace::new(&copies, WriteSet::default(), context, Budget::until(deadline));
        let reply = match call.command().map(|command| command.run) {
            Ok(Run::Function(function)) => db.call(function, call.cursor()),
            Ok(Run::Script | Run::Session) => Ok(CommandError::syntax().into()),
            Err(error) => error.into_reply(),
        };
        let mut effects = db.finish().into_effects();
        for effect in &mut effects {
            if let Some(shift) = self.shifts.get(&effect.key) {
                shift.apply_to_effect(effect);
            }
        }

        // The reply counts only if the command has missed nothing.
        if let Some(need) = copies.unlisted.into_inner() {
            return Ok(need);
        }
        match (reply, copies.missing.into_inner()) {
            (Err(abort), _) => Err(abort),
            (Ok(reply), missing) if missing.is_empty() => Ok(Try::Done(reply, effects)),
            (Ok(_), missing) => Ok(Try::NeedsKeys(missing)),
        }
    }
}

/// Whether a command uses keys that it doesn't declare.
pub(super) fn has_hidden_keys(call: &Invocation) -> bool {
    const NAMES: &[&str] = &[
        "copy",
        "dbsize",
        "flushall",
        "flushdb",
        "ft.aggregate",
        "ft.hybrid",
        "ft.info",
        "ft.search",
        "ft.tagvals",
        "georadius",
        "georadiusbymember",
        "keys",
        "move",
        "randomkey",
        "scan",
        "sort",
        "sort_ro",
    ];
    call.command().is_ok_and(|command| NAMES.contains(&command.name))
}

/// The reply to a command if none of its keys exists.
pub(super) fn without_keys(call: &Invocation) -> Reply {
    let client = RedisClient { user: None, value_bytes_max: VALUE_BYTES_MAX, is_importing: false };
    let mut keys = Vec::new();
    call.add_keys(&mut keys);
    let mut gathered = Gathered::default();
    gathered.items.extend(keys.into_iter().map(|key| (key, None)));

    match gathered.execute(&client, call, 0, 0, None) {
        Ok(Try::Done(reply, _)) => reply,
        Ok(_) => Reply::Nil,
        Err(abort) => Reply::Error(abort.to_string()),
    }
}

impl Base for Copies<'_> {
    fn check(&self, permission: Permission<'_>) -> Result<(), CommandError> {
        check_rights(self.client.user.as_deref(), permission)?;

        match permission {
            Permission::Read(key) | Permission::Write(key)
                if !self.gathered.items.contains_key(key) =>
            {
                let mut missing = self.missing.borrow_mut();
                missing.insert(key.clone());
                if missing.len() + self.gathered.items.len() > KEYS_MAX {
                    let text =
                        format!("ERR a command can use at most {KEYS_MAX} keys of several shards");
                    return Err(Abort::Failed(text).into());
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn item(&self, key: &Key) -> Option<Item> {
        self.gathered.items.get(key)?.clone()
    }

    fn keys(&self, span: Span, _: TimestampMs) -> Box<dyn Iterator<Item = (Key, bool)> + '_> {
        let listing = &self.gathered.listing;
        let (listed, mut rest) = listing.split(&span);
        if listing.stale_in(listed.clone()).next().is_some() {
            self.unlisted.get_or_init(|| Try::NeedsRefresh(listed));
            return Box::new(iter::empty());
        }

        // The rest is needed only if the command reads beyond the listed keys.
        let end = iter::from_fn(move || {
            let rest = rest.take()?;
            self.unlisted.get_or_init(|| Try::NeedsList(rest));
            None
        });
        Box::new(listing.keys_in(listed).map(|key| (key.clone(), false)).chain(end))
    }

    fn count(
        &self,
        span: &Span,
        _: TimestampMs,
        _: &Budget,
    ) -> Result<Option<usize>, CommandError> {
        Ok(Some(self.number(span, Survey::Count)))
    }

    fn estimate(&self, span: &Span) -> usize {
        self.number(span, Survey::Sample)
    }

    fn key_near(&self, span: &Span, _: usize) -> Option<Key> {
        self.counted(span, Survey::Sample)?.sample.clone()
    }

    // The groups assign the versions.
    fn version_floor(&self) -> Version {
        0
    }

    fn floor_of(&self, _: &Key) -> Version {
        0
    }

    fn has_one_log(&self) -> bool {
        false
    }
}
