//! Network faults: partitions and slow links.

use std::ops::Range;
use std::time::Duration;

use anyhow::Result;
use checker::names::group_name;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::model::fault::Effect;
use crate::model::setup::{Nemesis, Target};
use crate::nemesis::context::Context;
use crate::net::router::Host;
use crate::net::{Cut, Link, LinkFault, partitions};

/// How long links stay cut: shorter or longer than an election.
const CUT: Range<Duration> = Duration::from_millis(300)..Duration::from_secs(5);
/// How long a leader is cut off: always longer than an election.
const CUT_LEADER: Range<Duration> = Duration::from_millis(2_500)..Duration::from_secs(5);
const SLOW: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(5);

/// Cuts links in one of several shapes, silently or by resets.
pub(super) async fn partition(context: &Context, mut rng: StdRng) -> Result<()> {
    let cluster = &context.cluster;
    let group = rng.random_range(0..cluster.layout.groups());
    let replicas: Vec<usize> = cluster.layout.group(group).collect();
    let nodes = cluster.layout.group_and_coordinators(group);
    let affected = cluster.layout.affected(group);

    context.until_recovered(group).await;
    let (victim, leader) = context.victim(group, &mut rng).await;
    if context.stopped() || context.lacks_leader(Nemesis::Partition, group, leader) {
        return Ok(());
    }

    let (cut, how) =
        if rng.random_bool(0.7) { (Cut::Silent, "silently") } else { (Cut::Reset, "by resets") };
    let choice = if context.target == Target::Leader { 9 } else { rng.random_range(0..10) };
    let name = scope(affected);
    let victim_name = context.describe(victim, group, leader);
    let (what, links) = match choice {
        0 | 1 => (format!("halve {name}"), partitions::halves(&mut rng, &nodes)),
        2 => (format!("bridge {name}"), partitions::bridge(&mut rng, &replicas)),
        3 => ("cut random links".into(), partitions::random_links(&mut rng, &nodes, 0.3)),
        4 | 5 => {
            let links = partitions::one_way(&mut rng, victim, &replicas);
            (format!("cut {victim_name} one way"), links)
        }
        _ => (format!("cut {victim_name} off"), partitions::isolate(victim, &replicas)),
    };

    // A leader must be replaced only if it is cut off from all other replicas.
    let isolates = choice > 5;
    let leader = leader.filter(|_| isolates && replicas.len() > 1);
    let time = context.outage(if leader.is_some() { CUT_LEADER } else { CUT }, &mut rng);

    let cuts_clients = context.router.is_some() && isolates && rng.random_bool(0.5);
    let how = match context.router {
        Some(_) if cuts_clients => "by dropping packets, also of clients",
        Some(_) => "by dropping packets",
        None => how,
    };
    let mut fault = context.begin(Nemesis::Partition, affected, format!("{what} {how}"));
    fault.down = isolates.then(|| context.servers_in(&[victim]));

    let has_links = !links.is_empty();
    let (routed, proxied) = match &context.router {
        Some(router) => (Some(router.cut(hosts(&links, cuts_clients.then_some(victim)))?), None),
        None => (None, Some(context.net.impose(links, Link { cut, ..Link::default() }))),
    };

    let heal = async {
        context.stopped_within(time).await;
        // The router does not count the packets that it drops.
        let has_held = proxied.as_ref().map_or(has_links, LinkFault::has_held);
        let effect = if has_held { Effect::Observed } else { Effect::Skipped };
        drop((routed, proxied));
        (effect, context.recorder.now())
    };

    let (failover_ms, (effect, end)) = context.failover_until(group, leader, heal).await;
    context.end_failover(fault, end, leader, failover_ms, effect);
    Ok(())
}

/// The ends of these links, and of those between a node and the clients that resend.
fn hosts(links: &[(usize, usize)], without_clients: Option<usize>) -> Vec<(Host, Host)> {
    let mut hosts: Vec<_> =
        links.iter().map(|(from, to)| (Host::Server(*from), Host::Server(*to))).collect();
    if let Some(node) = without_clients.map(Host::Server) {
        hosts.extend([(node, Host::BoundClients), (Host::BoundClients, node)]);
    }
    hosts
}

/// The name of a group, or of all.
fn scope(group: Option<usize>) -> String {
    group.map_or_else(|| "the cluster".into(), group_name)
}

/// Delays links, evenly or not, or limits their rate.
pub(super) async fn slow(context: &Context, mut rng: StdRng) -> Result<()> {
    let cluster = &context.cluster;
    let group = rng.random_range(0..cluster.layout.groups());
    let nodes = cluster.layout.group_and_coordinators(group);
    let affected = cluster.layout.affected(group);
    let (victim, leader) = context.victim(group, &mut rng).await;
    let time = rng.random_range(SLOW);

    let mut link = Link::default();
    let how = match rng.random_range(0..3) {
        0 => {
            link.delay = Duration::from_millis(rng.random_range(5..120));
            format!("{:?} late", link.delay)
        }
        1 => {
            link.jitter = Duration::from_millis(rng.random_range(20..300));
            format!("up to {:?} late", link.jitter)
        }
        _ => {
            let rate = rng.random_range(10..200);
            link.bytes_per_second = Some(rate * 1_000);
            format!("limited to {rate} kB/s")
        }
    };

    let (whose, links) = if rng.random_bool(0.4) {
        (scope(affected), partitions::all_links(&nodes))
    } else {
        (context.describe(victim, group, leader), partitions::isolate(victim, &nodes))
    };

    if context.stopped() {
        return Ok(());
    }

    let fault = context.begin(Nemesis::Slow, affected, format!("links of {whose} {how}"));
    let imposed = context.net.impose(links, link);
    context.stopped_within(time).await;
    let effect = if imposed.has_slowed() { Effect::Observed } else { Effect::Skipped };
    drop(imposed);
    context.end(fault, effect);
    Ok(())
}
