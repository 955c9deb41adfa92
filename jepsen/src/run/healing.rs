//! The checks after the last fault: the cluster soon serves all writes, every key can be read, and
//! the replicas of each group agree on one leader and one state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use checker::anomaly::{Anomaly, Kind};
use checker::event::{Event, Stage};
use checker::names::{BURST_PREFIX, WATCH_PREFIX, group_name};
use futures::future::join_all;
use sagedb_client::types::http::{ReplicaStatus, Role};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Client, Outcome, Request, Server, Servers};
use crate::cluster::Cluster;
use crate::model::setup::Setup;
use crate::recorder::Recorder;
use crate::workload;
use crate::workload::actor::Actor;
use crate::workload::watcher::Watchers;

/// The time from the end of the last fault until all writes must succeed.
const RECOVER_MAX: Duration = Duration::from_secs(5);
/// The time from then until all replicas must agree.
const SETTLE_MAX: Duration = Duration::from_secs(30);
const READ_MAX: Duration = Duration::from_secs(5);
/// Popped jobs whose node has died must be back after this time.
const REDELIVERY_MAX: Duration = Duration::from_secs(10);
/// The last writes of clients that have sent and closed must have executed after this time.
const BACKLOG_MAX: Duration = Duration::from_secs(5);
/// Keys for each group that are written to find out whether the cluster serves: once in a million
/// times a group is missed.
const PROBES: usize = 20;
const READERS: u32 = 32;
/// The process that writes watched keys for the last time.
const LAST_WRITER: u32 = 2_100_000_000;
/// How often it writes them at most, and how long it waits for the watchers each time.
const LAST_WRITE_ROUNDS: usize = 10;
const RECEIVE_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the time until writes succeeded, in milliseconds, and the anomalies.
pub(super) async fn check(
    cluster: &Cluster,
    setup: &Setup,
    recorder: &Arc<Recorder>,
    watchers: &Watchers,
) -> Result<(Option<u64>, Vec<Anomaly>)> {
    let servers = cluster.servers();
    let mut anomalies = Vec::new();
    let mut not_recovered = |detail: String| {
        anomalies.push(Anomaly::new(Kind::NotRecovered, "cluster", detail, []));
    };

    let start = Instant::now();
    let served =
        timeout(SETTLE_MAX, until_served(&servers, PROBES * cluster.layout.groups())).await;
    let recovered = start.elapsed();
    if served.is_err() || recovered > RECOVER_MAX {
        not_recovered(format!("writes did not succeed for {recovered:?}"));
    }
    let recovered = served.is_ok().then_some(recovered);
    let recovered_ms = recovered.and_then(|time| u64::try_from(time.as_millis()).ok());

    if let Err(error) = cluster.until_ready(cluster.layout.all(), SETTLE_MAX).await {
        not_recovered(format!("{error:#}"));
        return Ok((recovered_ms, anomalies));
    }

    let keys: Arc<[Arc<str>]> = recorder.written_keys().into();
    // Every watcher must receive a last change of each key. A watcher whose position the last fault
    // has compacted may start again only after these writes, so they are repeated for it.
    let mut writer = Actor::new(LAST_WRITER, setup, &servers, recorder)?;
    for _ in 0..LAST_WRITE_ROUNDS {
        let Ok(puts) = timeout(SETTLE_MAX, write_watched(&mut writer, &keys)).await else {
            not_recovered("a last write of each key does not succeed".into());
            break;
        };
        if timeout(RECEIVE_MAX, watchers.until_received(puts)).await.is_ok() {
            break;
        }
    }

    let mut readers = JoinSet::new();
    for reader in 0..READERS {
        // Numbers above those of all other processes.
        let actor = Actor::new(u32::MAX - reader, setup, &servers, recorder)?;
        readers.spawn(read(actor, Arc::clone(&keys), reader as usize));
    }
    while let Some(ended) = readers.join_next().await {
        if let Some(unreadable) = ended.context("a final reader panicked")? {
            not_recovered(unreadable);
        }
    }

    let groups = (0..cluster.layout.groups()).map(|group| converge(cluster, group));
    anomalies.extend(join_all(groups).await.into_iter().flatten());
    Ok((recovered_ms, anomalies))
}

