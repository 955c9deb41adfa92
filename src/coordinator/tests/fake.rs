//! Groups without a network. They have a real state, and fail on request.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use sagedb_protocol::command::{Action, ClientWrite, Outcome};
use sagedb_protocol::kv::{Acks, Get, KvReply, KvRequest, Read, WriteRequest, Written};
use sagedb_protocol::output::Applied;
use sagedb_protocol::peer::{Advice, Identity, Lane, Request, Response};
use sagedb_rpc::{CallError, Connecting, Connector, Dialer, RpcTarget};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::ReplicaStatus;
use sagedb_types::ids::{GroupId, Index, NodeId};
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::{Consistency, GroupIndex};
use sagedb_types::kv::scan::{Found, GroupScan, Span};
use sagedb_types::kv::write_id::WriteId;
use sagedb_types::ring::topology::Member;

use crate::coordinator::connections::Connections;
use crate::executor::tests::submit;
use crate::executor::{Inputs, Job};
use crate::store::state::State;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Behavior {
    #[default]
    Normal,
    /// Refuses connections.
    Down,
    /// Executes writes, and breaks the connection before it replies.
    LosesReplies,
    /// Never replies, and executes nothing.
    Hangs,
    /// Hangs on clients' requests only.
    Overloaded,
    /// The connection for clients' requests doesn't open before their deadline.
    ConnectsSlowly,
}

#[derive(Clone, Debug)]
pub(super) struct Replica {
    pub(super) member: Member,
    pub(super) behavior: Behavior,
    /// The number of clients' requests.
    pub(super) asked: u32,
    /// The number of requests for its identity.
    pub(super) polled: u32,
    /// The number of its replies that had its claim.
    pub(super) claims_sent: u32,
}

#[derive(Clone, Debug)]
pub(super) struct Group {
    pub(super) id: GroupId,
    pub(super) name: String,
    pub(super) replicas: Vec<Replica>,
    pub(super) leader: Option<usize>,
    pub(super) state: State,
    /// The writes that have taken effect.
    pub(super) written: Vec<ClientWrite>,
}

#[derive(Clone, Debug)]
pub(in crate::coordinator) struct Net(Arc<Mutex<Vec<Group>>>);

