//! A script's view of the process that runs it: `INFO`, `PUBSUB`, and the number that `PUBLISH`
//! returns. As in a Redis Cluster, that need not be the node of its client.

use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use keyspace::effect::Message;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use parking_lot::RwLock;
use sagedb_types::host;
use sagedb_users::User;

static NODE: RwLock<Option<Weak<dyn ScriptHost>>> = RwLock::new(None);

/// The server of Redis clients in this process.
pub trait ScriptHost: Send + Sync {
    /// The number of its subscriptions that a message reaches.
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
    // Simulated nodes share this process, and must not depend on each other.
    if !host::is_simulated() {
        *NODE.write() = Some(node);
    }
}

/// `None` in a process without Redis clients.
pub(super) fn current() -> Option<Arc<dyn ScriptHost>> {
    NODE.read().as_ref()?.upgrade()
}
