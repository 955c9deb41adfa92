//! What cluster ports ask of the coordinator: the slot map, and requests to one group.
//!
//! A parameter `replica` is the URL of a replica in this process.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use keyspace::redis::error::CommandError;
use sagedb_base::limits::{REQUEST_TIMEOUT_DEFAULT, ROUTE_PAUSE_MAX};
use sagedb_base::small;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::peer::Identity;
use sagedb_protocol::versions::ATOMIC_FLUSHES;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::ring::RingChange;
use sagedb_types::kv::scan::{Found, Scan, Span};
use sagedb_types::ring::hash::Token;
use sagedb_types::timeouts::distance;
use sagedb_types::timeouts::slow_disks::request_timeout;
use sagedb_types::url::{host_and_port, node_of};
use tokio::time::{Instant, sleep};

use crate::backend::Search;
use crate::backend::{LocalShard, Shard, ShardMember};
use crate::coordinator::Coordinator;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::operations::changing;
use crate::coordinator::requests::flush::{FlushScope, flush};
use crate::coordinator::requests::write_all::write_in;

/// For how long a leader's report justifies redirections to it.
const CONFIRMATION_VALID: Duration = Duration::from_millis(50);
/// Without a report after this time, commands are forwarded.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(250);
/// After an outage of this length, a group no longer provides the primary. Longer than a failover.
const PRIMARY_OUTAGE_MAX: Duration = Duration::from_secs(10);

impl Coordinator {
    /// Waits for the ring, and switches it to slots if it has none.
    ///
    /// # Errors
    /// If it hashes with SHA-256 and has several groups.
    pub(crate) async fn require_slots(&self) -> Result<(), String> {
        loop {
            let deadline = Deadline::after(request_timeout());
            if self.dispatcher.ring.active_by(deadline).await.is_ok_and(|ring| ring.has_slots()) {
                return Ok(());
            }

            match changing::change(&self.dispatcher, &RingChange::UseSlots, deadline).await {
                Err(Error::ChangeRefused { reason }) => return Err(reason),
                Ok(_) | Err(_) => sleep(ROUTE_PAUSE_MAX).await,
            }
        }
    }

    /// The group of a replica in this process, even if the ring doesn't list it.
    fn group_of(&self, replica: &str) -> Result<Arc<GroupView>, Error> {
        let not_ready = || Error::unavailable("the replica of this port has not joined its shard");
        let replica = self.dispatcher.connections.replica_at(replica).ok_or_else(not_ready)?;
        let id = replica.group.id().ok_or_else(not_ready)?;
        let listed = self.dispatcher.ring.active()?.group(id).cloned();
        Ok(listed.unwrap_or_else(|| GroupView::of(id, &replica.identity())))
    }

    /// Asks the presumed leader of a group whether it leads.
    async fn ask_leader(&self, group: &GroupView) -> Option<Identity> {
        let url = self.leader_of(group)?;
        let deadline = Deadline::after(distance::timeout(CONFIRMATION_TIMEOUT));
        let report = self.dispatcher.identify(&url, deadline).await.ok()?;

        let leads =
            report.group == Some(group.id) && report.leader.as_ref() == Some(&report.member);
        if leads { Some(report) } else { None }
    }

    /// The URL of a group's leader. A replica in this process is asked first, because it learns of
    /// an election before discovery does.
    fn leader_of(&self, group: &GroupView) -> Option<Arc<str>> {
        if let Some(replica) = self.dispatcher.connections.replica(group.id)
            && let Some(leader) = replica.group.leader()
        {
            return Some(leader.url.into());
        }
        Some(group.leader()?.url)
    }

    /// The leader that clients are told. It changes only when another leader is known, so that one
    /// failover makes them switch once.
    fn advertised_leader(&self, group: &GroupView) -> Option<Arc<str>> {
        self.leader_of(group).or_else(|| group.last_leader())
    }

