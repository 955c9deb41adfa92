//! Rebalancing: all keys of a group move to the others, and back.

use std::time::Duration;

use anyhow::Result;
use checker::names::group_name;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::model::fault::Effect;
use crate::model::setup::Nemesis;
use crate::nemesis::context::{Context, until};

/// How long a group may take to leave. With other faults, a majority may be missing for a while.
const LEAVE_MAX: Duration = Duration::from_secs(20);
/// How long the group may take to come back. The final checks need it.
const RETURN_MAX: Duration = Duration::from_secs(120);

pub(super) async fn change(context: &Context, mut rng: StdRng) -> Result<()> {
    let group = rng.random_range(0..context.cluster.layout.groups());
    let name = group_name(group);
    if context.cluster.layout.groups() == 1 {
        context.skip(Nemesis::Grow, group, format!("{name} is the whole ring"));
        return Ok(());
    }
    let _ring = context.ring.lock().await;
    let fault = context.begin(Nemesis::Grow, Some(group), format!("take {name} out of the ring"));
    let left = until(LEAVE_MAX, || context.cluster.change_ring("remove", group)).await;
    until(RETURN_MAX, || context.cluster.change_ring("add", group)).await;
    context.end(fault, if left { Effect::Observed } else { Effect::Unobserved });
    Ok(())
}
