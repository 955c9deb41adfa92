//! What a client gets without a request: messages, invalidations, and the lines of `MONITOR`.

use std::io;
use std::sync::Arc;

use keyspace::redis::reply::{Protocol, Reply};
use sagedb_users::User;
use sagedb_users::channels::INVALIDATIONS;
use tokio::sync::broadcast;

use crate::resp::commands::Client;
use crate::resp::pubsub::{Invalidations, PendingInvalidations, Subscriber};

/// The most lines that a monitor gets at a time.
const MONITOR_BATCH_MAX: usize = 1024;

/// The receiving ends of a [`Client`]. They can be read while one of its commands runs.
pub(in crate::resp) struct Feeds {
    /// The id of the client.
    pub(in crate::resp) client: u64,
    pub(in crate::resp) subscriber: Arc<Subscriber>,
    invalidations: Arc<Invalidations>,
    monitor: Option<broadcast::Receiver<Arc<str>>>,
    /// Whether invalidations have ended, so that the connection must be closed.
    pub(in crate::resp) has_ended: bool,
}

impl Feeds {
    pub(in crate::resp) fn of(client: &Client) -> Self {
        Self {
            client: client.about.id,
            subscriber: Arc::clone(&client.subscriber),
            invalidations: Arc::clone(&client.about.invalidations),
            monitor: None,
            has_ended: false,
        }
    }

    /// Applies `MONITOR` and `RESET`.
    pub(in crate::resp) fn follow(&mut self, client: &Client) {
        self.subscriber.clone_from(&client.subscriber);
        if !client.about.is_monitor {
            self.monitor = None;
        } else if self.monitor.is_none() {
            self.monitor = Some(client.server.activity.monitor());
        }
    }

    /// Waits for pushes. Cancel-safe.
    ///
    /// # Errors
    /// If the client must be disconnected.
    pub(in crate::resp) async fn next(
        &mut self,
        protocol: Protocol,
        user: Option<&User>,
    ) -> io::Result<Vec<Reply>> {
        tokio::select! {
            biased;
            messages = self.subscriber.next(user), if self.subscriber.has_subscribed() => messages,
            pending = self.invalidations.next() => Ok(self.render(pending, protocol)),
            lines = next_monitor_lines(&mut self.monitor) => lines,
        }
    }

    /// The pending invalidations.
    pub(in crate::resp) fn take_invalidations(&mut self, protocol: Protocol) -> Vec<Reply> {
        self.invalidations.take().map(|pending| self.render(pending, protocol)).unwrap_or_default()
    }

    /// The messages for invalidations, if this connection can get any. As in Redis, there is one
    /// for each key, or with `BCAST` for each prefix.
    fn render(&mut self, pending: PendingInvalidations, protocol: Protocol) -> Vec<Reply> {
        self.has_ended |= pending.has_ended;

        // RESP2 has no pushes, so only a subscriber can get invalidations, as messages.
        let head = match protocol {
            Protocol::Resp3 => vec![Reply::bulk("invalidate")],
            Protocol::Resp2 if self.subscriber.is_empty() => return Vec::new(),
            Protocol::Resp2 => vec![Reply::bulk("message"), Reply::bulk(INVALIDATIONS)],
        };
        let push = |keys: Reply| Reply::Push([&head[..], &[keys]].concat());

        let mut pushes = Vec::new();
        let names = Vec::from_iter(pending.names);
        for chunk in names.chunk_by(|(prefix, _), (next, _)| prefix.is_some() && prefix == next) {
            let keys = chunk.iter().map(|(_, name)| Reply::Bulk(name.clone()));
            pushes.push(push(Reply::Array(keys.collect())));
        }

        // A nil instead of keys tells the client to drop its whole cache.
        if pending.is_flush {
            pushes.push(push(Reply::Nil));
        }
        if let Some(id) = pending.broken_redirect
            && protocol == Protocol::Resp3
        {
            pushes.push(Reply::Push(vec![Reply::bulk("tracking-redir-broken"), Reply::count(id)]));
        }
        pushes
    }
}

/// The next lines for a monitor. Cancel-safe.
async fn next_monitor_lines(
    monitor: &mut Option<broadcast::Receiver<Arc<str>>>,
) -> io::Result<Vec<Reply>> {
    let Some(monitor) = monitor else { return std::future::pending().await };
    let too_slow = || io::Error::other("the monitor reads too slowly");
    let mut lines = vec![monitor.recv().await.map_err(|_| too_slow())?];
    for _ in 0..monitor.len().min(MONITOR_BATCH_MAX) {
        lines.push(monitor.try_recv().map_err(|_| too_slow())?);
    }
    Ok(lines.iter().map(|line| Reply::Status(line.to_string().into())).collect())
}
