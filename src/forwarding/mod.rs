//! A replica as a key-value store for clients that don't know the leader. Requests that this
//! replica can't answer are forwarded to the leader; `retry` decides when they are retried.

mod watches;

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use sagedb_base::limits::ROUTE_MARGIN;
use sagedb_base::metadata::{ClusterMetadata, MetadataKind};
use sagedb_base::{logs, presence};
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::{Batched, BatchedOp, Get, Read, WriteRequest, Written};
use sagedb_protocol::output::SpanProgress;
use sagedb_protocol::peer::Lane;
use sagedb_protocol::settings::Settings;
use sagedb_protocol::versions::ATOMIC_FLUSHES;
use sagedb_protocol::watch::Scope;
use sagedb_rpc::{Caller, Dialer, RpcTarget, Service, check_clients};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::members::{GroupChange, MemberBody, MemberChange};
use sagedb_types::http::{ReadyBody, ReplicaStatus, Role};
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::{Deleted, Scan, Scanned, Span};
use sagedb_types::kv::txn::{Op, Txn};
use sagedb_types::kv::write_id::WriteId;
use sagedb_types::ring::topology::Member;
use sagedb_users::UserStore;
use tokio_util::sync::CancellationToken;

use crate::backend::{GroupBackup, Kv, ReplicaApi, ResultFuture};
use crate::forwarding::watches::Replicated;
use crate::metrics::{Counter, Measured, MetricsReport};
use crate::raft::Replica;
use crate::retry::call::ReadMetadata;
use crate::retry::call::{AnyCall, Attempt, Call, PendingCall};
use crate::retry::{AttemptPlan, Candidates, Contact, ask_group, matching};
use crate::watch::{Followed, Hub, Watch, Watcher};

/// Implements [`Kv`] for the keys of one group, at any of its replicas.
pub(crate) struct ForwardingReplica {
    group: Arc<GroupClient>,
    watchers: Arc<Hub>,
}

/// A replica, and connections to the other members of its group.
struct GroupClient {
    replica: Replica,
    here: Contact,
    dialer: Dialer,
    callers: Mutex<HashMap<Contact, Caller>>,
    retries: Counter,
}

impl ForwardingReplica {
    /// Serves `replica`. Watches end with `stopping`.
    pub(crate) fn new(replica: Replica, stopping: CancellationToken) -> Self {
        let dialer = replica.group.dialer.of(None);
        let callers = Mutex::default();
        let here = Contact::from(replica.group.me.clone());
        let group = GroupClient { replica, here, dialer, callers, retries: Counter::default() };
        let group = Arc::new(group);
        let watchers =
            Hub::new(Replicated(Arc::clone(&group)), group.replica.options.max_memory, stopping);
        Self { group, watchers }
    }
}

impl GroupClient {
    /// Sends a request to this replica or to the leader, until there is a result or `deadline` has
    /// passed.
    async fn ask<C: Call>(&self, call: &C, deadline: Deadline) -> Result<C::Reply, Error> {
        let pending = PendingCall::new(call);
        self.ask_any(&pending, deadline).await?;
        Ok(pending.into_reply())
    }

    /// As [`GroupClient::ask`], for a client's read or write of keys.
    async fn ask_for_keys<C: Call>(&self, call: &C, deadline: Deadline) -> Result<C::Reply, Error> {
        self.replica.check_joined()?;
        self.ask(call, deadline.earlier_by(ROUTE_MARGIN)).await
    }

    async fn ask_any(&self, call: &dyn AnyCall, deadline: Deadline) -> Result<(), Error> {
        let attempt = async |contact: Contact, plan: AttemptPlan| {
            let deadline = deadline.with_timeout(plan.timeout);
            let request = call.request(Attempt {
                deadline: deadline.to_wire(),
                id: logs::current_request(),
                is_first: false,
            });

            let reply = if contact.node == self.here.node {
                check_clients(&request, deadline).await?;
                Ok(Service::call(&self.replica, None, request).await)
            } else {
                self.caller(&contact).call(&request, deadline).await
            };
            matching(reply.map(|response| call.accept(response)))
        };

        let pause = async |time| {
            if self.replica.is_quarantined() {
                return Err(Error::unavailable("this replica is quarantined"));
            }
            // The request is retried, whether the leader has changed or not.
            drop(tokio::time::timeout(time, self.replica.group.leadership_changed()).await);
            Ok(())
        };

        ask_group(call.kind(), deadline, &self.retries, || self.candidates(), attempt, pause).await
    }

