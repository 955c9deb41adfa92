//! Commands on all keys give the results that Redis gives, whatever other clients do meanwhile.

mod flushes;
mod listings;
mod readers;
mod transactions;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use redis::{cmd, pipe};

use crate::common::world::redis;

/// One log entry would not delete this many keys one by one, even in each of three shards.
const MANY: usize = 24_000;

fn name(number: usize) -> String {
    format!("key:{number:08}")
}

/// Writes the first `count` [names](name) to a database.
fn fill(url: &str, database: u8, count: usize) {
    let mut client = redis(url);
    cmd("SELECT").arg(database).exec(&mut client).expect("a database");
    for first in (0..count).step_by(2000) {
        let mut sets = pipe();
        for number in first..count.min(first + 2000) {
            sets.set(name(number), number);
        }
        sets.exec(&mut client).expect("written");
    }
}

/// Repeats `probe` on another thread while `work` runs, and once more afterwards. Returns the
/// results of `probe`.
pub(crate) fn during<T: Send>(work: impl FnOnce(), mut probe: impl FnMut() -> T + Send) -> Vec<T> {
    /// Also stops the thread if `work` panics.
    struct SetOnDrop<'a>(&'a AtomicBool);
    impl Drop for SetOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Relaxed);
        }
    }

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let probing = scope.spawn(|| {
            let mut results = Vec::new();
            while !is_done.load(Relaxed) {
                results.push(probe());
            }
            results.push(probe());
            results
        });
        let guard = SetOnDrop(&is_done);
        work();
        drop(guard);
        probing.join().expect("no panic")
    })
}
