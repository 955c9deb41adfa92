//! One listening socket: accepts connections, serves HTTP/1.1 or Redis clients on them, and drains
//! them at the end.
//!
//! [`connections`](super::connections) limits the number of connections, and how long they may be
//! idle. A client that stops reading a response is disconnected.

mod delivery;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::CONNECTION;
use axum::response::Response;
use futures::FutureExt;
use futures::future::select;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use sagedb_base::limits::DRAIN_TIMEOUT;
use sagedb_base::panics::contained;
use sagedb_base::presence::{self, GAP_MIN};
use sagedb_base::runtime::when_woken;
use sagedb_base::socket::{KeepAlive, has_backlog};
use sagedb_base::tls::Tls;
use sagedb_rpc::{Transport, is_upgrade};
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::http::{
    PATH_DOCS, PATH_HEALTH, PATH_METRICS, PATH_OPENAPI, PATH_READY, PATH_RPC, PATH_STATS,
    PATH_STATUS, PATH_TARGETS,
};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower_service::Service;

use self::delivery::{Deliveries, Observed};
use crate::api::{
    AdmitClient, Page, challenge_peer, drain_unread_body, refuse_client, refuse_unauthenticated,
};
use crate::backend::ClientSocket;
use crate::resp::{ClientEndpoint, RespServer};
use crate::server::connections::{ConnectionLimiter, ConnectionState, SILENCE_MAX};
use crate::server::listener::BoundPort;
use crate::server::opening::{OpenedSocket, WireProtocol, open};
use crate::server::refusal::{PortRefusal, Schedule};
use crate::server::site::Site;
use crate::server::traffic::{Tracked, Traffic};
use crate::server::unsent;

/// The pause after the server could not accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The most bytes of a response that wait for a slow client besides those in its socket, and the
/// longest head of a request.
const HTTP_BUFFER_BYTES_MAX: usize = 64 * 1024;
/// How long a stopping server keeps idle connections open. Its responses ask clients to close them.
const IDLE_DRAIN_MAX: Duration = Duration::from_secs(1);
/// The timeout of a response that is served without a client slot, once a new connection needs the
/// connection's slot.
const OBSERVER_TIMEOUT: Duration = Duration::from_secs(1);

/// Paths that show the state of the process. They are served even if no client slot is free.
const OBSERVED: &[&str] = &[
    PATH_HEALTH,
    PATH_READY,
    PATH_STATUS,
    PATH_STATS,
    PATH_METRICS,
    PATH_TARGETS,
    PATH_OPENAPI,
    PATH_DOCS,
];

pub(super) struct HttpServer {
    stopping: CancellationToken,
    connections: TaskTracker,
    traffic: Traffic,
}

impl HttpServer {
    /// Serves `site` until `stopping` is cancelled. That also ends the connections that have left
    /// HTTP, which `traffic` tracks.
    pub(super) fn serve(
        listener: BoundPort,
        site: Site,
        stopping: CancellationToken,
        traffic: Traffic,
    ) -> Self {
        let connections = TaskTracker::new();
        if let Some(tls) = listener.tls.clone() {
            let draining = traffic.draining.clone();
            connections.spawn(draining.run_until_cancelled_owned(tls.watch_expiry()));
        }
        if let Some(redis) = site.redis() {
            let monitor = async move { redis.maintain().await };
            connections.spawn(traffic.draining.clone().run_until_cancelled_owned(monitor));
        }

        let accepting =
            accept(listener, site, traffic.clone(), stopping.clone(), connections.clone());
        connections.spawn(accepting);
        Self { stopping, connections, traffic }
    }

    /// Serves another port, which starts and stops with the first.
    pub(super) fn add_port(&self, listener: BoundPort, site: Site) {
        let traffic = Traffic { refusal: PortRefusal::default(), ..self.traffic.clone() };
        let stopping = self.stopping.clone();
        let tasks = self.connections.clone();
        self.connections.spawn(accept(listener, site, traffic, stopping, tasks));
    }

    /// Accepts no new connections, and waits until clients have closed theirs, up to
    /// [`IDLE_DRAIN_MAX`]. Still serves requests, because a client's next one may be on its way.
    pub(super) async fn drain(&self) {
        self.traffic.draining.cancel();
        self.connections.close();
        timeout(IDLE_DRAIN_MAX, self.connections.wait()).await.ok();
    }