    fn candidates(&self) -> Candidates {
        let leader = self.other_leader().map(Contact::from);
        let group = self.replica.group_name().unwrap_or_default();
        Candidates { group, leader, members: vec![self.here.clone()], ..Candidates::default() }
    }

    /// The leader, if it is another replica.
    fn other_leader(&self) -> Option<Member> {
        // Most clients talk to the leader, and `leader` is more expensive.
        if self.replica.group.leads() {
            return None;
        }
        self.replica.group.leader().filter(|leader| Some(leader.node) != self.here.node)
    }

    /// A connection to the leader. The other members get one, too, because any may lead next.
    fn caller(&self, leader: &Contact) -> Caller {
        if let Some(caller) = self.callers.lock().get(leader) {
            return caller.clone();
        }

        let group = &self.replica.group;
        let open = |member: &Contact| {
            let target =
                RpcTarget { url: member.url.to_string(), node: member.node, group: group.id() };
            Caller::new(self.dialer.clone(), target)
        };

        // A leader without a connection may mean that the members have changed. Drop the
        // connections to former members, and connect to the current ones.
        let mut members: Vec<Contact> = group.members().into_iter().map(Contact::from).collect();
        members.retain(|member| *member != self.here);
        let mut callers = self.callers.lock();
        callers.retain(|contact, _| members.contains(contact));
        for member in members {
            callers.entry(member).or_insert_with_key(open).connect();
        }
        callers.entry(leader.clone()).or_insert_with_key(open).clone()
    }
}

impl Measured for ForwardingReplica {
    fn report(&self, report: &mut MetricsReport) {
        let help = "Requests that were sent to a shard again";
        report.add("sage_retries_total", help, self.group.retries.clone());
        self.group.replica.report(report);
    }
}

impl Kv for ForwardingReplica {
    fn get<'a>(&'a self, get: &'a Get, deadline: Deadline) -> ResultFuture<'a, Read> {
        Box::pin(self.group.ask_for_keys(get, deadline))
    }

