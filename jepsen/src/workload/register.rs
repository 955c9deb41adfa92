//! Registers: all clients write, delete, compare-and-set and read the same keys.

use std::collections::HashMap;
use std::sync::Arc;

use checker::event::Action;
use checker::value::Value;
use rand::RngExt;

use crate::workload::actor::Actor;
use crate::workload::keys::Keys;

#[derive(Clone, Debug)]
pub(super) struct Register {
    keys: Arc<Keys>,
    /// The number and the version that this client last read of a key, to compare with.
    known: HashMap<Arc<str>, (u64, u64)>,
}

impl Default for Register {
    fn default() -> Self {
        Self { keys: Arc::new(Keys::new("register", 30, 1_500)), known: HashMap::new() }
    }
}

impl Register {
    pub(super) async fn step(&mut self, actor: &mut Actor) -> bool {
        let key = self.keys.draw(&mut actor.rng);
        let known = self.known.remove(&key.name);
        let event = match (actor.rng.random_range(0..100), known) {
            (0..25, _) => actor.put(&key.name, None).await,
            (25..30, _) => actor.delete(&key.name, None).await,
            (30..55, Some(known)) => actor.put(&key.name, Some(known)).await,
            _ => actor.read(Action::Read, &key.name).await,
        };
        if let (Action::Read, Value::Number(number)) = (event.action, &event.value) {
            let known = (*number, event.version.unwrap_or(0));
            self.known.insert(Arc::clone(&key.name), known);
        }
        key.completed(&event)
    }
}
