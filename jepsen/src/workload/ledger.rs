//! Keys that are written once, which show every lost write, and registers that are overwritten
//! again and again, which show stale reads. Nothing is ever deleted.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use checker::event::{Action, Stage};
use rand::RngExt;

use crate::workload::actor::Actor;
use crate::workload::keys::Keys;

/// Keys written once that are remembered for reading.
const RECENT_MAX: usize = 500;

#[derive(Clone, Debug)]
pub(super) struct Ledger {
    registers: Arc<Keys>,
    recent: Arc<Mutex<VecDeque<Arc<str>>>>,
    /// How most reads are done.
    read: Action,
}

impl Ledger {
    pub(super) fn new(read: Action) -> Self {
        let registers = Arc::new(Keys::new("register", 60, 1_500));
        Self { registers, recent: Arc::default(), read }
    }

    pub(super) async fn step(&mut self, actor: &mut Actor) -> bool {
        let choice = actor.rng.random_range(0..10);
        if choice < 2 {
            let key: Arc<str> = format!("ledger-{}", actor.next_number()).into();
            let event = actor.put(&key, None).await;
            let mut recent = self.recent.lock().expect("no client panics here");
            recent.push_back(key);
            if recent.len() > RECENT_MAX {
                recent.pop_front();
            }
            return event.stage == Stage::Ok;
        }

        if choice >= 8 {
            let at = actor.rng.random_range(0..RECENT_MAX);
            let recent = self.recent.lock().expect("no client panics here").get(at).cloned();
            if let Some(key) = recent {
                return actor.read(self.read, &key).await.stage == Stage::Ok;
            }
        }

        let register = self.registers.draw(&mut actor.rng);
        let event = match choice {
            2..5 => actor.put(&register.name, None).await,
            5 => actor.read(Action::Read, &register.name).await,
            _ => actor.read(self.read, &register.name).await,
        };
        register.completed(&event)
    }
}
