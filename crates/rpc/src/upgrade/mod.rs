//! Opens a socket to another process, and upgrades it from HTTP (RFC 9110 §7.8).
//!
//! A connection begins as `GET {url}/rpc` with `Upgrade: sage-rpc/1`. So it needs no port of its
//! own and can pass HTTP proxies. It uses a proxy only if the command line names one, because the
//! proxies in the environment are for destinations outside of the cluster. Redirects are not
//! followed. Processes with a [`secret`] prove it to each other before the upgrade.
//!
//! This uses hyper without reqwest, which gives no access to the options of its sockets.

mod names;
mod secret;

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, HOST, HeaderMap, UPGRADE};
use hyper::http::uri::{Authority, Scheme};
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use sagedb_base::limits::{DIAL_WAIT, HANDSHAKE_BYTES_MAX};
use sagedb_base::tls::{self, ClientConfig};
use sagedb_protocol::peer::Lane;
use sagedb_types::http::members::NO_REPLICA;
use sagedb_types::http::{ErrorBody, PATH_RPC, UPGRADE_PROTOCOL};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tower_service::Service;

use self::names::Resolver;
use self::secret::{HEADER_PROOF, PeerClaim, challenge_in};
use crate::connection::Transport;

pub use self::secret::{PeerGate, PeerSecret, SECRET_MISMATCH};

/// After this much silence, and between two probes, the kernel sends a TCP keep-alive probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
/// The kernel closes a connection after this many unanswered probes.
const PROBES_MAX: u32 = 3;

type Failure = Box<dyn Error + Send + Sync>;
/// A response, and the task that drives its connection until the upgrade.
type Exchange = (Response<Incoming>, AbortOnDropHandle<hyper::Result<()>>);

/// Opens connections by an HTTP upgrade.
#[derive(Debug)]
pub(super) struct Upgrader {
    tcp: HttpConnector<Resolver>,
    tls: ClientConfig,
    /// The proxy for all connections.
    proxy: Option<String>,
    secret: Option<PeerSecret>,
}

impl Upgrader {
    pub(super) fn new(proxy: Option<&str>, tls: ClientConfig, secret: Option<PeerSecret>) -> Self {
        let mut tcp = HttpConnector::new_with_resolver(Resolver::of_system());
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        // The addresses of a name share this time, so that a dead one does not hide the others.
        tcp.set_connect_timeout(Some(DIAL_WAIT));

        tcp.set_keepalive(Some(PROBE_INTERVAL));
        tcp.set_keepalive_interval(Some(PROBE_INTERVAL));
        tcp.set_keepalive_retries(Some(PROBES_MAX));
        #[cfg(target_os = "linux")]
        tcp.set_tcp_user_timeout(Some(PROBE_INTERVAL * 2));

        Self { tcp, tls, proxy: proxy.map(str::to_owned), secret }
    }

