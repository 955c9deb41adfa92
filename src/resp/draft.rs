//! What a command does that must read keys before it knows what to write.
//!
//! Such a command works on a draft: a copy of the keys that it uses. The draft notes its changes.
//! In the end, one transaction makes them, if no key has changed since it was read. Otherwise the
//! command runs again on a new draft, so its function must have no other effects.
//!
//! An example: `APPEND log x` needs a key that an empty draft doesn't have. So `log` is read, and
//! the function runs again. It finds the value `ab` with version 7, and writes `abx`. The
//! transaction is: if `log` has version 7, put `abx`.
//!
//! Of a long list or another large collection, a draft has only the number of elements. The group
//! tries each operation on it, and returns the result: see [`Op::Try`].

mod ahead;
mod names;
mod writes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use imbl::{OrdMap, Vector};

pub(super) use self::names::KeyPattern;
pub(super) use self::writes::{bytes_written, is_blind};
use self::writes::{joined, length, shortened};
use crate::resp::fault::Fault;
use crate::resp::pubsub::{Broker, check_publish, publish};
use crate::resp::reply::Reply;
use crate::resp::values::{check_length, value_of};
use crate::resp::values::{data, elements};
use crate::store::apply::txn::{attempt, replace, state_of};
use crate::store::state::State;
use crate::types::clock::TimestampMs;
use crate::types::elements::{Edit, Elements, Kind as ElementsKind, Part, Step};
use crate::types::item::{Item, Version};
use crate::types::key::Key;
use crate::types::limits::{ATOMIC_OPS_MAX, EDIT_BYTES_MAX, TXN_BODY_BYTES_MAX, TXN_OPS_MAX};
use crate::types::scan::Span;
use crate::types::txn::{ABSENT, Compare, Holds, Op, OpError, OpResult, Reservation};
use crate::types::write::{KeyWritten, Lifetime, Message, Write};
use crate::users::{Right, User};

/// The most time that the scripts of a draft take. The rest of a request's time is for its
/// transaction.
pub(super) const SCRIPT_TIME_MAX: Duration = Duration::from_secs(3);

/// The version of each key, 0 without a value, and when it expires.
pub(super) type Versions = BTreeMap<Key, (Version, Option<TimestampMs>)>;

/// A copy of some keys, and changes of them.
pub(super) struct Draft {
    /// The keys, with the changes so far.
    state: State,
    /// The keys when they were read.
    pub(super) read: Versions,
    /// The reservation of the first keys that it reads.
    pub(super) reservation: Option<Reservation>,
    /// All items that were read, in this order.
    items: Vec<(Key, Option<Item>)>,
    /// Operations that groups have tried, and their results.
    tried: Vec<(Op, OpResult)>,
    /// The keys whose names `KEYS` has asked for; `None` if there are too many.
    listed: Vec<(KeyPattern, Option<Vec<Key>>)>,
    /// The memory of the names that it has returned.
    names_bytes: usize,
    /// Whether a key was read twice and had changed, so that the draft is useless.
    pub(super) is_torn: bool,
    /// Keys that the commands may need. They count as read only if they do.
    ahead: BTreeMap<Key, (TimestampMs, OpResult)>,
    /// The length of the keys that a script has [guessed](Self::guess), in bytes.
    guessed_bytes: usize,
    /// The writes of each changed key. Those that follow each other are joined if that is possible.
    changes: OrdMap<Key, Vector<Arc<Write>>>,
    /// They are sent once the changes are made.
    pub(super) messages: Vec<Op>,
    /// The length of all values and messages.
    bytes: usize,
    pub(super) caller: Caller,
    /// The time that its scripts may still take.
    pub(super) script_time: Duration,
}

/// Who changes a draft, and within which limits.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    /// Without users, everybody may do everything.
    pub(super) user: Option<Arc<User>>,
    /// The longest value, in bytes.
    pub(super) value_bytes_max: usize,
    pub(super) broker: Arc<Broker>,
}

impl Caller {
    fn check(&self, right: Right, key: &Key) -> Result<(), Fault> {
        self.user.as_ref().map_or(Ok(()), |user| Ok(user.check_key(right, key)?))
    }

