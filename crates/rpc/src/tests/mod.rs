//! Tests over real sockets, with a minimal HTTP server and a service that the tests control.

mod calls;
mod gathering;
mod lost;
mod progress;
mod proxy;
mod rules;
mod streams;
mod writes;

use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, UPGRADE};
use hyper::service::service_fn;
use hyper::{Request as HttpRequest, Response as HttpResponse, StatusCode};
use hyper_util::rt::TokioIo;
use sagedb_protocol::kv::KvRequest;
use sagedb_protocol::peer::{Hello, Lane, Request, Response};
use sagedb_protocol::versions;
use sagedb_types::deadline::{Deadline, WireDeadline};
use sagedb_types::ids::{GroupId, NodeId};
use sagedb_types::key::Key;
use sagedb_types::kv::write::KeyWrite;
use sagedb_types::value::Value;
use tokio::io::DuplexStream;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::connection::{self, FrameReader, FrameWriter};
use crate::{
    Caller, Dialer, FrameReceiver, FrameSender, RpcTarget, Service, handshake, is_upgrade, serve,
};

/// More than the receive buffer of a socket, less than both buffers of a connection. In bytes.
const REFUSAL_BYTES: usize = 256 * 1024;
/// Only a failed test takes this long.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A call that returns its number.
fn echo(number: u64) -> Request {
    Request::Adopt { group: GroupId(number) }
}

/// The reply to [`echo`].
fn echoed(number: u64) -> Response {
    Response::NotReady(number.to_string())
}

/// A call that waits for a permit of the gate.
const HELD: Request = Request::Identify;
/// A call of this length without a reply.
fn large(bytes: usize) -> Request {
    let key = Key::new("key").unwrap();
    let request = KvRequest::Write(KeyWrite::put(key, Value::bytes(vec![0; bytes])).into());
    Request::Kv {
        request,
        deadline: WireDeadline { left_ms: 0, slides: false },
        id: None,
        is_first_attempt: false,
    }
}

/// A call that panics.
const PANIC: Request = Request::Status;

/// The reply to [`HELD`].
fn passed() -> Response {
    Response::NotReady("passed".into())
}

/// The behaviour of a stream's server.
#[derive(Clone, Copy)]
enum Stream {
    /// Returns every message and ends with the client's stream.
    Echo,
    /// Sends one large message, ends the stream, and reads nothing.
    Refuse,
    /// Sends one message and drops the stream.
    Break,
    /// Works on each message for a minute, reads nothing meanwhile, and replies.
    Slow,
    /// Never ends.
    Stuck,
}

struct FakeService {
    gate: Semaphore,
    /// The number of calls and streams so far.
    begun: watch::Sender<usize>,
    /// Whether the last stream ended without an error.
    ended: watch::Sender<Option<bool>>,
    stream: Stream,
    refusal: Option<String>,
}

impl FakeService {
    fn new() -> Arc<Self> {
        Self::with(Stream::Echo, None)
    }

    fn with(stream: Stream, refusal: Option<&str>) -> Arc<Self> {
        Arc::new(Self {
            gate: Semaphore::new(0),
            begun: watch::Sender::new(0),
            ended: watch::Sender::new(None),
            stream,
            refusal: refusal.map(str::to_owned),
        })
    }

    async fn until_begun(&self, count: usize) {
        let mut begun = self.begun.subscribe();
        timeout(TEST_TIMEOUT, begun.wait_for(|begun| *begun >= count))
            .await
            .expect("in time")
            .unwrap();
    }
}

impl Service for FakeService {
    fn welcome(&self, _: &Hello) -> Result<(), String> {
        self.refusal.clone().map_or(Ok(()), Err)
    }

    async fn call(&self, _: Option<NodeId>, request: Request) -> Response {
        if request == Request::Ping {
            return Response::NotReady("pong".into());
        }

        self.begun.send_modify(|begun| *begun += 1);
        match request {
            HELD => {
                self.gate.acquire().await.unwrap().forget();
                passed()
            }
            Request::Adopt { group } => echoed(group.0),
            Request::Kv { .. } => pending().await,
            PANIC => std::panic::resume_unwind(Box::new("a panic for the test")),
            other => panic!("unexpected call: {other:?}"),
        }
    }

    async fn stream(&self, _: Hello, mut sender: FrameSender, mut receiver: FrameReceiver) {
        self.begun.send_modify(|begun| *begun += 1);
        let message = Bytes::from_static(b"hello");
        match self.stream {
            Stream::Echo => {
                let ended = loop {
                    match receiver.next().await {
                        Ok(Some(message)) => {
                            if sender.send(message).await.is_err() {
                                break false;
                            }
                        }
                        Ok(None) => break true,
                        Err(_) => break false,
                    }
                };
                if ended {
                    sender.finish().await.unwrap();
                }
                self.ended.send_replace(Some(ended));
            }
            Stream::Refuse => {
                sender.send(vec![7; REFUSAL_BYTES].into()).await.unwrap();
                sender.finish().await.unwrap();
                self.ended.send_replace(Some(true));
            }
            Stream::Break => sender.send(message).await.unwrap(),
            Stream::Slow => {
                while let Ok(Some(_)) = receiver.next().await {
                    let _working = receiver.working();
                    tokio::time::sleep(Duration::from_secs(60)).await;
                    sender.send(message.clone()).await.unwrap();
                }
            }
            Stream::Stuck => pending().await,
        }
    }
}

