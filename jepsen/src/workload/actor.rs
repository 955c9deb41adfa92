//! One client: sends operations one by one and records how each was invoked and completed.

use std::sync::Arc;

use anyhow::Result;
use checker::Workload;
use checker::anomaly::{Anomaly, Kind};
use checker::event::{Action, Event, Stage};
use checker::names::is_list;
use checker::value::Value;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sagedb_client::types::kv::consistency::Consistency;

use crate::client::{
    Client, Compare, OnceClient, Op, Outcome, RedisClient, Reply, Request, ResendingClient, Server,
    Servers, Txn,
};
use crate::model::setup::{Method, Setup};
use crate::recorder::Recorder;
use crate::workload::payload;

/// How many of a hundred operations go to a random replica, of the right group or not.
const DIRECT_PERCENT: u32 = 10;

#[derive(Debug)]
pub(crate) struct Actor {
    pub(crate) rng: StdRng,
    /// Its name in the history; a new one after each operation of unknown outcome.
    process: u32,
    clients: u32,
    /// The last number that it wrote.
    number: u64,
    client: Client,
    /// The client for everything, if this one speaks the Redis protocol.
    redis: Option<RedisClient>,
    /// The client for its writes, if it resends them.
    pub(super) resending: Option<ResendingClient>,
    /// The client for [`Method::Http`].
    pub(super) once: Arc<OnceClient>,
    /// How it makes transactions as a Redis client; empty without `--redis`.
    pub(super) methods: Vec<Method>,
    coordinator: Server,
    replicas: Vec<Server>,
    /// Whether keys move between groups. The version of a transaction can go back then.
    keys_move: bool,
    pub(super) recorder: Arc<Recorder>,
}

impl Actor {
    /// A client with its own connections, one of the coordinators, and random choices that follow
    /// from the seed.
    pub(crate) fn new(
        process: u32,
        setup: &Setup,
        servers: &Servers,
        recorder: &Arc<Recorder>,
    ) -> Result<Self> {
        let coordinator = process as usize % servers.coordinators.len();
        let own = u64::from(process).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut actor = Self {
            rng: StdRng::seed_from_u64(setup.seed ^ own),
            process,
            clients: setup.clients.into(),
            number: process.into(),
            client: Client::new(servers)?,
            redis: None,
            resending: None,
            once: Arc::new(OnceClient::new(servers, coordinator)?),
            methods: setup.redis.clone(),
            coordinator: servers.coordinators[coordinator].clone(),
            replicas: servers.replicas.clone(),
            keys_move: setup.moves_keys(),
            recorder: Arc::clone(recorder),
        };

        let has_only_redis =
            matches!(setup.workload, Workload::Search | Workload::Flush | Workload::Pipelines);
        if has_only_redis || !actor.methods.is_empty() {
            actor.speak_redis(servers)?;
        }
        Ok(actor)
    }

    /// Lets the client speak the Redis protocol from now on, which only coordinators understand.
    pub(super) fn speak_redis(&mut self, servers: &Servers) -> Result<()> {
        let ports = match &servers.cluster_ports[..] {
            [] => std::slice::from_ref(&self.coordinator),
            ports => ports,
        };
        self.redis = Some(RedisClient::of_ports(ports, &servers.access)?);
        Ok(())
    }

    /// Its index among the clients, which never changes.
    pub(super) fn index(&self) -> u32 {
        self.process % self.clients
    }

    /// A number that no client has written before.
    pub(super) fn next_number(&mut self) -> u64 {
        self.number += u64::from(self.clients);
        self.number
    }

    /// Writes a new number to a key. If `known`, the key must still have this number and version.
    pub(crate) async fn put(&mut self, key: &Arc<str>, known: Option<(u64, u64)>) -> Event {
        let number = self.next_number();
        let text = |number| payload::text(key, number);
        let request = match known.filter(|_| self.redis.is_some()) {
            None => Request::put(key, text(number), known.map(|known| known.1)),
            Some((from, _)) => Request::Txn(Txn {
                compare: vec![Compare::Value { key: key.to_string(), value: text(from).into() }],
                then: vec![Op::Put { key: key.to_string(), value: text(number).into() }],
                otherwise: Vec::new(),
            }),
        };

        match known {
            None => self.write(Action::Write, key, Value::Number(number), request).await,
            Some((from, _)) => {
                self.write(Action::Cas, key, Value::Cas { from, to: number }, request).await
            }
        }
    }

    pub(super) async fn delete(&mut self, key: &Arc<str>, if_version: Option<u64>) -> Event {
        let request = Request::delete(key, if_version);
        self.write(Action::Delete, key, Value::Number(0), request).await
    }

    pub(super) async fn write(
        &mut self,
        action: Action,
        key: &Arc<str>,
        value: Value,
        request: Request,
    ) -> Event {
        self.perform(action, key, value, request, |_| None).await
    }

