//! A database without a cluster, for the tests of commands.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::command::{Access, Run};
use crate::dates::DateConversion;
use crate::item::{Item, Version};
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::budget::Budget;
use crate::redis::error::{Abort, Result};
use crate::redis::reply::Reply;
use crate::span::Span;
use crate::{Base, Context, Effect, Keyspace, Permission, TimestampMs, WriteSet, commands};

/// A replica that applies the effects of each command, after encoding and decoding them.
pub(crate) struct TestDb {
    pub(crate) items: BTreeMap<Key, Item>,
    pub(crate) context: Context,
    /// The effects of the last command.
    pub(crate) effects: Vec<Effect>,
    version_floor: Version,
}

impl TestDb {
    pub(crate) fn new() -> Self {
        let context = Context {
            now_us: 1_700_000_000_000_000,
            dates: DateConversion::default(),
            ts: 1,
            seed: 1,
            value_bytes_max: 8 << 20,
            is_importing: false,
        };
        Self { items: BTreeMap::new(), context, effects: Vec::new(), version_floor: 0 }
    }

    /// Executes a command whose arguments are separated by spaces.
    pub(crate) fn run(&mut self, command: &str) -> Reply {
        let args: Vec<_> = command.split(' ').map(|arg| Bytes::from(arg.to_owned())).collect();
        self.call(&args)
    }

    pub(crate) fn call(&mut self, args: &[Bytes]) -> Reply {
        self.try_call(args).unwrap_or_else(|abort| Reply::Error(abort.to_string()))
    }

    pub(crate) fn try_call(&mut self, args: &[Bytes]) -> Result<Reply, Abort> {
        let command = commands::find(&args[0]).expect("a command");
        let Run::Function(function) = command.run else { panic!("{command:?} is no function") };
        if let Err(error) = command.check_arity(args) {
            return error.into_reply();
        }

        self.context.seed += 1;
        let mut db = Keyspace::new(self, WriteSet::default(), self.context, Budget::until(None));
        let reply = db.call(function, Args::new(args, 0))?;
        self.effects = db.finish().into_effects();
        assert!(self.effects.is_empty() || command.access != Access::Read, "{command:?} wrote");

        for effect in &self.effects {
            let encoded = postcard::to_stdvec(effect).expect("encoded");
            assert!(encoded.len() <= effect.bytes(), "{effect:?} is longer than it counts");
            let effect: Effect = postcard::from_bytes(&encoded).expect("decoded");
            if let Some(item) = effect.apply(self.items.get(effect.input()).cloned(), 1) {
                self.items.insert(effect.key, item);
            } else {
                self.items.remove(&effect.key);
                self.version_floor = self.version_floor.max(effect.version);
            }
        }
        Ok(reply)
    }

    /// The keyspace events of the last command.
    pub(crate) fn events(&self) -> Vec<&'static str> {
        self.effects.iter().filter_map(|effect| Some(effect.event?.name())).collect()
    }
}

impl Base for TestDb {
    fn check(&self, _: Permission<'_>) -> Result<()> {
        Ok(())
    }

    fn item(&self, key: &Key) -> Option<Item> {
        self.items.get(key).cloned()
    }

    fn keys(&self, span: Span, now: TimestampMs) -> Box<dyn Iterator<Item = (Key, bool)> + '_> {
        let inside = self.items.iter().filter(move |(key, _)| span.holds(key));
        Box::new(inside.map(move |(key, item)| (key.clone(), item.is_expired(now))))
    }

    fn version_floor(&self) -> Version {
        self.version_floor
    }

    fn floor_of(&self, _: &Key) -> Version {
        self.version_floor
    }
}
