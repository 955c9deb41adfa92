//! The watchers. Some watch all keys through coordinators, some a single key, and some the keys of
//! one group at its replicas.
//!
//! They use the client library, which reconnects by itself. Now and then a watcher leaves on
//! purpose and resumes at another server. If every server says that its position is compacted, it
//! starts again from now on and reads the keys once.
//!
//! At the end of a run, every key is written and read once more. A watcher finishes as soon as it
//! has received what these reads found.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result};
use checker::Workload;
use checker::anomaly::{Anomaly, Kind};
use checker::event::{Action, Event, Stage};
use checker::names::{WATCH_ALL, WATCH_PREFIX, group_name, watches_one_key};
use checker::value::{Change, Value};
use rand::RngExt;
use sagedb_client::{ClientError, EventKind, WatchEvent, WatchOptions, WatchStream, Watched};
use tokio::sync::watch::{self, Receiver};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::client::{Access, Server, Servers};
use crate::model::setup::Setup;
use crate::recorder::Recorder;
use crate::workload::actor::Actor;
use crate::workload::payload;
use crate::workload::watched::pairs;

/// Watchers of a single key.
const SINGLE: usize = 3;
/// The process of the first watcher.
const FIRST_PROCESS: u32 = 2_000_000_000;
/// How long a poll waits for a first change, and then for more.
const POLL: Duration = Duration::from_secs(5);
const POLL_MORE: Duration = Duration::from_millis(100);
const POLL_CHANGES_MAX: usize = 200;
/// After how many of a hundred polls a watcher goes to another server.
const LEAVE_PERCENT: u32 = 2;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const START_TIMEOUT: Duration = Duration::from_secs(2);
const FINISH_MAX: Duration = Duration::from_secs(30);

/// What watchers must receive of each key: its version, and its group.
type Goal = Arc<BTreeMap<Arc<str>, (Option<u64>, Option<Arc<str>>)>>;

#[derive(Debug)]
pub(crate) struct Watchers {
    goal: watch::Sender<Option<Goal>>,
    tasks: JoinSet<Option<Anomaly>>,
    received: Vec<Arc<Received>>,
}

impl Watchers {
    /// Starts the watchers of a run; most workloads have none.
    pub(crate) fn start(
        setup: &Setup,
        servers: &Servers,
        recorder: &Arc<Recorder>,
    ) -> Result<Self> {
        let (goal, goals) = watch::channel(None);
        let mut tasks = JoinSet::new();
        let mut all = Vec::new();

        if setup.workload == Workload::Watch {
            for (process, (scope, group, watched)) in (FIRST_PROCESS..).zip(scopes(setup, servers))
            {
                let actor = Actor::new(process, setup, servers, recorder)?;
                let keys = pairs(setup.groups).flatten().collect();
                let received = Arc::new(Received { scope, group, seen: Mutex::default() });
                all.push(Arc::clone(&received));
                let watcher = Watcher {
                    actor,
                    servers: watched,
                    access: servers.access.clone(),
                    keys,
                    position: None,
                    compacted: 0,
                    received,
                };
                tasks.spawn(watcher.run(goals.clone()));
            }
        }

        Ok(Self { goal, tasks, received: all })
    }

    /// Waits until all watchers have received these acknowledged writes.
    pub(crate) async fn until_received(&self, writes: Vec<Event>) {
        let goal = goal_of(writes);
        while self.received.iter().any(|received| received.missing(&goal).is_some()) {
            sleep(POLL_MORE).await;
        }
    }

    /// Waits until every watcher has finished. Returns an anomaly for each that has not finished in
    /// time.
    pub(crate) async fn finish(mut self, recorder: &Recorder) -> Result<Vec<Anomaly>> {
        let events = recorder.events().into_iter().filter(|event| {
            (event.action, event.stage) == (Action::FinalRead, Stage::Ok)
                && event.key.starts_with(WATCH_PREFIX)
        });
        self.goal.send_replace(Some(goal_of(events)));
        let mut anomalies = Vec::new();
        while let Some(ended) = self.tasks.join_next().await {
            anomalies.extend(ended.context("a watcher panicked")?);
        }
        Ok(anomalies)
    }
}

