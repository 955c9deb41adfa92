//! Limits the bandwidth of processes in the kernel, with `tc tbf`.
//!
//! A rate in the proxies would hide behind their buffers. Here, the servers' own sockets fill up,
//! and all connections of a process share one queue in each direction, which drops packets when it
//! is full. The traffic of clients is not limited.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use serde::Deserialize;

use crate::net::namespace::{is_isolated, run};

/// The address from which proxies connect, so that filters can tell them from clients.
pub(super) const PROXY_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Limits of bandwidth. They end when this is dropped.
#[derive(Debug)]
pub(crate) struct Shaping {
    queues: usize,
}

impl Shaping {
    pub(super) fn new() -> Result<Self> {
        ensure!(is_isolated(), "traffic is shaped only in the harness's own network namespace");
        // `htb` only sorts packets into the queues. Packets that match no filter pass.
        tc("qdisc add dev lo root handle 1: htb")?;
        Ok(Self { queues: 0 })
    }

    /// Limits the process that listens on `port`, and connects through the port `proxy`.
    pub(super) fn limit(&mut self, port: u16, proxy: u16, mbit_per_second: usize) -> Result<()> {
        let sent = [
            format!("dport {proxy} 0xffff"),
            format!("sport {port} 0xffff match ip dst {PROXY_SOURCE}"),
        ];
        let received = [
            format!("sport {proxy} 0xffff"),
            format!("dport {port} 0xffff match ip src {PROXY_SOURCE}"),
        ];

        let bucket = format!("tbf rate {mbit_per_second}mbit burst 16kb latency 100ms");
        for filters in [sent, received] {
            self.queues += 1;
            let class = format!("1:{:x}", self.queues);
            tc(&format!("class add dev lo parent 1: classid {class} htb rate 10gbit"))?;
            tc(&format!("qdisc add dev lo parent {class} {bucket}"))?;
            for filter in filters {
                tc(&format!("filter add dev lo protocol ip u32 match ip {filter} flowid {class}"))?;
            }
        }
        Ok(())
    }

    /// Ends the limits, and returns how often a packet had to wait for them.
    pub(crate) fn lift(self) -> Result<u64> {
        #[derive(Deserialize)]
        struct Queue {
            kind: String,
            overlimits: u64,
        }

        let queues: Vec<Queue> = serde_json::from_slice(&tc("-s -j qdisc show dev lo")?)?;
        drop(self);
        Ok(queues.iter().filter(|queue| queue.kind == "tbf").map(|queue| queue.overlimits).sum())
    }
}

impl Drop for Shaping {
    fn drop(&mut self) {
        tc("qdisc del dev lo root").ok();
    }
}

fn tc(command: &str) -> Result<Vec<u8>> {
    run("tc", &command.split(' ').collect::<Vec<_>>())
}
