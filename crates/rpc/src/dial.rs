//! Opens connections: the [upgrade](crate::upgrade) from HTTP, then the handshake.
//!
//! All steps together take at most [`DIAL_TIMEOUT`], and end by the caller's deadline. Every
//! failure is [`CallError::NotSent`].

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use futures::future::BoxFuture;
use sagedb_base::limits::DIAL_TIMEOUT;
use sagedb_base::tls::{ClientConfig, trusting};
use sagedb_protocol::peer::{Hello, Lane};
use sagedb_protocol::versions;
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::NodeId;
use sagedb_types::timeouts::distance;
use tokio::time::{Instant, timeout_at};

use crate::connection::{self, FrameReader, FrameWriter, Transport};
use crate::stream::{self, FrameReceiver, FrameSender};
use crate::upgrade::{PeerSecret, Upgrader};
use crate::{CallError, RpcTarget, handshake};

/// A future connection, or the reason why there is none.
pub type Connecting<'a> =
    Pin<Box<dyn Future<Output = Result<Box<dyn Transport>, String>> + Send + 'a>>;

/// Opens the connections on which the handshake begins.
pub trait Connector: fmt::Debug + Send + Sync + 'static {
    /// Connects to the process at `url`, `http://host:port`. Cancel-safe.
    fn connect<'a>(&'a self, url: &'a str, lane: Lane) -> Connecting<'a>;
}

impl Connector for Upgrader {
    fn connect<'a>(&'a self, url: &'a str, lane: Lane) -> Connecting<'a> {
        Box::pin(self.open(url, lane))
    }
}

/// Opens the connections of one process.
#[derive(Clone, Debug)]
pub struct Dialer {
    pub(super) from: Option<NodeId>,
    connect: Arc<dyn Connector>,
}

impl Dialer {
    /// A coordinator's dialer, which uses `proxy`, `http://host:port`, if there is one. For a
    /// replica see [`Dialer::of`].
    pub fn new(proxy: Option<&str>) -> Self {
        Self::secure(proxy, None, None)
    }

    /// As [`Dialer::new`], with the settings for `https` URLs, and a secret that both sides prove.
    #[expect(clippy::missing_panics_doc, reason = "no argument can cause it")]
    pub fn secure(
        proxy: Option<&str>,
        tls: Option<ClientConfig>,
        secret: Option<PeerSecret>,
    ) -> Self {
        let tls = tls.unwrap_or_else(|| trusting(None).expect("there is no file to read"));
        Self::over(Arc::new(Upgrader::new(proxy, tls, secret)), None)
    }

    /// A dialer for the node `from`, or for a coordinator, that opens connections with `connect`.
    pub fn over(connect: Arc<dyn Connector>, from: Option<NodeId>) -> Self {
        Self { from, connect }
    }

    /// This dialer for the node `from`.
    #[must_use]
    pub fn of(&self, from: Option<NodeId>) -> Self {
        Self { from, connect: Arc::clone(&self.connect) }
    }

    /// Opens a stream. The future is boxed, so that callers don't compile the handshake again.
    ///
    /// # Panics
    /// If `lane` is [`Lane::Calls`]. Use a [`Caller`](super::Caller) instead.
    pub fn open<'a>(
        &'a self,
        target: &'a RpcTarget,
        lane: Lane,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<(FrameSender, FrameReceiver), CallError>> {
        assert!(lane != Lane::Calls, "a connection for calls is not a stream");
        Box::pin(async move {
            let (mut reader, writer, _) = self.connect(target, lane, deadline).await?;
            // Requests wait for the last chunks of a move.
            reader.delays_requests = lane == Lane::Copy;
            let (sender, receiver, writing) = stream::start(reader, writer, None);
            tokio::spawn(writing);
            Ok((sender, receiver))
        })
    }

    /// Opens a connection, handshake included. Returns its version, too.
    pub(super) async fn connect(
        &self,
        target: &RpcTarget,
        lane: Lane,
        deadline: Deadline,
    ) -> Result<(FrameReader, FrameWriter, u8), CallError> {
        let hello = Hello {
            versions: versions::versions(),
            lane,
            from: self.from,
            to: target.node,
            group: target.group,
        };
        let until = deadline.at_most(DIAL_TIMEOUT).instant().into();
        timeout_at(until, self.attempt(&target.url, &hello))
            .await
            .unwrap_or_else(|_| Err(format!("{} did not respond in time", target.url)))
            .map_err(CallError::NotSent)
    }

    async fn attempt(
        &self,
        url: &str,
        hello: &Hello,
    ) -> Result<(FrameReader, FrameWriter, u8), String> {
        let io = self.connect.connect(url, hello.lane).await?;
        let (mut reader, mut writer) = connection::split(io);
        let sent = Instant::now();
        let version = handshake::introduce(&mut reader, &mut writer, hello)
            .await
            .map_err(|reason| format!("no handshake with {url}: {reason}"))??;
        distance::record(url, sent.elapsed());
        Ok((reader, writer, version))
    }
}