/// Writes through every coordinator until all of it succeeds.
async fn until_served(servers: &Servers, probes: usize) {
    let client = Client::new(servers).expect("a client was made before");
    let write = async |server: &Server, probe: usize| {
        let request = Request::put(&format!("probe-{probe}").into(), "probe", None);
        while !matches!(client.send(server, &request).await, Outcome::Ok(_)) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let probes = (0..probes).flat_map(|probe| servers.coordinators.iter().map(move |s| (s, probe)));
    join_all(probes.map(|(server, probe)| write(server, probe))).await;
}

/// Writes each watched key until that succeeds. Returns the acknowledged writes.
async fn write_watched(writer: &mut Actor, keys: &[Arc<str>]) -> Vec<Event> {
    let mut puts = Vec::new();
    for key in keys.iter().filter(|key| key.starts_with(WATCH_PREFIX)) {
        let mut event = writer.put(key, None).await;
        while event.stage != Stage::Ok {
            sleep(POLL_INTERVAL).await;
            event = writer.put(key, None).await;
        }
        puts.push(event);
    }
    puts
}

/// Reads this reader's share of the keys. Returns a key that can't be read, with the reason.
async fn read(mut actor: Actor, keys: Arc<[Arc<str>]>, reader: usize) -> Option<String> {
    if keys.iter().any(|key| checker::names::is_redelivered(key)) {
        sleep(REDELIVERY_MAX).await;
    }
    if keys.iter().any(|key| key.starts_with(BURST_PREFIX)) {
        sleep(BACKLOG_MAX).await;
    }

    let mut unreadable = None;
    for key in keys.iter().skip(reader).step_by(READERS as usize) {
        let end = Instant::now() + READ_MAX;
        loop {
            let event = workload::final_read(&mut actor, key).await;
            if event.stage == Stage::Ok {
                break;
            }
            if Instant::now() > end {
                let reason = event.error.unwrap_or_default();
                unreadable = Some(format!("{key} can't be read: {reason}"));
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    unreadable
}

/// Waits until all replicas of a group have applied the same entry, vote, and follow one of them.
async fn converge(cluster: &Cluster, group: usize) -> Option<Anomaly> {
    let end = Instant::now() + SETTLE_MAX;
    loop {
        let statuses = cluster.group_status(group).await;
        let present: Vec<&ReplicaStatus> = statuses.iter().flatten().collect();
        let applied: BTreeSet<_> = present.iter().map(|status| status.applied).collect();
        let hashes: BTreeSet<_> = present.iter().map(|status| &status.hash).collect();
        let agree = present.len() == statuses.len() && applied.len() == 1 && follow_one(&present);
        if agree && hashes.len() == 1 {
            return None;
        }

        if agree || Instant::now() > end {
            let states = present.iter().map(|status| {
                let applied = status.applied.map(|id| id.to_string()).unwrap_or_default();
                format!("{} {:?} applied {applied}, hash {}", status.url, status.role, status.hash)
            });
            let kind = if agree { Kind::ReplicasDiffer } else { Kind::NotRecovered };
            let detail = states.collect::<Vec<_>>().join("; ");
            return Some(Anomaly::new(kind, &group_name(group), detail, []));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn follow_one(statuses: &[&ReplicaStatus]) -> bool {
    let mut leaders = statuses.iter().filter(|status| status.role == Role::Leader);
    let (Some(leader), None) = (leaders.next(), leaders.next()) else { return false };
    let voters = leader.members.iter().filter(|member| member.voter);
    let voters: BTreeSet<_> = voters.map(|member| member.node).collect();
    let nodes: BTreeSet<_> = statuses.iter().map(|status| status.node).collect();
    voters == nodes && statuses.iter().all(|status| status.leader == Some(leader.node))
}
