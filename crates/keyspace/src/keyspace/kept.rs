//! Popped elements that a group keeps until their delivery is confirmed.
//!
//! Each pop is the value of a [hidden key](names::kept) in the range of its list. So it counts as
//! memory, is in snapshots, and moves with the list. The value is a list: the key, the end, and the
//! elements in the order in which they were popped.

use crate::collections::list::End;
use crate::collections::{CollectionType, Element, List, ListMutation};
use crate::event::KeyEvent;
use crate::item::{Expiry, Item};
use crate::key::Key;
use crate::keyspace::Keyspace;
use crate::redis::error::{CommandError, Result};
use crate::redis::names;
use crate::value::Value;

/// The elements of one pop.
#[derive(Clone, Debug)]
pub struct KeptPop<'a> {
    /// Their list.
    pub key: Key,
    /// The end from which they were taken.
    pub end: End,
    /// In the order in which they were popped.
    pub elements: Vec<&'a [u8]>,
}

impl<'a> KeptPop<'a> {
    /// Reads the item of a kept pop; `None` if it is malformed.
    pub fn of(item: &'a Item) -> Option<Self> {
        let mut fields = item.value.as_collection().and_then(List::of)?.iter();
        let key = Key::new(fields.next()?).ok()?;
        let end = if fields.next()? == b"left" { End::Left } else { End::Right };
        let elements: Vec<_> = fields.collect();
        (!elements.is_empty()).then_some(Self { key, end, elements })
    }

    /// The change that undoes the pop.
    pub fn push(&self) -> (ListMutation, KeyEvent) {
        let elements = self.elements.iter().rev().copied().map(Element::from).collect();
        let event = if self.end == End::Left { KeyEvent::Lpush } else { KeyEvent::Rpush };
        (ListMutation::Push(self.end, elements), event)
    }

    fn value(&self) -> Value {
        let end: &[u8] = if self.end == End::Left { b"left" } else { b"right" };
        let fields = [self.key.as_bytes(), end].into_iter().chain(self.elements.iter().copied());
        Value::collection(fields.collect::<List>().into())
    }
}

impl Keyspace<'_> {
    /// Stores a pop, and returns its key.
    pub fn keep(&mut self, pop: &KeptPop<'_>) -> Result<Key> {
        // Two groups may have used the same microsecond for a list that has moved.
        let random = u32::try_from(self.random(u32::MAX as usize)).unwrap_or_default();
        // The pops of a cross-shard transaction share their microsecond, but must keep their order.
        let earlier = u16::try_from(self.writes().effects().len()).unwrap_or(u16::MAX);
        let serial = u64::from(earlier) << u32::BITS | u64::from(random);
        let kept = names::kept(self.base.token_of(&pop.key), self.context.now_us, serial);
        self.stage_value(&kept, pop.value(), Expiry::NEVER).map(|()| kept)
    }

    /// Undoes a kept pop, unless it was confirmed or returned. Returns the number of its elements.
    /// They are dropped if their key has got another type.
    pub fn return_kept(&mut self, kept: &Key) -> Result<usize> {
        let Some(item) = self.fetch(kept)? else { return Ok(0) };
        self.unstage(kept)?;

        let Some(pop) = KeptPop::of(&item) else { return Ok(0) };
        let (push, event) = pop.push();
        match self.mutate(&pop.key, push, event) {
            Err(error) if error == CommandError::wrong_type() => Ok(0),
            pushed => pushed.map(|_| pop.elements.len()),
        }
    }
}
