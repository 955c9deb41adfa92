//! A cluster of three nodes, each on a host of its own behind a [`Router`].

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use sagedb_base::tls::trusting;
use sagedb_types::http::Role;

use super::router::{Host, Router};
use crate::common::node::{Node, status};
use crate::common::resp::Client;
use crate::common::tools::{isolate, test_name};
use crate::common::until::{TIMEOUT, until};
use crate::common::world::{World, sage};
use crate::security::tls::certificates;

pub(super) const NODES: usize = 3;
const PORT: u16 = 4000;

/// Executes the body of the calling test in a network of its own.
pub(super) fn with_router(body: impl AsyncFnOnce(&Router)) {
    isolate("-rmn", test_name(&body), async || {
        let router = Router::start(NODES).expect("a router");
        body(&router).await;
    });
}

/// A connection with or without TLS.
pub(super) trait Stream: Read + Write {}
impl<S: Read + Write> Stream for S {}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Plain,
    Tls,
}

pub(super) struct RoutedCluster {
    nodes: Vec<Node>,
    tls: Option<Arc<ClientConfig>>,
    pub(super) world: World,
}

/// The host and port of a node.
pub(super) fn address(at: usize) -> String {
    format!("{}:{PORT}", Host::Server(at).address())
}

impl RoutedCluster {
    pub(super) async fn start(shards: usize, transport: Transport) -> Self {
        let mut world = World::new();
        let join: Vec<String> = (0..NODES).map(address).collect();
        let mut nodes = Vec::new();
        for at in 0..NODES {
            let name = format!("node-{at}");
            let mut launch = world.launch(&name, "nsenter", &[&Host::Server(at).nsenter_option()]);
            launch.args.push(sage().display().to_string());
            let args = format!(
                "node --insecure --data {name} --shards {shards} --join {}",
                join.join(",")
            );
            launch.args.extend(args.split(' ').map(String::from));
            nodes.push(Node { launch, url: format!("http://{}", address(at)), process: None });
        }

        let mut tls = None;
        if transport == Transport::Tls {
            for (at, node) in nodes.iter_mut().enumerate() {
                let host = Host::Server(at).address().to_string();
                certificates(&world, "certs", &host).await;
                node.secure("certs", &host, None);
            }
            let authority = world.directory().join("certs/ca.pem");
            tls = Some(Arc::new(trusting(Some(&authority)).expect("an authority")));
            let http = sagedb_client::http(Some(&authority)).expect("an authority");
            world.http.client = http.no_proxy().timeout(TIMEOUT).build().expect("a client");
        }

        for node in &mut nodes {
            node.start().expect("the node can be started");
        }
        let cluster = Self { nodes, tls, world };
        cluster.until_all_vote(shards).await;
        cluster.until_all_write().await;
        cluster
    }

    pub(super) fn url(&self, at: usize) -> &str {
        &self.nodes[at].url
    }

    pub(super) fn signal(&mut self, at: usize, signal: Signal) {
        self.nodes[at].process.as_mut().expect("it runs").signal(signal);
    }

    /// Connects to a node, or to a proxy in front of one. Sends nothing.
    pub(super) fn connect(&self, address: &str) -> Client<Box<dyn Stream>> {
        let socket = TcpStream::connect(address).expect("a connection");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        socket.set_write_timeout(Some(TIMEOUT)).expect("a timeout");
        let Some(config) = &self.tls else { return Client::over(Box::new(socket)) };

        let name = socket.peer_addr().expect("an address").ip().into();
        let tls = ClientConnection::new(Arc::clone(config), name).expect("TLS");
        Client::over(Box::new(StreamOwned::new(tls, socket)))
    }

    /// A Redis client that the node has answered once.
    pub(super) fn client(&self, address: &str) -> Client<Box<dyn Stream>> {
        let mut client = self.connect(address);
        assert_eq!(client.call("PING"), "PONG");
        client
    }

    /// A node with this role in the first shard.
    pub(super) async fn node_with(&self, role: Role) -> usize {
        until("a node has the role", async || {
            for at in 0..NODES {
                let replica = format!("{}/shards/shard-1", self.url(at));
                let status = status(&self.world.http.client, &replica).await;
                if status.is_some_and(|status| status.role == role) {
                    return Ok(at);
                }
            }
            Err(format!("no {role:?}"))
        })
        .await
    }

    /// Waits until every write that an outage has delayed had its chance to take effect.
    pub(super) async fn until_drained(&self) {
        until("the nodes have closed the connections of departed clients", async || {
            // FIN-WAIT-1, FIN-WAIT-2, LAST-ACK and CLOSING
            no_socket(std::process::id(), |fields| ["04", "05", "09", "0B"].contains(&fields[3]))
        })
        .await;
        for node in &self.nodes {
            let pid = node.process.as_ref().expect("it runs").child.id();
            until("the kernel has no more retransmissions", async || {
                no_socket(pid, |fields| fields[6] != "00000000")
            })
            .await;
        }
        self.until_all_write().await;

        // A write may wait between two attempts, which no client can observe.
        tokio::time::sleep(Duration::from_millis(500)).await;
    }

    async fn until_all_vote(&self, shards: usize) {
        for node in &self.nodes {
            for shard in 1..=shards {
                let replica = format!("{}/shards/shard-{shard}", node.url);
                until("all replicas vote", async || {
                    let status = status(&self.world.http.client, &replica).await.ok_or("down")?;
                    let voters = status.members.iter().filter(|member| member.voter).count();
                    if voters == NODES { Ok(()) } else { Err(format!("{status:?}")) }
                })
                .await;
            }
        }
    }

    async fn until_all_write(&self) {
        for Node { url, .. } in &self.nodes {
            self.world.until_ready(url).await;
            let put = async || self.world.http.put(url, "probe", "1").await.check(200);
            until("a write succeeds", put).await;
        }
    }
}

/// Fails with the first matching row of `/proc/net/tcp` on the host of a process.
fn no_socket(pid: u32, matches: impl Fn(&[&str]) -> bool) -> Result<(), String> {
    let table = std::fs::read_to_string(format!("/proc/{pid}/net/tcp")).expect("the process runs");
    for row in table.lines().skip(1) {
        if matches(&row.split_whitespace().collect::<Vec<_>>()) {
            return Err(row.into());
        }
    }
    Ok(())
}