    /// Whether the client may write all of these keys.
    pub(super) fn may_write<'a>(&self, keys: impl IntoIterator<Item = &'a Key>) -> bool {
        keys.into_iter().all(|key| self.check(Right::Write, key).is_ok())
    }

    /// Fails if the client has no right on all keys of a span.
    pub(super) fn check_span(&self, right: Right, span: &Span) -> Result<(), Fault> {
        self.user.as_ref().map_or(Ok(()), |user| Ok(user.check_span(right, span)?))
    }

    /// Fails if the client may not change what all clients of the process share.
    pub(super) fn check_admin(&self) -> Result<(), Fault> {
        self.check_span(Right::Admin, &Span::default())
    }

    /// Fails if the client may not carry out an operation, or if it is too long for the log.
    pub(super) fn allow(&self, op: &Op) -> Result<(), Fault> {
        let most = if let Op::Try { .. } = op { TXN_BODY_BYTES_MAX } else { EDIT_BYTES_MAX };
        let has_elements = matches!(
            op,
            Op::GetPart { .. } | Op::Try { .. } | Op::Write { write: Write::Edit(_), .. }
        );
        if has_elements && bytes_written(op) > most {
            return Err(Fault::TooLarge);
        }
        match op {
            Op::Write { write: Write::Publish(message), .. } => {
                check_publish(self.user.as_deref(), message)
            }
            Op::Write { key, .. } => self.check(Right::Write, key),
            Op::Get { key } | Op::GetPart { key, .. } | Op::Try { key, .. } => {
                self.check(Right::Read, key)
            }
        }
    }
}

impl Draft {
    /// A draft with keys as they were at the time `now`.
    pub(super) fn new(
        now: TimestampMs,
        items: impl Iterator<Item = (Key, Option<Item>)>,
        caller: Caller,
    ) -> Self {
        let mut draft = Self {
            state: state_of(now, []),
            read: Versions::new(),
            reservation: None,
            items: Vec::new(),
            tried: Vec::new(),
            listed: Vec::new(),
            names_bytes: 0,
            is_torn: false,
            ahead: BTreeMap::new(),
            guessed_bytes: 0,
            changes: OrdMap::new(),
            messages: Vec::new(),
            bytes: 0,
            caller,
            script_time: SCRIPT_TIME_MAX,
        };
        items.for_each(|(key, item)| draft.add_key(key, item));
        draft
    }

    /// Adds what the groups have returned to operations that the draft lacked.
    pub(super) fn add(&mut self, now: TimestampMs, results: Vec<(Op, OpResult)>) {
        if self.read.is_empty() {
            self.state.clock = now;
        }
        for (op, result) in results {
            match result {
                OpResult::Read(item) => self.add_key(op.key().clone(), item),
                result => {
                    if let OpResult::Tried(tried) = &result {
                        let held = self.read.get(op.key()).map(|(version, _)| *version);
                        self.is_torn |= held != Some(tried.before);
                    }
                    self.tried.push((op, result));
                }
            }
        }
    }

    fn add_key(&mut self, key: Key, item: Option<Item>) {
        // The group may not have noticed yet that a value has expired.
        let item = item.filter(|item| !item.is_expired(self.state.clock));
        let held = item.as_ref().map_or((0, None), |item| (item.version, item.expires.at()));
        self.is_torn |= *self.read.entry(key.clone()).or_insert(held) != held;
        self.items.push((key, item));
        self.place(self.items.len() - 1);
    }

    /// Gives a key the item at this place in `items`, with the changes since.
    fn place(&mut self, at: usize) {
        let (key, item) = &self.items[at];
        replace(&mut self.state, key, item.clone());
        for write in self.changes.get(key).into_iter().flatten().map(Arc::as_ref) {
            // It was possible before. Otherwise, the key has changed, and the transaction will
            // fail.
            attempt(&mut self.state, &Op::write(key.clone(), write.clone())).ok();
        }
    }

    /// The group's time, by which keys expire.
    pub(super) fn now(&self) -> TimestampMs {
        self.state.clock
    }

