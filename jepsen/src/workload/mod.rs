//! The workloads. Every value identifies its key and the write that produced it, so that no result
//! can be mistaken for another.

pub(crate) mod actor;
mod bank;
mod bursts;
mod hot_keys;
mod keys;
mod ledger;
mod lists;
mod payload;
mod queue;
mod redis;
mod register;
mod resend;
mod watched;
pub(crate) mod watcher;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use checker::Workload;
use checker::event::{Action, Event};
use rand::RngExt;
use tokio::sync::watch::Receiver;
use tokio::task::JoinSet;

use crate::client::Servers;
use crate::model::setup::Setup;
use crate::recorder::Recorder;
use crate::workload::actor::Actor;
use crate::workload::bank::Bank;
use crate::workload::ledger::Ledger;
use crate::workload::lists::Lists;
use crate::workload::queue::Queue;
use crate::workload::redis::search::{self, KeyType, Search};
use crate::workload::redis::{CreditBanks, RedisLists, flush, pipelines};
use crate::workload::register::Register;
use crate::workload::watched::Watched;

/// The longest pause of a client between two operations.
const PAUSE_MAX: Duration = Duration::from_millis(8);
/// Extra pause after a failure, so that a broken cluster is not flooded with requests. It doubles
/// with each further failure: otherwise the refused connections of a node that is down would be
/// most operations of a run, which then counts as void.
const BACKOFF_MIN: Duration = Duration::from_millis(40);
const BACKOFF_MAX: Duration = Duration::from_millis(320);

/// What one client does. Clones share their keys.
#[derive(Clone, Debug)]
enum Script {
    Register(Register),
    Ledger(Ledger),
    Lists(Lists),
    RedisLists(RedisLists),
    Bank(Bank),
    CreditBanks(CreditBanks),
    Watched(Watched),
    Queue(Queue),
    Resend,
    HotKeys,
    Search(Search),
    Flush,
    Pipelines,
}

impl Script {
    fn new(setup: &Setup) -> Self {
        let is_redis = !setup.redis.is_empty();
        match setup.workload {
            Workload::Register => Self::Register(Register::default()),
            Workload::Ledger => Self::Ledger(Ledger::new(Action::Read)),
            Workload::Stale => Self::Ledger(Ledger::new(Action::StaleRead)),
            Workload::ListAppend if is_redis => Self::RedisLists(RedisLists::default()),
            Workload::Bank if is_redis => Self::CreditBanks(CreditBanks::default()),
            Workload::ListAppend => Self::Lists(Lists::default()),
            Workload::Bank => Self::Bank(Bank::default()),
            Workload::Watch => Self::Watched(Watched::new(setup.groups)),
            Workload::Queue => Self::Queue(Queue::default()),
            Workload::Resend => Self::Resend,
            Workload::HotKeys => Self::HotKeys,
            Workload::Search => Self::Search(Search::default()),
            Workload::Flush => Self::Flush,
            Workload::Pipelines => Self::Pipelines,
        }
    }

    /// One operation; whether it succeeded.
    async fn step(&mut self, actor: &mut Actor) -> bool {
        match self {
            Self::Register(script) => script.step(actor).await,
            Self::Ledger(script) => script.step(actor).await,
            Self::Lists(script) => script.step(actor).await,
            Self::RedisLists(script) => script.step(actor).await,
            Self::Bank(script) => script.step(actor).await,
            Self::CreditBanks(script) => script.step(actor).await,
            Self::Watched(script) => script.step(actor).await,
            Self::Queue(script) => script.step(actor).await,
            Self::Resend => resend::step(actor).await,
            Self::HotKeys => hot_keys::step(actor).await,
            Self::Search(script) => script.step(actor).await,
            Self::Flush => flush::step(actor).await,
            Self::Pipelines => pipelines::step(actor).await,
        }
    }
}

/// Reads a key of the history after the last write of the run.
pub(crate) async fn final_read(actor: &mut Actor, key: &Arc<str>) -> Event {
    if let Some(key_type) = KeyType::of(key) {
        search::read(actor, Action::FinalRead, key_type.prefix(), key).await
    } else if **key == *flush::REGISTER {
        flush::read(actor, Action::FinalRead).await
    } else if **key == *pipelines::COUNTERS {
        pipelines::final_read(actor).await
    } else if actor.methods.is_empty() {
        actor.read(Action::FinalRead, key).await
    } else {
        redis::read(actor, Action::FinalRead, key).await
    }
}

/// Starts all clients of a run. They work until they are told to stop.
pub(crate) fn start(
    tasks: &mut JoinSet<Result<()>>,
    setup: &Setup,
    servers: &Servers,
    recorder: &Arc<Recorder>,
    stop: &Receiver<bool>,
) -> Result<()> {
    if setup.workload == Workload::Resend {
        bursts::start(tasks, setup, servers, recorder, stop)?;
    }

    let shared = Script::new(setup);
    for client in 0..setup.clients {
        let mut actor = Actor::new(client.into(), setup, servers, recorder)?;
        // Every coordinator has clients of both kinds.
        let is_second = usize::from(client) / servers.coordinators.len() % 2 == 1;
        if setup.workload == Workload::Queue || setup.workload == Workload::Register && is_second {
            actor.speak_redis(servers)?;
        }
        if setup.workload == Workload::Resend {
            resend::equip(&mut actor, client.into(), servers)?;
        }
        if setup.workload == Workload::HotKeys {
            hot_keys::equip(&mut actor, client.into(), servers);
        }

        let mut script = shared.clone();
        let stop = stop.clone();
        tasks.spawn(async move {
            let mut backoff = Duration::ZERO;
            while !*stop.borrow() {
                let succeeded = script.step(&mut actor).await;
                backoff = if succeeded {
                    Duration::ZERO
                } else {
                    (backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX)
                };
                let pause = actor.rng.random_range(Duration::ZERO..=PAUSE_MAX);
                tokio::time::sleep(pause + backoff).await;
            }
            Ok(())
        });
    }
    Ok(())
}
