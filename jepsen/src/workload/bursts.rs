//! Clients that send a burst of writes and close at once, as a shell script with `nc` does.
//!
//! Each burst counts its writes in a new key, whose name says how it was sent. The client watches
//! that key over another connection before it sends the next burst. So bursts don't pile up in a
//! slow cluster, and the judge knows until when a fault could have hit each.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use checker::event::{Action, Event, Stage};
use checker::names::{BURST_PREFIX, name_of};
use checker::value::Value;
use rand::RngExt;
use rand::rngs::StdRng;
use redis::cmd;
use serde::Serialize;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::watch::Receiver;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Connection, Discovery, Outcome, ResendingClient, Server, Servers, Timing};
use crate::model::fault::BURST_STALL_MAX;
use crate::model::setup::Setup;
use crate::net::router::Host;
use crate::recorder::Recorder;
use crate::workload::actor::Actor;

const CLIENTS: u32 = 9;
/// Each client has this many process numbers, far above those of the other clients.
const PROCESSES: u32 = 100_000_000;
const BURST_BYTES_MAX: usize = 64_000;
/// The other keys of a transaction. With these, it nearly always needs several groups.
const SIDE_KEYS: usize = 4;
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Range<Duration> = Duration::from_millis(100)..Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Content {
    Pipeline,
    /// A few cross-shard transactions.
    Multi,
    /// One large write.
    Large,
}

/// What happens to the replies.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Ending {
    /// `CLIENT REPLY OFF` suppresses them.
    Off,
    /// They arrive, because the client closes only its sending side.
    Half,
    /// They are unread, so the client's kernel resets the connection.
    Reset,
}

struct Burst {
    key: Arc<str>,
    input: Vec<u8>,
    /// The value of the key once all of the input has executed.
    count: u64,
    ending: Ending,
}

/// Starts the clients. They work until they are told to stop.
pub(super) fn start(
    tasks: &mut JoinSet<Result<()>>,
    setup: &Setup,
    servers: &Servers,
    recorder: &Arc<Recorder>,
    stop: &Receiver<bool>,
) -> Result<()> {
    let nodes = &servers.coordinators;
    for client in 0..CLIENTS {
        let mut actor = Actor::new((client + 1) * PROCESSES, setup, servers, recorder)?;
        let at = client as usize % nodes.len();
        let node = nodes[at].clone();
        let source = Host::Clients.address();
        let mut reader = ResendingClient::new(servers, at, source, Discovery::RoundRobin);

        let stop = stop.clone();
        tasks.spawn(async move {
            let mut number = client;
            while !*stop.borrow() {
                let burst = Burst::draw(number, &mut actor.rng);
                number += CLIENTS;
                if let Ok(Ok(connection)) =
                    timeout(SEND_TIMEOUT, connect(&node, &mut actor.rng)).await
                {
                    let _half_open = burst.send(&mut actor, &node, connection).await;
                    burst.watch(&mut actor, &mut reader).await;
                }
                sleep(actor.rng.random_range(PAUSE)).await;
            }
            Ok(())
        });
    }
    Ok(())
}

/// A new connection, or one that has been used and is idle again.
async fn connect(node: &Server, rng: &mut StdRng) -> Result<Connection> {
    let mut connection = Connection::open(node, Host::Clients.address()).await?;
    if rng.random_bool(0.3) {
        connection.call("PING").await?;
        sleep(rng.random_range(PAUSE)).await;
    }
    Ok(connection)
}

impl Burst {
    fn draw(number: u32, rng: &mut StdRng) -> Self {
        let content = [Content::Pipeline, Content::Multi, Content::Large][rng.random_range(0..3)];
        let ending = [Ending::Off, Ending::Half, Ending::Reset][rng.random_range(0..3)];
        let key = format!("{BURST_PREFIX}{number}-{}-{}", name_of(&content), name_of(&ending));
        let side_key = |at: usize| format!("side-{}-{at}", number % CLIENTS);

        // The reply to `SELECT` can cause a reset before the node has read the writes.
        let mut input = match ending {
            Ending::Off => b"CLIENT REPLY OFF\r\n".to_vec(),
            Ending::Half | Ending::Reset => b"SELECT 0\r\n".to_vec(),
        };
        let bytes = [2_000, 20_000, BURST_BYTES_MAX][rng.random_range(0..3)] - input.len();

        let (write, count) = match content {
            Content::Pipeline => {
                let write = format!("INCR {key}\r\n").into_bytes();
                let count = bytes / write.len();
                (write, count)
            }
            Content::Multi => {
                let mut transaction = redis::pipe();
                transaction.atomic().incr(&key, 1);
                for at in 0..SIDE_KEYS {
                    transaction.set(side_key(at), number);
                }
                (transaction.get_packed_pipeline(), rng.random_range(1..=3))
            }
            Content::Large => {
                let mut write = cmd("MSET");
                write.arg(&key).arg(1).arg(side_key(0));
                let overhead = write.get_packed_command().len() + "$64000\r\n\r\n".len();
                (write.arg("x".repeat(bytes - overhead)).get_packed_command(), 1)
            }
        };

        input.extend(write.repeat(count));
        Self { key: key.into(), input, count: count as u64, ending }
    }

    /// Sends the input and closes, as one operation. Returns a socket that is still half open.
    async fn send(
        &self,
        actor: &mut Actor,
        node: &Server,
        connection: Connection,
    ) -> Option<TcpStream> {
        let event = actor.invoke(node, Action::SendAndClose, &self.key, Value::Number(self.count));
        let closed = async {
            let mut socket = timeout(SEND_TIMEOUT, connection.transmit(&self.input)).await??;
            if self.ending != Ending::Half {
                return anyhow::Ok(None);
            }
            socket.shutdown().await?;
            Ok(Some(socket))
        };

        match closed.await {
            Ok(socket) => {
                actor.complete(Event { stage: Stage::Ok, ..event });
                socket
            }
            Err(error) => {
                actor.complete_unsuccessful(event, Outcome::Unknown(error.to_string()));
                None
            }
        }
    }

    /// Reads the key until the burst is complete or has stalled. All reads are one operation.
    async fn watch(&self, actor: &mut Actor, reader: &mut ResendingClient) {
        let event = actor.invoke(reader.server(), Action::Read, &self.key, Value::None);
        let read = format!("GET {}", self.key);
        let mut seen = 0;
        let mut progressed = Instant::now();
        while seen < self.count && progressed.elapsed() < BURST_STALL_MAX {
            sleep(POLL_INTERVAL).await;
            let reply = reader.attempt(&read, Timing::GO_REDIS).await.unwrap_or_default();
            let count = reply.first().and_then(|count| count.parse().ok()).unwrap_or(0);
            if count > seen {
                seen = count;
                progressed = Instant::now();
            }
        }
        actor.complete(Event { stage: Stage::Ok, value: Value::Number(seen), ..event });
    }
}