    /// Fails if the draft lacks one of these keys. Commands with several keys call this first, so
    /// that all of them are read at once.
    pub(super) fn need<'a>(&self, keys: impl IntoIterator<Item = &'a Key>) -> Result<(), Fault> {
        let mut unread = Vec::new();
        for key in keys {
            self.caller.check(Right::Read, key)?;
            if !self.has(key) {
                unread.push(read_small(key.clone()));
            }
        }
        if unread.is_empty() { Ok(()) } else { Err(unread.into()) }
    }

    /// Whether the draft knows whether the key has a value.
    pub(super) fn has(&self, key: &Key) -> bool {
        self.read.contains_key(key) || self.changes.contains_key(key)
    }

    /// How many operations groups have tried for the key.
    pub(super) fn tries(&self, key: &Key) -> usize {
        self.tried.iter().filter(|(op, _)| op.key() == key).count()
    }

    /// What is known about a key without all its elements: its kind, version and expiry.
    pub(super) fn about(&self, key: &Key) -> Result<Option<&Item>, Fault> {
        self.need([key])?;
        Ok(self.state.map.get(key).filter(|item| !item.is_expired(self.state.clock)))
    }

    /// The value of a key.
    pub(super) fn get(&self, key: &Key) -> Result<Option<&Item>, Fault> {
        let item = self.about(key)?;
        if item.is_some_and(Item::is_part) {
            return Err(vec![Op::Get { key: key.clone() }].into());
        }
        Ok(item)
    }

    /// The string of a key; empty without a value.
    pub(super) fn bytes(&self, key: &Key) -> Result<Bytes, Fault> {
        data(self.get(key)?)
    }

    /// All elements of a key.
    pub(super) fn elements(&self, key: &Key, kind: ElementsKind) -> Result<Elements, Fault> {
        elements(self.get(key)?.cloned(), kind)
    }

    /// Some elements of a key.
    pub(super) fn part(
        &mut self,
        key: &Key,
        kind: ElementsKind,
        part: Part,
    ) -> Result<Elements, Fault> {
        match self.operate(&Op::GetPart { key: key.clone(), part })? {
            OpResult::Read(item) => elements(item, kind),
            OpResult::Failed(error) => Err(error.into()),
            _ => Err(Fault::error("a read has no result")),
        }
    }

    /// Changes the elements of a key. Returns the result.
    pub(super) fn edit(&mut self, key: &Key, kind: ElementsKind, step: Step) -> Result<i64, Fault> {
        let written = self.write(key, Write::Edit(Box::new(Edit { kind, step })))?;
        Ok(written.value.unwrap_or(0))
    }

    /// A copy of a value, filled up with zeros. Fails if it would be too long.
    pub(super) fn longer(&self, value: &[u8], length: usize) -> Result<Vec<u8>, Fault> {
        check_length(length, self.caller.value_bytes_max)?;
        let mut copy = Vec::with_capacity(length);
        copy.extend_from_slice(value);
        copy.resize(length, 0);
        Ok(copy)
    }

    /// Changes a key. Only a put needs no key that was read.
    pub(super) fn write(&mut self, key: &Key, write: Write) -> Result<KeyWritten, Fault> {
        match self.operate(&Op::write(key.clone(), write))? {
            OpResult::Written(written) => Ok(written),
            OpResult::Failed(error) => Err(error.into()),
            _ => Err(Fault::error("a write has no result")),
        }
    }

    /// Sets the value of a key.
    pub(super) fn put(&mut self, key: &Key, data: Bytes, lifetime: Lifetime) -> Result<(), Fault> {
        self.write(key, Write::Put { value: value_of(data), lifetime }).map(drop)
    }

    /// Removes the value of a key. Returns whether it had one.
    pub(super) fn delete(&mut self, key: &Key) -> Result<bool, Fault> {
        self.write(key, Write::Delete).map(|written| written.existed)
    }

    /// Carries out an operation. One that fails changes nothing.
    pub(super) fn operate(&mut self, op: &Op) -> Result<OpResult, Fault> {
        let Op::Write { key, write, .. } = op else {
            self.need([op.key()])?;
            let result = self.carry_out(op)?;
            return Ok(result.unwrap_or_else(OpResult::Failed));
        };
        self.caller.check(Right::Write, key)?;
        if let Write::Put { value, .. } = write
            && value.as_elements().is_none()
        {
            check_length(value.data.len(), self.caller.value_bytes_max)?;
        }
        if !is_blind(op) {
            self.need([key])?;
        }
        let result = self.carry_out(op)?;
        if let Ok(OpResult::Written(written)) = &result {
            self.note(key, write, written)?;
        }
        Ok(result.unwrap_or_else(OpResult::Failed))
    }

    /// Carries out an operation here, or looks up what the group has returned for it.
    fn carry_out(&mut self, op: &Op) -> Result<Result<OpResult, OpError>, Fault> {
        let key = op.key();
        let held = self.state.map.get(key).filter(|item| item.is_part());
        let is_met = |only_if: &Option<Holds>| only_if.as_ref().is_none_or(|it| it.of(held));
        let (write, part) = match op {
            Op::GetPart { part, .. } if held.is_some() && *part != Part::COUNT => (None, part),
            Op::Write { only_if, write: write @ Write::Edit(edit), .. }
                if held.is_some() && is_met(only_if) && !edit.is_blind() =>
            {
                (Some(write), &Part::Small)
            }
            Op::Get { .. } if held.is_some() => return Err(vec![op.clone()].into()),
            _ => return Ok(attempt(&mut self.state, op)),
        };
        if let (Some(item), Some(write)) = (held, write)
            && let Some((item, written)) = shortened(item, write)
        {
            replace(&mut self.state, key, item);
            return Ok(Ok(OpResult::Written(written)));
        }
        let writes = self.changes.get(key).into_iter().flatten().map(Arc::as_ref).chain(write);
        let writes: Vec<Write> = writes.cloned().collect();
        if writes.len() > TXN_OPS_MAX {
            return Err(vec![Op::Get { key: key.clone() }].into());
        }
        let asked = Op::Try { key: key.clone(), writes, part: part.clone() };
        match self.tried.iter().find(|(tried, _)| *tried == asked) {
            None => Err(vec![asked].into()),
            Some((_, OpResult::Tried(tried))) => match tried.written {
                Some(written) if write.is_some() => {
                    replace(&mut self.state, key, tried.item.clone());
                    Ok(Ok(OpResult::Written(written)))
                }
                _ => Ok(Ok(OpResult::Read(tried.item.clone()))),
            },
            Some((_, other)) => Ok(Ok(other.clone())),
        }
    }

    /// Notes a write that the transaction has to make. Writes that follow each other are joined if
    /// that is possible.
    fn note(&mut self, key: &Key, write: &Write, written: &KeyWritten) -> Result<(), Fault> {
        let mut writes = self.changes.get(key).cloned().unwrap_or_default();
        match (write, writes.back_mut().map(Arc::make_mut)) {
            (Write::Edit(edit), Some(Write::Edit(last))) => {
                self.bytes += edit.bytes();
                if !last.join(edit) {
                    writes.push_back(Arc::new(write.clone()));
                }
            }
            (Write::Edit(_), _) | (_, Some(Write::Edit(_))) => {
                self.bytes += length(write);
                writes.push_back(Arc::new(write.clone()));
            }
            (_, earlier) => {
                let write = joined(earlier.as_deref(), write, written);
                self.bytes = self.bytes + length(&write) - earlier.map_or(0, |it| length(it));
                writes.pop_back();
                writes.push_back(Arc::new(write));
            }
        }
        if self.bytes > TXN_BODY_BYTES_MAX {
            return Err(Fault::TooLarge);
        }
        self.changes.insert(key.clone(), writes);
        Ok(())
    }

    /// Runs a command. If it fails, its changes are undone.
    pub(super) fn attempt<T>(
        &mut self,
        run: impl FnOnce(&mut Self) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let before = (self.state.clone(), self.changes.clone(), self.bytes);
        let (items, messages) = (self.items.len(), self.messages.len());
        let result = run(self);
        if result.is_err() {
            let clock = self.state.clock;
            (self.state, self.changes, self.bytes) = before;
            self.state.clock = clock;
            (items..self.items.len()).for_each(|at| self.place(at));
            self.messages.truncate(messages);
        }
        result
    }

    /// Sends a message. Returns how many subscribers at this node get it.
    pub(super) fn publish(&mut self, message: &Message) -> Result<Reply, Fault> {
        let op = publish(message.clone());
        self.caller.allow(&op)?;
        self.bytes += bytes_written(&op);
        if self.messages.len() == ATOMIC_OPS_MAX || self.bytes > TXN_BODY_BYTES_MAX {
            return Err(Fault::TooLarge);
        }
        self.messages.push(op);
        Ok(Reply::count(self.caller.broker.receivers(message)))
    }

    /// Whether the keys of `watched` still had these versions when they were read. If so, they must
    /// have them in the end, too.
    pub(super) fn expect(&mut self, watched: &Versions) -> bool {
        let is_same = |(key, watched): (&Key, &(Version, Option<TimestampMs>))| {
            let expected = if watched.1 == ABSENT { (0, None) } else { *watched };
            self.read.get(key) == Some(&expected)
        };
        let are_same = watched.iter().all(is_same);
        self.read.extend(watched.clone());
        are_same
    }

    /// What must hold of the keys, and the changes.
    pub(super) fn finish(&self) -> (Vec<Compare>, Vec<Op>) {
        let compare = unchanged(&self.read, self.reservation);
        let write = |(key, write): (&Key, &Write)| Op::write(key.clone(), write.clone());
        let changes = self.changes.iter();
        let writes = changes.flat_map(|(key, writes)| writes.iter().map(move |it| (key, &**it)));
        (compare, writes.map(write).collect())
    }
}

/// Comparisons that hold while no key changes.
pub(super) fn unchanged(versions: &Versions, reservation: Option<Reservation>) -> Vec<Compare> {
    let holds = |version, expires| match reservation {
        Some(name) => Holds::Reserved(version, expires, name),
        None => Holds::Unchanged(version, expires),
    };
    let compare = |(key, (version, expires)): (&Key, &(Version, Option<TimestampMs>))| Compare {
        key: key.clone(),
        holds: holds(*version, *expires),
    };
    versions.iter().map(compare).collect()
}

/// Reads a key for a draft: of many elements, only their number.
pub(super) fn read_small(key: Key) -> Op {
    Op::GetPart { key, part: Part::Small }
}