    fn write<'a>(
        &'a self,
        request: &'a WriteRequest,
        deadline: Deadline,
    ) -> ResultFuture<'a, Written> {
        Box::pin(self.group.ask_for_keys(request, deadline))
    }

    fn scan(&self, scan: Scan, deadline: Deadline) -> ResultFuture<'_, Scanned> {
        Box::pin(async move { self.group.ask_for_keys(&scan, deadline).await.map(Scanned::from) })
    }

    fn batch(
        &self,
        ops: Vec<Op>,
        write_id: Option<WriteId>,
        deadline: Deadline,
    ) -> ResultFuture<'_, Batched> {
        Box::pin(async move {
            let write = ClientWrite::Txn(Txn::Batch { ops: ops.into() });
            let Written { at, ts, output, acks } =
                self.write(&WriteRequest { write, write_id }, deadline).await?.typed()?;
            Ok(Batched {
                at: vec![at],
                results: BatchedOp::split(output, ts, acks).map(Ok).collect(),
            })
        })
    }

    fn watch(&self, watch: Watch, deadline: Deadline) -> ResultFuture<'_, Watcher> {
        Box::pin(async move {
            self.group.replica.check_joined()?;
            let groups = vec![self.group.replica.watched(&watch.filters)?];
            let followed = Followed { scope: Scope::Group, groups };
            let watching =
                self.watchers.watch(watch.clone(), followed, deadline.earlier_by(ROUTE_MARGIN));
            let watcher = watching.await?;

            // This replica may have lagged behind, and keys may have moved before the watch began.
            self.group.replica.watched(&watch.filters)?;
            Ok(watcher)
        })
    }

    fn back_up(&self, span: Span, deadline: Deadline) -> ResultFuture<'_, Vec<GroupBackup>> {
        Box::pin(async move {
            let group = &self.group;
            group.replica.check_joined()?;

            // The request uses a connection even if this replica is the leader.
            let dial = async |member: Contact, deadline| {
                let url = member.url.to_string();
                let node = member.node;
                let target = RpcTarget { url, node, group: group.replica.group.id() };
                group.dialer.of(None).open(&target, Lane::Backup, deadline).await
            };

            let deadline = deadline.earlier_by(ROUTE_MARGIN);
            let candidates = || group.candidates();
            let ready =
                GroupBackup::prepare(&span, deadline, &group.retries, candidates, dial).await?;
            GroupBackup::start(vec![ready], deadline).await
        })
    }

    fn write_all(&self, write: ClientWrite, deadline: Deadline) -> ResultFuture<'_, Deleted> {
        Box::pin(async move {
            let level = self.group.replica.state.read(|state| state.level);
            let write = if level >= ATOMIC_FLUSHES { write.forward(None) } else { write };
            let mut request = WriteRequest { write, write_id: None };

            // Each write does one bounded step, so repeat the write until no keys are left.
            let mut deleted = 0;
            loop {
                match self.write(&request, deadline).await.and_then(Written::typed::<SpanProgress>)
                {
                    Ok(Written { at, output, .. }) => {
                        deleted += u64::from(output.keys);
                        if !request.write.advance(output) {
                            return Ok(Deleted { at: vec![at], keys: deleted });
                        }
                        presence::record_progress();
                    }
                    Err(error) if deleted > 0 => {
                        return Err(error.after(&format!("{deleted} keys were deleted")));
                    }
                    Err(error) => return Err(error),
                }
            }
        })
    }

    fn check_scope(&self, group: Option<&str>) -> Result<(), Error> {
        let replica = &self.group.replica;
        replica.check_formed()?;

        let name = replica.group_name().unwrap_or_default();
        match group {
            Some(other) if *other != *name => {
                Err(Error::BadRequest(format!("this is a replica of {name}, not of {other}")))
            }
            None if replica.shares_ring() => Err(Error::BadRequest(format!(
                "this replica has only the keys of {name}, and its ring has other shards; use the \
                 URL of a coordinator or node, or --shard {name} to cover only these keys"
            ))),
            Some(_) | None => Ok(()),
        }
    }

    fn ready(&self) -> ReadyBody {
        self.group.replica.ready()
    }

    fn read_settings(&self, _deadline: Deadline) -> ResultFuture<'_, Settings> {
        Box::pin(async move { Ok(self.group.replica.settings()) })
    }

    fn members(&self, _deadline: Deadline) -> ResultFuture<'_, Vec<MemberBody>> {
        Box::pin(async move {
            let status = self.group.replica.status();
            let group = status.name.clone().unwrap_or_default();

            // This replica knows only its own zone, version and lag.
            let members = status.members.iter().map(|member| {
                let is_self = member.node == status.node;
                let leads = Some(member.node) == status.leader;
                MemberBody {
                    group: group.clone(),
                    url: member.url.clone(),
                    node: Some(member.node),
                    role: Some(match (leads, member.voter) {
                        (true, _) => Role::Leader,
                        (false, true) => Role::Follower,
                        (false, false) => Role::Learner,
                    }),
                    zone: if is_self { status.zone.clone() } else { None },
                    version: if is_self { Some(status.version.clone()) } else { None },
                    lag_ms: if is_self { status.lag_ms } else { None },
                    loading: if is_self { status.loading.clone() } else { None },
                    unreachable: None,
                }
            });
            Ok(members.collect())
        })
    }

    fn change_members(
        &self,
        change: MemberChange,
        group: Option<String>,
        deadline: Deadline,
    ) -> ResultFuture<'_, Vec<GroupChange>> {
        Box::pin(async move {
            let name = self.group.replica.group_name().unwrap_or_default();
            if let Some(other) = group.filter(|group| **group != *name) {
                let reason = format!("this is a replica of {name}, not of {other}");
                return Err(Error::ChangeRefused { reason });
            }

            let members = self.group.replica.status().members;
            let change = change.within(&name, members.iter().map(|member| &*member.url));
            let deadline = deadline.earlier_by(ROUTE_MARGIN);
            let waiting = self.group.ask(&change, deadline).await?;
            Ok(vec![GroupChange { group: name.to_string(), waiting }])
        })
    }
}

impl ReplicaApi for ForwardingReplica {
    fn status(&self) -> ReplicaStatus {
        self.group.replica.status()
    }
}

impl UserStore for ForwardingReplica {
    fn read_users(
        &self,
        known: u64,
        consistency: Consistency,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Option<ClusterMetadata>, Error>> {
        let call = ReadMetadata { kind: MetadataKind::Users, known, consistency };
        Box::pin(async move { self.group.ask(&call, deadline).await })
    }

    fn write_users(
        &self,
        _: ClusterMetadata,
        _: Deadline,
    ) -> BoxFuture<'_, Result<Option<ClusterMetadata>, Error>> {
        Box::pin(async { Err(Error::BadRequest("only a coordinator changes users".into())) })
    }
}
