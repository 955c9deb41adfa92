//! Tests of the executor together with `store::apply`: the helpers.

mod blocked;
mod commands;
mod flushes;
mod histories;
mod order;
mod replication;
mod rules;
mod script;
mod strategies;
mod subtxns;
mod throttle;
mod two_phase;

use std::sync::Arc;

use bytes::Bytes;
use keyspace::redis::error::{Abort, Wait};
use keyspace::redis::reply::Reply;
use sagedb_base::limits::VALUE_BYTES_MAX;
use sagedb_protocol::command::{Action, Batch, ClientWrite, Outcome};
use sagedb_protocol::cross_shard::{
    Phase, Provisional, RedisWork, StepReply, Subtxn, TxnId, TxnMessage, TxnOperation, Work,
    WorkResult,
};
use sagedb_protocol::log::{Entry, Payload};
use sagedb_protocol::output::Output;
use sagedb_protocol::redis::{Exec, Invocation, Pipeline, RedisClient, Unit};
use sagedb_scripts::sha1;
use sagedb_types::error::Decline;
use sagedb_types::ids::{GroupId, Index, LogId, NodeId, SessionId};
use sagedb_types::key::Key;
use sagedb_types::kv::write_id::{IdempotencyKey, SessionWriteId, WriteId};

use crate::executor::read;
use crate::executor::{Executed, Executor, Inputs, Job};
use crate::store::apply::{ApplyVerdict, apply};
use crate::store::state::State;

/// The session of [`write_id`], which is open in the group of a [`Leader`].
const SESSION: SessionId = SessionId(1);

/// An executor, and the applied state of its group.
#[derive(Clone)]
struct Leader {
    executor: Executor,
    state: State,
    inputs: Inputs,
}

impl Leader {
    fn new() -> Self {
        crate::install_extensions();
        let inputs = Inputs { wall_ms: 1000, group_ms: 1000, ..Inputs::default() };
        let mut leader = Self { executor: Executor::new(0, None), state: State::default(), inputs };
        leader.run(&Job::Action(Action::OpenSession { session: SESSION }));
        leader
    }

    /// The next leader of the group. It knows only the applied state.
    fn successor(&self) -> Self {
        let mut executor = Executor::new(self.state.head.0 + (1 << 32), None);
        executor.rebase(self.state.clone());
        Self { executor, state: self.state.clone(), inputs: self.inputs }
    }

    /// Executes a job on the tip only.
    fn execute(&mut self, job: &Job) -> Executed {
        self.inputs.seed += 1;
        self.executor.execute(job, &self.inputs)
    }

    /// Applies all batches, and continues on the result.
    fn commit(&mut self) {
        apply_all(&mut self.state, self.executor.take_batches());
        self.executor.rebase(self.state.clone());
    }

    fn run(&mut self, job: &Job) -> Executed {
        let executed = self.execute(job);
        self.commit();
        executed
    }

    /// The reply that a reader gets.
    fn read(&self, command: &str) -> Result<Reply, Abort> {
        self.read_unit(Unit::Call(call(command)))
    }

    fn read_unit(&self, unit: Unit) -> Result<Reply, Abort> {
        let client =
            RedisClient { user: None, value_bytes_max: VALUE_BYTES_MAX, is_importing: false };
        Ok(read::units(&self.state, &client, &[unit], &self.inputs)?.remove(0))
    }
}

fn key(name: &str) -> Key {
    Key::new(name).expect("a key")
}

fn write_id(slot: u32) -> SessionWriteId {
    SessionWriteId { session: SESSION, slot, seq: 1 }
}

fn client() -> Arc<RedisClient> {
    Arc::new(RedisClient { user: None, value_bytes_max: 1 << 20, is_importing: false })
}

/// A command whose arguments are separated by spaces.
fn call(command: &str) -> Invocation {
    Invocation::new(0, command.split(' ').map(|arg| Bytes::from(arg.to_owned())).collect())
}

fn script(code: &'static str) -> Invocation {
    Invocation { script: Some(code.into()), ..call(&format!("EVAL {} 0", sha1(code.as_bytes()))) }
}

fn exec(calls: Vec<Invocation>) -> Unit {
    Unit::Exec(Arc::new(Exec { watched: Vec::new(), calls }))
}

fn pipeline_of(units: Vec<Unit>) -> ClientWrite {
    let client = client();
    let route = key("route");
    ClientWrite::Redis(Arc::new(Pipeline {
        client,
        route,
        units,
        only_reads: false,
        connections: 1,
    }))
}

fn pipeline(commands: &[&str]) -> ClientWrite {
    pipeline_of(commands.iter().map(|command| Unit::Call(call(command))).collect())
}

/// One command without a write id.
fn redis(command: &str) -> Job {
    Job::Write(pipeline(&[command]), None)
}

fn end_subtxn(txn: TxnId, subtxn: Subtxn, phase: Phase) -> Job {
    Job::CrossShard(Arc::new(TxnMessage { txn, subtxn, phase }))
}

fn result(executed: Executed) -> Result<Output, Decline> {
    let Executed::Logged(_, Outcome::Applied(applied)) = executed else { panic!("{executed:?}") };
    applied.result
}

fn replies(executed: Executed) -> Vec<Reply> {
    match result(executed) {
        Ok(Output::Replies(replies)) => Arc::unwrap_or_clone(replies),
        other => panic!("{other:?}"),
    }
}

fn reply(executed: Executed) -> Reply {
    replies(executed).remove(0)
}

fn provisional(executed: Executed) -> Provisional {
    let Executed::Provisional(StepReply::Executed(done)) = executed else { panic!("{executed:?}") };
    *done
}

/// Applies a payload as the next entry.
fn append(state: &mut State, payload: Payload) -> ApplyVerdict {
    let id = LogId { term: 1, leader: NodeId(1), index: state.next_index() };
    apply(state, &Entry { id, payload })
}

/// Applies batches that were computed on this state.
fn apply_all(state: &mut State, batches: Vec<Batch>) {
    for batch in batches {
        assert_eq!(append(state, Payload::Batch(batch)), ApplyVerdict::Applied);
    }
}

/// Executes a job on a new executor, and applies its batch.
pub(crate) fn submit(state: &mut State, job: &Job, inputs: &Inputs) -> (Index, Outcome) {
    let mut executor = Executor::new(state.head.0, None);
    executor.rebase(state.clone());
    // A new leader's time would move on to the next millisecond.
    executor.now_us = 0;
    let executed = executor.execute(job, inputs);
    apply_all(state, executor.take_batches());
    let Executed::Logged(index, outcome) = executed else { panic!("{job:?}: {executed:?}") };
    (index, outcome)
}
