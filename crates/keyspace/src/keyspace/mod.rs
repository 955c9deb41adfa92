//! The data as a request sees it: its own uncommitted writes on top of a read-only state.

mod kept;
mod key_map;
mod listing;
mod stamps;
mod writes;

pub use self::kept::KeptPop;
pub use self::key_map::KeyMap;
pub use self::listing::merge_keys;

use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::sync::Arc;

use elsa::FrozenVec;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::TimestampMs;
use crate::collections::{CollectionType, HashMutation, Mutation};
use crate::dates::DateConversion;
use crate::effect::{Effect, LogPosition, Message, Predecessors};
use crate::item::{Item, PACKED_BYTES_MAX, Version};
use crate::key::Key;
use crate::limits::{PAGE_BYTES, WRITE_BYTES_MAX};
use crate::redis::args::Args;
use crate::redis::budget::Budget;
use crate::redis::error::{Abort, CommandError, Result};
use crate::redis::names;
use crate::redis::reply::Reply;
use crate::span::Span;
use crate::value::{Data, Rope};

/// The most memory of the items that one command reads together, in bytes.
const LOADED_BYTES_MAX: usize = 256 * 1024 * 1024;
/// What such an item takes besides its key and a packed value, in bytes.
const LOADED_OVERHEAD_BYTES: usize = 128;

