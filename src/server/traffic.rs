//! The traffic of one server, and connection metrics for `GET /metrics`.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use sagedb_base::presence::PresenceMonitor;
use sagedb_base::tls::Tls;
use sagedb_rpc::PeerGate;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::AllowedOrigin;
use crate::backend::OutputBuffers;
use crate::metrics::{Counter, Measured, MetricsReport};
use crate::raft::PeerAuthentication;
use crate::server::connections::{ConnectionLimiter, ConnectionState};
use crate::server::guard::{PeerPolicy, ProtectedMode};
use crate::server::refusal::PortRefusal;

/// The traffic of one server. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct Traffic {
    pub(super) received_bytes: Counter,
    pub(super) sent_bytes: Counter,
    /// Tracks the connections that have left HTTP.
    pub(super) upgrades: TaskTracker,
    /// Cancelled when the server stops: it accepts no more connections, and its responses ask
    /// clients to close theirs.
    pub(super) draining: CancellationToken,
    pub(super) refusal: PortRefusal,
    pub(super) unsent: OutputBuffers,
    pub(super) presence: Arc<PresenceMonitor>,
    /// For Redis clients.
    pub(super) idle_timeout: Option<Duration>,
    pub(super) tls: Option<Tls>,
    /// The origins whose web pages may call the API.
    pub(super) allowed_origins: Arc<[AllowedOrigin]>,
    /// Set if peers may have to prove a secret.
    pub(super) peer_gate: Option<Arc<PeerGate>>,
    pub(super) peer_policy: Arc<PeerPolicy>,
    pub(super) protected_mode: ProtectedMode,
}

impl Traffic {
    /// The gate that a peer must pass now.
    pub(super) fn closed_gate(&self) -> Option<&PeerGate> {
        self.peer_gate.as_deref().filter(|_| self.peer_policy.authenticates_peers())
    }
}

impl Measured for Traffic {
    fn report(&self, report: &mut MetricsReport) {
        let help = "Bytes received on the server's port";
        report.add("sage_received_bytes_total", help, self.received_bytes.clone());
        let help = "Bytes sent on the server's port";
        report.add("sage_sent_bytes_total", help, self.sent_bytes.clone());
        let help =
            "Writes that were dropped, because their client had left while they were delayed";
        report.counter("sage_abandoned_writes_total", help, self.presence.dropped());

        if let Some(expiry) = self.tls.as_ref().and_then(Tls::expiry) {
            let help =
                "When the first certificate of the chain expires, in seconds since the epoch";
            let labels = [("certificate", expiry.kind.as_str().to_owned())];
            let series = [(labels, expiry.expires.cast_signed())];
            report.gauges("sage_certificate_expires_seconds", help, series);
        }

        let connections = ConnectionLimiter::of_process();
        let peers = self.upgrades.len();
        let (clients, new) = connections.count();
        let redis = connections.redis_count();
        let kinds = [
            ("client", clients.saturating_sub(redis)),
            ("redis", redis),
            ("new", new),
            ("peer", peers),
        ];
        let open = kinds.map(|(kind, open)| {
            ([("kind", kind.to_owned())], i64::try_from(open).unwrap_or(i64::MAX))
        });
        report.gauges("sage_connections", "Open connections", open);
    }
}

/// A socket that counts its bytes, and reports when it sends some.
#[derive(Debug)]
pub(super) struct Tracked<S> {
    pub(super) socket: S,
    /// Bytes that were taken from the socket, and are read first.
    pub(super) first: Bytes,
    /// An upgraded connection keeps this socket, but releases its slot.
    pub(super) connection: Weak<ConnectionState>,
    pub(super) traffic: Traffic,
}

impl<S> Tracked<S> {
    #[inline]
    fn record_sent(&self, sent: usize) {
        if let Some(connection) = self.connection.upgrade() {
            let now = Instant::now();
            connection.record_activity(now);
            connection.reader.progress(now);
        }
        self.traffic.sent_bytes.inc_by(sent as u64);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Tracked<S> {
    #[inline]
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        if self.first.is_empty() {
            ready!(Pin::new(&mut self.socket).poll_read(cx, buf))?;
        } else {
            let length = self.first.len().min(buf.remaining());
            buf.put_slice(&self.first.split_to(length));
        }

        let received = buf.filled().len() - before;
        self.traffic.received_bytes.inc_by(received as u64);

        // A Redis client that gets no replies, as after `CLIENT REPLY OFF`, is not idle.
        if self.traffic.idle_timeout.is_some()
            && let Some(connection) = self.connection.upgrade()
            && connection.is_redis_client()
        {
            connection.record_activity(Instant::now());
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Tracked<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let sent = ready!(Pin::new(&mut self.socket).poll_write(cx, buf))?;
        self.record_sent(sent);
        Poll::Ready(Ok(sent))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let sent = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, bufs))?;
        self.record_sent(sent);
        Poll::Ready(Ok(sent))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
