//! An upgrade, as the manual describes it: each process restarts with the new version, one is
//! rolled back and upgraded again, and the upgrade is finalized. Only then may the level of the
//! groups rise, and the old version must refuse the data. If both versions have the same protocol,
//! the old one must still serve instead.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use checker::anomaly::{Anomaly, Kind};
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use sagedb_client::types::http::ReplicaStatus;
use tokio::sync::RwLock;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Version};
use crate::model::fault::Effect;
use crate::model::setup::Nemesis;
use crate::nemesis::context::{Context, until};
use crate::nemesis::process::restart_one;

/// How long a step may take while no other fault strikes.
const STEP_MAX: Duration = Duration::from_secs(30);
/// The pause before the replicas are asked again.
const ASK_PAUSE: Duration = Duration::from_millis(100);
/// The exit code of a server that refuses to start.
const REFUSED: i32 = 2;

#[derive(Clone, Copy, Debug)]
enum Step {
    Restart(usize, Version),
    Finalize,
    TryOld(usize),
}

/// Spreads the steps over the first three quarters of the attack. A step that the attack has no
/// time for is reported as unobserved.
pub(super) async fn run(
    context: Arc<Context>,
    disks: Arc<RwLock<()>>,
    duration: Duration,
    mut rng: StdRng,
) -> Result<()> {
    let cluster = &context.cluster;
    let old_protocol = protocol(cluster).await?;

    let mut order: Vec<usize> = cluster.layout.all().collect();
    order.shuffle(&mut rng);
    let mut steps: Vec<Step> = order.iter().map(|at| Step::Restart(*at, Version::New)).collect();
    // The rolled back process gets entries from new leaders, and reads files of the new version.
    steps.extend([Version::Old, Version::New].map(|version| Step::Restart(order[0], version)));
    let host = order.iter().find(|at| cluster.layout.replica_hosts().contains(at));
    steps.extend([Step::Finalize, Step::TryOld(*host.expect("a process has a replica"))]);

    let interval = duration * 3 / 4 / u32::try_from(steps.len())?;
    let mut due = Instant::now();
    for step in steps {
        due += interval;
        context.stopped_within(due.saturating_duration_since(Instant::now())).await;
        let _shared = disks.read().await;

        // Kills and partitions would make the checks of the last steps fail.
        let is_restart = matches!(step, Step::Restart(..));
        let _alone = if is_restart { None } else { Some(context.injecting.write().await) };
        let what = match step {
            Step::Restart(at, Version::New) => format!("upgrade {}", cluster.name(at)),
            Step::Restart(at, Version::Old) => format!("roll {} back", cluster.name(at)),
            Step::Finalize => "finalize the upgrade".into(),
            Step::TryOld(at) => format!("try the old version on {}", cluster.name(at)),
        };

        let fault = context.begin(Nemesis::Upgrade, None, what);
        let is_done = !context.stopped() && execute(&context, step, old_protocol).await?;
        context.end(fault, if is_done { Effect::Observed } else { Effect::Unobserved });
        if !is_done {
            break;
        }
    }
    Ok(())
}

/// Returns whether the step is complete.
async fn execute(context: &Context, step: Step, old_protocol: u8) -> Result<bool> {
    let cluster = &context.cluster;
    let checked = match step {
        Step::Restart(at, version) => {
            return restart_one(context, at, || cluster.use_version(at, version)).await;
        }
        Step::Finalize => finalize(cluster, old_protocol).await,
        Step::TryOld(at) => {
            if protocol(cluster).await? == old_protocol {
                return restart_one(context, at, || cluster.use_version(at, Version::Old)).await;
            }
            try_old(context, at).await?
        }
    };
    if let Err(detail) = &checked {
        context.recorder.report(Anomaly::new(Kind::UpgradeFailed, "cluster", detail, []));
    }
    Ok(checked.is_ok())
}

/// The newest version of the protocol that a running replica supports.
async fn protocol(cluster: &Cluster) -> Result<u8> {
    let deadline = Instant::now() + STEP_MAX;
    while Instant::now() < deadline {
        let statuses = cluster.group_status(0).await;
        if let Some(newest) = statuses.iter().flatten().map(|status| status.protocol).max() {
            return Ok(newest);
        }
        sleep(ASK_PAUSE).await;
    }
    bail!("no replica has reported its protocol for {STEP_MAX:?}")
}

async fn finalize(cluster: &Cluster, old_protocol: u8) -> Result<(), String> {
    let has_old_level = |status: &ReplicaStatus| status.level == old_protocol;
    if !until(STEP_MAX, || all_report(cluster, has_old_level)).await {
        return Err("a replica is down, or uses the new protocol before it was finalized".into());
    }
    if !until(STEP_MAX, || cluster.finalize()).await {
        return Err(format!("the upgrade is not finalized after {STEP_MAX:?}"));
    }
    if !until(STEP_MAX, || all_report(cluster, |status| status.level == status.protocol)).await {
        return Err("the level of a replica has not risen".into());
    }
    Ok(())
}

async fn all_report(cluster: &Cluster, condition: impl Fn(&ReplicaStatus) -> bool) -> bool {
    let groups = join_all((0..cluster.layout.groups()).map(|at| cluster.group_status(at))).await;
    groups.iter().flatten().all(|status| status.as_ref().is_some_and(&condition))
}

/// The old version must exit and say why. It must not take the data for corrupt, because the
/// replica would then discard them and join as another member.
async fn try_old(context: &Context, at: usize) -> Result<Result<(), String>> {
    let cluster = &context.cluster;
    let _guards = context.lock(&[at]).await;
    // Processes that another fault has just restarted can't name the members yet.
    if !until(STEP_MAX, || all_report(cluster, |status| !status.members.is_empty())).await {
        return Ok(Err("a replica is down before the old version is tried".into()));
    }

    let groups = join_all((0..cluster.layout.groups()).map(|at| cluster.group_status(at))).await;
    let statuses = groups.iter().flatten().flatten();
    let members: Vec<_> =
        statuses.flat_map(|status| &status.members).map(|member| member.node).collect();

    let restart = |version| {
        cluster.kill(at);
        cluster.use_version(at, version);
        cluster.start_one(at)
    };
    cluster.allow_exit(at);
    restart(Version::Old)?;
    let code = cluster.until_exit(at, STEP_MAX).await.and_then(|status| status.code());
    let line = cluster.last_output(at);
    restart(Version::New)?;
    cluster.forbid_exit(at);

    if code != Some(REFUSED) || !line.contains("version of sage") {
        return Ok(Err(format!("the old version has not refused the data: exit {code:?}: {line}")));
    }
    if !until(STEP_MAX, || all_report(cluster, |status| members.contains(&status.node))).await {
        return Ok(Err("a replica has not returned with its data after the old version".into()));
    }
    Ok(Ok(()))
}
