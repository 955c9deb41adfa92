//! A Redis client that acts as go-redis does by default: after a timeout, it closes its connection
//! and resends the command, without telling the application.
//!
//! It owns its sockets, because a library would close them in the background, after the resend.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::client::connection::Connection;
use crate::client::{Outcome, Server, Servers};

/// The defaults of go-redis.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRIES_MAX: usize = 3;
const BACKOFF: Duration = Duration::from_millis(8);
/// A silent Sentinel must not keep the client from resending until the outage has ended.
const SENTINEL_TIMEOUT: Duration = Duration::from_millis(300);

/// When a client gives a connection up, and when it resends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub(crate) timeout: Duration,
    /// The time from a close until the next attempt.
    pub(crate) backoff: Duration,
    /// An older connection is replaced before the next command.
    pub(crate) connection_age_max: Duration,
}

impl Timing {
    pub(crate) const GO_REDIS: Self =
        Self { timeout: TIMEOUT, backoff: BACKOFF, connection_age_max: Duration::MAX };
}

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
    connected_at: Instant,
    /// The primary in the last `+switch-master`.
    announced: watch::Receiver<usize>,
    _subscriber: JoinSet<()>,
}

impl ResendingClient {
    /// A client that connects from `source`, and begins with the node `first`.
    pub(crate) fn new(
        servers: &Servers,
        first: usize,
        source: Ipv4Addr,
        discovery: Discovery,
    ) -> Self {
        let nodes = Nodes {
            servers: servers.coordinators[..].into(),
            sentinels: servers.sentinels[..].into(),
            source,
            turn: first,
        };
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
            connected_at: Instant::now(),
            announced,
            _subscriber: subscriber,
        }
    }

    /// The server of the last attempt.
    pub(crate) fn server(&self) -> &Server {
        &self.nodes.servers[self.current]
    }

    /// Sends an inline command until it gets a reply that is no error. Nil is `None`. The timing
    /// may change meanwhile.
    ///
    /// A client without Sentinels resends only if it `may_resend`.
    pub(crate) async fn send(
        &mut self,
        command: &str,
        may_resend: bool,
        timing: impl Fn() -> Timing,
    ) -> Result<Option<String>, Outcome> {
        let resends = may_resend || self.discovery == Discovery::Sentinel;
        let retries = if resends { RETRIES_MAX } else { 0 };

        let mut errors = Vec::new();
        for _ in 0..=retries {
            match self.attempt(command, timing()).await {
                Ok(mut reply) => return Ok(reply.pop()),
                Err(error) => errors.push(error.to_string()),
            }
            sleep(timing().backoff).await;
        }
        Err(Outcome::Unknown(format!("all attempts failed: {}", errors.join("; "))))
    }

    /// Sends inline commands once, and returns the last reply. A failure closes the connection.
    pub(crate) async fn attempt(&mut self, commands: &str, timing: Timing) -> Result<Vec<String>> {
        if self.connected_at.elapsed() > timing.connection_age_max {
            self.connection = None;
        }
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
            reply = timeout(timing.timeout, connection.call(commands)) => reply??,
        };

        self.connection = Some(connection);
        Ok(reply)
    }

    async fn connect(&mut self) -> Result<Connection> {
        self.announced.mark_unchanged();
        self.connected_at = Instant::now();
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
    let mut connection = nodes.connect_to_next_sentinel().await?;
    timeout(TIMEOUT, connection.call("SUBSCRIBE +switch-master")).await??;

    loop {
        let message = timeout(TIMEOUT, connection.reply()).await??;
        let fields: Vec<&str> = message.last().context("no payload")?.split(' ').collect();
        let [.., host, port] = fields[..] else { bail!("no address in {message:?}") };
        announced.send_replace(nodes.find(host, port)?);
    }
}

/// The nodes, each of which has a main port and a Sentinel port.
#[derive(Clone, Debug)]
struct Nodes {
    servers: Arc<[Server]>,
    sentinels: Arc<[Server]>,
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
        let mut connection = self.connect_to_next_sentinel().await?;
        let reply = connection.call("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").await?;
        let [host, port] = &reply[..] else { bail!("no primary") };
        self.find(host, port)
    }

    fn find(&self, host: &str, port: &str) -> Result<usize> {
        let url = format!("http://{host}:{port}");
        self.servers.iter().position(|server| server.url == url).context("an unknown primary")
    }

    async fn connect(&self, at: usize) -> Result<Connection> {
        Connection::open(&self.servers[at], self.source).await
    }

    async fn connect_to_next_sentinel(&mut self) -> Result<Connection> {
        let at = self.rotate();
        Connection::open(&self.sentinels[at], self.source).await
    }
}