    /// Connects to the process at `url`, or says why that has failed. Cancel-safe.
    pub(super) async fn open(&self, url: &str, lane: Lane) -> Result<Box<dyn Transport>, String> {
        let name = match &self.proxy {
            Some(proxy) => format!("{url} (through the proxy {proxy})"),
            None => url.to_owned(),
        };
        let failed = |error: Failure| format!("cannot connect to {name}: {}", innermost(&*error));
        let mut exchange = self.request(url, lane, None).await.map_err(failed)?;
        if self.secret.is_some()
            && let Some(challenge) = challenge_in(exchange.0.headers()).map(str::to_owned)
        {
            drop(exchange);
            exchange = self.request(url, lane, Some(&challenge)).await.map_err(failed)?;
        }
        let (response, _driver) = exchange;

        let status = response.status();
        let hint = match status {
            StatusCode::SWITCHING_PROTOCOLS => {
                let upgraded = hyper::upgrade::on(response).await;
                let upgraded = upgraded.map_err(|error| failed(error.into()))?;
                return Ok(Box::new(TokioIo::new(upgraded)));
            }
            StatusCode::SERVICE_UNAVAILABLE => match refusal(response).await {
                Some(reason) => return Err(format!("{name}: {reason}")),
                None => "it may still be starting",
            },
            StatusCode::FORBIDDEN => match refusal(response).await {
                Some(reason) => return Err(format!("{name}: {reason}")),
                None => "check that a sage process listens there",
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

    /// Asks for the upgrade, with the response to a `challenge` if there is one.
    async fn request(
        &self,
        url: &str,
        lane: Lane,
        challenge: Option<&str>,
    ) -> Result<Exchange, Failure> {
        let uri: Uri = format!("{}{PATH_RPC}", url.trim_end_matches('/')).parse()?;
        let socket = timeout(DIAL_WAIT, self.socket(&uri, lane)).await;
        let (socket, address) = socket.map_err(|_| "operation timed out")??;

        // Without a tunnel, a proxy needs the whole URL (RFC 9112 §3.2.2).
        let is_for_proxy = self.proxy.is_some() && !has_tls(&uri);
        let request = if is_for_proxy { Request::get(&uri) } else { Request::get(uri.path()) };
        let mut request = request
            .header(HOST, uri.authority().map_or("", Authority::as_str))
            .header(CONNECTION, "Upgrade")
            .header(UPGRADE, UPGRADE_PROTOCOL)
            .body(String::new())?;
        let Some(secret) = &self.secret else { return send(socket, request).await };

        let claim = challenge.map(|challenge| PeerClaim::new(secret, challenge, &uri, address));
        if let Some(claim) = &claim {
            request.headers_mut().insert(HEADER_PROOF, claim.proof().parse()?);
        }
        let (response, driver) = send(socket, request).await?;

        let is_proved = claim.is_some_and(|claim| claim.is_confirmed_by(response.headers()));
        if response.status() == StatusCode::SWITCHING_PROTOCOLS && secret.is_required && !is_proved
        {
            return Err(format!("it has not proved the peers' secret; {SECRET_MISMATCH}").into());
        }
        Ok((response, driver))
    }

    /// Connects to `uri`. Also returns the server's address, unless a proxy hides that.
    async fn socket(
        &self,
        uri: &Uri,
        lane: Lane,
    ) -> Result<(Box<dyn Transport>, Option<SocketAddr>), Failure> {
        let proxy = self.proxy.as_deref().map(str::parse::<Uri>).transpose()?;
        let first_hop = proxy.as_ref().unwrap_or(uri);
        let socket = self.tcp.clone().call(first_hop.clone()).await?.into_inner();
        let address = if proxy.is_none() { socket.peer_addr().ok() } else { None };

        // After an orderly close, the kernel would go on resending calls that have timed out, and
        // deliver them when a partition heals. A reset drops them, also if this process is killed.
        if lane == Lane::Calls {
            socket.set_zero_linger()?;
        }

        let socket = self.secure(first_hop, Box::new(socket)).await?;
        if proxy.is_none() || !has_tls(uri) {
            return Ok((socket, address));
        }
        Ok((self.secure(uri, tunnel(socket, uri).await?).await?, address))
    }

    /// Opens TLS if the scheme of `uri` asks for it.
    async fn secure(
        &self,
        uri: &Uri,
        socket: Box<dyn Transport>,
    ) -> Result<Box<dyn Transport>, Failure> {
        if !has_tls(uri) {
            return Ok(socket);
        }
        Ok(Box::new(tls::connect(&self.tls, uri.host().unwrap_or_default(), socket).await?))
    }
}

/// Asks a proxy to connect its socket to `uri` (RFC 9110 §9.3.6).
async fn tunnel(proxy: Box<dyn Transport>, uri: &Uri) -> Result<Box<dyn Transport>, Failure> {
    let address = format!("{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(443));
    let request = Request::connect(&address).header(HOST, &address).body(String::new())?;

    let (response, _driver) = send(proxy, request).await?;
    if !response.status().is_success() {
        return Err(format!("the proxy responded with {}", response.status()).into());
    }
    Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await?)))
}

async fn send(socket: Box<dyn Transport>, request: Request<String>) -> Result<Exchange, Failure> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
    let driver = AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades()));
    Ok((sender.send_request(request).await?, driver))
}

fn has_tls(uri: &Uri) -> bool {
    uri.scheme() == Some(&Scheme::HTTPS)
}

/// Why a sage process can't serve, such as a replica whose data is corrupt.
async fn refusal(response: Response<Incoming>) -> Option<String> {
    let body = Limited::new(response.into_body(), HANDSHAKE_BYTES_MAX).collect().await.ok()?;
    Some(serde_json::from_slice::<ErrorBody>(&body.to_bytes()).ok()?.error)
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
