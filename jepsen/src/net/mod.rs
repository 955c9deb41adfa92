//! The network between the servers: every outgoing connection of each process passes through a
//! proxy of its own, in the harness, which can break it.
//!
//! `SAGE_PROXY` gives each server its proxy, so the harness needs neither a special build nor
//! privileges. The proxy knows which process it serves, and the port of a request identifies the
//! destination, so each connection is two pipes and faults apply to directed *links*:
//!
//! - A silent cut holds bytes back until the link is healed, as TCP does when packets are dropped.
//!   A new connection hangs.
//! - A reset breaks connections at once, new ones too.
//! - A slow link adds latency or jitter, or limits bandwidth. It never reorders bytes. A new
//!   connection first waits one round trip, for the handshake of TCP.
//! - A link that drops large packets holds back a larger piece, and with it the rest of that
//!   connection. Other connections go on.
//!
//! If several faults affect one link, the worst value of each property counts.
//!
//! The workloads `resend` and `hot-keys` use a [`router`] instead, which drops real packets.

pub(crate) mod dns;
mod link;
pub(crate) mod namespace;
pub(crate) mod partitions;
mod pipe;
#[path = "../../../tests/networks/router.rs"]
pub(crate) mod router;
mod shaping;
#[cfg(test)]
mod tests;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::net::dns::Dns;
pub(crate) use crate::net::link::{Cut, Link, LinkFault};
use crate::net::link::{Wire, Wires};
use crate::net::shaping::PROXY_SOURCE;
pub(crate) use crate::net::shaping::Shaping;

const HEAD_BYTES_MAX: usize = 16 * 1024;
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
const BAD_GATEWAY: &[u8] =
    b"HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
/// The response to `CONNECT`, after which a client starts TLS.
const CONNECTED: &[u8] = b"HTTP/1.1 200 OK\r\n\r\n";

/// All links. Clones share them; when the last is dropped, every connection ends.
#[derive(Clone, Debug)]
pub(crate) struct Net {
    wires: Arc<Wires>,
    proxies: Arc<Vec<u16>>,
    /// With it, servers know their proxies by name.
    pub(crate) dns: Option<Dns>,
    _tasks: Arc<JoinSet<()>>,
}

impl Net {
    /// Starts a proxy for each process; process `at` listens on `ports[at]`.
    pub(crate) async fn start(ports: Vec<u16>, dns: Option<Dns>, seed: u64) -> io::Result<Self> {
        let wires = Arc::new(Wires::new(ports, seed));
        let mut tasks = JoinSet::new();
        let mut proxies = Vec::new();
        for from in 0..wires.ports.len() {
            let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
            proxies.push(listener.local_addr()?.port());
            tasks.spawn(listen(listener, from, Arc::clone(&wires)));
        }
        Ok(Self { wires, proxies: Arc::new(proxies), dns, _tasks: Arc::new(tasks) })
    }

    pub(crate) fn proxy_url(&self, at: usize) -> String {
        let host = if self.dns.is_some() { dns::HOST } else { "127.0.0.1" };
        format!("http://{host}:{}", self.proxies[at])
    }

    /// Gives these links, each (from, to), the fault `link` until the result is dropped.
    pub(crate) fn impose(&self, links: Vec<(usize, usize)>, link: Link) -> LinkFault {
        LinkFault::new(&self.wires, links, link)
    }

    /// Limits what each of these processes sends to other servers, and what it receives from them.
    pub(crate) fn shape(
        &self,
        processes: &[usize],
        mbit_per_second: usize,
    ) -> anyhow::Result<Shaping> {
        let mut shaping = Shaping::new(None)?;
        for at in processes {
            shaping.limit(self.wires.ports[*at], self.proxies[*at], mbit_per_second)?;
        }
        Ok(shaping)
    }

    /// Ends all faults of links.
    pub(crate) fn heal(&self) {
        self.wires.heal();
    }
}

async fn listen(listener: TcpListener, from: usize, wires: Arc<Wires>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                // A failure may be a lack of sockets for a moment.
                let Ok((client, _)) = accepted else { continue };
                let wires = Arc::clone(&wires);
                connections.spawn(async move { serve(client, from, &wires).await });
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Serves one connection of process `from` until it ends.
async fn serve(mut client: TcpStream, from: usize, wires: &Wires) {
    client.set_nodelay(true).ok();
    let head = timeout(HEAD_TIMEOUT, read_head(&mut client)).await.ok().and_then(Result::ok);
    let Some((to, head)) = head.and_then(|head| route(&head, &wires.ports)) else {
        client.write_all(BAD_GATEWAY).await.ok();
        return;
    };

    let there = wires.link(from, to);
    let back = wires.link(to, from);
    if !passable(&client, [there, back]).await {
        return reset(&client);
    }

    let round_trip = there.state().delay + back.state().delay;
    if !round_trip.is_zero() {
        sleep(round_trip).await;
    }
    let Ok(target) = connect(wires.ports[to]).await else {
        return reset(&client);
    };
    target.set_nodelay(true).ok();
    if head.is_empty() && client.write_all(CONNECTED).await.is_err() {
        return;
    }

    let both = async {
        tokio::try_join!(
            pipe::pump(&client, &target, head, wires, there),
            pipe::pump(&target, &client, Vec::new(), wires, back),
        )
    };
    tokio::select! {
        ended = both => if ended.is_ok() { return },
        () = there.until_reset() => {}
        () = back.until_reset() => {}
    }

    reset(&client);
    reset(&target);
}

async fn connect(port: u16) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    if namespace::is_isolated() {
        socket.bind((PROXY_SOURCE, 0).into())?;
    }
    socket.connect((Ipv4Addr::LOCALHOST, port).into()).await
}

/// Waits while a link is cut silently; false if the client disconnects or a link resets
/// connections.
async fn passable(client: &TcpStream, links: [&Wire; 2]) -> bool {
    for wire in links {
        tokio::select! {
            biased;
            () = wire.until_passable() => {}
            () = until_closed(client) => return false,
        }
        if wire.state().cut == Cut::Reset {
            return false;
        }
    }
    true
}

/// Waits until a client that has sent nothing since its request closes the connection.
async fn until_closed(client: &TcpStream) {
    if client.peek(&mut [0]).await.is_ok_and(|bytes| bytes > 0) {
        std::future::pending::<()>().await;
    }
}

/// Makes the peer see a reset when the connection is dropped.
fn reset(stream: &TcpStream) {
    socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO)).ok();
}

async fn read_head(client: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() >= HEAD_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        head.push(client.read_u8().await?);
    }
    Ok(head)
}

/// Which process a request for `http://127.0.0.1:<port>/<path>` is for, and the request in the form
/// that this process expects. `CONNECT 127.0.0.1:<port>` asks for a tunnel, and nothing is passed
/// on.
fn route(head: &[u8], ports: &[u16]) -> Option<(usize, Vec<u8>)> {
    let (line, rest) = std::str::from_utf8(head).ok()?.split_once("\r\n")?;
    let mut fields = line.split(' ');
    let method = fields.next()?;
    let url = fields.next()?;
    let version = fields.next()?;

    let address = url.trim_start_matches("http://").strip_prefix("127.0.0.1:")?;
    let (port, path) = address.split_once('/').unwrap_or((address, ""));
    let port: u16 = port.parse().ok()?;
    let to = ports.iter().position(|known| *known == port)?;

    let head = match method {
        "CONNECT" => String::new(),
        _ => format!("{method} /{path} {version}\r\n{rest}"),
    };
    Some((to, head.into_bytes()))
}