    /// The URL of the replica whose node is the primary: the leader of the home group, or its last
    /// leader during an election. `None` until this process has known one.
    ///
    /// If the home group is lost or has no nodes, the next group takes its place, so that clients
    /// still reach the other keys.
    pub(crate) fn primary(&self) -> Option<Arc<str>> {
        let ring = self.dispatcher.ring.active().ok()?;
        let home = ring.group(ring.topology.home)?;

        let groups = [home].into_iter().chain(&ring.groups);
        let serving = groups.filter(|group| group.outage() < Some(PRIMARY_OUTAGE_MAX));
        for group in serving {
            // If the leader is not known yet, clients wait for it instead of using the next group.
            let leader = self.advertised_leader(group)?;
            let is_at_node = node_of(&leader) != &*leader;
            if is_at_node {
                return Some(leader);
            }
        }
        self.advertised_leader(home)
    }

    /// All groups, as last reported. Empty while the ring is unknown, or has no slots.
    pub(crate) fn shards(&self) -> Vec<Shard> {
        let Ok(ring) = self.dispatcher.ring.active() else { return Vec::new() };
        if !ring.has_slots() && ring.groups.len() != 1 {
            return Vec::new();
        }

        let shards = ring.groups.iter().map(|group| {
            let leader = self.advertised_leader(group);
            let mut members = group.shard_members();
            // The leader comes first, and a follower in this process last.
            small::sort_by_key(&mut members, |member| {
                let is_here = self.dispatcher.connections.is_here(&member.url);
                (leader.as_ref() != Some(&member.url), is_here, !member.is_up)
            });
            Shard { id: group.id, slots: Vec::new(), members }
        });
        let mut shards: Vec<Shard> = shards.collect();

        for (slots, owner) in ring.owners.slots() {
            shards[owner].slots.push(slots);
        }
        shards
    }

    /// Asks the groups for their leaders soon, because a client looks for them.
    pub(crate) fn refresh(&self) {
        self.dispatcher.ring.refresh_for_client();

        // An old primary pauses its clients only briefly, so each node must name the next one soon.
        if let Ok(ring) = self.dispatcher.ring.active()
            && let Some(home) = ring.group(ring.topology.home)
            && self.dispatcher.connections.replica(home.id).is_none()
        {
            home.doubt();
            self.dispatcher.ring.refresh.notify_one();
        }
    }

    /// The host and the main port at which Redis clients reach a node, or the node of a replica.
    pub(crate) fn client_address(&self, url: &str) -> (String, u16) {
        let announced = self.dispatcher.announced.lock();
        let (host, port) = match announced.get(node_of(url)) {
            Some(node) => host_and_port(&node.url),
            None => host_and_port(url),
        };
        (host.to_owned(), port)
    }

    /// The Sentinel port of a node, if it has reported one.
    pub(crate) fn sentinel_port(&self, node: &str) -> Option<u16> {
        self.dispatcher.announced.lock().get(node)?.sentinel_port
    }

    /// The state of a replica; `None` until it is open and its group is in a ring.
    pub(crate) fn local_shard(&self, replica: &str) -> Option<LocalShard> {
        let local = self.dispatcher.connections.replica_at(replica)?;
        let (group, claim) =
            local.state.read(|state| Some((state.group.as_ref()?.0, state.claim.clone()?)))?;

        let may_be_listed_as_master = || {
            let ring = self.dispatcher.ring.active().ok()?;
            let view = ring.group(group)?;
            let url = self.advertised_leader(view)?;
            let leader = view.shard_members().into_iter().find(|member| member.url == url)?;
            Some(*url == *replica || leader.cluster_port.is_none())
        };

        let leads = local.group.leads();
        let is_replica = !leads && may_be_listed_as_master() != Some(true);
        Some(LocalShard { group, leads, is_replica, claim })
    }

