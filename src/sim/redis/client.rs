//! The connection of one Redis client. It connects again after a failure, to any coordinator.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use keyspace::redis::reply::Reply;
use parking_lot::Mutex;
use sagedb_protocol::peer::Lane;
use sagedb_rpc::{Connector, Transport};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::sim::config::{Limit, SimConfig};
use crate::sim::net::{self, HostAddr, Net};
use crate::sim::random::{one_of, percent};
use crate::sim::redis::request::{Method, REPLY_LOST, SimOutcome, SimRequest, UNKNOWN, numbers};

/// The timeouts of clients. Some time out before the server does, and some wait for its verdict.
const TIMEOUTS_MS: Range<usize> = 1000..7000;
/// In a run with only planned events, clients wait: one that leaves could lose its own element.
const PLANNED_TIMEOUT: Duration = Duration::from_secs(30);
const FINAL_TIMEOUT: Duration = Duration::from_secs(12);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a request is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// The percentage of requests before which a client connects again.
const WANDER_PERCENT: usize = 2;
/// The trace shows only the length of a longer string.
const SHOWN_BYTES_MAX: usize = 1024;

/// What all Redis clients share.
pub(super) struct ClientContext {
    pub(super) net: Net,
    pub(super) config: SimConfig,
    /// The limits that replies have shown.
    pub(super) reached: Mutex<BTreeSet<Limit>>,
    pub(super) coordinators: Range<HostAddr>,
    /// The number of requests, and of those that succeeded.
    pub(super) requests: AtomicU32,
    pub(super) answered: AtomicU32,
    /// The violations that a single reply shows.
    pub(super) violations: Mutex<Vec<String>>,
}

impl ClientContext {
    pub(super) fn new(net: &Net, coordinators: Range<HostAddr>, config: SimConfig) -> Self {
        let (reached, requests, answered, violations) = Default::default();
        Self { net: net.clone(), config, reached, coordinators, requests, answered, violations }
    }

    /// The id of a new request.
    pub(super) fn next_id(&self) -> u32 {
        self.requests.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Reports an error for which this run has no reason.
    fn check_error(&self, request: &SimRequest, text: &str) {
        if let Some(limit) = Limit::of_error(text) {
            self.reached.lock().insert(limit);
            if !self.config.has(limit) {
                self.report(format!("bad-answer: {request}: without that limit, {text}"));
            }
        }

        // A change of the settings has a fixed timeout, which a far cluster may exceed.
        let is_unknown = text.starts_with(UNKNOWN) && !request.commands[0].starts_with("CONFIG");
        let is_lost = text.contains(REPLY_LOST);
        if is_lost && self.config.has(Limit::RememberedReply) {
            self.reached.lock().insert(Limit::RememberedReply);
        } else if is_lost || self.config.is_planned && is_unknown {
            self.report(format!("reply-lost: {request}: {text}"));
        }
    }

    pub(super) fn report(&self, violation: String) {
        self.violations.lock().push(violation);
    }
}

type RespStream = BufReader<Box<dyn Transport>>;

pub(super) struct SimClient<'a> {
    pub(super) shared: &'a ClientContext,
    stream: Option<RespStream>,
    /// The coordinator of the connection.
    pub(super) node: HostAddr,
    /// Identifies the connection.
    pub(super) connection: u32,
    /// How long the client waits for the replies to one pipeline.
    pub(super) timeout: Duration,
    /// How long the client waits before it reads them.
    pub(super) read_delay: Duration,
}

impl<'a> SimClient<'a> {
    pub(super) fn new(shared: &'a ClientContext) -> Self {
        let timeout = if shared.config.is_planned {
            PLANNED_TIMEOUT
        } else {
            Duration::from_millis(one_of(&TIMEOUTS_MS) as u64)
        };
        Self { shared, stream: None, node: 0, connection: 0, timeout, read_delay: Duration::ZERO }
    }

    /// A client for the final checks. Between distant groups, a request takes longer than the
    /// timeouts of other clients.
    pub(super) fn patient(shared: &'a ClientContext) -> Self {
        Self { timeout: FINAL_TIMEOUT, ..Self::new(shared) }
    }

    /// A request with a new id.
    pub(super) fn request(&self, method: Method, commands: Vec<String>) -> SimRequest {
        SimRequest { id: self.shared.next_id(), method, commands }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.stream.is_some()
    }

    /// Closes the connection, which ends its `WATCH`.
    pub(super) fn disconnect(&mut self) {
        self.stream = None;
    }

    /// Sends requests as one pipeline, on a new connection if necessary.
    pub(super) async fn send(&mut self, requests: &[SimRequest]) -> Vec<SimOutcome> {
        if self.stream.is_none() || percent(WANDER_PERCENT) {
            self.connect().await;
        }
        self.send_connected(requests).await
    }

    async fn connect(&mut self) {
        self.connection = self.shared.next_id();
        self.node = one_of(&self.shared.coordinators);
        let ClientContext { net, coordinators, .. } = self.shared;
        let from = net::From { net: net.clone(), addr: coordinators.end };
        let url = net::url(self.node);
        let connected = timeout(CONNECT_TIMEOUT, from.connect(&url, Lane::Calls)).await;
        self.stream = connected.ok().and_then(Result::ok).map(BufReader::new);
    }

