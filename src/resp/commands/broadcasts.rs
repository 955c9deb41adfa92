//! Commands that change the whole cluster, and that cluster clients send to many ports at once.
//!
//! In Redis Cluster, each instance has its own functions and users. So `FUNCTION LOAD`, `FUNCTION
//! DELETE` and `ACL DELUSER` take effect at each, and clients expect the same reply from all. Here,
//! only the first copy finds something to do.
//!
//! So before a copy takes effect, it leaves a *marker*: a key that soon expires. A copy that finds
//! its work done replies as the first did, once for each port. No copy is skipped for a marker, so
//! a lost or an old one can change only a reply, and never the data.

use std::time::Duration;

use bytes::Bytes;
use keyspace::redis::names;
use sagedb_protocol::kv::Get;
use sagedb_scripts::sha1;
use sagedb_types::error::{Decline, Error};
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::write::{Condition, KeyWrite, Lifetime, Write};
use sagedb_types::timeouts::distance;
use sagedb_types::value::Value;

use crate::backend::Kv;
use crate::resp::commands::Client;

/// Longer than a client needs to reach all ports, one after another.
const MARKER_LIFETIME: Lifetime = Lifetime::Ms(60_000);
/// A command goes on without its marker after this time.
const MARKER_TIMEOUT: Duration = Duration::from_secs(1);

impl Client {
    /// Returns the number of changes that a command would make if this port had a state of its own.
    /// Call this before the command executes, with the number of `changes` that it would make now.
    /// For example, `ACL DELUSER ann` counts 1 at each port, and 0 if it is repeated at a port.
    ///
    /// Concurrent copies that saw the same `version` of the state share a marker. Without a
    /// version, the last one replaces it, and only its port is sure to refuse a repetition.
    pub(super) async fn changes_at_port(
        &self,
        args: &[Bytes],
        changes: usize,
        version: Option<u64>,
    ) -> usize {
        let Some(port) = &self.about.endpoint.replica else { return changes };
        self.add_to_marker(args, port, changes, version).await.unwrap_or(changes)
    }

    /// Adds this port to the command's marker, with compare-and-set. A marker has the number of
    /// changes and the version, then a line for each port that has replied.
    async fn add_to_marker(
        &self,
        args: &[Bytes],
        port: &str,
        changes: usize,
        version: Option<u64>,
    ) -> Result<usize, Error> {
        let kv = &self.server.kv;
        let deadline = self.deadline.at_most(distance::timeout(MARKER_TIMEOUT));
        // Nodes of other versions look for this name, too.
        let key = names::internal(&format!("receipt:{}", sha1(&args.join(&b' '))));
        let head = format!("{changes} {}\n", version.unwrap_or_default());

        loop {
            let read = kv.get(&Get::new(key.clone(), Consistency::Linearizable), deadline).await?;
            let old = read.item.as_ref().map(|item| item.value.data.bytes()).unwrap_or_default();
            let old = String::from_utf8_lossy(&old);

            // Nothing is left to do, and either no other copy did the work, or this port has
            // replied.
            if changes == 0 && (old.is_empty() || old.lines().any(|line| line == port)) {
                return Ok(0);
            }

            // Add to the marker of another copy, or begin a new one.
            let is_shared = changes == 0 || (version.is_some() && old.starts_with(&head));
            let text = if is_shared { &*old } else { &head };
            let value = Value::text(format!("{text}{port}\n"));

            let condition = match &read.item {
                Some(item) => Condition::Version(vec![item.version]),
                None => Condition::Absent,
            };
            let write = Write::Put { value, lifetime: MARKER_LIFETIME };
            let write = KeyWrite { key: key.clone(), condition: Some(condition), write };
            match kv.write(&write.into(), deadline).await {
                Err(Error::Declined { why: Decline::VersionMismatch { .. }, .. }) => {}
                written => {
                    let first = text.split(' ').next().and_then(|number| number.parse().ok());
                    return written.map(|_| first.unwrap_or(changes));
                }
            }
        }
    }
}
