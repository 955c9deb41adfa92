//! The speed of the disks and links of a run, drawn from its seed.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use crate::sim::config::SimConfig;
use crate::sim::layout::ClusterLayout;
use crate::sim::net::{HostAddr, Net};
use crate::sim::node::SimNode;

/// The share of the runs with faults that are also slow.
const SLOW_RUNS_ONE_IN: u32 = 3;
/// The sync time of the slowest disk.
const SYNC_MS: RangeInclusive<u64> = 200..=1000;
/// The bandwidth of the thinnest link. It is low, so that a long transfer takes little CPU time.
const BYTES_PER_MS: Range<usize> = 48..128;
/// How long the large value takes on that link.
const TRANSFER_MS: Range<usize> = 3000..8000;

/// How slowness is distributed over the machines.
#[derive(Clone, Copy)]
enum Spread {
    All,
    One(HostAddr),
    /// Each disk or link has its own speed.
    Mixed,
}

impl Spread {
    fn draw(rng: &mut StdRng, hosts: usize) -> Self {
        match rng.random_range(0..3) {
            0 => Self::All,
            1 => Self::One(rng.random_range(0..hosts)),
            _ => Self::Mixed,
        }
    }
}

/// The lasting conditions of a run. By default, syncs and transfers take no time.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::sim) struct Conditions {
    /// The sync time of each replica.
    sync_ms: Vec<u64>,
    /// The bandwidth from one server to another. The links of clients have no limit.
    bytes_per_ms: BTreeMap<(HostAddr, HostAddr), usize>,
    /// The longest round trip.
    distance_ms: u64,
    /// The size of a value that takes seconds on the thinnest link, if a link is thin.
    pub(in crate::sim) large_value_bytes: Option<usize>,
}

impl Conditions {
    /// Random conditions. Planned runs have none, because they allow no request to time out.
    pub(in crate::sim) fn draw(
        rng: &mut StdRng,
        layout: &ClusterLayout,
        config: &SimConfig,
    ) -> Self {
        if config.is_planned || !rng.random_ratio(1, SLOW_RUNS_ONE_IN) {
            return Self::default();
        }

        let distance_ms = config.distances.into_iter().max().unwrap_or(0);
        let mut conditions = Self { distance_ms, ..Self::default() };
        let servers = layout.replicas() + layout.coordinators;
        let has_thin_links = servers > 1 && rng.random_bool(0.5);
        if has_thin_links {
            conditions.draw_links(rng, servers);
        }
        if !has_thin_links || rng.random_bool(0.3) {
            conditions.draw_disks(rng, layout.replicas());
        }
        conditions
    }

    fn draw_disks(&mut self, rng: &mut StdRng, replicas: usize) {
        let slowest = rng.random_range(SYNC_MS);
        let spread = Spread::draw(rng, replicas);
        for addr in 0..replicas {
            self.sync_ms.push(match spread {
                Spread::One(slow) if slow != addr => 0,
                Spread::All | Spread::One(_) => slowest,
                Spread::Mixed => rng.random_range(0..=slowest),
            });
        }
    }

    fn draw_links(&mut self, rng: &mut StdRng, servers: usize) {
        let thinnest = rng.random_range(BYTES_PER_MS);
        self.large_value_bytes = Some(thinnest * rng.random_range(TRANSFER_MS));

        let spread = Spread::draw(rng, servers);
        for from in 0..servers {
            for to in (0..servers).filter(|to| *to != from) {
                let bandwidth = match spread {
                    Spread::One(thin) if thin != from && thin != to => continue,
                    Spread::All | Spread::One(_) => thinnest,
                    Spread::Mixed => thinnest << rng.random_range(0..4),
                };
                self.bytes_per_ms.insert((from, to), bandwidth);
            }
        }
    }

    /// Sets the speed of all disks and links.
    pub(in crate::sim) fn impose(&self, net: &Net, nodes: &[SimNode]) {
        net.set_bandwidths(&self.bytes_per_ms);
        for node in nodes {
            let sync_ms = self.sync_ms.get(node.addr).copied().unwrap_or(0);
            node.set_sync_time(Duration::from_millis(sync_ms));
        }
    }

    /// Whether any disk is slow or any link is thin.
    pub(in crate::sim) fn is_slow(&self) -> bool {
        *self != Self::default()
    }

    /// The sync time of the slowest disk.
    pub(in crate::sim) fn slowest_sync_ms(&self) -> u64 {
        self.sync_ms.iter().copied().max().unwrap_or(0)
    }

    /// The longest commit of a small entry: a round trip, the sync in progress, and its own sync.
    pub(in crate::sim) fn commit_ms(&self) -> u64 {
        self.distance_ms + 2 * self.slowest_sync_ms()
    }

    /// The longest time of the large value on one link.
    pub(in crate::sim) fn transfer_ms(&self) -> u64 {
        let Some(thinnest) = self.bytes_per_ms.values().min() else { return 0 };
        (self.large_value_bytes.unwrap_or(0) / thinnest) as u64
    }
}