fn goal_of(events: impl IntoIterator<Item = Event>) -> Goal {
    Arc::new(events.into_iter().map(|event| (event.key, (event.version, event.group))).collect())
}

/// What is watched, its group if it is only one, and the servers to connect to.
type Scope = (Arc<str>, Option<Arc<str>>, Vec<Server>);

fn scopes(setup: &Setup, servers: &Servers) -> Vec<Scope> {
    let coordinators = &servers.coordinators;
    let mut scopes = Vec::new();
    for first in 0..coordinators.len().min(2) {
        let mut turned = coordinators.clone();
        turned.rotate_left(first);
        scopes.push((WATCH_ALL.into(), None, turned));
    }

    // A replica says nothing of keys that are in another group.
    let watched = if setup.moves_keys() { &[][..] } else { &servers.replicas[..] };
    for (group, replicas) in watched.chunks(setup.replicas.into()).enumerate() {
        let group = group_name(group);
        let scope = format!("{WATCH_ALL} of {group}").into();
        scopes.push((scope, Some(group.into()), replicas.to_vec()));
    }

    let single = pairs(setup.groups).flatten().step_by(4).take(SINGLE);
    scopes.extend(single.map(|key| (key, None, coordinators.clone())));
    scopes
}

/// What one watcher watches, and what it has received.
#[derive(Debug)]
struct Received {
    /// A key, or what stands for all keys.
    scope: Arc<str>,
    group: Option<Arc<str>>,
    /// The last version of each key, and whether the key has a value.
    seen: Mutex<HashMap<Arc<str>, (u64, bool)>>,
}

impl Received {
    fn seen(&self) -> MutexGuard<'_, HashMap<Arc<str>, (u64, bool)>> {
        self.seen.lock().expect("no watcher panics while it receives")
    }

    /// A key of which the goal was not received yet.
    fn missing(&self, goal: &Goal) -> Option<String> {
        let mine = goal.iter().filter(|(key, (_, group))| {
            if watches_one_key(&self.scope) {
                return **key == self.scope;
            }
            self.group.is_none() || self.group == *group
        });

        let seen = self.seen();
        let mut missing = mine.filter(|(key, (version, _))| match (version, seen.get(*key)) {
            (Some(version), Some((seen, _))) => seen < version,
            (None, Some((_, has_value))) => *has_value,
            (_, None) => true,
        });

        let (key, (version, _)) = missing.next()?;
        let seen = seen.get(key).map(|(seen, _)| *seen);
        Some(format!("{key} has version {version:?} in the end, version {seen:?} was received"))
    }
}

struct Watcher {
    actor: Actor,
    /// The first one is tried first.
    servers: Vec<Server>,
    access: Access,
    keys: Vec<Arc<str>>,
    /// Where to resume.
    position: Option<String>,
    /// How many servers in a row have said that this position is compacted.
    compacted: usize,
    received: Arc<Received>,
}