    /// The replica that has just confirmed that it leads the owner of a slot. Takes at most a
    /// fraction of a second.
    pub(crate) async fn slot_leader(&self, slot: u16) -> Option<ShardMember> {
        let ring = self.dispatcher.ring.active().ok()?;
        let token = Token::of_slot(slot);
        let group = &ring.groups[ring.owners.owner(token)];

        // The leader must have confirmed its role lately. All connections share one such request.
        let mut last = group.confirmation.lock().await;
        if last.as_ref().is_none_or(|(expiry, _)| Instant::now() >= *expiry) {
            let asked_at = Instant::now();
            let report = self.ask_leader(group).await;

            // Without a backoff, clients would spend most of their time waiting for a silent
            // leader.
            let backoff = if report.is_none() { 2 * asked_at.elapsed() } else { Duration::ZERO };
            *last = Some((Instant::now() + CONFIRMATION_VALID + backoff, report));
        }

        // Clients are redirected only to a leader whose group still owns the slot.
        let report = last.as_ref().and_then(|(_, report)| report.as_ref());
        let owns_slot =
            |report: &&Identity| report.claim.as_ref().is_some_and(|claim| claim.owns(token));
        let Some(report) = report.filter(owns_slot) else {
            group.doubt();
            self.dispatcher.ring.refresh.notify_one();
            return None;
        };

        let cluster_port = report.cluster_port;
        Some(ShardMember { url: report.member.url.as_str().into(), cluster_port, is_up: true })
    }

    /// As [`Kv::scan`](crate::backend::Kv::scan), but only in the group of a replica.
    pub(crate) async fn scan_shard(
        &self,
        replica: &str,
        scan: Scan,
        deadline: Deadline,
    ) -> Result<Found, Error> {
        Ok(self.dispatcher.send(&*self.group_of(replica)?, &scan, deadline).await?.found)
    }

    /// Whether all groups flush atomically, and list keys in the ways of protocol 7.
    pub(crate) async fn has_atomic_flushes(&self, deadline: Deadline) -> Result<bool, Error> {
        Ok(self.dispatcher.ring.active_by(deadline).await?.level() >= ATOMIC_FLUSHES)
    }

    /// Deletes all keys of one database or of all, atomically: in the group of a replica, or else
    /// in all groups, together with their indexes.
    pub(crate) async fn flush(
        &self,
        replica: Option<&str>,
        search: Option<&dyn Search>,
        database: Option<u8>,
        deadline: Deadline,
    ) -> Result<(), CommandError> {
        let scope = match replica {
            Some(replica) => FlushScope::Group(self.group_of(replica)?.id),
            None => FlushScope::Ring(search),
        };
        flush(&self.dispatcher, scope, database, deadline).await
    }

    /// Deletes a span in the group of a replica, page by page. Fails while keys move to or from
    /// that group: they could reach a group that the client has flushed before.
    pub(crate) async fn flush_shard(
        &self,
        replica: &str,
        span: Span,
        deadline: Deadline,
    ) -> Result<(), Error> {
        let group = self.group_of(replica)?;
        let deleted = AtomicU64::new(0);

        // The deletion waits until no keys move to or from the group, and starts again if the
        // group's ranges change meanwhile.
        let flushed = async {
            let mut ring = self.dispatcher.ring.active()?;
            let settled_by = deadline.at_most(REQUEST_TIMEOUT_DEFAULT).fixed();
            while ring.group(group.id).is_some() {
                if let Some(since) = ring.settled_since(group.id) {
                    let mut write = ClientWrite::DeleteSpan {
                        span: span.clone(),
                        limit: u32::MAX,
                        owner_since: Some(since),
                    };
                    match write_in(&self.dispatcher, &group, &mut write, &deleted, deadline).await {
                        Err(Error::WrongShard(_)) => {}
                        written => return written.map(drop),
                    }
                }
                ring = self.dispatcher.ring.refresh(&ring, ROUTE_PAUSE_MAX, settled_by).await?;
            }
            Ok(())
        };

        flushed.await.map_err(|error| match deleted.load(Ordering::Relaxed) {
            0 => error,
            keys => error.after(&format!("{keys} keys were deleted")),
        })
    }
}
