//! Membership changes: a replica or a whole node leaves and comes back empty, or leadership is
//! transferred to another replica.

use std::time::Duration;

use anyhow::{Context as _, Result};
use checker::names::group_name;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster::Replica;
use crate::model::fault::Effect;
use crate::model::setup::Nemesis;
use crate::nemesis::context::{Context, until};

/// The share of changes that only transfer leadership.
const LEAD_SHARE: f64 = 0.4;
/// How long a change may take. With other faults, a majority may be missing for a while.
const CHANGE_MAX: Duration = Duration::from_secs(10);
/// How long a replica may take to come back. The final checks need it.
const RETURN_MAX: Duration = Duration::from_secs(60);

pub(super) async fn change(context: &Context, mut rng: StdRng) -> Result<()> {
    let cluster = &context.cluster;
    let group = rng.random_range(0..cluster.layout.groups());
    let (victim, _) = context.victim(group, &mut rng).await;

    if rng.random_bool(LEAD_SHARE) {
        let next = rng.random_range(cluster.layout.group(group));
        let what = format!("let {} lead {}", cluster.name(next), group_name(group));
        let fault = context.begin(Nemesis::Members, Some(group), what);
        let done =
            until(CHANGE_MAX, || cluster.transfer_leadership(Replica { group, process: next }))
                .await;
        context.end(fault, if done { Effect::Observed } else { Effect::Unobserved });
        return Ok(());
    }

    let size = cluster.layout.group(group).len();
    if size == 1 {
        context.skip(Nemesis::Members, group, format!("{} has one replica", group_name(group)));
        return Ok(());
    }

    // A group of five may become one of three, and one of five again.
    let count = rng.random_range(1..=((size - 1) / 2).clamp(1, 2));
    let leaving: Vec<usize> =
        cluster.layout.group(group).cycle().skip_while(|at| *at != victim).take(count).collect();

    // `sage member` leaves out groups that are not in the ring. Such a group would lose a disk
    // instead of a member.
    let _ring = if cluster.layout.has_nodes() { Some(context.ring.lock().await) } else { None };
    let _guards = context.lock(&leaving).await;
    if context.stopped() {
        return Ok(());
    }

    let what = format!("remove {} and add again", context.names(&leaving).join(" "));
    let fault = context.begin(Nemesis::Members, cluster.layout.affected(group), what);

    let mut removed = Vec::new();
    let mut effect = Effect::Unobserved;
    for at in leaving {
        if until(CHANGE_MAX, || cluster.change_members("remove", at)).await {
            effect = Effect::Observed;
        } else if until(CHANGE_MAX, || cluster.change_members("add", at)).await {
            continue; // It was not removed, or is a member again.
        }
        cluster.kill(at);
        let data = cluster.data(at);
        std::fs::remove_dir_all(&data).with_context(|| data.display().to_string())?;
        removed.push(at);
    }

    for at in removed {
        cluster.start_one(at)?;
        until(RETURN_MAX, || cluster.change_members("add", at)).await;
    }

    context.end(fault, effect);
    Ok(())
}