impl Watcher {
    async fn run(mut self, mut goal: Receiver<Option<Goal>>) -> Option<Anomaly> {
        let mut deadline = None;
        let mut open: Option<WatchStream> = None;
        loop {
            let missing = goal.borrow_and_update().as_ref().map(|goal| self.received.missing(goal));
            if let Some(missing) = &missing {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + FINISH_MAX);
                if missing.is_none() || Instant::now() > deadline {
                    return self.end(missing.clone());
                }
            }

            let Some(watch) = open.take() else {
                open = self.open().await;
                continue;
            };

            let wait = if missing.is_some() { POLL_MORE * 10 } else { POLL };
            open = self.poll(watch, wait, &mut goal).await;
            if self.position.is_some() && self.actor.rng.random_range(0..100) < LEAVE_PERCENT {
                open = None;
            }
        }
    }

    fn end(&self, missing: Option<String>) -> Option<Anomaly> {
        let event = self.invoke(Action::WatchEnd);
        let stage = if missing.is_none() { Stage::Ok } else { Stage::Fail };
        self.actor.recorder.record(Event { stage, error: missing.clone(), ..event });
        let detail = format!("a watcher has not received everything: {}", missing?);
        Some(Anomaly::new(Kind::NotRecovered, &self.received.scope, detail, []))
    }

    fn invoke(&self, action: Action) -> Event {
        self.actor.invoke(&self.servers[0], action, &self.received.scope, Value::None)
    }

    /// Starts the watch, or resumes it at the next server.
    async fn open(&mut self) -> Option<WatchStream> {
        let starts = self.position.is_none();
        if !starts {
            self.servers.rotate_left(1);
        }

        let event = self.invoke(if starts { Action::WatchStart } else { Action::WatchResume });
        let opened = self.request().await;
        let (stage, group) = match &opened {
            Ok(_) => (Stage::Ok, self.received.group.clone()),
            Err(_) => (Stage::Fail, None),
        };
        let error = opened.as_ref().err().map(ToString::to_string);
        self.actor.recorder.record(Event { stage, group, error, ..event });

        match opened {
            Ok(watch) => {
                self.compacted = 0;
                if starts {
                    self.read_keys().await;
                }
                Some(watch)
            }
            Err(error) => {
                self.handle(&error);
                sleep(RETRY_PAUSE).await;
                None
            }
        }
    }

    async fn request(&self) -> Result<WatchStream, ClientError> {
        let mut client = self.access.library(self.servers.iter().map(|server| &*server.url))?;
        if let Some(group) = &self.received.group {
            client = client.with_shard(group);
        }

        let keys = if watches_one_key(&self.received.scope) {
            Watched::Key(self.received.scope.to_string())
        } else {
            Watched::Prefix(WATCH_PREFIX.into())
        };
        let options = WatchOptions { keys: vec![keys], since: self.position.clone() };
        client.with_timeout(START_TIMEOUT).watch(options).await
    }

    /// Reads what is there after the start: everything newer must be received.
    async fn read_keys(&mut self) {
        for key in self.keys.clone() {
            if !watches_one_key(&self.received.scope) || key == self.received.scope {
                self.actor.read(Action::Read, &key).await;
            }
        }
    }

    /// Waits for changes and receives those that are there.
    async fn poll(
        &mut self,
        mut watch: WatchStream,
        wait: Duration,
        goal: &mut Receiver<Option<Goal>>,
    ) -> Option<WatchStream> {
        let event = self.invoke(Action::WatchPoll);
        let mut changes = Vec::new();
        let mut next = tokio::select! {
            first = timeout(wait, watch.next()) => first.ok(),
            _ = goal.changed() => None,
        };

        let until = Instant::now() + POLL_MORE;
        let failed = loop {
            match next {
                None => break None,
                Some(Err(error)) => break Some(error),
                Some(Ok(change)) => changes.push(self.receive(change)),
            }
            if changes.len() == POLL_CHANGES_MAX {
                break None;
            }
            next = timeout_at(until, watch.next()).await.ok();
        };

        self.position = watch.since().map(str::to_owned).or(self.position.take());
        let value = Value::Changes(changes);
        let error = failed.as_ref().map(ToString::to_string);
        self.actor.recorder.record(Event { stage: Stage::Ok, value, error, ..event });

        if let Some(error) = failed {
            self.handle(&error);
            return None;
        }
        Some(watch)
    }

    fn handle(&mut self, error: &ClientError) {
        match error {
            // Another replica may remember more.
            ClientError::Api { code, .. } if code == "compacted" => {
                self.compacted += 1;
                if self.compacted >= self.servers.len() {
                    self.position = None;
                }
            }
            ClientError::Api { status: 429 | 503 | 504, .. }
            | ClientError::Connect { .. }
            | ClientError::Timeout { .. } => {}
            ClientError::Api { .. }
            | ClientError::Config { .. }
            | ClientError::OutcomeUnknown { .. }
            | ClientError::Protocol { .. } => {
                self.actor.report_bad_answer(
                    &self.servers[0].name,
                    &self.received.scope,
                    &error.to_string(),
                );
            }
        }
    }

    fn receive(&mut self, WatchEvent { kind, item, .. }: WatchEvent) -> Change {
        let key: Arc<str> = item.key.as_str().into();
        self.received.seen().insert(Arc::clone(&key), (item.version, kind == EventKind::Put));
        let value = match item.value {
            None => Value::Number(0),
            Some(value) => payload::number(&key, &String::from_utf8_lossy(&value.data.bytes())),
        };
        Change { kind: kind.name().into(), value, version: item.version, key }
    }
}
