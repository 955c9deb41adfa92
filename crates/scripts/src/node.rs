//! A script's view of the process that runs it: `INFO`, `PUBSUB`, and the number that `PUBLISH`
//! returns. That process need not be the node of its client.

use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use keyspace::effect::Message;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use parking_lot::RwLock;
use sagedb_users::User;

static NODE: RwLock<Option<Weak<dyn ScriptHost>>> = RwLock::new(None);

/// The part of this process that serves Redis clients.
pub trait ScriptHost: Send + Sync {
    /// The number of subscriptions that a message reaches.
    fn receivers(&self, message: &Message) -> usize;

    /// Executes `INFO` or `PUBSUB`.
    fn inspect(
        &self,
        args: &[Bytes],
        user: Option<&User>,
        deadline: Option<Instant>,
    ) -> Result<Reply, CommandError>;
}

/// Makes a server known to the scripts of this process.
pub fn register(node: Weak<dyn ScriptHost>) {
    *NODE.write() = Some(node);
}

/// `None` in a process without Redis clients.
pub(super) fn current() -> Option<Arc<dyn ScriptHost>> {
    NODE.read().as_ref()?.upgrade()
}