/// What a request wants to do with keys.
#[derive(Clone, Copy, Debug)]
pub enum Permission<'a> {
    /// Read a key.
    Read(&'a Key),
    /// Write a key.
    Write(&'a Key),
    /// List the keys of a span.
    List(&'a Span),
    /// Delete all keys of a span.
    Flush(&'a Span),
    /// Publish a message.
    Publish(&'a Message),
}

/// A command's implementation. Its arguments are positioned after the name, and their number fits
/// the arity. If it fails, its effects are rolled back.
pub type Function = fn(&mut Keyspace<'_>, &mut Args<'_>) -> Result<Reply>;

/// The state below a [`Keyspace`]. It doesn't change while a request executes.
pub trait Base {
    /// Fails if the request may not do this: [`CommandError::Refused`] if its user lacks the right,
    /// and [`CommandError::Aborted`] if the keys are locked or in another group.
    fn check(&self, permission: Permission<'_>) -> Result<()>;

    /// The item of a key, also if it has expired.
    fn item(&self, key: &Key) -> Option<Item>;

    /// A hint that the items of these keys are needed next.
    fn prefetch(&self, _keys: &mut dyn Iterator<Item = Key>) {}

    /// The keys of a span in order, with whether each has expired by `now`.
    fn keys(&self, span: Span, now: TimestampMs) -> Box<dyn Iterator<Item = (Key, bool)> + '_>;

    /// The number of keys of a span that have not expired by `now`, if that is known without
    /// listing them. Fails only if the budget's time is over.
    fn count(&self, _span: &Span, _now: TimestampMs, _: &Budget) -> Result<Option<usize>> {
        Ok(None)
    }

    /// About the number of keys in a span, without listing them.
    fn estimate(&self, span: &Span) -> usize {
        self.keys(span.clone(), 0).count()
    }

    /// A key with about this rank in a span, if it can be found without listing the others. It may
    /// have expired or been deleted.
    fn key_near(&self, _span: &Span, _rank: usize) -> Option<Key> {
        None
    }

    /// The highest version of any deleted key. A new key continues above it.
    fn version_floor(&self) -> Version;

    /// A number that rises when an absent key is created and deleted again.
    fn floor_of(&self, key: &Key) -> Version;

    /// The first entry that may have changes which this state lacks, if stamps may name it.
    fn position(&self) -> Option<LogPosition> {
        None
    }

    /// Whether an absent key may have been created at a [position](Base::position) or later.
    ///
    /// # Errors
    /// If the request must be executed again to find that out.
    fn may_have_existed(&self, _key: &Key, _since: LogPosition) -> Result<bool> {
        Ok(true)
    }

    /// The id of the state's group, if it has one.
    fn group(&self) -> Option<u64> {
        None
    }

    /// The point of a key on the ring, if the state is part of one.
    fn token_of(&self, _key: &Key) -> u64 {
        0
    }

    /// Whether all effects go to one log, so that one of them can refer to another key.
    fn has_one_log(&self) -> bool {
        true
    }

    /// The state of a replica below this base, in which an extension finds the search indexes.
    fn stored_state(&self) -> Option<&dyn Any> {
        None
    }

    /// Checks that a command may search a span at the time `now`. Returns the items of the span in
    /// which this base differs from [`Base::stored_state`]; `None` is a deletion.
    fn begin_search(
        &self,
        _command: &str,
        span: &Span,
        _now: TimestampMs,
    ) -> Result<Vec<(Key, Option<Item>)>> {
        Err(Abort::ForeignSpan(Box::new(span.clone())).into())
    }
}

/// The inputs of a request besides its arguments.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    /// The group's time, in microseconds since the Unix epoch. Keys expire by it.
    pub now_us: u64,
    /// Converts the deadlines that clients give or read as dates.
    pub dates: DateConversion,
    /// The time that written items get.
    pub ts: TimestampMs,
    /// Decides the request's random numbers.
    pub seed: u64,
    /// The longest string, in bytes (`--max-value-size`).
    pub value_bytes_max: usize,
    /// Whether the request replays the writes of another server. Only that server decides when a
    /// value has expired, and an error in any command aborts the request.
    pub is_importing: bool,
}

/// How many of the keys that a command has read exist, and how many don't.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Lookups {
    /// Those that exist.
    pub hits: u64,
    /// The others.
    pub misses: u64,
}

/// The uncommitted changes of a request.
#[derive(Clone, Debug, Default)]
pub struct WriteSet {
    /// The new item of each changed key, or the version of its deletion.
    items: KeyMap<Result<Item, Version>>,
    effects: Vec<Effect>,
    /// The sum of [`Effect::bytes`], and the padding of strings.
    bytes: usize,
    /// See [`WriteSet::unallocated_bytes`].
    unallocated_bytes: usize,
    /// The highest version of a deletion in `effects`.
    version_floor: Version,
}

impl WriteSet {
    /// An empty set with space for changes of this many keys.
    pub fn with_capacity(keys: usize) -> Self {
        let mut writes = Self::default();
        writes.items.reserve(keys);
        writes
    }

    /// A set of effects that change no single item.
    pub fn of_flush(effects: Vec<Effect>) -> Self {
        Self { bytes: effects.iter().map(Effect::bytes).sum(), effects, ..Self::default() }
    }

    /// The effects so far, in order.
    pub fn effects(&self) -> &[Effect] {
        &self.effects
    }

    /// The effects, in order.
    pub fn into_effects(self) -> Vec<Effect> {
        self.effects
    }

    /// The effects in order, and the resulting item of each changed key, in no order.
    pub fn into_parts(self) -> (Vec<Effect>, impl Iterator<Item = (Key, Option<Item>)>) {
        (self.effects, self.items.into_iter().map(|(key, item)| (key, item.ok())))
    }

    /// The memory that the effects add only later, in bytes: a copy shares its source, and the
    /// zeros that pad a string are implicit, until a replica loads them from a snapshot.
    pub fn unallocated_bytes(&self) -> usize {
        self.unallocated_bytes
    }

    /// The size of the effects, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// A point to which a [`Keyspace`] can roll back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Savepoint(usize);

/// The data as one request sees it. Expired keys and fields are absent.
pub struct Keyspace<'a> {
    /// The inputs of the request.
    pub context: Context,
    /// Its remaining time and reply memory.
    pub budget: Budget,
    /// What the messages of the current command must follow.
    pub predecessors: Predecessors,
    base: &'a dyn Base,
    writes: WriteSet,
    /// The limit of `writes`, in bytes.
    write_bytes_max: usize,
    /// Seeded by its first use.
    random: RefCell<Option<SmallRng>>,
    /// The items of the base that the current command has borrowed. The base stores them packed.
    /// Most commands use one key, and the first item needs no allocation.
    first_loaded: OnceCell<(Key, Option<Item>)>,
    loaded: FrozenVec<Box<(Key, Option<Item>)>>,
    loaded_bytes: Cell<usize>,
    /// The copies of hashes without their expired fields that it has borrowed.
    trimmed: FrozenVec<Box<Item>>,
    /// Its lookups, and the key of the last one.
    lookups: RefCell<(Lookups, Option<Key>)>,
}

impl<'a> Keyspace<'a> {
    /// Continues `writes` on top of `base`.
    #[inline]
    pub fn new(base: &'a dyn Base, writes: WriteSet, context: Context, budget: Budget) -> Self {
        Self {
            context,
            budget,
            predecessors: Predecessors::default(),
            base,
            writes,
            write_bytes_max: WRITE_BYTES_MAX,
            random: RefCell::new(None),
            first_loaded: OnceCell::new(),
            loaded: FrozenVec::default(),
            loaded_bytes: Cell::new(0),
            trimmed: FrozenVec::default(),
            lookups: RefCell::default(),
        }
    }

    /// The changes of the request.
    #[inline]
    pub fn finish(self) -> WriteSet {
        self.writes
    }

    /// The changes so far.
    pub fn writes(&self) -> &WriteSet {
        &self.writes
    }

    /// Executes one command. If it fails with an error reply, it has no effects.
    ///
    /// # Errors
    /// If the whole request must be rolled back.
    pub fn call(&mut self, function: Function, mut args: Args<'_>) -> Result<Reply, Abort> {
        let savepoint = self.savepoint();
        self.unload();
        self.lookups.take();

        let reply = self.budget.reserve_empty_reply().and_then(|()| function(self, &mut args));
        reply.or_else(|error| {
            let reply = self.fail(error)?;
            self.roll_back(savepoint);
            Ok(reply)
        })
    }

    /// The reply to a command that has failed.
    ///
    /// # Errors
    /// If the whole request must be rolled back.
    pub fn fail(&self, error: CommandError) -> Result<Reply, Abort> {
        match error {
            CommandError::Refused(text) if self.context.is_importing => Err(Abort::Failed(text)),
            error => error.into_reply(),
        }
    }

    /// The [staging key](crate::redis::names::staging) with this id, in the group of `key`.
    pub fn staging_key(&self, key: &Key, id: u128) -> Key {
        names::staging(self.base.token_of(key), id)
    }

    /// Makes space for one effect on each of this many further keys.
    pub fn reserve(&mut self, keys: usize) {
        self.writes.items.reserve(keys);
        self.writes.effects.reserve(keys);
    }

    /// A hint that these keys are used next.
    pub fn prefetch(&self, mut keys: impl Iterator<Item = Key>) {
        self.base.prefetch(&mut keys);
    }

    /// The lookups of the last command.
    #[inline]
    pub fn lookups(&self) -> Lookups {
        self.lookups.borrow().0
    }

    /// The current point.
    pub fn savepoint(&self) -> Savepoint {
        Savepoint(self.writes.effects.len())
    }

    /// Discards the effects since a savepoint. That is rare, so it replays the earlier ones
    /// instead of keeping an undo log.
    pub fn roll_back(&mut self, Savepoint(kept): Savepoint) {
        if kept == self.writes.effects.len() {
            return;
        }
        for effect in std::mem::take(&mut self.writes).effects.into_iter().take(kept) {
            self.budget.step(effect.bytes()).ok();
            self.append(effect);
        }
    }

    /// Records effects that were computed on an earlier state of the base, without any check.
    pub fn rebase(&mut self, effects: impl IntoIterator<Item = Effect>) {
        for effect in effects {
            self.append(effect);
        }
    }

    /// The group's time, in milliseconds.
    pub fn now(&self) -> TimestampMs {
        self.context.now_us / 1000
    }

    /// Whether a value that expires at this time has expired.
    pub fn has_passed(&self, at: TimestampMs) -> bool {
        at <= self.expiry_time()
    }

    /// The time by which values expire.
    fn expiry_time(&self) -> TimestampMs {
        if self.context.is_importing { 0 } else { self.now() }
    }

    /// A random number below `bound`; 0 if `bound` is 0.
    pub fn random(&self, bound: usize) -> usize {
        let mut random = self.random.borrow_mut();
        let random = random.get_or_insert_with(|| SmallRng::seed_from_u64(self.context.seed));
        random.random_range(0..bound.max(1))
    }

    /// The item of a key.
    pub fn item(&self, key: &Key) -> Result<Option<&Item>> {
        self.begin_read(key)?;
        if self.loaded_bytes.get() > LOADED_BYTES_MAX {
            return Err(Abort::ReplyLimit.into());
        }

        let mut item = self.stored(key).filter(|item| !item.is_expired(self.expiry_time()));
        if let Some(stale) = item
            && let Some(count) = self.expired_fields(key, stale)
        {
            self.loaded_bytes.update(|sum| sum + stale.value.data.len().min(PAGE_BYTES));
            let trimmed = self.trim(stale.clone(), count)?;
            item = trimmed.map(|copy| self.trimmed.push_get(Box::new(copy)));
        }

        self.count_lookup(key, item.is_some());
        Ok(item)
    }

    /// A copy of the item of a key, for commands that read many keys one by one. Unlike
    /// [`Keyspace::item`], it retains no memory afterwards.
    pub fn fetch(&self, key: &Key) -> Result<Option<Item>> {
        self.begin_read(key)?;

        let written = self.writes.items.get(key);
        let item = written.map_or_else(|| self.base.item(key), |written| written.clone().ok());
        let mut item = item.filter(|item| !item.is_expired(self.expiry_time()));
        if let Some(count) = item.as_ref().and_then(|item| self.expired_fields(key, item)) {
            item = item.map(|stale| self.trim(stale, count)).transpose()?.flatten();
        }

        self.count_lookup(key, item.is_some());
        Ok(item)
    }

    /// The string at a key.
    ///
    /// # Errors
    /// `WRONGTYPE` if the key holds a collection.
    pub fn string(&self, key: &Key) -> Result<Option<&Rope>> {
        match self.item(key)?.map(|item| &item.value.data) {
            None => Ok(None),
            Some(Data::String(string)) => Ok(Some(string)),
            Some(Data::Collection(_)) => Err(CommandError::wrong_type()),
        }
    }

    /// The collection at a key. Only a stream can be empty.
    ///
    /// # Errors
    /// `WRONGTYPE` if the key holds another type.
    pub fn get<T: CollectionType>(&self, key: &Key) -> Result<Option<&T>> {
        let Some(item) = self.item(key)? else { return Ok(None) };
        item.value.as_collection().and_then(T::of).map(Some).ok_or_else(CommandError::wrong_type)
    }

    /// For an absent key, a version that its next write will exceed. It rises if the key is created
    /// and deleted again.
    pub fn absent_version(&self, key: &Key) -> Version {
        match (self.writes.items.get(key), self.stored(key)) {
            (Some(Err(deleted)), _) => *deleted,
            // The version that removing the expired item will give it.
            (_, Some(expired)) => expired.version + 1,
            (_, None) => self.base.floor_of(key),
        }
    }

    /// The item of a key, also if it has expired.
    fn stored(&self, key: &Key) -> Option<&Item> {
        match self.writes.items.get(key) {
            Some(written) => written.as_ref().ok(),
            None => self.load(key),
        }
    }

    /// The number of expired fields in an item, if it has any. Those of a staging key don't expire.
    fn expired_fields(&self, key: &Key, item: &Item) -> Option<usize> {
        let count = item.value.as_hash()?.count_expired(self.expiry_time());
        (count > 0 && names::staging_token(key).is_none()).then_some(count)
    }

    /// The mutation that removes them, if there is time for that.
    fn field_expiry(&self, count: usize) -> Result<Mutation> {
        self.budget.afford(count)?;
        self.budget.step(count.saturating_mul(PACKED_BYTES_MAX))?;
        Ok(HashMutation::Expire { now: self.expiry_time(), count }.into())
    }

    /// Removes them from a copy. Returns `None` if no field is left.
    fn trim(&self, mut item: Item, count: usize) -> Result<Option<Item>> {
        let Data::Collection(hash) = &mut item.value.data else { return Ok(Some(item)) };
        Arc::make_mut(hash).apply(&self.field_expiry(count)?);
        Ok((!hash.is_absent()).then_some(item))
    }

    #[inline]
    fn count_lookup(&self, key: &Key, exists: bool) {
        let (lookups, last) = &mut *self.lookups.borrow_mut();
        if last.as_ref() != Some(key) {
            *last = Some(key.clone());
            *(if exists { &mut lookups.hits } else { &mut lookups.misses }) += 1;
        }
    }

    #[inline]
    fn begin_read(&self, key: &Key) -> Result<()> {
        self.base.check(Permission::Read(key))?;
        self.budget.step(key.as_bytes().len())
    }

    /// The item of a key in the base. A command usually reads one key several times.
    fn load(&self, key: &Key) -> Option<&Item> {
        if let Some((last, item)) = self.loaded.last().or(self.first_loaded.get())
            && last == key
        {
            return item.as_ref();
        }

        let item = self.base.item(key);
        let copied = item.as_ref().map_or(0, |item| item.value.data.len().min(PACKED_BYTES_MAX));
        self.loaded_bytes.update(|sum| sum + key.as_bytes().len() + copied + LOADED_OVERHEAD_BYTES);

        let (_, item) = match self.first_loaded.get() {
            None => self.first_loaded.get_or_init(|| (key.clone(), item)),
            Some(_) => self.loaded.push_get(Box::new((key.clone(), item))),
        };
        item.as_ref()
    }

    #[inline]
    fn unload(&mut self) {
        self.first_loaded = OnceCell::new();
        self.loaded.as_mut().clear();
        self.trimmed.as_mut().clear();
        self.loaded_bytes.set(0);
    }
}
