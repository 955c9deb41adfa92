//! The changes that a request can make. Each records an effect, and returns the key's new version.

use bytes::Bytes;

use crate::TimestampMs;
use crate::collections::{Collection, HashMutation, Mutation, Patch, json};
use crate::effect::{Effect, EffectOp, Message};
use crate::event::KeyEvent;
use crate::item::{Expiry, Item, Version};
use crate::key::Key;
use crate::keyspace::{Keyspace, Permission};
use crate::limits::{PAGE_BYTES_MAX, RECOVERED_VERSION_MIN};
use crate::redis::error::{Abort, CommandError, Result};
use crate::redis::names;
use crate::value::Value;

/// One request stages the size of a page and at most this many further bytes. Mutations repeat
/// names: of a stream's group for each consumer, and of a field for its deadline.
const REPEATED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// What a restore writes besides the mutations of a page, in bytes: keys and its progress.
const STAGING_OVERHEAD_BYTES: usize = 64 * 1024;

impl Keyspace<'_> {
    /// Replaces the value of a key, whatever its type.
    ///
    /// # Errors
    /// If a string or a document is too long.
    pub fn put(
        &mut self,
        key: &Key,
        value: Value,
        expires: Expiry,
        event: impl Into<Option<KeyEvent>>,
    ) -> Result<Version> {
        if value.as_collection().is_none() {
            self.check_length(value.data.len())?;
        } else if value.limited_bytes() > self.context.value_bytes_max {
            return Err(json::too_large(self.context.value_bytes_max));
        }
        self.record(key, EffectOp::Put { value, expires }, event.into())
    }

    /// Stores the result of a command such as `SUNIONSTORE`. An empty one deletes the key.
    pub fn store(
        &mut self,
        key: &Key,
        result: impl Into<Collection>,
        event: KeyEvent,
    ) -> Result<()> {
        let result = result.into();
        if result.is_absent() {
            return self.delete(key, KeyEvent::Del).map(drop);
        }
        self.put(key, Value::collection(result), Expiry::NEVER, event).map(drop)
    }

    /// Writes an item of a backup. The key gets its version, or a higher one if it has had that.
    pub fn restore(&mut self, key: &Key, item: Item) -> Result<Version> {
        self.record(key, EffectOp::Restore(Box::new(item)), Some(KeyEvent::Set))
    }

    /// Adds a page of a backup to a [staging key](names::staging). Such a key has no version.
    ///
    /// A page may need several requests. This one skips the `staged` mutations of the earlier ones.
    /// Returns the number of mutations that it has added, and of those that remain.
    pub fn stage(
        &mut self,
        staging: &Key,
        page: &Collection,
        staged: usize,
        expires: Expiry,
    ) -> Result<(usize, usize)> {
        self.budget.afford(page.records())?;
        self.write_bytes_max = PAGE_BYTES_MAX + STAGING_OVERHEAD_BYTES;
        let max = (self.writes.bytes + page.bytes() + REPEATED_BYTES_MAX).min(PAGE_BYTES_MAX);

        let mut mutations = Patch::of(page).flatten().skip(staged).peekable();
        let mut added = 0;
        while let Some(mutation) =
            mutations.next_if(|mutation| added == 0 || self.writes.bytes + mutation.bytes() <= max)
        {
            self.change_staging(staging, EffectOp::Mutate(mutation))?;
            added += 1;
        }

        self.change_staging(staging, EffectOp::SetExpiry(expires))?;
        Ok((added, mutations.count()))
    }

    /// Replaces the value of a staging key.
    pub fn stage_value(&mut self, staging: &Key, value: Value, expires: Expiry) -> Result<()> {
        self.change_staging(staging, EffectOp::Put { value, expires })
    }

    /// Deletes a staging key, also if it has expired.
    pub fn unstage(&mut self, staging: &Key) -> Result<()> {
        if self.stored(staging).is_none() {
            return Ok(());
        }
        self.change_staging(staging, EffectOp::Delete)
    }

    fn change_staging(&mut self, staging: &Key, op: EffectOp) -> Result<()> {
        self.base.check(Permission::Write(staging))?;
        self.push(Effect { key: staging.clone(), op, version: 0, event: None }).map(drop)
    }

    /// Copies the value of a staging key to `key`, in O(1). Otherwise like [`Keyspace::restore`].
    pub fn restore_staged(
        &mut self,
        key: &Key,
        staging: &Key,
        (ts, version, expires): (TimestampMs, Version, Expiry),
    ) -> Result<Version> {
        let version = self.next_version(key)?.max(version);
        let op = EffectOp::RestoreFrom { source: staging.clone(), ts, expires };
        self.push(Effect { key: key.clone(), op, version, event: Some(KeyEvent::Set) })
    }

    /// Gives `target` the value and the expiry of `source`, in O(1).
    ///
    /// # Errors
    /// If `source` doesn't exist.
    pub fn copy(
        &mut self,
        source: &Key,
        target: &Key,
        event: impl Into<Option<KeyEvent>>,
    ) -> Result<Version> {
        let item = self.item(source)?.ok_or_else(CommandError::no_such_key)?;
        let op = if self.base.has_one_log() {
            EffectOp::CopyFrom(source.clone())
        } else {
            EffectOp::Put { value: item.value.clone(), expires: item.expires }
        };
        self.record(target, op, event.into())
    }

    /// Deletes a key. Returns whether it existed; if not, there is no event.
    pub fn delete(&mut self, key: &Key, event: impl Into<Option<KeyEvent>>) -> Result<bool> {
        let exists = self.begin_write(key)?.is_some();
        if exists {
            self.record(key, EffectOp::Delete, event.into())?;
        }
        Ok(exists)
    }

    /// Deletes a key that the caller has found in the base with this version, without an event. It
    /// must be unchanged by this request, and neither it nor one of its fields may have expired.
    pub fn delete_found(&mut self, key: Key, version: Version) -> Result<()> {
        self.base.check(Permission::Write(&key))?;
        self.push(Effect { key, op: EffectOp::Delete, version: version + 1, event: None }).map(drop)
    }

    /// Sets when an existing key expires. Its version rises, so that `WATCH` notices.
    pub fn set_expiry(&mut self, key: &Key, expires: Expiry, event: KeyEvent) -> Result<Version> {
        self.item(key)?.ok_or_else(CommandError::no_such_key)?;
        self.record(key, EffectOp::SetExpiry(expires), Some(event))
    }

    /// Sets when an existing key expires, and keeps its version: the fencing token of a lock.
    pub fn renew(&mut self, key: &Key, expires: Expiry) -> Result<Version> {
        let version = self.begin_write(key)?.ok_or_else(CommandError::no_such_key)?;
        let event =
            Some(if expires == Expiry::NEVER { KeyEvent::Persist } else { KeyEvent::Expire });
        self.push(Effect { key: key.clone(), op: EffectOp::SetExpiry(expires), version, event })
    }

    /// Overwrites a string from `offset` on. It is created or padded with zeros as needed.
    ///
    /// # Errors
    /// If the key holds a collection, or the string would be too long.
    pub fn splice(
        &mut self,
        key: &Key,
        offset: usize,
        data: &[u8],
        event: impl Into<Option<KeyEvent>>,
    ) -> Result<Version> {
        let work = self.string(key)?.map_or(0, |string| string.splice_work(data.len()));
        self.check_length(offset.saturating_add(data.len()))?;
        self.budget.step(work)?;

        let offset = u32::try_from(offset).map_err(|_| Abort::WriteLimit)?;
        let op = EffectOp::Splice { offset, data: Bytes::copy_from_slice(data) };
        self.record(key, op, event.into())
    }

    /// Changes a collection. An absent key is created first, and a collection that becomes empty is
    /// deleted afterwards, with the event `del`. Call it only if something changes.
    ///
    /// # Errors
    /// If the key holds another type.
    pub fn mutate(
        &mut self,
        key: &Key,
        mutation: impl Into<Mutation>,
        event: impl Into<Option<KeyEvent>>,
    ) -> Result<Version> {
        let mutation = mutation.into();
        if self.has_other_type(key, &mutation)? {
            return Err(CommandError::wrong_type());
        }

        let held = || self.stored(key).and_then(|item| item.value.as_collection());
        self.budget.afford(mutation.work(held))?;
        let version = self.record(key, EffectOp::Mutate(mutation), event.into())?;

        match self.stored(key).and_then(|item| item.value.as_collection()) {
            Some(collection) if !collection.is_absent() => Ok(version),
            _ => self.record(key, EffectOp::Delete, Some(KeyEvent::Del)),
        }
    }

    /// Emits a keyspace event that belongs to no change of its own.
    pub fn notify(&mut self, key: &Key, event: KeyEvent) -> Result<()> {
        self.record(key, EffectOp::Notify, Some(event)).map(drop)
    }

    /// Publishes a message, atomically with the other effects.
    pub fn publish(&mut self, message: Message) -> Result<()> {
        self.base.check(Permission::Publish(&message))?;

        // The order of the own log needs no record.
        self.predecessors.0.retain(|position| Some(position.group) != self.base.group());
        let op = if self.predecessors.0.is_empty() {
            EffectOp::Publish(Box::new(message))
        } else {
            EffectOp::PublishAfter(Box::new(message), self.predecessors.clone())
        };
        self.push(Effect { key: names::messages(), op, version: 0, event: None }).map(drop)
    }

    /// Fails if a string would be longer than `--max-value-size`.
    pub fn check_length(&self, bytes: usize) -> Result<()> {
        if bytes <= self.context.value_bytes_max {
            return Ok(());
        }
        Err(CommandError::error("string exceeds maximum allowed size (--max-value-size)"))
    }

    /// Records an effect that a command has had on a copy of its keys. It gets a new version.
    ///
    /// # Errors
    /// If the key has another type than the effect needs.
    pub fn replay(&mut self, effect: &Effect) -> Result<()> {
        match &effect.op {
            // The clock of this group decides that.
            EffectOp::Mutate(Mutation::Hash(HashMutation::Expire { .. })) => Ok(()),
            EffectOp::Mutate(mutation) if self.has_other_type(&effect.key, mutation)? => {
                Err(CommandError::wrong_type())
            }
            // Without the other blocks, the spliced ones would be invalid JSON.
            EffectOp::Mutate(Mutation::Json(_)) if self.item(&effect.key)?.is_none() => {
                Err(CommandError::no_such_key())
            }
            EffectOp::Delete => self.delete(&effect.key, effect.event).map(drop),
            EffectOp::Flush { .. } | EffectOp::Catalog(_) => {
                Err(CommandError::error("no command has this effect"))
            }
            op => self.record(&effect.key, op.clone(), effect.event).map(drop),
        }
    }

    fn has_other_type(&self, key: &Key, mutation: &Mutation) -> Result<bool> {
        let kind = |item: &Item| item.value.as_collection().map(Collection::kind);
        Ok(self.item(key)?.is_some_and(|item| kind(item) != Some(mutation.kind())))
    }

    /// Records any change, with the key's next version.
    fn record(&mut self, key: &Key, op: EffectOp, event: Option<KeyEvent>) -> Result<Version> {
        let next = self.next_version(key)?;
        let version = match &op {
            EffectOp::Restore(item) => item.version.max(next),
            op if op.is_signal() => 0,
            _ => next,
        };
        self.push(Effect { key: key.clone(), op, version, event })
    }

    fn next_version(&mut self, key: &Key) -> Result<Version> {
        let current = self.begin_write(key)?;
        let floor = self.base.version_floor().max(self.writes.version_floor);
        Ok(match current {
            // A recovered key may have had the next versions already, in writes that were lost.
            Some(current) if floor >= RECOVERED_VERSION_MIN => current.max(floor) + 1,
            Some(current) => current + 1,
            None => floor + 1,
        })
    }

    /// Checks that the key may be written, and removes what has expired. Returns its version if it
    /// exists.
    fn begin_write(&mut self, key: &Key) -> Result<Option<Version>> {
        self.base.check(Permission::Write(key))?;
        let Some(item) = self.stored(key) else { return Ok(None) };

        let mut version = item.version;
        let event = if item.is_expired(self.expiry_time()) {
            Some(KeyEvent::Expired)
        } else {
            let Some(count) = self.expired_fields(key, item) else { return Ok(Some(version)) };

            // Each expired field counts as one write: see `HashMutation::Expire`.
            version += count as u64;
            let op = EffectOp::Mutate(self.field_expiry(count)?);
            self.push(Effect { key: key.clone(), op, version, event: Some(KeyEvent::Hexpired) })?;

            let hash = self.stored(key).and_then(|item| item.value.as_hash());
            if hash.is_some_and(|hash| !hash.is_empty()) {
                return Ok(Some(version));
            }
            Some(KeyEvent::Del)
        };

        // The key has expired, or its last field has.
        self.push(Effect { key: key.clone(), op: EffectOp::Delete, version: version + 1, event })?;
        Ok(None)
    }

    fn push(&mut self, effect: Effect) -> Result<Version> {
        let version = effect.version;
        let bytes = self.cost(&effect);
        if self.writes.bytes + bytes > self.write_bytes_max {
            return Err(Abort::WriteLimit.into());
        }

        self.budget.step(bytes)?;
        self.append(effect);
        Ok(version)
    }

    /// What an effect counts for in the write limit, in bytes. The zeros that pad a string and
    /// the pending entries of a delivery are not logged, but take memory on every replica.
    fn cost(&self, effect: &Effect) -> usize {
        match &effect.op {
            EffectOp::Mutate(mutation) => effect.bytes() + mutation.implied_bytes(),
            _ => effect.bytes() + self.padding(effect),
        }
    }

    /// The number of zeros that an effect adds to a string.
    fn padding(&self, effect: &Effect) -> usize {
        let EffectOp::Splice { offset, .. } = effect.op else { return 0 };
        let length = self.stored(&effect.key).map_or(0, |item| item.value.data.len());
        (offset as usize).saturating_sub(length)
    }

    /// The write set's unallocated bytes with one more effect. Renaming a key adds none.
    fn unallocated_after(&self, effect: &Effect) -> usize {
        let before = self.writes.unallocated_bytes;
        let memory = |key| self.stored(key).map_or(0, |item| item.value.memory());
        match &effect.op {
            EffectOp::CopyFrom(source) => {
                (before + memory(source)).saturating_sub(memory(&effect.key))
            }
            EffectOp::Delete if before > 0 => before.saturating_sub(memory(&effect.key)),
            _ => before + self.padding(effect),
        }
    }

    /// Applies an effect to the write set.
    pub(super) fn append(&mut self, effect: Effect) {
        self.writes.bytes += self.cost(&effect);
        self.writes.unallocated_bytes = self.unallocated_after(&effect);

        if !effect.op.is_signal() {
            let key = &effect.key;
            let ts = self.context.ts;
            if let EffectOp::Mutate(_) = effect.op
                && let Some(Ok(item)) = self.writes.items.get_mut(key)
            {
                // In place, so that a further mutation doesn't copy the collection again.
                effect.mutate(item, ts);
            } else {
                let input = match effect.op {
                    EffectOp::Put { .. } | EffectOp::Restore(_) | EffectOp::Delete => None,
                    _ => self.stored(effect.input()).cloned(),
                };
                let item = effect.apply(input, ts);
                if item.is_none() {
                    self.writes.version_floor = self.writes.version_floor.max(effect.version);
                }
                self.writes.items.insert(key.clone(), item.ok_or(effect.version));
            }
        }

        self.writes.effects.push(effect);
        self.unload();
    }
}
