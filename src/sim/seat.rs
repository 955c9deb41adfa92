//! A new replica that becomes a voter by an entry that is never committed must ask to join again.
//! The test plays the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_protocol::log::{Entry, Membership, Payload};
use sagedb_protocol::peer::{Append, AppendReply, Hello, Identity, Request, Response};
use sagedb_rpc::{Caller, Dialer, FrameReceiver, FrameSender, RpcTarget, Service};
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::{GroupId, Index, LogId, NodeId, Term, Vote};
use sagedb_types::ring::topology::Member;
use tokio_util::sync::CancellationToken;

use crate::sim::config::SimConfig;
use crate::sim::machine::{Machine, SteppedRuntime};
use crate::sim::net::{self, HostAddr, Net};
use crate::sim::node::{NodeRole, SimNode};

const NEWCOMER: HostAddr = 0;
const LEADER: HostAddr = 1;
const GROUP: GroupId = GroupId(7);
const ME: NodeId = NodeId(9);
/// Much longer than the interval at which a replica asks, in milliseconds.
const TIMEOUT_MS: u64 = 3000;

/// A leader that records which replica asks to join.
#[derive(Default)]
struct FakeLeader {
    asked: Mutex<Option<Member>>,
}

fn me() -> Member {
    Member { node: ME, url: net::url(LEADER) }
}

impl Service for FakeLeader {
    fn welcome(&self, _hello: &Hello) -> Result<(), String> {
        Ok(())
    }

    async fn call(&self, _from: Option<NodeId>, request: Request) -> Response {
        match request {
            Request::Identify => Response::Identity(Box::new(Identity {
                member: me(),
                group: Some(GROUP),
                name: Some("g".into()),
                members: vec![me()],
                leader: Some(me()),
                protocol: 1,
                level: 1,
                ..Identity::default()
            })),
            Request::Join { member: newcomer, .. } => {
                *self.asked.lock() = Some(newcomer);
                Response::Accepted(Ok(()))
            }
            _ => Response::NotReady("this leader only accepts members".into()),
        }
    }

    async fn stream(&self, _hello: Hello, _sender: FrameSender, _receiver: FrameReceiver) {}
}

struct World {
    now: u64,
    net: Net,
    node: SimNode,
    steps: SteppedRuntime,
    leader: Arc<FakeLeader>,
}

impl World {
    fn new() -> Self {
        let net = Net::new(1);
        let role = NodeRole::Replica { group: 0, peers: vec![net::url(LEADER)] };
        let mut node = SimNode::new(&net, NEWCOMER, role, SimConfig::default(), 2);
        node.start();
        net.listen(LEADER, Arc::default());
        let steps = SteppedRuntime::new(&Machine::new(3));
        let leader = Arc::<FakeLeader>::default();
        let ears = net.clone();
        let service = Arc::clone(&leader);
        steps.spawn(async move {
            loop {
                let io = ears.accept(LEADER).await;
                tokio::spawn(sagedb_rpc::serve(io, Arc::clone(&service), CancellationToken::new()));
            }
        });
        Self { now: 0, net, node, steps, leader }
    }

    /// Advances the time until `look` returns a value, for at most [`TIMEOUT_MS`].
    fn until<T>(&mut self, look: impl Fn(&Self) -> Option<T>) -> Option<T> {
        for _ in 0..TIMEOUT_MS {
            self.now += 1;
            self.net.advance(self.now);
            assert_eq!(self.node.step(), None, "the replica runs");
            self.steps.step(1.0);
            if let Some(found) = look(self) {
                return Some(found);
            }
        }
        None
    }

    /// Returns the next replica that asks to join, if one does.
    fn asks(&mut self) -> Option<Member> {
        let asked = |world: &Self| world.leader.asked.lock().take();
        asked(self);
        self.until(asked)
    }

    /// Sends entries to `newcomer` as the leader of `term`.
    fn append(&mut self, term: Term, newcomer: &Member, entries: Vec<Entry>) {
        let prev = entries[0].id.index.checked_sub(1).map(|index| id(1, index));
        let vote = Vote { term, node: ME, committed: true };
        let append = Append {
            vote,
            prev,
            entries,
            committed: None,
            as_of: None,
            group_ms: 0,
            archived: None,
        };
        let connect = Arc::new(net::From { net: self.net.clone(), addr: LEADER });
        let target =
            RpcTarget { url: newcomer.url.clone(), node: Some(newcomer.node), group: Some(GROUP) };
        let answer = Arc::<Mutex<Option<Response>>>::default();
        let answered = Arc::clone(&answer);
        self.steps.spawn(async move {
            let caller = Caller::new(Dialer::over(connect, None).of(Some(ME)), target);
            let deadline = Deadline::after(Duration::from_millis(TIMEOUT_MS));
            let reply = caller.call(&Request::Append(append), deadline).await;
            *answered.lock() = reply.ok();
        });
        let reply = self.until(|_| answer.lock().take());
        let took = matches!(reply, Some(Response::Append(AppendReply::Success)));
        assert!(took, "the replica accepts the entries: {reply:?}");
    }
}

fn id(term: Term, index: Index) -> LogId {
    LogId { term, leader: ME, index }
}

fn membership(term: Term, index: Index, voters: &[&Member], learners: &[&Member]) -> Entry {
    let members = voters.iter().chain(learners);
    let membership = Membership {
        voters: vec![voters.iter().map(|voter| voter.node).collect::<BTreeSet<_>>()],
        urls: members.map(|of| (of.node, of.url.clone())).collect::<BTreeMap<_, _>>(),
    };
    Entry { id: id(term, index), payload: Payload::Membership(membership) }
}

#[test]
fn a_new_replica_asks_again_if_its_membership_was_not_committed() {
    let mut world = World::new();
    let leader = me();
    let newcomer = world.asks().expect("a new replica asks to join");
    world.append(1, &newcomer, vec![membership(1, 0, &[&leader], &[&newcomer])]);
    assert_eq!(world.asks(), Some(newcomer.clone()), "a learner keeps asking");
    world.append(1, &newcomer, vec![membership(1, 1, &[&leader, &newcomer], &[])]);
    assert_eq!(world.asks(), None, "a voter does not ask");
    // That entry was never committed, and the next leader does not have it.
    world.append(2, &newcomer, vec![membership(2, 1, &[&leader], &[&newcomer])]);
    assert_eq!(world.asks(), Some(newcomer), "it asks again");
}
