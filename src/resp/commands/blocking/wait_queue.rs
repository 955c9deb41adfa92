//! FIFO queues of this node's polling clients, one for each key.
//!
//! Only the head of a queue checks its key for elements; a stream has a queue for each consumer
//! group. When the head leaves, with or without an element, the next client checks. This avoids a
//! thundering herd: a push wakes one worker, not all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use tokio::sync::Notify;

pub(in crate::resp) struct WaitQueue<T> {
    /// Numbers the clients in the order of their arrival.
    last: AtomicU64,
    /// The clients of each key, by their numbers.
    clients: Mutex<BTreeMap<T, BTreeMap<u64, Arc<Notify>>>>,
}

impl<T> Default for WaitQueue<T> {
    fn default() -> Self {
        Self { last: AtomicU64::default(), clients: Mutex::default() }
    }
}

/// Guard for a waiting client. Dropping it dequeues the client.
pub(super) struct WaitGuard<'a, T: Ord> {
    queue: &'a WaitQueue<T>,
    number: u64,
    keys: BTreeSet<T>,
    /// Notified when this client has become the head of one of its queues.
    pub(super) moved: Arc<Notify>,
}

impl<T: Ord + Clone> WaitQueue<T> {
    /// The number of clients that wait for a key.
    pub(super) fn len(&self, key: &T) -> usize {
        self.clients.lock().get(key).map_or(0, BTreeMap::len)
    }

    /// Adds a client that waits for one of these keys.
    pub(super) fn join(&self, keys: BTreeSet<T>) -> WaitGuard<'_, T> {
        let number = self.last.fetch_add(1, Relaxed);
        let waiter = WaitGuard { queue: self, number, keys, moved: Arc::default() };
        let mut clients = self.clients.lock();
        for key in &waiter.keys {
            clients.entry(key.clone()).or_default().insert(number, Arc::clone(&waiter.moved));
        }
        drop(clients);
        waiter
    }
}

impl<T: Ord> WaitGuard<'_, T> {
    /// Whether no other client has waited longer for the key.
    fn is_first(&self, key: &T) -> bool {
        let clients = self.queue.clients.lock();
        let first = clients.get(key).and_then(BTreeMap::first_key_value);
        first.is_none_or(|(number, _)| *number == self.number)
    }

    /// Whether the client is at the head of any of its queues.
    pub(super) fn is_first_of_any(&self) -> bool {
        self.keys.iter().any(|key| self.is_first(key))
    }
}

impl<T: Ord> Drop for WaitGuard<'_, T> {
    fn drop(&mut self) {
        let mut clients = self.queue.clients.lock();
        for key in &self.keys {
            let Some(of_key) = clients.get_mut(key) else { continue };
            let was_first = of_key.keys().next() == Some(&self.number);
            of_key.remove(&self.number);
            match of_key.first_key_value() {
                Some((_, moved)) if was_first => moved.notify_one(),
                Some(_) => {}
                None => drop(clients.remove(key)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sagedb_types::key::Key;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_next_client_of_a_key_learns_that_it_is_the_first() {
        let queue = WaitQueue::default();
        let key = |name| Key::new([name]).expect("a key");
        let keys = |names: &str| names.bytes().map(key).collect::<BTreeSet<_>>();
        let a = &key(b'a');
        let b = &key(b'b');
        let [one, two, three] = ["a", "ab", "b"].map(|names| queue.join(keys(names)));
        assert!(one.is_first(a) && !two.is_first(a) && two.is_first(b) && !three.is_first(b));
        let told = async |waiter: &WaitGuard<'_, Key>| {
            timeout(Duration::from_millis(1), waiter.moved.notified()).await.is_ok()
        };
        assert!(!told(&two).await && !told(&three).await);
        drop(one);
        assert!(told(&two).await && two.is_first(a) && !told(&three).await);
        drop(two);
        assert!(told(&three).await && three.is_first(b));
        drop(three);
        assert!(queue.clients.lock().is_empty());
    }
}
