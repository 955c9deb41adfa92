//! Returns popped elements to their lists if no node confirms their delivery in time.
//!
//! A popped element would be lost if its node died before passing it to the client. So, for the
//! lists that are configured for it, the group stores a copy under a hidden key: a *kept pop*. The
//! leader has a timer for each in its memory, which a node can restart with an *extension*.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use sagedb_base::limits::VALUE_BYTES_MAX;
use sagedb_base::runtime::next_tick;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::WriteRequest;
use sagedb_protocol::output::Output;
use sagedb_protocol::redis::{Pipeline, RedisClient, Unit};
use sagedb_types::deadline::Deadline;
use sagedb_types::host;
use sagedb_types::key::Key;
use sagedb_types::timeouts::slow_disks::request_timeout;

use crate::raft::replica::Replica;

/// How long a leader waits for a confirmation, from the pop, its extension, or its own election.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// An overdue pop takes along the other pops of its list that are at least this old, so that the
/// elements keep their order. A live node would have confirmed or extended them by now.
const COMPANION_AGE: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns overdue pops whenever this replica leads, for as long as the replica runs.
pub(crate) async fn run(replica: Replica) {
    // No pop is kept before `redeliver-keys` is set.
    let mut changes = replica.state.settings_changes();
    while replica.state.read(|state| state.settings.is_initial()) {
        changes.changed().await.ok();
    }

    loop {
        next_tick(CHECK_INTERVAL).await;
        if !replica.group.leads() {
            replica.pop_timers.lock().clear();
            continue;
        }

        // The last pop returns first.
        for kept in Unit::of_same_list(&update_timers(&replica)).rev() {
            give_back(&replica, kept).await;
        }
    }
}

/// Starts the timers of new pops, and drops those of settled ones. Returns the overdue pops.
fn update_timers(replica: &Replica) -> Vec<Key> {
    let now = host::now();
    let state = replica.state.frozen();
    let mut timers = replica.pop_timers.lock();

    // A node can't extend the time for a pop that it has yet to collect.
    for kept in replica.mailboxes.undelivered().iter().filter_map(kept_key) {
        timers.insert(kept, now);
    }

    let earlier = std::mem::take(&mut *timers);
    for kept in state.kept_pops() {
        let since = earlier.get(&kept).copied().unwrap_or(now);
        timers.insert(kept, since);
    }
    overdue(&timers, now)
}

/// The key of the copy, if this is the output of a kept pop; see [`Unit::Pop`].
fn kept_key(output: &Output) -> Option<Key> {
    let Output::Replies(replies) = output else { return None };
    let [Reply::Several(parts)] = &replies[..] else { return None };
    let Reply::Bulk(kept) = parts.last()? else { return None };
    Key::new(&kept[..]).ok()
}

/// The pops that return now, in ascending order.
fn overdue(seen: &BTreeMap<Key, Instant>, now: Instant) -> Vec<Key> {
    let older_than =
        |age| seen.iter().filter(move |(_, since)| now >= **since + age).map(|(kept, _)| kept);

    // The kept pops of one list have the same token.
    let lists: HashSet<_> = older_than(CONFIRM_TIMEOUT).map(names::staging_token).collect();
    older_than(COMPANION_AGE)
        .filter(|kept| lists.contains(&names::staging_token(kept)))
        .cloned()
        .collect()
}

/// Returns kept pops of one list, with an ordinary write.
async fn give_back(replica: &Replica, kept: Vec<Key>) {
    let client = RedisClient { user: None, value_bytes_max: VALUE_BYTES_MAX, is_importing: false };
    let pipeline = Pipeline {
        client: Arc::new(client),
        route: kept[0].clone(),
        units: vec![Unit::Return(kept)],
        only_reads: false,
        connections: 1,
    };
    let request = WriteRequest { write: ClientWrite::Redis(Arc::new(pipeline)), write_id: None };

    // If this fails, the next check tries again.
    if let Err(error) = replica.write(&request, false, Deadline::sliding(request_timeout())).await {
        tracing::debug!(%error, "popped elements were not returned");
    }
}
