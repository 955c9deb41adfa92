//! Finds out whether the responses with pops from `redeliver-keys` have reached their client.
//!
//! Once such a response is flushed, its pops are confirmed if
//!
//! - the connection falls silent, and then brings another request, or
//! - the connection stays open for [`DELIVERED_AFTER`], or
//! - the client closes the connection, and no reset follows within [`CLOSE_CONFIRMS_AFTER`].
//!
//! The last rule serves clients such as curl, which close as soon as they have read the response.
//! A client that has not read it sends a reset: its kernel does so if the socket is closed with
//! unread bytes, or gets bytes after the close (RFC 9293 §3.6.1, RFC 2525 §2.17). The server sends
//! nothing meanwhile, because even TLS's `close_notify` would provoke a reset.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::HttpBody;
use axum::response::Response;
use parking_lot::Mutex;
use sagedb_base::socket::SocketProbe;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep};

use crate::backend::Delivery;
use crate::resp::{CLOSE_CONFIRMS_AFTER, DELIVERED_AFTER};

/// The pops in the responses of one connection. Dropping the last clone returns those that are not
/// confirmed.
#[derive(Clone, Default)]
pub(super) struct Deliveries(Arc<Mutex<Pending>>);

#[derive(Default)]
struct Pending {
    unsent: Vec<Arc<dyn Delivery>>,
    /// At least this many bytes of the responses in `unsent` have yet to be written.
    unwritten_bytes: usize,
    /// The oldest first.
    sent: VecDeque<Arc<dyn Delivery>>,
    /// Whether the connection has had no input at some time since the last of them was sent.
    was_silent: bool,
    has_had_pops: bool,
}

/// A socket that reports to the [`Deliveries`] of its connection.
pub(super) struct Observed<S> {
    pub(super) socket: S,
    pub(super) deliveries: Deliveries,
}

impl Deliveries {
    /// Takes the pops of a response that is about to be sent, if it has any.
    pub(super) fn take_from(&self, response: &mut Response) {
        let Some(delivery) = response.extensions_mut().remove::<Arc<dyn Delivery>>() else {
            return;
        };
        let bytes = usize::try_from(response.body().size_hint().lower()).unwrap_or(usize::MAX);

        let mut pending = self.0.lock();
        while pending.sent.front().is_some_and(|oldest| oldest.is_confirmed()) {
            pending.sent.pop_front();
        }
        pending.unsent.push(delivery);
        pending.unwritten_bytes = pending.unwritten_bytes.saturating_add(bytes);
        pending.has_had_pops = true;
    }

    /// Confirms or returns the remaining pops of a connection that serves no further request. Its
    /// socket must stay open until this returns. Returns whether the connection ever had pops.
    pub(super) async fn settle(&self, probe: &SocketProbe) -> bool {
        let is_delivered = self.0.lock().awaits_evidence() && until_delivered(probe).await;

        let mut pending = std::mem::take(&mut *self.0.lock());
        if is_delivered {
            pending.confirm_sent();
        }
        pending.has_had_pops
    }
}

/// Waits for the evidence that the client has read all that was sent. The timers only say when to
/// ask the kernel, because this process may have been paused.
async fn until_delivered(probe: &SocketProbe) -> bool {
    let open_until = Instant::now() + DELIVERED_AFTER;
    loop {
        let has_closed = !probe.is_open();
        sleep(CLOSE_CONFIRMS_AFTER).await;

        if probe.is_reset() {
            return false;
        }
        if has_closed || (Instant::now() >= open_until && probe.is_open()) {
            return true;
        }
    }
}

impl Pending {
    fn awaits_evidence(&self) -> bool {
        self.sent.iter().any(|delivery| !delivery.is_confirmed())
    }

    fn confirm_sent(&mut self) {
        for delivery in self.sent.drain(..) {
            delivery.confirm();
        }
    }

    fn record_flush(&mut self) {
        if self.unsent.is_empty() || self.unwritten_bytes > 0 {
            return;
        }

        for delivery in self.unsent.drain(..) {
            delivery.record_sent();
            self.sent.push_back(delivery);
        }
        self.was_silent = false;
    }
}

impl<S> Observed<S> {
    fn record_write(&self, bytes: usize) {
        let mut pending = self.deliveries.0.lock();
        pending.unwritten_bytes = pending.unwritten_bytes.saturating_sub(bytes);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Observed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.socket).poll_read(cx, buf);

        // A request that was already waiting says nothing about the responses before it.
        let mut pending = self.deliveries.0.lock();
        if polled.is_pending() {
            pending.was_silent = true;
        } else if pending.was_silent && buf.filled().len() > before {
            pending.confirm_sent();
        }
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Observed<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.socket).poll_write(cx, buf))?;
        self.record_write(written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, bufs))?;
        self.record_write(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.socket).poll_flush(cx))?;
        self.deliveries.0.lock().record_flush();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The socket is then closed after `Deliveries::settle`.
        if self.deliveries.0.lock().awaits_evidence() {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
