//! A Redis client that acts as go-redis does by default: after a timeout, it closes its connection
//! and resends the command, without telling the application.
//!
//! It owns its sockets, because a library would close them in the background, after the resend.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::client::{Outcome, Server};

/// The defaults of go-redis.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRIES_MAX: usize = 3;
const BACKOFF: Duration = Duration::from_millis(8);
/// A silent Sentinel must not keep the client from resending until the outage has ended.
const SENTINEL_TIMEOUT: Duration = Duration::from_millis(300);

/// How a client chooses the node for a new connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Discovery {
    /// It takes the next node, as a load balancer does.
    RoundRobin,
    /// It asks the next node for the primary. At `+switch-master`, it closes even a busy
    /// connection.
    Sentinel,
}

#[derive(Debug)]
pub(crate) struct ResendingClient {
    nodes: Nodes,
    discovery: Discovery,
    /// The node of the last attempt.
    current: usize,
    connection: Option<Connection>,
    /// The primary in the last `+switch-master`.
    announced: watch::Receiver<usize>,
    _subscriber: JoinSet<()>,
}

impl ResendingClient {
    /// A client that connects from `source`, and begins with the node `first`.
    pub(crate) fn new(
        servers: &[Server],
        first: usize,
        source: Ipv4Addr,
        discovery: Discovery,
    ) -> Self {
        let nodes = Nodes { servers: servers.into(), source, turn: first };
        let (sender, announced) = watch::channel(first);
        let mut subscriber = JoinSet::new();
        if discovery == Discovery::Sentinel {
            subscriber.spawn(subscribe(nodes.clone(), sender));
        }

        Self {
            nodes,
            discovery,
            current: first,
            connection: None,
            announced,
            _subscriber: subscriber,
        }
    }

    /// The server of the last attempt.
    pub(crate) fn server(&self) -> &Server {
        &self.nodes.servers[self.current]
    }

    /// Sends an inline command until it gets a reply that is no error. Nil is `None`.
    pub(crate) async fn send(&mut self, command: &str) -> Result<Option<String>, Outcome> {
        let mut errors = Vec::new();
        for _ in 0..=RETRIES_MAX {
            match self.attempt(command).await {
                Ok(mut reply) => return Ok(reply.pop()),
                Err(error) => errors.push(error.to_string()),
            }
            sleep(BACKOFF).await;
        }
        Err(Outcome::Unknown(format!("all attempts failed: {}", errors.join("; "))))
    }

    /// A failure closes the connection.
    async fn attempt(&mut self, command: &str) -> Result<Vec<String>> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await?,
        };

        let switched = async {
            while self.announced.changed().await.is_ok() {
                if *self.announced.borrow() != self.current {
                    return;
                }
            }
            std::future::pending::<()>().await;
        };
        let reply = tokio::select! {
            biased;
            () = switched => bail!("+switch-master"),
            reply = timeout(TIMEOUT, connection.call(command)) => reply??,
        };

        self.connection = Some(connection);
        Ok(reply)
    }

    async fn connect(&mut self) -> Result<Connection> {
        self.announced.mark_unchanged();
        self.current = match self.discovery {
            Discovery::RoundRobin => self.nodes.rotate(),
            Discovery::Sentinel => timeout(SENTINEL_TIMEOUT, self.nodes.primary()).await??,
        };
        self.nodes.connect(self.current).await
    }
}

/// Reports each `+switch-master`. Changes to the next Sentinel if one fails or is silent.
async fn subscribe(mut nodes: Nodes, announced: watch::Sender<usize>) {
    loop {
        listen(&mut nodes, &announced).await.ok();
        sleep(SENTINEL_TIMEOUT).await;
    }
}

async fn listen(nodes: &mut Nodes, announced: &watch::Sender<usize>) -> Result<()> {
    let sentinel = nodes.rotate();
    let mut connection = nodes.connect(sentinel).await?;
    timeout(TIMEOUT, connection.call("SUBSCRIBE +switch-master")).await??;

    loop {
        let message = timeout(TIMEOUT, connection.reply()).await??;
        let fields: Vec<&str> = message.last().context("no payload")?.split(' ').collect();
        let [.., host, port] = fields[..] else { bail!("no address in {message:?}") };
        announced.send_replace(nodes.find(host, port)?);
    }
}

/// The nodes, each of which is also a Sentinel.
#[derive(Clone, Debug)]
struct Nodes {
    servers: Arc<[Server]>,
    source: Ipv4Addr,
    /// The node to try next.
    turn: usize,
}

impl Nodes {
    fn rotate(&mut self) -> usize {
        let at = self.turn;
        self.turn = (at + 1) % self.servers.len();
        at
    }

    /// Asks the next Sentinel.
    async fn primary(&mut self) -> Result<usize> {
        let sentinel = self.rotate();
        let mut connection = self.connect(sentinel).await?;
        let reply = connection.call("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").await?;
        let [host, port] = &reply[..] else { bail!("no primary") };
        self.find(host, port)
    }

    fn find(&self, host: &str, port: &str) -> Result<usize> {
        let url = format!("http://{host}:{port}");
        self.servers.iter().position(|server| server.url == url).context("an unknown primary")
    }

    async fn connect(&self, at: usize) -> Result<Connection> {
        let address: SocketAddr = self.servers[at].url.trim_start_matches("http://").parse()?;
        let socket = TcpSocket::new_v4()?;
        socket.bind((self.source, 0).into())?;
        let stream = timeout(TIMEOUT, socket.connect(address)).await??;
        Ok(Connection(BufReader::new(stream)))
    }
}

#[derive(Debug)]
struct Connection(BufReader<TcpStream>);

impl Connection {
    async fn call(&mut self, command: &str) -> Result<Vec<String>> {
        self.0.write_all(format!("{command}\r\n").as_bytes()).await?;
        self.reply().await
    }

    /// The strings and numbers of the next reply. They must not contain line breaks.
    async fn reply(&mut self) -> Result<Vec<String>> {
        let mut items = Vec::new();
        let mut missing = 1;
        while missing > 0 {
            missing -= 1;
            let line = self.line().await?;
            match line.split_at_checked(1) {
                Some(("*" | "$", "-1")) => {}
                Some(("*", count)) => missing += count.parse::<usize>()?,
                Some(("$", _)) => items.push(self.line().await?),
                Some(("+" | ":", item)) => items.push(item.into()),
                _ => bail!("{line}"),
            }
        }
        Ok(items)
    }

    async fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        ensure!(line.ends_with("\r\n"), "the connection was closed");
        Ok(line.trim_end().into())
    }
}
