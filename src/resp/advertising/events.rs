//! Sentinel events: each node publishes the changes of its own view to its own subscribers.

use std::time::Duration;

use bytes::Bytes;
use keyspace::effect::Message;
use sagedb_base::runtime::next_tick;
use tokio::time::Instant;

use crate::coordinator::Coordinator;
use crate::resp::advertising::Advertiser;
use crate::resp::advertising::sentinel::{Instance, InstanceRole, SentinelView};
use crate::resp::pubsub::{Broker, Subscriptions};

/// How often a node looks for another primary.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How often it looks for other changes. That visits every group.
const SURVEY_INTERVAL: Duration = Duration::from_millis(250);

const SWITCH_MASTER: &str = "+switch-master";

impl Advertiser {
    /// Publishes the events at the port of `broker`. Never returns.
    pub(in crate::resp) async fn announce(&self, kv: &Coordinator, broker: &Broker) {
        let Some(own) = &self.options.url else { return std::future::pending().await };
        let mut announced: Option<SentinelView> = None;
        let mut leader = None;
        let mut surveyed = Instant::now();

        loop {
            next_tick(CHECK_INTERVAL).await;
            if has_listeners(broker) {
                kv.refresh();
            }

            let last_leader = std::mem::replace(&mut leader, kv.primary());
            if leader == last_leader && surveyed.elapsed() < SURVEY_INTERVAL {
                continue;
            }
            surveyed = Instant::now();

            let Some(view) = self.view(kv, own) else { continue };
            if let Some(old) = &announced {
                self.publish_changes(broker, old, &view);
            }
            announced = Some(view);
        }
    }

    fn publish_changes(&self, broker: &Broker, old: &SentinelView, new: &SentinelView) {
        let names = self.names.lock();
        let from = host_and_port(&old.primary);
        let to = host_and_port(&new.primary);
        if from != to {
            for name in names.iter() {
                broker.publish_locally(SWITCH_MASTER, format!("{name} {from} {to}").into());
            }
        }

        for (channel, instance) in instance_events(old, new) {
            let role = instance.role.name();
            let address = host_and_port(instance);
            for name in names.iter() {
                let text = if instance.role == InstanceRole::Primary {
                    format!("{role} {name} {address}")
                } else {
                    format!("{role} {} {address} @ {name} {to}", instance.name(name))
                };
                broker.publish_locally(channel, text.into());
            }
        }
    }
}

/// The events about single instances, with their channels.
fn instance_events<'a>(
    old: &'a SentinelView,
    new: &'a SentinelView,
) -> Vec<(&'static str, &'a Instance)> {
    let has_switched = !is_same_port(&old.primary, &new.primary);
    let mut events = Vec::new();
    for instance in [&new.primary].into_iter().chain(&new.replicas).chain(&new.sentinels) {
        let (known, discovery) = match instance.role {
            InstanceRole::Primary => (std::slice::from_ref(&old.primary), None),
            // As in Sentinel, all replicas of a new primary are new.
            InstanceRole::Replica if has_switched => (&[][..], Some("+slave")),
            InstanceRole::Replica => (&old.replicas[..], Some("+slave")),
            InstanceRole::Sentinel => (&old.sentinels[..], Some("+sentinel")),
        };

        let before = known.iter().find(|known| is_same_port(known, instance));
        if before.is_none()
            && let Some(channel) = discovery
        {
            events.push((channel, instance));
        }
        let was_down = before.is_some_and(Instance::is_down);
        if was_down != instance.is_down() {
            events.push((if instance.is_down() { "+sdown" } else { "-sdown" }, instance));
        }
    }

    // Sentinel has no event for a removed replica, but its clients must leave it.
    for replica in old.replicas.iter().filter(|replica| !replica.is_down()) {
        let mut members = [&new.primary].into_iter().chain(&new.replicas);
        if !members.any(|member| is_same_port(member, replica)) {
            events.push(("+sdown", replica));
        }
    }
    events
}

fn is_same_port(one: &Instance, other: &Instance) -> bool {
    one.node.port == other.node.port && one.node.host == other.node.host
}

fn host_and_port(instance: &Instance) -> String {
    format!("{} {}", instance.node.host, instance.node.port)
}

/// Whether a client waits for failures, so that the node should poll for them.
fn has_listeners(broker: &Broker) -> bool {
    [SWITCH_MASTER, "+sdown"].into_iter().any(|channel| {
        let event = Message { channel: channel.into(), data: Bytes::new(), is_sharded: false };
        broker.receivers(&event) > 0
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::advertising::AdvertisedNode;
    use crate::resp::advertising::sentinel::DOWN_AFTER;

    /// Each letter is a host, the primary first. A capital one is down.
    fn view(hosts: &str) -> SentinelView {
        let mut instances = hosts.char_indices().map(|(at, letter)| {
            let is_up = letter.is_lowercase();
            let host = letter.to_lowercase().to_string();
            Instance {
                role: if at == 0 { InstanceRole::Primary } else { InstanceRole::Replica },
                node: AdvertisedNode { host, port: 1, is_up, is_own: false },
                silence: if is_up { Duration::ZERO } else { DOWN_AFTER },
            }
        });
        let primary = instances.next().expect("a primary");
        SentinelView { primary, replicas: instances.collect(), sentinels: Vec::new() }
    }

    #[test]
    fn each_change_is_announced_once() {
        for (before, after, expected) in [
            ("abC", "abC", ""),
            ("abC", "Abc", "+sdown a, -sdown c"),
            ("Abc", "bAc", "+slave a, +sdown a, +slave c"),
            ("abc", "abd", "+slave d, +sdown c"),
            ("abC", "ab", ""),
        ] {
            let [old, new] = [before, after].map(view);
            let events = instance_events(&old, &new).into_iter();
            let events = events.map(|(channel, about)| format!("{channel} {}", about.node.host));
            assert_eq!(events.collect::<Vec<_>>().join(", "), expected, "{before} to {after}");
        }
    }
}
