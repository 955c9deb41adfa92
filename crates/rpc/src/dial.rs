//! Opens connections: HTTP, then the upgrade, then the handshake.
//!
//! A connection begins as `GET {url}/rpc` with `Upgrade: sage-rpc/1`. So it needs no port of its
//! own and can pass HTTP proxies. It uses a proxy only if the command line names one, because the
//! proxies in the environment are for destinations outside of the cluster. Redirects are not
//! followed. All steps together take at most [`DIAL_TIMEOUT`], and end by the caller's deadline.
//! Every failure is [`CallError::NotSent`].

use std::error::Error;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use hyper::header::{CONNECTION, HeaderMap, UPGRADE};
use reqwest::{Client, Proxy, Response, StatusCode, redirect};
use sagedb_base::limits::{DIAL_TIMEOUT, DIAL_WAIT, HANDSHAKE_BYTES_MAX};
use sagedb_base::tls::{ClientConfig, trusting};
use sagedb_protocol::peer::{Hello, Lane};
use sagedb_protocol::versions;
use sagedb_types::deadline::Deadline;
use sagedb_types::http::members::NO_REPLICA;
use sagedb_types::http::{ErrorBody, PATH_RPC, UPGRADE_PROTOCOL};
use sagedb_types::ids::NodeId;
use tokio::time::{Instant, timeout_at};

use crate::connection::{self, FrameReader, FrameWriter, Transport};
use crate::names::Names;
use crate::stream::{self, FrameReceiver, FrameSender};
use crate::{CallError, RpcTarget, distance, handshake};

/// A future connection, or the reason why there is none.
pub type Connecting<'a> =
    Pin<Box<dyn Future<Output = Result<Box<dyn Transport>, String>> + Send + 'a>>;

/// Opens the connections on which the handshake begins.
pub trait Connector: fmt::Debug + Send + Sync + 'static {
    /// Connects to the process at `url`, `http://host:port`. Cancel-safe.
    fn connect<'a>(&'a self, url: &'a str) -> Connecting<'a>;
}

/// Opens connections by an HTTP upgrade.
#[derive(Debug)]
struct HttpConnector {
    client: Client,
    /// The proxy for all connections.
    proxy: Option<String>,
}

impl HttpConnector {
    async fn upgraded(&self, url: &str) -> Result<Box<dyn Transport>, String> {
        let through = self.proxy.as_ref().map(|proxy| format!(" (through the proxy {proxy})"));
        let name = format!("{url}{}", through.unwrap_or_default());
        let failed = |error| format!("cannot connect to {name}: {}", innermost(&error));
        let response = self
            .client
            .get(format!("{}{PATH_RPC}", url.trim_end_matches('/')))
            .header(CONNECTION, "Upgrade")
            .header(UPGRADE, UPGRADE_PROTOCOL)
            .send()
            .await
            .map_err(failed)?;
        let status = response.status();
        let hint = match status {
            StatusCode::SWITCHING_PROTOCOLS => {
                return Ok(Box::new(response.upgrade().await.map_err(failed)?));
            }
            StatusCode::SERVICE_UNAVAILABLE => match refusal(response).await {
                Some(reason) => return Err(format!("{name}: {reason}")),
                None => "it may still be starting",
            },
            StatusCode::NOT_FOUND => {
                return Err(format!(
                    "{name}: {NO_REPLICA} ({status}); those of a node are at HOST:PORT/shards/NAME"
                ));
            }
            _ => "check that a sage process listens there",
        };
        Err(format!("{name} responded with {status} instead of {UPGRADE_PROTOCOL}: {hint}"))
    }
}

