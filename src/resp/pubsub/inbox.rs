//! A client's queue of pending messages. If it overflows, the client is disconnected, as in Redis.
//!
//! The relay pushes messages into an [`Inbox`], and the client's task pops them. The relay serves
//! all clients, so it never waits for a slow one, whose inbox grows instead.
//!
//! The inboxes of the main port and the cluster ports share one memory budget, and the Sentinel
//! port has its own. Each inbox may use only a fraction of what is free, but an empty one accepts
//! any message. A message for many clients is stored once. So its text counts once against the
//! budget, but fully against the limit of each client.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};

use keyspace::effect::Message;
use parking_lot::Mutex;
use sagedb_base::limits::memory_share;
use sagedb_types::key::Key;
use tokio::sync::Notify;

use crate::resp::pubsub::EVENTS;

/// The most memory for all subscriptions and waiting messages of a process, in bytes.
pub(super) const BYTES_MAX: usize = 256 * 1024 * 1024;
/// A client may use the free memory divided by this, so that slow clients can't exhaust it.
const SHARE: usize = 8;
/// The memory charged for a subscription or a message besides its text, in bytes.
pub(super) const OVERHEAD_BYTES: usize = 256;

/// The memory of all subscriptions and waiting messages of a node.
#[derive(Debug)]
pub(super) struct InboxMemory {
    pub(super) used_bytes: AtomicUsize,
    max_bytes: usize,
}

impl InboxMemory {
    /// A quarter of `--max-memory`.
    pub(super) fn within(max_memory: Option<u64>) -> Self {
        Self { used_bytes: AtomicUsize::new(0), max_bytes: memory_share(max_memory, 4, BYTES_MAX) }
    }
}

impl Default for InboxMemory {
    fn default() -> Self {
        Self::within(None)
    }
}

/// A message on its way to the subscribers of this process.
#[derive(Debug)]
pub(super) struct LocalMessage {
    pub(super) message: Message,
    /// The key that has changed, if this is a keyspace event.
    pub(super) key: Option<Key>,
    /// False for an event while `notify-keyspace-events` is not set.
    pub(super) is_for_all_patterns: bool,
    /// Whether its data is gone, so that the clients which would get it must be disconnected.
    pub(super) is_lost: bool,
    /// The number of inboxes that hold the message. They share its memory.
    pub(super) holders: AtomicUsize,
}

impl LocalMessage {
    pub(super) fn published(message: Message) -> Self {
        Self {
            message,
            key: None,
            is_for_all_patterns: true,
            is_lost: false,
            holders: AtomicUsize::new(0),
        }
    }

    /// Whether patterns with this literal prefix get the message if they match.
    pub(super) fn is_for(&self, prefix: &[u8]) -> bool {
        !self.message.is_sharded && (self.is_for_all_patterns || prefix.starts_with(EVENTS))
    }

    /// The memory charged for the message, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.message.channel.len() + self.message.data.len() + OVERHEAD_BYTES
    }
}

/// The sequence number of a message in this process, from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct MessageSeq(pub(super) u64);

/// A client's pending messages. `memory` is that of all inboxes of the process.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    state: Mutex<InboxState>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct InboxState {
    messages: VecDeque<(MessageSeq, Arc<LocalMessage>)>,
    /// The last message that was queued.
    newest: MessageSeq,
    /// The memory of the messages and of the client's subscriptions.
    bytes: usize,
    /// Why the client must be disconnected.
    ended: Option<&'static str>,
}

impl InboxState {
    fn fits(&self, memory: &InboxMemory, bytes: usize) -> bool {
        self.bytes + bytes
            <= memory.max_bytes.saturating_sub(memory.used_bytes.load(Relaxed)) / SHARE
    }

    fn reserve(&mut self, memory: &InboxMemory, bytes: usize) {
        self.bytes += bytes;
        memory.used_bytes.fetch_add(bytes, Relaxed);
    }

    fn release(&mut self, memory: &InboxMemory, bytes: usize) {
        self.bytes -= bytes;
        memory.used_bytes.fetch_sub(bytes, Relaxed);
    }

