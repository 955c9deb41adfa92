//! Clock faults: a clock jumps by up to a minute, or runs up to 9 % too fast or too slow, which
//! leases must tolerate. Real clocks drift far less.

use std::ops::Range;
use std::time::Duration;

use anyhow::Result;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::model::fault::Effect;
use crate::model::setup::Nemesis;
use crate::nemesis::context::Context;
use crate::nemesis::faketime::{CORRECT, jumps};

const WRONG: Range<Duration> = Duration::from_secs(2)..Duration::from_secs(6);

/// Makes the clock of one process of a group wrong for a while.
pub(super) async fn skew(context: &Context, mut rng: StdRng) -> Result<()> {
    let cluster = &context.cluster;
    let group = rng.random_range(0..cluster.layout.groups());
    let victim = rng.random_range(cluster.layout.group(group));
    let name = cluster.name(victim);
    let time = rng.random_range(WRONG);
    let ahead = rng.random_bool(0.5);

    let Some(clocks) = &context.clocks else {
        context.skip(Nemesis::Clock, group, "libfaketime is not installed".into());
        return Ok(());
    };
    let _guards = context.lock(&[victim]).await;
    if context.stopped() {
        return Ok(());
    }

    let (what, clock) = if jumps(victim) {
        let seconds: u32 = rng.random_range(2..=60);
        let jump = format!("{}{seconds}", if ahead { '+' } else { '-' });
        (format!("clock of {name} jumps by {jump} s"), jump)
    } else {
        let percent: u32 = rng.random_range(1..=9);
        let percent = if ahead { 100 + percent } else { 100 - percent };
        let clock = format!("+0 x{}.{:02}", percent / 100, percent % 100);
        (format!("{name} restarts with clocks at {percent} %"), clock)
    };

    let fault = context.begin(Nemesis::Clock, cluster.layout.affected(group), what);
    let set = |clock: &str| {
        if jumps(victim) {
            return clocks.set(name, clock);
        }
        cluster.kill(victim);
        clocks.set(name, clock)?;
        cluster.start_one(victim)
    };

    set(&clock)?;
    context.stopped_within(time).await;
    let loaded = cluster.has_loaded(victim, "libfaketime");
    set(CORRECT)?;

    let effect = match (loaded, jumps(victim)) {
        (true, _) => Effect::Observed,
        (false, true) => Effect::Skipped,
        // The process was restarted, so the fault had an effect.
        (false, false) => Effect::Unobserved,
    };
    context.end(fault, effect);
    Ok(())
}
