//! What a script sees of Redis clients: `INFO`, `PUBSUB`, and the count of `PUBLISH`.
//!
//! A script holds up its shard, so it never waits for another node. It counts the ports of its own
//! process exactly, and takes the main ports of other nodes from their summaries.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures::FutureExt;
use keyspace::effect::Message;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::Reply;
use sagedb_scripts::ScriptHost;
use sagedb_users::User;
use tokio::task::coop::unconstrained;

use crate::resp::RespServer;
use crate::resp::call::LocalCall;
use crate::resp::commands::{show_subscriptions, subscription_query};
use crate::resp::pubsub::{Subscriptions, inspect};

/// The main ports of this process: at least one, and in `sage dev` several.
struct MainPorts(Vec<Arc<RespServer>>);

/// Shows the main ports of this process to its scripts, until the result is dropped.
pub(crate) fn host_scripts(servers: Vec<Arc<RespServer>>) -> Option<Arc<dyn ScriptHost>> {
    if servers.is_empty() {
        return None;
    }
    let host: Arc<dyn ScriptHost> = Arc::new(MainPorts(servers));
    sagedb_scripts::register(Arc::downgrade(&host));
    Some(host)
}

impl MainPorts {
    /// The ports of this process, and the summaries of the nodes outside it.
    fn sources(&self) -> Vec<Arc<dyn Subscriptions>> {
        let mut sources: Vec<Arc<dyn Subscriptions>> = Vec::new();
        for port in self.0.iter().flat_map(|server| server.ports()) {
            let broker = Arc::clone(&port.broker);
            sources.push(broker);
        }

        let own_nodes = || self.0.iter().filter_map(|server| server.others.as_ref());
        let Some(others) = own_nodes().next() else { return sources };
        for (url, copy) in &*others.copies.all() {
            if own_nodes().all(|own| own.url != *url) {
                let copy = Arc::clone(copy);
                sources.push(copy);
            }
        }
        sources
    }

    async fn pubsub(
        &self,
        call: &LocalCall<'_>,
        user: Option<&User>,
    ) -> Result<Reply, CommandError> {
        let query = subscription_query(call)?;
        let mut replies = Vec::new();
        for source in self.sources() {
            replies.push(inspect(&*source, &query).await?);
        }
        Ok(show_subscriptions(&query, &replies, user).await)
    }
}

impl ScriptHost for MainPorts {
    fn receivers(&self, message: &Message) -> usize {
        self.sources().iter().map(|source| source.receivers(message)).sum()
    }

    fn inspect(
        &self,
        args: &[Bytes],
        user: Option<&User>,
        deadline: Option<Instant>,
    ) -> Result<Reply, CommandError> {
        let call = LocalCall { args };
        if call.is(0, "info") {
            let server = &self.0[0];
            let groups = server.last_statistics();
            return Ok(Reply::bulk(server.show_info(&call, user, None, groups.as_deref())));
        }

        // A script can't await. `PUBSUB` only yields now and then and waits for nothing, so this
        // loop polls it to its end.
        let mut shown = pin!(unconstrained(self.pubsub(&call, user)));
        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            if let Some(reply) = shown.as_mut().now_or_never() {
                return reply;
            }
        }
        Err(Abort::Timeout.into())
    }
}
