//! Lasting conditions of the network: distance, failing DNS, and lost large packets. The cluster
//! must serve in spite of them, while other faults strike.

use std::ops::Range;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::client::{Client, Request};
use crate::model::fault::{Effect, LARGE_PACKETS_GAP_MAX};
use crate::model::setup::Nemesis;
use crate::nemesis::context::{Context, WHOLE_MAX};
use crate::net::dns::Health;
use crate::net::{Link, LinkFault};

/// How long a distance lasts: longer than the judge accepts a gap of writes.
const FAR: Range<Duration> = Duration::from_secs(15)..Duration::from_secs(30);
/// How long DNS fails: for a failover or two. Each restart leaves a process without addresses.
const DNS_FAILS: Range<Duration> = Duration::from_secs(5)..Duration::from_secs(12);
/// The time without a condition before it returns.
const REST: Range<Duration> = Duration::from_secs(5)..Duration::from_secs(15);
const ROUND_TRIP_MS_MAX: u64 = 300;
const PACKET_BYTES_MAX: usize = 1_400;
/// The number of large values for each group, so that hardly ever a group gets none.
const LARGE_KEYS: usize = 8;
/// How long large packets are still lost after the leader was replaced.
const AFTER_FAILOVER: Duration = Duration::from_secs(5);

/// Draws the longest round-trip time, and gives each pair of processes at least half of it.
pub(super) async fn distance(context: &Context, mut rng: StdRng) -> Result<()> {
    let farthest_ms = rng.random_range(ROUND_TRIP_MS_MAX / 5..=ROUND_TRIP_MS_MAX);
    let what = format!("round trips of {} to {farthest_ms} ms", farthest_ms / 2);
    let fault = context.begin(Nemesis::Distance, None, what);

    let mut imposed = Vec::new();
    for one in context.cluster.layout.all() {
        for other in 0..one {
            let delay = Duration::from_millis(rng.random_range(farthest_ms / 2..=farthest_ms)) / 2;
            let link = Link { delay, ..Link::default() };
            imposed.push(context.net.impose(vec![(one, other), (other, one)], link));
        }
    }

    context.stopped_within(rng.random_range(FAR)).await;
    let has_slowed = imposed.iter().any(LinkFault::has_slowed);
    drop(imposed);
    context.end(fault, if has_slowed { Effect::Observed } else { Effect::Skipped });

    context.stopped_within(rng.random_range(REST)).await;
    Ok(())
}

/// Lets DNS hang, or deny that names exist.
pub(super) async fn dns(context: &Context, mut rng: StdRng) -> Result<()> {
    let Some(dns) = &context.net.dns else {
        context.skip(Nemesis::Dns, 0, "the harness has no DNS server".into());
        return Ok(());
    };

    let (health, what) = if rng.random() {
        (Health::Hanging, "DNS hangs")
    } else {
        (Health::Denying, "DNS denies all names")
    };
    let mut fault = context.begin(Nemesis::Dns, None, what.into());
    fault.down = Some(Vec::new());

    let before = dns.failed_queries();
    dns.set(health);
    context.stopped_within(rng.random_range(DNS_FAILS)).await;
    dns.set(Health::Healthy);

    let was_asked = dns.failed_queries() > before;
    context.end(fault, if was_asked { Effect::Observed } else { Effect::Skipped });
    context.stopped_within(rng.random_range(REST)).await;
    Ok(())
}

/// Drops the large packets of a leader's process. Other faults wait until another replica leads,
/// because they would replace the leader for it.
pub(super) async fn large_packets(context: &Context, mut rng: StdRng) -> Result<()> {
    let cluster = &context.cluster;
    let group = rng.random_range(0..cluster.layout.groups());
    let replicas = cluster.layout.group(group);

    let alone = context.injecting.write().await;
    let can_fail_over = replicas.len() >= 3 && context.are_whole(replicas.start, WHOLE_MAX).await;
    let leader = cluster.leader(group).await.filter(|_| can_fail_over && !context.stopped());
    let Some(leader) = leader else {
        context.skip(Nemesis::LargePackets, group, "no other replica could lead".into());
        return Ok(());
    };

    let victim = context.describe(leader.process, group, Some(leader));
    let what = format!("drop packets above {PACKET_BYTES_MAX} bytes from {victim}");
    let fault = context.begin(Nemesis::LargePackets, cluster.layout.affected(group), what);
    let others = cluster.layout.all().filter(|to| *to != leader.process);
    let links = others.map(|to| (leader.process, to)).collect();
    let link = Link { packet_bytes_max: Some(PACKET_BYTES_MAX), ..Link::default() };
    let imposed = context.net.impose(links, link);

    let within = LARGE_PACKETS_GAP_MAX + AFTER_FAILOVER;
    let (failover_ms, written) =
        tokio::join!(context.failover_within(group, leader, within), write_large_values(context));
    written?;
    drop(alone);

    context.stopped_within(AFTER_FAILOVER).await;
    let effect = if imposed.has_held() { Effect::Observed } else { Effect::Skipped };
    drop(imposed);
    context.end_failover(fault, context.recorder.now(), Some(leader), failover_ms, effect);

    context.stopped_within(rng.random_range(REST) * 2).await;
    Ok(())
}

/// Tries to write values that need large packets, which not every workload has.
async fn write_large_values(context: &Context) -> Result<()> {
    let servers = context.cluster.servers();
    let client = Client::new(&servers)?;
    let value = "x".repeat(2 * PACKET_BYTES_MAX);
    let write = async |number: usize| {
        let server = &servers.coordinators[number % servers.coordinators.len()];
        client.send(server, &Request::put(&format!("large-{number}").into(), &*value, None)).await;
    };
    join_all((0..LARGE_KEYS * context.cluster.layout.groups()).map(write)).await;
    Ok(())
}