/// A server process.
struct Server {
    address: SocketAddr,
    url: String,
    connections: watch::Sender<usize>,
    shutdown: CancellationToken,
    killed: CancellationToken,
    tasks: TaskTracker,
}

impl Server {
    async fn start(service: Arc<FakeService>) -> Self {
        Self::start_at("127.0.0.1:0".parse().unwrap(), service).await
    }

    async fn start_at(address: SocketAddr, service: Arc<FakeService>) -> Self {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = Self {
            address,
            url: format!("http://{address}"),
            connections: watch::Sender::new(0),
            shutdown: CancellationToken::new(),
            killed: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        let front = Front {
            service,
            connections: server.connections.clone(),
            shutdown: server.shutdown.clone(),
            killed: server.killed.clone(),
            tasks: server.tasks.clone(),
        };
        server.tasks.spawn(server.killed.clone().run_until_cancelled_owned(front.accept(listener)));
        server
    }

    fn caller(&self) -> Caller {
        Caller::new(Dialer::new(None), self.target())
    }

    fn target(&self) -> RpcTarget {
        target(&self.url)
    }

    async fn open(&self) -> (FrameSender, FrameReceiver) {
        Dialer::new(None).open(&self.target(), Lane::Append, long_deadline()).await.unwrap()
    }

    /// Ends everything at once, like a killed process.
    async fn kill(&self) {
        self.killed.cancel();
        self.tasks.close();
        timeout(TEST_TIMEOUT, self.tasks.wait()).await.expect("all tasks end");
    }
}

#[derive(Clone)]
struct Front {
    service: Arc<FakeService>,
    connections: watch::Sender<usize>,
    shutdown: CancellationToken,
    killed: CancellationToken,
    tasks: TaskTracker,
}

impl Front {
    async fn accept(self, listener: TcpListener) {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let front = self.clone();
            self.spawn(async move {
                let answer = service_fn(async |request| Ok::<_, Infallible>(front.answer(request)));
                let connection = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), answer)
                    .with_upgrades();
                connection.await.ok();
            });
        }
    }

    fn answer(&self, request: HttpRequest<Incoming>) -> HttpResponse<String> {
        let mut response = HttpResponse::new(String::new());
        if is_upgrade(request.headers()) {
            let upgrade = request.headers()[UPGRADE].clone();
            self.connections.send_modify(|connections| *connections += 1);
            let service = Arc::clone(&self.service);
            let shutdown = self.shutdown.clone();
            self.spawn(async move {
                if let Ok(upgraded) = hyper::upgrade::on(request).await {
                    serve(TokioIo::new(upgraded), service, shutdown).await;
                }
            });
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            response.headers_mut().insert(CONNECTION, "Upgrade".parse().unwrap());
            response.headers_mut().insert(UPGRADE, upgrade);
        } else {
            *response.status_mut() = StatusCode::NOT_FOUND;
        }
        response
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.killed.clone().run_until_cancelled_owned(task));
    }
}

fn target(url: &str) -> RpcTarget {
    RpcTarget { url: url.into(), node: None, group: None }
}

fn long_deadline() -> Deadline {
    Deadline::after(TEST_TIMEOUT)
}

fn short_deadline() -> Deadline {
    Deadline::after(Duration::from_millis(50))
}

fn hello(lane: Lane) -> Hello {
    Hello { versions: versions::versions(), lane, from: None, to: None, group: None }
}

/// The client's side of a served connection without a network.
async fn served(
    service: &Arc<FakeService>,
    lane: Lane,
) -> (FrameReader, FrameWriter, tokio::task::JoinHandle<()>) {
    let (client, server) = tokio::io::duplex(64 * 1024);
    let serving = tokio::spawn(serve(server, Arc::clone(service), CancellationToken::new()));
    let (mut reader, mut writer) = connection::split(client);
    handshake::introduce(&mut reader, &mut writer, &hello(lane)).await.unwrap().unwrap();
    (reader, writer, serving)
}

/// A connection without a network or a service.
fn pipe(bytes: usize) -> ((FrameReader, FrameWriter), DuplexStream) {
    let (ours, theirs) = tokio::io::duplex(bytes);
    (connection::split(ours), theirs)
}

/// Runs `each` for every connection to a new server. Returns its URL.
async fn listen<F: Future<Output = ()> + Send + 'static>(
    each: impl Fn(TcpStream) -> F + Send + Sync + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        loop {
            tokio::spawn(each(listener.accept().await.unwrap().0));
        }
    });
    url
}
