//! Keys that all clients share: a few hot ones, and more that are cold.
//!
//! A key is replaced by a new one after a number of operations, and sooner after some of unknown
//! outcome: each of those may still take effect at any time, which makes a history hard to check.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use checker::event::{Event, Stage};
use rand::RngExt;
use rand::rngs::StdRng;

/// Keys that get half of the operations.
const HOT: usize = 3;
const UNKNOWN_MAX: u32 = 8;

#[derive(Debug)]
pub(super) struct Keys {
    prefix: &'static str,
    operations_max: u32,
    slots: Vec<Mutex<Arc<Key>>>,
}

#[derive(Debug, Default)]
pub(super) struct Key {
    pub(super) name: Arc<str>,
    generation: u32,
    operations: AtomicU32,
    unknown: AtomicU32,
}

impl Keys {
    pub(super) fn new(prefix: &'static str, count: usize, operations_max: u32) -> Self {
        let slots = (0..count).map(|slot| Mutex::new(Arc::new(Key::new(prefix, slot, 0))));
        Self { prefix, operations_max, slots: slots.collect() }
    }

    /// Draws a key for the next operation.
    pub(super) fn draw(&self, rng: &mut StdRng) -> Arc<Key> {
        let hot = rng.random_bool(0.5);
        let slot = rng.random_range(0..if hot { HOT } else { self.slots.len() });
        let mut key = self.slots[slot].lock().expect("no client panics here");
        let operations = key.operations.fetch_add(1, Ordering::Relaxed);
        if operations >= self.operations_max || key.unknown.load(Ordering::Relaxed) >= UNKNOWN_MAX {
            *key = Arc::new(Key::new(self.prefix, slot, key.generation + 1));
        }
        Arc::clone(&key)
    }
}

impl Key {
    fn new(prefix: &str, slot: usize, generation: u32) -> Self {
        let name = format!("{prefix}-{slot}-{generation}").into();
        Self { name, generation, ..Self::default() }
    }

    /// Records a completion and returns whether it succeeded.
    pub(super) fn completed(&self, event: &Event) -> bool {
        self.unknown.fetch_add(u32::from(event.stage == Stage::Info), Ordering::Relaxed);
        event.stage == Stage::Ok
    }
}