    /// Reads a key, or all accounts of a bank or lists of a set.
    pub(crate) async fn read(&mut self, action: Action, key: &Arc<str>) -> Event {
        let consistency = match action {
            Action::StaleRead => Consistency::Stale,
            _ => Consistency::Linearizable,
        };
        let request =
            payload::read_all(key).map_or_else(|| Request::get(key, consistency), Request::Txn);
        let decode = |reply: &Reply| Some(payload::decode(key, reply));
        self.perform(action, key, Value::None, request, decode).await
    }

    /// Sends a request and returns its completion. `result` may take the value from the reply.
    pub(super) async fn perform(
        &mut self,
        action: Action,
        key: &Arc<str>,
        value: Value,
        request: Request,
        result: impl FnOnce(&Reply) -> Option<Value>,
    ) -> Event {
        let server = self.server_for(action);
        let mut event = self.invoke(&server, action, key, value);
        let outcome = match &mut self.redis {
            Some(redis) => redis.send(&request).await,
            None => self.client.send(&server, &request).await,
        };
        let Outcome::Ok(reply) = outcome else { return self.complete_unsuccessful(event, outcome) };

        event.stage = if reply.mismatch { Stage::Fail } else { Stage::Ok };
        event.error = reply.mismatch.then(|| "a comparison did not hold".into());
        event.value = result(&reply).unwrap_or(event.value);

        let is_txn = matches!(request, Request::Txn(_));
        // The other transactions concern any groups.
        let has_group = !is_txn || action == Action::WritePair;
        let has_version = has_group && !(is_txn && self.keys_move);
        event.version = reply.version.filter(|_| has_version);
        // Writes of single lists are few, and count with these transactions.
        event.group = reply.group.filter(|_| has_group && !is_list(key));
        event.existed = reply.existed;
        event.lag_ms = reply.lag_ms.filter(|_| self.recorder.clocks_agree());

        self.complete(event)
    }

    /// Sends a Redis request that may fail for any reason. Returns whether it has succeeded.
    pub(super) async fn send_unrecorded(&mut self, request: &Request) -> bool {
        let redis = self.redis.as_mut().expect("only Redis clients call this");
        matches!(redis.send(request).await, Outcome::Ok(_))
    }

    /// The method for the next transaction.
    pub(super) fn draw_method(&mut self) -> Method {
        self.methods[self.rng.random_range(0..self.methods.len())]
    }

    /// Records the invocation of an operation that the caller executes with the Redis client, and
    /// then completes.
    pub(super) fn invoke_redis(
        &mut self,
        action: Action,
        key: &Arc<str>,
        value: Value,
    ) -> (Event, &mut RedisClient) {
        let event = self.invoke(&self.coordinator, action, key, value);
        (event, self.redis.as_mut().expect("only Redis clients call this"))
    }

    /// Records the completion of an operation that failed or whose outcome is unknown.
    pub(super) fn complete_unsuccessful(&mut self, invocation: Event, outcome: Outcome) -> Event {
        let (stage, reason) = match outcome {
            Outcome::Ok(reply) => unreachable!("{reply:?} is a success"),
            Outcome::Failed(reason) => (Stage::Fail, reason),
            Outcome::Unknown(reason) => (Stage::Info, reason),
            Outcome::Invalid(reason) => {
                self.report_bad_answer(&invocation.node, &invocation.key, &reason);
                (if invocation.action.is_write() { Stage::Info } else { Stage::Fail }, reason)
            }
        };
        self.complete(Event { stage, error: Some(reason), ..invocation })
    }

    /// Records the completion of an operation and returns it.
    pub(super) fn complete(&mut self, mut event: Event) -> Event {
        if let Some(redis) = &self.redis {
            // It may have been redirected.
            event.node = redis.server();
        }
        if event.stage == Stage::Info {
            self.process += self.clients;
        }
        self.recorder.record(event.clone());
        event
    }

    fn server_for(&mut self, action: Action) -> Server {
        let direct = match action {
            _ if self.redis.is_some() => false,
            Action::StaleRead => true,
            Action::FinalRead => false,
            _ => self.rng.random_range(0..100) < DIRECT_PERCENT,
        };
        if direct {
            let replica = self.rng.random_range(0..self.replicas.len());
            return self.replicas[replica].clone();
        }
        self.coordinator.clone()
    }

    /// Records the invocation of an operation and returns it.
    pub(super) fn invoke(
        &self,
        server: &Server,
        action: Action,
        key: &Arc<str>,
        value: Value,
    ) -> Event {
        let process = self.process;
        let key = Arc::clone(key);
        let node = Arc::clone(&server.name);
        let event = Event { process, action, key, value, node, ..Event::default() };
        self.recorder.record(event.clone());
        event
    }

    pub(super) fn report_bad_answer(&self, server: &str, key: &str, reason: &str) {
        let detail = format!("{server}: {reason}");
        self.recorder.report(Anomaly::new(Kind::BadAnswer, key, detail, []));
    }
}