    /// Subscribes to plain and sharded channels on a new connection. Returns whether that worked.
    pub(super) async fn subscribe(&mut self, channels: &[&str]) -> bool {
        self.connect().await;
        let Some(stream) = &mut self.stream else { return false };

        let subscribe = async {
            for command in ["SUBSCRIBE", "SSUBSCRIBE"] {
                let args = [command].iter().chain(channels).map(ToString::to_string).collect();
                let mut replies = Vec::new();
                exchange(stream, &[vec![args]], Duration::ZERO, &mut replies).await.ok()?;
                let mut reply = replies.pop()?;
                // The last confirmation counts all channels. Messages may precede it.
                loop {
                    let Reply::Array(push) = reply else { return None };
                    if push.last() == Some(&Reply::count(channels.len())) {
                        break;
                    }
                    reply = read(stream).await.ok()?;
                }
            }
            Some(())
        };
        timeout(self.timeout, subscribe).await == Ok(Some(()))
    }

    /// Waits up to `time` for a message, and adds it. Returns whether the connection is still open.
    pub(super) async fn listen(&mut self, time: Duration, received: &mut Vec<u32>) -> bool {
        let Some(stream) = &mut self.stream else { return false };
        if timeout(time, stream.fill_buf()).await.is_err() {
            return true;
        }
        let Ok(Ok(Reply::Array(push))) = timeout(self.timeout, read(stream)).await else {
            return false;
        };
        let id = numbers(&push[2])[0].try_into().expect("an id");
        self.shared.net.record(format_args!("r{id} is delivered at {}", self.node));
        received.push(id);
        true
    }

    /// Sends requests as one pipeline. They fail if the last connection has ended.
    pub(super) async fn send_connected(&mut self, requests: &[SimRequest]) -> Vec<SimOutcome> {
        let Some(stream) = &mut self.stream else {
            return vec![SimOutcome::Failed; requests.len()];
        };

        let net = &self.shared.net;
        let until = Instant::now() + self.read_delay + self.timeout;
        for request in requests {
            net.record(format_args!("{request} at {}", self.node));
        }

        let wires: Vec<_> = requests.iter().map(SimRequest::wire).collect();
        let mut replies = Vec::new();
        let exchanged =
            timeout_at(until, exchange(stream, &wires, self.read_delay, &mut replies)).await;
        if !matches!(exchanged, Ok(Ok(()))) {
            self.disconnect();
        }

        let mut replies = replies.into_iter();
        requests.iter().map(|request| self.outcome(request, replies.next())).collect()
    }

    /// Sends one request.
    pub(super) async fn send_one(&mut self, request: SimRequest) -> SimOutcome {
        self.send(&[request]).await.remove(0)
    }

    /// Repeats commands until they succeed, and returns their replies.
    pub(super) async fn insist(&mut self, method: Method, commands: &[String]) -> Vec<Reply> {
        loop {
            let request = self.request(method, commands.to_vec());
            if let SimOutcome::Done(replies) = self.send_one(request).await {
                return replies;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn outcome(&self, request: &SimRequest, reply: Option<Reply>) -> SimOutcome {
        let ClientContext { net, answered, .. } = self.shared;
        let id = request.id;
        match &reply {
            None => net.record(format_args!("r{id} gets no reply")),
            Some(Reply::Error(text)) => net.record(format_args!("r{id} {text}")),
            Some(Reply::Array(all)) => {
                net.record(format_args!("r{id} {:?}", all.iter().map(numbers).collect::<Vec<_>>()));
            }
            Some(Reply::Bulk(bytes)) if bytes.len() > SHOWN_BYTES_MAX => {
                net.record(format_args!("r{id} {} bytes", bytes.len()));
            }
            Some(reply) => net.record(format_args!("r{id} {reply:?}")),
        }

        if let Some(Reply::Error(text)) = &reply {
            self.shared.check_error(request, text);
        }
        let outcome = reply.map_or(Ok(SimOutcome::Unknown), |reply| request.outcome(reply));
        answered.fetch_add(matches!(outcome, Ok(SimOutcome::Done(_))).into(), Ordering::SeqCst);
        outcome.unwrap_or_else(|reply| {
            self.shared.report(format!("bad-answer: {request}: {reply:?}"));
            SimOutcome::Unknown
        })
    }
}

/// Writes the commands of all requests, and collects the last reply to each request.
async fn exchange(
    stream: &mut RespStream,
    requests: &[Vec<Vec<String>>],
    read_delay: Duration,
    replies: &mut Vec<Reply>,
) -> io::Result<()> {
    let mut text = String::new();
    for command in requests.iter().flatten() {
        write!(text, "*{}\r\n", command.len()).ok();
        for argument in command {
            write!(text, "${}\r\n{argument}\r\n", argument.len()).ok();
        }
    }
    stream.write_all(text.as_bytes()).await?;

    if !read_delay.is_zero() {
        sleep(read_delay).await;
    }
    for commands in requests {
        for _ in 1..commands.len() {
            read(stream).await?;
        }
        replies.push(read(stream).await?);
    }
    Ok(())
}

/// Reads a reply in RESP2.
fn read(stream: &mut RespStream) -> BoxFuture<'_, io::Result<Reply>> {
    Box::pin(async move {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        let line = line.strip_suffix("\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        let (kind, rest) = line.split_at(1);

        Ok(match (kind, rest.parse::<usize>()) {
            ("+", _) => Reply::Status(rest.to_owned().into()),
            ("-", _) => Reply::Error(rest.into()),
            (":", _) => Reply::Integer(rest.parse().expect("an integer")),
            ("$" | "*", Err(_)) => Reply::Nil,
            ("$", Ok(length)) => {
                let mut bytes = vec![0; length + 2];
                stream.read_exact(&mut bytes).await?;
                bytes.truncate(length);
                Reply::Bulk(bytes.into())
            }
            ("*", Ok(count)) => {
                let mut replies = Vec::new();
                for _ in 0..count {
                    replies.push(read(stream).await?);
                }
                Reply::Array(replies)
            }
            _ => panic!("this is not RESP2: {line:?}"),
        })
    })
}