    /// Accepts nothing new, and waits for requests in flight, up to [`DRAIN_TIMEOUT`].
    pub(super) async fn stop(self) {
        self.traffic.draining.cancel();
        self.stopping.cancel();
        self.traffic.upgrades.close();
        self.connections.close();

        let drained = async { tokio::join!(self.traffic.upgrades.wait(), self.connections.wait()) };
        if timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            tracing::warn!("some connections did not end in time");
        }
    }
}

/// Accepts connections until the server drains, and serves each one in a task.
async fn accept(
    BoundPort { socket: mut listener, tls, is_local }: BoundPort,
    site: Site,
    traffic: Traffic,
    stopping: CancellationToken,
    tasks: TaskTracker,
) {
    let connections = ConnectionLimiter::of_process();
    let mut refusals = Schedule::default();
    // While the accept queue is not empty: since when its connections may have been waiting.
    let mut backlog_since = None;
    loop {
        let accepted = async {
            let accepted = listener.accept().await?;
            Ok::<_, io::Error>((accepted, connections.admit().await))
        };
        let accepted = tokio::select! {
            accepted = accepted => accepted,
            () = traffic.refusal.due(&refusals) => {
                listener = match traffic.refusal.refuse(listener, &mut refusals).await {
                    Ok(listener) => listener,
                    Err(error) => return tracing::error!(%error, "the port no longer listens"),
                };
                continue;
            }
            () = traffic.draining.cancelled() => return,
        };

        match accepted {
            Ok(((socket, address), connection)) => {
                // The connection may have waited in the accept queue while the process hung.
                let now = host::now();
                let since = backlog_since.or(now.checked_sub(GAP_MIN)).unwrap_or(now);
                backlog_since = if has_backlog(&listener) { Some(since) } else { None };

                let site = site.clone();
                let traffic = traffic.clone();
                // An IPv6 socket shows IPv4 addresses as `::ffff:a.b.c.d`.
                let addresses = [address, socket.local_addr().unwrap_or(address)]
                    .map(|address| SocketAddr::new(address.ip().to_canonical(), address.port()));
                let accepted = Accepted { socket, tls: tls.clone(), addresses, is_local, since };

                // If the client reads too slowly, the task ends, which drops the connection.
                let too_slow = when_woken(connection.reader.too_slow.clone().cancelled_owned());
                let serving = serve(accepted, site, traffic, stopping.clone(), connection);
                tasks.spawn(select(contained(serving), too_slow).map(drop));
            }
            // Usually, the process has too many open files.
            Err(error) => {
                tracing::warn!(%error, "could not accept a connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// An accepted connection from which nothing was read yet.
struct Accepted {
    socket: TcpStream,
    tls: Option<Tls>,
    /// The client's address, then the server's.
    addresses: [SocketAddr; 2],
    is_local: bool,
    /// Since when the connection may have existed. Earlier outages of the server don't affect it.
    since: Instant,
}

/// The kinds of peer that may be at the other end of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RemoteKind {
    /// A client or a process of the cluster.
    Anybody,
    /// As `Anybody`, but requests must name an IP address or `localhost`.
    Local,
    /// A client. It has shown no certificate.
    Client,
}

/// Detects the protocol of a connection, and serves the connection until it ends.
async fn serve(
    Accepted { socket, tls, addresses, is_local, since }: Accepted,
    site: Site,
    traffic: Traffic,
    stopping: CancellationToken,
    connection: Arc<ConnectionState>,
) {
    if let Err(error) = prepare(&socket) {
        tracing::debug!(%error, "could not set the options of a connection");
    }

    let mut silent = pin!(connection.silent_too_long(SILENCE_MAX));
    let opened = tokio::select! {
        opened = Box::pin(open(socket, tls)) => opened,
        () = stopping.cancelled() => return,
        () = silent.as_mut() => return,
    };
    let OpenedSocket { socket, probe, first, is_member, protocol } = match opened {
        Ok(opened) => opened,
        Err(error) => return tracing::debug!(%error, "could not open a connection"),
    };

    let socket = Tracked {
        socket,
        first,
        connection: Arc::downgrade(&connection),
        traffic: traffic.clone(),
    };
    let presence = traffic.presence.add(probe.clone(), since);

    let [remote, local] = addresses;

    // A port without a coordinator serves no Redis clients. There, hyper rejects their bytes.
    if protocol == WireProtocol::Redis
        && let Some(redis) = site.redis()
    {
        let Site { replica, is_sentinel, .. } = site;
        let is_http = false;
        let endpoint =
            ClientEndpoint { remote, local, replica, is_sentinel, is_http, probe, presence };
        let serving = serve_redis(redis, socket, endpoint, &connection, &traffic);
        return Box::pin(serving).await;
    }

    let client = Arc::new(ClientSocket { remote, local, probe, presence });
    let kind = match (is_member, is_local) {
        (false, _) => RemoteKind::Client,
        (true, true) => RemoteKind::Local,
        (true, false) => RemoteKind::Anybody,
    };
    let deliveries = Deliveries::default();
    let socket = Observed { socket, deliveries: deliveries.clone() };
    let service = service_fn(async |mut request: Request<Incoming>| {
        request.extensions_mut().insert(Arc::clone(&client));
        // Pinned here, because each async function that passes a future on would have a copy of it.
        let responding = pin!(respond(&site, &connection, kind, addresses, &traffic, request));
        let mut response = while_present(&client, responding).await?;
        deliveries.take_from(&mut response);
        Ok::<_, Infallible>(response)
    });

    let http = http1::Builder::new()
        // See `silent_too_long`.
        .header_read_timeout(None)
        .max_buf_size(HTTP_BUFFER_BYTES_MAX)
        // The client may end its side after its last request, and still reads the responses. The
        // server notices a client that is gone at its next write; watches write every few seconds.
        .half_close(true)
        .serve_connection(TokioIo::new(socket), service)
        .with_upgrades();
    let mut http = Box::pin(http);

    // Hyper comes first, so that a request that has arrived counts.
    let ended = tokio::select! {
        biased;
        ended = http.as_mut() => ended,
        () = async { tokio::select! { () = stopping.cancelled() => {}, () = silent => {} } } => {
            if !connection.has_request() {
                return tracing::debug!("closed a connection without a request");
            }

            // Don't wait for the request in flight. It may wait for the users to be loaded, which
            // may need a peer, which may need this connection's slot.
            if !connection.is_authenticated() && !stopping.is_cancelled() {
                return tracing::debug!("closed an unauthenticated connection");
            }

            // Hyper closes the connection now, or after the response to a request in flight.
            http.as_mut().graceful_shutdown();
            match timeout(OBSERVER_TIMEOUT, http.as_mut()).await {
                Ok(ended) => ended,
                Err(_) if connection.is_client() || stopping.is_cancelled() => http.as_mut().await,
                // A slow reader without a client slot must not block new connections.
                Err(_) => Ok(()),
            }
        }
    };

    if let Err(error) = ended {
        tracing::debug!(%error, "a connection broke");
    }

    // `http` still holds the socket open.
    let has_had_pops = Box::pin(deliveries.settle(&client.probe)).await;
    if has_had_pops
        && traffic.draining.is_cancelled()
        && let Some(redis) = site.redis()
    {
        Box::pin(redis.flush_deliveries()).await;
    }
}

/// Serves a client that speaks the Redis protocol.
async fn serve_redis(
    redis: Arc<RespServer>,
    socket: impl Transport,
    endpoint: ClientEndpoint,
    connection: &ConnectionState,
    traffic: &Traffic,
) {
    if let Err(error) = traffic.protected_mode.admit(endpoint.remote.ip()).await {
        return Box::pin(deny_redis(socket, error)).await;
    }
    let idle = traffic.draining.child_token();

    // Pinned here, because each async function that passes a future on would have a copy of it.
    let admit = pin!(connection.become_redis_client());
    let refuse = pin!(async {
        traffic.draining.run_until_cancelled(traffic.refusal.request()).await;
    });
    let may_be_silent = Arc::clone(&connection.may_be_silent);
    let mut serving =
        pin!(redis.serve(socket, endpoint, (admit, refuse), idle.clone(), may_be_silent));

    let idle_timeout = traffic.idle_timeout.unwrap_or(Duration::MAX);
    let ended = tokio::select! {
        biased;
        ended = serving.as_mut() => ended,
        // By default, Redis keeps idle connections, and programs rely on that. The kernel finds
        // hosts that are gone. If another client needs the slot, a command in flight still ends.
        () = when_woken(connection.silent_too_long(idle_timeout)) => {
            if !connection.is_client() {
                return tracing::debug!("closed an unauthenticated connection");
            }
            idle.cancel();
            serving.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a Redis client's connection broke");
    }
}

/// Sends a Redis client the reason why protected mode refuses it, and closes the connection.
async fn deny_redis(mut socket: impl Transport, error: Error) {
    let code = if matches!(error, Error::NotAllowed(_)) { "DENIED" } else { "LOADING" };
    let denying = async {
        socket.write_all(format!("-{code} {error}\r\n").as_bytes()).await?;
        socket.shutdown().await?;
        // Closing a socket with unread bytes would reset the connection, and discard the reply.
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    timeout(OBSERVER_TIMEOUT, denying).await.ok();
}

/// Sets `TCP_NODELAY`, and TCP keep-alive to detect dead hosts on idle connections.
fn prepare(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    KeepAlive::NORMAL.apply(socket)
}

/// Responds to a request, whose write is dropped if the client leaves during an outage.
async fn while_present(
    ClientSocket { remote, probe, presence: client, .. }: &ClientSocket,
    responding: impl Future<Output = Result<Response, Infallible>>,
) -> Result<Response, Infallible> {
    // A request that has needed no read was pipelined, so the connection was not idle.
    let now = host::now();
    client.record_arrival(probe.take_was_read().then_some(now), now);

    let mut response = presence::on_behalf_of(vec![Arc::clone(client)], responding).await?;
    client.record_progress(host::now());
    client.record_answered();
    probe.take_was_read();

    if client.has_left() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        // Dropped Redis commands are counted already.
        if response.status().is_server_error() && !client.has_dropped() {
            client.record_dropped(*remote);
        }
    }
    Ok(response)
}

/// Checks where an HTTP request comes from, and passes it to the router for its path.
async fn respond(
    site: &Site,
    connection: &Arc<ConnectionState>,
    remote: RemoteKind,
    [client, local]: [SocketAddr; 2],
    traffic: &Traffic,
    mut request: Request<Incoming>,
) -> Result<Response, Infallible> {
    connection.record_request();
    let mut router = site.route(&mut request);
    let mut request = drain_unread_body(request);

    // The router acquires a client slot only after authentication. Peers have their own slots.
    let path = request.uri().path();
    let is_peer = path == PATH_RPC && is_upgrade(request.headers());
    let is_probe = [PATH_HEALTH, PATH_READY].contains(&path);
    if !connection.is_client() && !is_peer {
        let admit = admit_client(Arc::clone(connection), OBSERVED.contains(&path));
        request.extensions_mut().insert(admit);
    }

    let page = Page::of(&request, &traffic.allowed_origins);
    let is_local = remote == RemoteKind::Local && !is_peer;
    let mut response = if is_peer && remote == RemoteKind::Client {
        refuse_unauthenticated()
    } else if !is_peer
        && !is_probe
        && let Err(error) = traffic.protected_mode.admit(client.ip()).await
    {
        refuse_client(error, request.method())
    } else if let Some(response) = page.intercept(&mut request, is_local) {
        response
    } else if is_peer && let Some(gate) = traffic.closed_gate() {
        match gate.admit(request.headers(), local) {
            Ok(proof) => {
                let mut response = Service::call(&mut router, request).await?;
                response.headers_mut().extend(proof);
                response
            }
            Err(reason) => challenge_peer(reason, gate.challenge()),
        }
    } else {
        Service::call(&mut router, request).await?
    };

    page.finish(&mut response);

    // Ask the client to close a connection that can't get a slot, or whose server is stopping.
    if (!is_peer && connection.lacks_slot()) || traffic.draining.is_cancelled() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(unsent::count(response, &traffic.unsent, &connection.reader).await)
}

/// The callback that admits an authenticated connection as a client. An observer, which requests
/// one of the [`OBSERVED`] paths, evicts no client, and is served even without a slot.
fn admit_client(connection: Arc<ConnectionState>, is_observer: bool) -> AdmitClient {
    AdmitClient(Arc::new(move || {
        connection.record_authentication();
        let connection = Arc::clone(&connection);
        Box::pin(async move {
            connection.become_client_if_free() || is_observer || connection.become_client().await
        })
    }))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::Router;
    use axum::body::to_bytes;
    use axum::routing::any;
    use futures::future::join_all;
    use sagedb_base::limits::SLOW_READER_MAX;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::time::Instant;
    use tokio_util::task::AbortOnDropHandle;

    use super::*;
    use crate::server::ServerOptions;

    const HEAD: &[u8] = b"GET / HTTP/1.1\r\nhost: a\r\n";

    /// A server that reads a request and responds after a pause, and a connection to it.
    async fn connect(pause: Duration, response: usize) -> (HttpServer, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let respond = async move |mut request: Request| {
            AdmitClient::check(&mut request).await.expect("a free slot");
            to_bytes(request.into_body(), usize::MAX).await.expect("a body");
            sleep(pause).await;
            vec![0_u8; response]
        };
        let router = Router::new().route("/", any(respond));
        let listener = BoundPort { socket: listener, tls: None, is_local: false };
        let site = Site::default();
        site.mount("", router);
        let http = HttpServer::serve(listener, site, CancellationToken::new(), Traffic::default());
        (http, TcpStream::connect(address).await.expect("connected"))
    }

    /// This listener accepts nothing, so each client needs a slot in its accept queue.
    #[tokio::test]
    async fn a_thousand_clients_can_connect_at_once() {
        let options = ServerOptions { port: 0, ..ServerOptions::default() };
        let listener = BoundPort::bind(&options).expect("a port");
        let address = listener.socket.local_addr().expect("an address");
        let connecting = join_all((0..1000).map(|_| TcpStream::connect(address)));
        let connected = timeout(Duration::from_secs(10), connecting).await.expect("all at once");
        assert!(connected.iter().all(Result::is_ok));
    }

    /// Waits until the server closes the connection.
    async fn closed(client: &mut TcpStream) -> Duration {
        let start = Instant::now();
        let ended = timeout(2 * SILENCE_MAX, client.read_to_end(&mut Vec::new())).await;
        ended.expect("closed").expect("without an error");
        start.elapsed()
    }

    /// Sends the rest of a request, and reads the response.
    async fn request(client: &mut TcpStream, rest: &[u8]) {
        // Otherwise, the paused clock jumps to the next timeout while bytes are on their way.
        let ticking = async {
            loop {
                sleep(Duration::from_millis(1)).await;
            }
        };
        let _ticking = AbortOnDropHandle::new(tokio::spawn(ticking));
        client.write_all(rest).await.expect("sent");
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            response.push(client.read_u8().await.expect("a response"));
        }
        assert!(response.starts_with(b"HTTP/1.1 200 OK"), "{}", String::from_utf8_lossy(&response));
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_whose_client_reads_nothing_is_closed() {
        // More than fits into the buffers of the sockets.
        const LARGE: usize = 64 * 1024 * 1024;
        let (http, mut client) = connect(Duration::ZERO, LARGE).await;
        client.write_all(&[HEAD, b"\r\n"].concat()).await.expect("sent");
        // The listener and this connection.
        while http.connections.len() < 2 {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(SLOW_READER_MAX / 2).await;
        assert_eq!(http.connections.len(), 2, "closed too early");
        sleep(SLOW_READER_MAX).await;
        while http.connections.len() > 1 {
            sleep(Duration::from_millis(1)).await;
        }
        let mut response = Vec::new();
        let ended = client.read_to_end(&mut response).await;
        assert!(ended.is_err() || response.len() < LARGE);
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_silent_connection_is_closed_but_not_during_a_request() {
        let longest = SILENCE_MAX + Duration::from_secs(1);
        let (_http, mut silent) = connect(Duration::ZERO, 0).await;
        let took = closed(&mut silent).await;
        assert!((SILENCE_MAX..longest).contains(&took), "{took:?}");

        let (_http, mut client) = connect(SILENCE_MAX * 2, 0).await;
        request(&mut client, &[HEAD, b"\r\n"].concat()).await;
        let took = closed(&mut client).await;
        assert!(took < longest, "{took:?}");

        let (_http, mut slow) = connect(Duration::ZERO, 0).await;
        request(&mut slow, &[HEAD, b"\r\n"].concat()).await;
        sleep(SILENCE_MAX / 2).await;
        let upload = b"PUT / HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\n";
        slow.write_all(upload).await.expect("sent");
        sleep(SILENCE_MAX / 2).await;
        request(&mut slow, b"1").await;
        slow.write_all(HEAD).await.expect("sent");
        let took = closed(&mut slow).await;
        assert!((SILENCE_MAX..longest).contains(&took), "{took:?}");
    }

    /// The process may go on after this server has stopped.
    #[tokio::test(start_paused = true)]
    async fn half_a_request_does_not_outlast_a_stopped_server() {
        for after_another in [false, true] {
            let (http, mut client) = connect(Duration::ZERO, 0).await;
            if after_another {
                request(&mut client, &[HEAD, b"\r\n"].concat()).await;
            }
            client.write_all(HEAD).await.expect("sent");
            sleep(Duration::from_secs(1)).await;
            let connections = http.connections.clone();
            http.stop().await;
            connections.wait().await;
        }
    }
}
