//! The sockets of the simulated network: reading, writing and connecting.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use sagedb_protocol::peer::Lane;
use sagedb_rpc::{Connecting, Connector, Transport};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::sim::net::conn::Packet;
use crate::sim::net::{Dial, HostAddr, Net, OPENING_ROUND_TRIPS, addr_of};

/// The most bytes in flight in one direction of a connection.
const WINDOW_BYTES: usize = 256 * 1024;

/// One end of a connection.
pub(in crate::sim::net) struct SimSocket {
    pub(in crate::sim::net) net: Net,
    pub(in crate::sim::net) conn: u64,
    pub(in crate::sim::net) side: usize,
}

fn broken() -> io::Error {
    io::ErrorKind::ConnectionReset.into()
}

impl AsyncRead for SimSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.net.lock();
        let Some(conn) = state.conns.get_mut(&self.conn) else { return Poll::Ready(Err(broken())) };
        let way = &mut conn.ways[1 - self.side];

        let bytes = buf.remaining().min(way.arrived.len());
        if bytes > 0 {
            io::Read::read_exact(&mut way.arrived, buf.initialize_unfilled_to(bytes))?;
            buf.advance(bytes);
            way.held -= bytes;
            if let Some(writer) = way.writer.take() {
                writer.wake();
            }
            return Poll::Ready(Ok(()));
        }

        if way.ended {
            return Poll::Ready(Ok(()));
        }
        if way.broken {
            return Poll::Ready(Err(broken()));
        }

        way.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl AsyncWrite for SimSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.net.lock();
        let Some(conn) = state.conns.get_mut(&self.conn) else { return Poll::Ready(Err(broken())) };
        let way = &mut conn.ways[self.side];
        if way.broken || way.closed {
            return Poll::Ready(Err(broken()));
        }

        let free = WINDOW_BYTES.saturating_sub(way.held);
        if free == 0 {
            way.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }

        let taken = bytes.len().min(free);
        way.held += taken;
        state.send(self.conn, self.side, Packet::Bytes(bytes[..taken].to_vec()));
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.net.lock();
        let open = state.conns.get(&self.conn).is_some_and(|conn| !conn.ways[self.side].closed);
        if open {
            state.send(self.conn, self.side, Packet::End);
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimSocket {
    fn drop(&mut self) {
        let mut state = self.net.lock();
        let Some(conn) = state.conns.get(&self.conn) else { return };
        if conn.ways[self.side].closed {
            return; // The process has ended.
        }
        let unread = !conn.ways[1 - self.side].arrived.is_empty();
        state.send(self.conn, self.side, if unread { Packet::Reset } else { Packet::End });
        if let Some(conn) = state.conns.get_mut(&self.conn) {
            conn.ways[self.side].closed = true;
        }
    }
}

/// Opens connections from one host.
#[derive(Clone)]
pub(in crate::sim) struct From {
    pub(in crate::sim) net: Net,
    pub(in crate::sim) addr: HostAddr,
}

impl fmt::Debug for From {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("From").field("addr", &self.addr).finish_non_exhaustive()
    }
}

impl Connector for From {
    fn connect<'a>(&'a self, url: &'a str, _: Lane) -> Connecting<'a> {
        Box::pin(async move {
            let to = addr_of(url).ok_or_else(|| format!("there is no {url}"))?;
            let end = self.net.dial(self.addr, to).await;
            let end = end.map_err(|error| format!("cannot connect to {url}: {error}"))?;
            Ok(Box::new(end) as Box<dyn Transport>)
        })
    }
}

impl Net {
    /// Opens a connection.
    async fn dial(&self, from: HostAddr, to: HostAddr) -> Result<SimSocket, String> {
        let conn = {
            let mut state = self.lock();
            let due = state.now + state.delay(from, to);
            let conn = state.next;
            state.next += 1;
            let round_trips_left = OPENING_ROUND_TRIPS;
            state.dials.push(Dial {
                conn,
                from,
                to,
                due,
                round_trips_left,
                answer: None,
                waker: None,
            });
            conn
        };

        let mut dialing = Dialing { net: self, conn, done: false };
        let accepted = std::future::poll_fn(|cx| {
            let mut state = self.lock();
            let now = state.now;
            let Some(at) = state.dials.iter().position(|dial| dial.conn == conn) else {
                return Poll::Pending; // The process has ended.
            };
            match state.dials[at].answer {
                Some(answer) if state.dials[at].due <= now => Poll::Ready(answer),
                Some(_) | None => {
                    state.dials[at].waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await;

        dialing.done = true;
        drop(dialing);
        if accepted {
            Ok(SimSocket { net: self.clone(), conn, side: 0 })
        } else {
            Err("Connection refused".into())
        }
    }
}

/// Withdraws an attempt to connect when its future is dropped.
struct Dialing<'a> {
    net: &'a Net,
    conn: u64,
    done: bool,
}

impl Drop for Dialing<'_> {
    fn drop(&mut self) {
        let mut state = self.net.lock();
        state.dials.retain(|dial| dial.conn != self.conn);
        if !self.done && state.conns.contains_key(&self.conn) {
            state.send(self.conn, 0, Packet::Reset);
            if let Some(conn) = state.conns.get_mut(&self.conn) {
                conn.ways[0].closed = true;
            }
        }
    }
}