    /// A message counts fully for each client, but only once for the process.
    fn push(&mut self, memory: &InboxMemory, sequence: MessageSeq, message: &Arc<LocalMessage>) {
        let is_first = message.holders.fetch_add(1, AcqRel) == 0;
        memory
            .used_bytes
            .fetch_add(if is_first { message.bytes() } else { OVERHEAD_BYTES }, Relaxed);
        self.bytes += message.bytes();
        self.messages.push_back((sequence, Arc::clone(message)));
    }

    fn pop(&mut self, memory: &InboxMemory) {
        let Some((_, message)) = self.messages.pop_front() else { return };
        let is_last = message.holders.fetch_sub(1, AcqRel) == 1;
        memory
            .used_bytes
            .fetch_sub(if is_last { message.bytes() } else { OVERHEAD_BYTES }, Relaxed);
        self.bytes -= message.bytes();
    }

    fn end(&mut self, memory: &InboxMemory, reason: &'static str) {
        self.ended.get_or_insert(reason);
        while !self.messages.is_empty() {
            self.pop(memory);
        }
    }
}

impl Inbox {
    /// Queues a message once, however many subscriptions of the client may want it.
    pub(super) fn push(
        &self,
        memory: &InboxMemory,
        sequence: MessageSeq,
        message: &Arc<LocalMessage>,
    ) {
        let mut state = self.state.lock();
        if state.newest == sequence || state.ended.is_some() {
            return;
        }
        state.newest = sequence;

        // An empty inbox takes a message of any size, because its client is not behind.
        if state.messages.is_empty() || state.fits(memory, message.bytes()) {
            state.push(memory, sequence, message);
        } else {
            state.end(memory, "it reads messages too slowly");
        }
        self.wake.notify_one();
    }

    /// The last message that was queued.
    pub(super) fn newest(&self) -> MessageSeq {
        self.state.lock().newest
    }

    /// The oldest message, unless it is newer than `last`.
    ///
    /// # Errors
    /// If the client must be disconnected.
    pub(super) fn front(&self, last: MessageSeq) -> io::Result<Option<Arc<LocalMessage>>> {
        let state = self.state.lock();
        if let Some(reason) = state.ended {
            return Err(io::Error::other(reason));
        }
        let front = state.messages.front().filter(|(sequence, _)| *sequence <= last);
        Ok(front.map(|(_, message)| Arc::clone(message)))
    }

    /// Removes the oldest message.
    pub(super) fn pop(&self, memory: &InboxMemory) {
        self.state.lock().pop(memory);
    }

    /// Waits until a message may have arrived, or the client must be disconnected.
    pub(super) async fn wait_for_change(&self) {
        self.wake.notified().await;
    }

    /// Reserves memory for a subscription. Returns `false` if that exceeds the client's limit.
    pub(super) fn reserve(&self, memory: &InboxMemory, bytes: usize) -> bool {
        let mut state = self.state.lock();
        let fits = state.fits(memory, bytes);
        if fits {
            state.reserve(memory, bytes);
        }
        fits
    }

    /// Undoes [`Inbox::reserve`].
    pub(super) fn release(&self, memory: &InboxMemory, bytes: usize) {
        self.state.lock().release(memory, bytes);
    }

    /// Drops the messages, and disconnects the client.
    pub(super) fn end(&self, memory: &InboxMemory, reason: &'static str) {
        self.state.lock().end(memory, reason);
        self.wake.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_messages_to_many_clients_disconnect_none() {
        let memory = InboxMemory::default();
        let inboxes = [(); 300].map(|()| Inbox::default());
        let data = vec![0; 1024 * 1024].into();
        let message = Message { channel: "news".into(), data, is_sharded: false };
        for sequence in [1, 2].map(MessageSeq) {
            let delivery = Arc::new(LocalMessage::published(message.clone()));
            for inbox in &inboxes {
                inbox.push(&memory, sequence, &delivery);
            }
        }
        for inbox in &inboxes {
            assert!(inbox.front(MessageSeq(2)).is_ok());
            inbox.end(&memory, "it has left");
        }
        assert_eq!(memory.used_bytes.load(Relaxed), 0);
    }
}