impl Net {
    /// Groups with the names `shard-1`, `shard-2`, …
    pub(super) fn new(groups: u64, replicas: u64) -> Self {
        let replica = |group: u64, number: u64| {
            let url = format!("http://shard-{group}:{number}");
            let member = Member { node: NodeId(100 * group + number), url };
            Replica { member, behavior: Behavior::Normal, asked: 0, polled: 0, claims_sent: 0 }
        };
        let group = |id: u64| {
            let group = GroupId(id);
            let name = format!("shard-{id}");
            let mut state = State::default();
            propose(&mut state, Action::CreateGroup { group, name: name.clone() });
            let replicas = (1..=replicas).map(|number| replica(id, number)).collect();
            Group { id: group, name, replicas, leader: Some(0), state, written: Vec::new() }
        };
        Self(Arc::new(Mutex::new((1..=groups).map(group).collect())))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Vec<Group>> {
        self.0.lock()
    }

    pub(super) fn behave(&self, group: usize, behavior: Behavior) {
        self.lock()[group].replicas.iter_mut().for_each(|replica| replica.behavior = behavior);
    }

    /// The first URL of every group.
    pub(super) fn urls(&self) -> Vec<String> {
        self.lock().iter().map(|group| group.replicas[0].member.url.clone()).collect()
    }

    /// The number of clients' requests to all replicas.
    pub(super) fn asked(&self) -> u32 {
        self.lock().iter().flat_map(|group| &group.replicas).map(|replica| replica.asked).sum()
    }

    pub(super) fn assert_no_foreign_keys(&self) {
        for group in self.lock().iter() {
            let is_owned = |key| group.state.check_owned(&key).is_ok();
            assert!(group.state.map.keys().all(is_owned), "foreign keys in {}", group.name);
        }
    }

    /// Connections whose calls these groups answer.
    pub(super) fn connections(&self) -> Connections {
        let dialer = Dialer::over(Arc::new(self.clone()), None);
        let mut connections = Connections::new(dialer, BTreeMap::new());
        connections.fake = Some(self.clone());
        connections
    }

    pub(in crate::coordinator) async fn call(
        &self,
        target: &RpcTarget,
        request: &Request,
        deadline: Deadline,
    ) -> Result<Response, CallError> {
        // Yields to other tasks, as a network call would.
        tokio::task::yield_now().await;
        let (reply, behavior) = {
            let mut groups = self.lock();
            let found = groups.iter_mut().find_map(|group| {
                let at = group.replicas.iter().position(|r| r.member.url == target.url)?;
                Some((group, at))
            });
            let Some((group, at)) = found else {
                return Err(CallError::NotSent(format!("{}: no such host", target.url)));
            };
            (group.handle(at, target, request)?, group.replicas[at].behavior)
        };
        tokio::task::yield_now().await;
        if let Some(reply) = reply {
            return Ok(reply);
        }
        tokio::time::sleep_until(deadline.instant().into()).await;
        let reason = format!("{} did not answer in time", target.url);
        match behavior {
            Behavior::ConnectsSlowly => Err(CallError::NotSent(reason)),
            _ => Err(CallError::Late(reason)),
        }
    }
}

impl Connector for Net {
    fn connect<'a>(&'a self, url: &'a str, _lane: Lane) -> Connecting<'a> {
        Box::pin(async move { Err(format!("{url} has no streams")) })
    }
}

impl Group {
    /// Handles one call. Returns `None` if there is no reply.
    fn handle(
        &mut self,
        at: usize,
        target: &RpcTarget,
        request: &Request,
    ) -> Result<Option<Response>, CallError> {
        let Replica { member, behavior, .. } = self.replicas[at].clone();
        let is_other = target.group.is_some_and(|group| group != self.id)
            || target.node.is_some_and(|node| node != member.node);
        if behavior == Behavior::Down || is_other {
            return Err(CallError::NotSent(format!("{}: connection refused", target.url)));
        }
        let (of_client, changes) = match request {
            Request::Kv { request, .. } => (true, request.is_write()),
            Request::Scan { .. } => (true, false),
            Request::Propose { .. } => (false, true),
            _ => (false, false),
        };
        self.replicas[at].asked += u32::from(of_client);
        self.replicas[at].polled +=
            u32::from(matches!(request, Request::Identify | Request::IdentifyAgain(_)));
        let is_slow = matches!(behavior, Behavior::Overloaded | Behavior::ConnectsSlowly);
        if behavior == Behavior::Hangs || is_slow && of_client {
            return Ok(None);
        }
        let leads = self.leader == Some(at);
        let leader = self.leader.map(|leader| self.replicas[leader].member.clone());
        let not_leader = Error::NotLeader { leader: leader.clone() };
        let reply = match request {
            Request::Identify | Request::IdentifyAgain(_) => {
                let identity = Identity {
                    member,
                    group: Some(self.id),
                    name: Some(self.name.clone()),
                    members: self.replicas.iter().map(|replica| replica.member.clone()).collect(),
                    leader,
                    claim: self.state.claim.clone(),
                    confirmed: self.state.confirmed,
                    level: self.state.level,
                    ..Identity::default()
                };
                let reply = identity.reply_to(request);
                self.replicas[at].claims_sent += u32::from(matches!(reply, Response::Identity(_)));
                reply
            }
            Request::Status => Response::Status(Box::new(ReplicaStatus {
                url: member.url,
                leader_url: leader.map(|leader| leader.url),
                ..ReplicaStatus::default()
            })),
            Request::Activity(activity) => Response::Activity(activity.clone()),
            Request::Advice { .. } => Response::Advice(Ok(Advice(Box::default()))),
            Request::Propose { .. } if !leads => Response::Proposed(Err(not_leader)),
            Request::Propose { action, .. } => {
                Response::Proposed(Ok(propose(&mut self.state, action.clone())))
            }
            Request::Kv { request, .. } => Response::Kv(match request {
                KvRequest::Get(Get { consistency: Consistency::Stale, key, .. }) => self.get(key),
                _ if !leads => Err(not_leader),
                KvRequest::Get(Get { key, .. }) => self.get(key),
                KvRequest::Write(WriteRequest { write, write_id }) => {
                    self.write(write.clone(), write_id.clone())
                }
                KvRequest::GetAll(_) | KvRequest::CrossShard(_) | KvRequest::Query(_) => {
                    panic!("unexpected request {request:?}")
                }
            }),
            Request::Scan { .. } if !leads => Response::Scanned(Err(not_leader)),
            Request::Scan { scan, .. } => Response::Scanned(Ok(self.count(&scan.span))),
            other => panic!("unexpected request {other:?}"),
        };
        if behavior == Behavior::LosesReplies && changes {
            return Err(CallError::Lost(format!("{}: connection reset", target.url)));
        }
        Ok(Some(reply))
    }

    fn at(&self, index: Index) -> GroupIndex {
        GroupIndex { group: self.name.as_str().into(), index }
    }

    fn get(&self, key: &Key) -> Result<KvReply, Error> {
        let item = self.state.read(key)?;
        Ok(KvReply::Read(Read {
            page: None,
            at: self.at(self.state.next_index() - 1),
            now: 0,
            item,
            lag_ms: None,
        }))
    }

    fn count(&self, span: &Span) -> GroupScan {
        let found = Found::Count(self.state.span(span).count() as u64);
        let at = self.at(self.state.next_index() - 1);
        let owner_since = self.state.owner_since();
        GroupScan { at, owner_since, lag_ms: Some(0), found }
    }

    fn write(&mut self, write: ClientWrite, write_id: Option<WriteId>) -> Result<KvReply, Error> {
        let Applied { index, ts, result } =
            match submit(&mut self.state, &Job::Write(write.clone(), write_id), &Inputs::default())
            {
                (_, Outcome::Applied(applied)) => applied,
                (_, Outcome::NoSession) => return Err(Error::NoSession),
                (_, other) => panic!("unexpected outcome {other:?}"),
            };
        let at = self.at(index);
        let acks = Acks::default();
        let output = result.map_err(|why| why.at(at.clone()))?;
        self.written.push(write);
        Ok(KvReply::Written(Written { at, ts, output, acks }))
    }
}

/// Applies the next entry of a group's log.
pub(crate) fn propose(state: &mut State, action: Action) -> (Index, Outcome) {
    submit(state, &Job::Action(action), &Inputs::default())
}