impl Connector for HttpConnector {
    fn connect<'a>(&'a self, url: &'a str) -> Connecting<'a> {
        Box::pin(self.upgraded(url))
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
    ///
    /// # Panics
    /// If `proxy` is not a URL.
    pub fn new(proxy: Option<&str>) -> Self {
        Self::secure(proxy, trusting(None).expect("there is no file to read"))
    }

    /// As [`Dialer::new`], for processes at `https` URLs.
    ///
    /// # Panics
    /// If `proxy` is not a URL.
    pub fn secure(proxy: Option<&str>, tls: ClientConfig) -> Self {
        let mut builder = Client::builder().no_proxy();
        if let Some(proxy) = proxy {
            builder = builder.proxy(Proxy::all(proxy).expect("the command line has checked it"));
        }
        let client = builder
            .http1_only()
            .tls_backend_preconfigured(tls)
            .tcp_nodelay(true)
            // The addresses of a name share this time, so that a dead one does not hide the others.
            .connect_timeout(DIAL_WAIT)
            .dns_resolver(Names::of_system())
            .pool_max_idle_per_host(0)
            .redirect(redirect::Policy::none())
            .referer(false)
            .build()
            .expect("an HTTP client can be made");
        Self::over(Arc::new(HttpConnector { client, proxy: proxy.map(str::to_owned) }), None)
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

    /// Opens a stream.
    ///
    /// # Panics
    /// If `lane` is [`Lane::Calls`]. Use a [`Caller`](super::Caller) instead.
    pub async fn open(
        &self,
        target: &RpcTarget,
        lane: Lane,
        deadline: Deadline,
    ) -> Result<(FrameSender, FrameReceiver), CallError> {
        assert!(lane != Lane::Calls, "a connection for calls is not a stream");
        let (mut reader, writer, _) = self.connect(target, lane, deadline).await?;
        // Requests wait for the last chunks of a move.
        reader.delays_requests = lane == Lane::Copy;
        let (sender, receiver, writing) = stream::start(reader, writer, None);
        tokio::spawn(writing);
        Ok((sender, receiver))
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
        let io = self.connect.connect(url).await?;
        let (mut reader, mut writer) = connection::split(io);
        let sent = Instant::now();
        let version = handshake::introduce(&mut reader, &mut writer, hello)
            .await
            .map_err(|reason| format!("no handshake with {url}: {reason}"))??;
        distance::record(url, sent.elapsed());
        Ok((reader, writer, version))
    }
}

/// Why a sage process can't serve, such as a replica whose data is corrupt.
async fn refusal(response: Response) -> Option<String> {
    let length = usize::try_from(response.content_length()?).ok()?;
    let body = (length <= HANDSHAKE_BYTES_MAX).then(|| response.json::<ErrorBody>())?;
    Some(body.await.ok()?.error)
}

/// The innermost cause, which is the specific one, such as `Connection refused`.
fn innermost(error: &dyn Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Whether a request with these headers asks for an upgrade to [`UPGRADE_PROTOCOL`]. The headers
/// may also list other values.
pub fn is_upgrade(headers: &HeaderMap) -> bool {
    let lists = |name, wanted: &str| {
        let values = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
        values
            .flat_map(|value| value.split(','))
            .any(|item| item.trim().eq_ignore_ascii_case(wanted))
    };
    lists(CONNECTION, "upgrade") && lists(UPGRADE, UPGRADE_PROTOCOL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_needs_both_headers() {
        let asks = |fields: &[(&str, &str)]| {
            let mut headers = HeaderMap::new();
            for (name, value) in fields {
                let name = hyper::header::HeaderName::from_bytes(name.as_bytes()).unwrap();
                headers.append(name, value.parse().unwrap());
            }
            is_upgrade(&headers)
        };
        let ours = ("upgrade", "sage-rpc/1");
        assert!(asks(&[("connection", "Upgrade"), ours]));
        assert!(asks(&[("connection", "keep-alive, upgrade"), ("upgrade", "h2c , sage-rpc/1")]));
        assert!(asks(&[("connection", "close"), ("connection", "upgrade"), ours]));
        assert!(!asks(&[ours]));
        assert!(!asks(&[("connection", "upgrade")]));
        assert!(!asks(&[("connection", "upgrade"), ("upgrade", "websocket")]));
        assert!(!asks(&[("connection", "upgrade"), ("upgrade", "sage-rpc/11")]));
    }
}
