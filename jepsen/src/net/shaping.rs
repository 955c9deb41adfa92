//! Limits the bandwidth of processes in the kernel, with `tc tbf`.
//!
//! A rate in the proxies would hide behind their buffers. Here, the servers' own sockets fill up,
//! and all connections of a process share one queue in each direction, which drops packets when it
//! is full. The traffic of clients is not limited.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use serde::Deserialize;

use crate::net::namespace::{is_isolated, run};
use crate::net::router::Host;

/// The address from which proxies connect, so that filters can tell them from clients.
pub(super) const PROXY_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Limits of bandwidth. They end when this is dropped.
#[derive(Debug)]
pub(crate) struct Shaping {
    /// The host whose uplink has the queues. Without one, the harness's loopback device has them.
    host: Option<Host>,
    queues: usize,
}

impl Shaping {
    pub(super) fn new(host: Option<Host>) -> Result<Self> {
        ensure!(is_isolated(), "traffic is shaped only in the harness's own network namespace");
        let shaping = Self { host, queues: 0 };
        // `htb` only sorts packets into the queues. Packets that match no filter pass.
        shaping.tc("qdisc add", "root handle 1: htb")?;
        Ok(shaping)
    }

    /// Limits what a host behind the router sends to these servers.
    pub(crate) fn of_uplink(host: Host, servers: &[Host], mbit_per_second: usize) -> Result<Self> {
        let mut shaping = Self::new(Some(host))?;
        let filters: Vec<_> = servers.iter().map(|to| format!("dst {}", to.address())).collect();
        shaping.add_queue(&filters, mbit_per_second)?;
        Ok(shaping)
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

        self.add_queue(&sent, mbit_per_second)?;
        self.add_queue(&received, mbit_per_second)
    }

    /// Ends the limits, and returns how often a packet had to wait for them.
    pub(crate) fn lift(self) -> Result<u64> {
        #[derive(Deserialize)]
        struct Queue {
            kind: String,
            overlimits: u64,
        }

        let queues: Vec<Queue> = serde_json::from_slice(&self.tc("-s -j qdisc show", "")?)?;
        drop(self);
        Ok(queues.iter().filter(|queue| queue.kind == "tbf").map(|queue| queue.overlimits).sum())
    }

    /// Adds one queue for the packets that match any of the filters.
    fn add_queue(&mut self, filters: &[String], mbit_per_second: usize) -> Result<()> {
        self.queues += 1;
        let class = format!("1:{:x}", self.queues);
        let bucket = format!("tbf rate {mbit_per_second}mbit burst 16kb latency 100ms");
        self.tc("class add", &format!("parent 1: classid {class} htb rate 10gbit"))?;
        self.tc("qdisc add", &format!("parent {class} {bucket}"))?;
        for filter in filters {
            self.tc("filter add", &format!("protocol ip u32 match ip {filter} flowid {class}"))?;
        }
        Ok(())
    }

    fn tc(&self, command: &str, options: &str) -> Result<Vec<u8>> {
        let (program, args) = match self.host.map(Host::nsenter_option) {
            Some(host) => ("nsenter", format!("{host} tc {command} dev uplink {options}")),
            None => ("tc", format!("{command} dev lo {options}")),
        };
        run(program, &args.split_whitespace().collect::<Vec<_>>())
    }
}

impl Drop for Shaping {
    fn drop(&mut self) {
        self.tc("qdisc del", "root").ok();
    }
}
