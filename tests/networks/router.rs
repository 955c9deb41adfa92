//! Hosts in network namespaces, joined by a router that can drop their packets. `jepsen/` uses this
//! file too.
//!
//! A proxy acknowledges the bytes that it holds back. Here they stay in the sender's kernel, which
//! retransmits them after a close, and discards them at a reset.

use std::io;
use std::net::Ipv4Addr;
use std::process::Command;

/// A network namespace with a link to the router.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Host {
    /// The namespace of this process.
    Clients,
    /// A second address there. Sockets that bind to it can be cut without the others.
    BoundClients,
    Server(usize),
}

impl Host {
    pub(crate) fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 96, self.subnet(), if self == Self::BoundClients { 3 } else { 2 })
    }

    /// The option with which `nsenter` runs a program on this host.
    pub(crate) fn nsenter_option(self) -> String {
        format!("--net=/run/netns/host{}", self.subnet())
    }

    fn subnet(self) -> u8 {
        match self {
            Self::Clients | Self::BoundClients => 0,
            Self::Server(at) => u8::try_from(at + 1).expect("at most 255 servers"),
        }
    }
}

/// The router. Dropping it removes all hosts.
#[derive(Debug)]
pub(crate) struct Router(());

impl Router {
    /// Creates the hosts. This process must run under `unshare -rmn`.
    pub(crate) fn start(servers: usize) -> io::Result<Self> {
        // `ip` keeps the names of namespaces in `/run`.
        shell("mount -n -t tmpfs tmpfs /run")?;
        let router = Self(());
        shell("ip netns add router; ip netns attach host0 $$")?;
        shell(&format!("echo 1 | {IN_ROUTER} tee /proc/sys/net/ipv4/ip_forward"))?;

        link(Host::Clients)?;
        shell(&format!("ip address add {}/24 dev uplink", Host::BoundClients.address()))?;
        for host in (0..servers).map(Host::Server) {
            shell(&format!("ip netns add host{}", host.subnet()))?;
            link(host)?;
        }
        Ok(router)
    }

    /// Silently drops the packets on these links, each (from, to). Partitions may overlap.
    pub(crate) fn cut(&self, links: Vec<(Host, Host)>) -> io::Result<Partition<'_>> {
        change_rules("add", &links)?;
        Ok(Partition { links, _router: self })
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        shell("ip link delete uplink; umount -n --lazy /run").ok();
    }
}

/// Guard for cut links. Dropping it heals them.
#[derive(Debug)]
pub(crate) struct Partition<'a> {
    links: Vec<(Host, Host)>,
    _router: &'a Router,
}

impl Drop for Partition<'_> {
    fn drop(&mut self) {
        change_rules("delete", &self.links).ok();
    }
}

/// The prefix of a command that runs in the router's namespace.
const IN_ROUTER: &str = "nsenter --net=/run/netns/router";

/// Connects a host to the router.
fn link(host: Host) -> io::Result<()> {
    let in_host = format!("nsenter {}", host.nsenter_option());
    let address = host.address();
    let subnet = host.subnet();
    let gateway = Ipv4Addr::new(10, 96, subnet, 1);
    shell(&format!(
        "{in_host} ip link add name uplink type veth peer name host{subnet} netns router
         {IN_ROUTER} ip address add {gateway}/24 dev host{subnet}
         {IN_ROUTER} ip link set host{subnet} up
         {in_host} ip address add {address}/24 dev uplink
         {in_host} ip link set uplink up
         {in_host} ip link set lo up
         {in_host} ip route add default via {gateway}"
    ))
}

/// Uses one process for all links, so that they change at nearly the same time.
fn change_rules(verb: &str, links: &[(Host, Host)]) -> io::Result<()> {
    let mut rules = Vec::new();
    for (from, to) in links {
        rules.push(format!("rule {verb} from {} to {} blackhole", from.address(), to.address()));
    }
    shell(&format!("echo '{}' | {IN_ROUTER} ip -batch -", rules.join("\n")))
}

fn shell(script: &str) -> io::Result<()> {
    let output = Command::new("sh").args(["-ec", script]).output()?;
    if output.status.success() {
        return Ok(());
    }
    let error = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{script}: {}", error.trim())))
}
