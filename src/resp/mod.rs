//! Redis clients: the commands of Redis, on the port that serves HTTP.
//!
//! ```text
//! parser           commands as they arrive
//! connection       the socket of a client, and the memory that it may take
//! pipelining       whether a client may resend a command that has failed
//! isolation        whether this node reaches no quorum, and sends its clients elsewhere
//! session          one client: login, database, MULTI; and what commands arrive together
//! wait_queue       clients that wait for elements
//! pubsub           hands messages to subscribers, and invalidations to clients with caches
//! libraries        the functions of the cluster
//! discovery        the nodes, as Sentinel and Redis Cluster describe them
//! info, activity   statistics, the slow log, and monitors
//! reference, unsupported   what commands exist
//! ```
//!
//! Commands on keys are functions in the crate [`keyspace`], which the leaders execute.

mod activity;
mod call;
mod connection;
mod discovery;
mod errors;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod info;
mod isolation;
mod libraries;
mod pace;
mod pubsub;
mod reference;
mod session;
mod unsupported;
mod wait_queue;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::poll;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use crate::backend::{Options, RedisKv};
use crate::resp::activity::ClientActivity;
use crate::resp::connection::{CommandBatch, RespSocket};
use crate::resp::discovery::ClientDiscovery;
use crate::resp::info::Samples;
use crate::resp::isolation::Isolation;
use crate::resp::libraries::Libraries;
use crate::resp::pubsub::Broker;
use crate::resp::session::{ClientTable, RespSession};
use crate::resp::wait_queue::WaitQueue;
use crate::runtime::when_woken;
use crate::scripts::{self, ScriptCache};
use crate::types::host;
use crate::types::key::Key;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;

pub(crate) use self::connection::parser::{INLINE_BYTES_MAX, is_http_request};
pub(crate) use self::discovery::{ClientEndpoint, DiscoveryOptions};

/// How long a pipeline may continue once its connection should be closed. If it is cut off, its
/// client may resend what was executed.
const PIPELINE_DRAIN_MAX: Duration = Duration::from_secs(3);

/// State shared by all Redis connections of a server.
pub(crate) struct RespServer<K> {
    kv: Arc<K>,
    options: Options,
    started: Instant,
    /// Blocked clients, by key and by what they compete for there.
    waiting: WaitQueue<(Key, Bytes)>,
    /// The scripts that clients can call by their hashes.
    scripts: Mutex<ScriptCache>,
    libraries: Libraries,
    clients: ClientTable,
    /// The number of clients so far.
    last_client: AtomicU64,
    /// Random, so that the id of a client at another node names no client here. Ids stay below
    /// 2^53, which JavaScript can count to.
    client_id_base: u64,
    /// The commands that cluster ports have served although their replica didn't lead the slot.
    forwarded: AtomicU64,
    activity: ClientActivity,
    broker: Arc<Broker>,
    isolation: Isolation,
    discovery: ClientDiscovery,
    samples: Samples,
    /// Differs after each start.
    run_id: String,
}

impl<K: RedisKv> RespServer<K> {
    pub(crate) fn new(kv: Arc<K>, options: Options, discovery: DiscoveryOptions) -> Arc<Self> {
        let server = Arc::new(Self {
            kv,
            activity: ClientActivity::new(
                options.counters.requests.clone(),
                options.slow_log.clone(),
            ),
            options,
            started: host::now(),
            waiting: WaitQueue::default(),
            scripts: Mutex::default(),
            clients: ClientTable::default(),
            last_client: AtomicU64::new(0),
            client_id_base: host::random() >> 16,
            forwarded: AtomicU64::new(0),
            libraries: Libraries::default(),
            broker: Arc::default(),
            isolation: Isolation::default(),
            discovery: ClientDiscovery::new(discovery),
            samples: Samples::default(),
            run_id: scripts::sha1(&host::random().to_le_bytes()),
        });
        scripts::register(Arc::<Self>::downgrade(&server));
        server
    }

    /// Does the server's periodic work. Never returns.
    pub(crate) async fn maintain(&self) {
        let announcing = self.discovery.announce(&*self.kv, &self.broker);
        let tracking = self.broker.monitor_tracking();
        let isolation = self.isolation.monitor(&*self.kv);
        tokio::join!(biased; isolation, announcing, tracking, self.sample(), self.follow_users());
    }

    fn is_isolated(&self) -> bool {
        self.isolation.is_isolated(&*self.kv)
    }

    /// Serves one client until it leaves. If `stopping` is cancelled or this node becomes isolated,
    /// the connection is closed once it has no pipeline in flight.
    ///
    /// After the first command, `admit` says whether a connection slot is free. `refuse` waits
    /// until the port refuses connections. `may_be_silent` exempts the client from the idle
    /// timeout.
    pub(crate) async fn serve(
        self: Arc<Self>,
        socket: impl AsyncRead + AsyncWrite + Unpin,
        endpoint: ClientEndpoint,
        (admit, refuse): (impl Future<Output = bool>, impl Future<Output = ()>),
        stopping: CancellationToken,
        may_be_silent: Arc<AtomicBool>,
    ) -> io::Result<()> {
        let isolated = self.isolation.next();
        let draining = stopping.child_token();
        let mut session = RespSession::new(Arc::clone(&self), endpoint, &draining, may_be_silent);
        let mut connection = RespSocket::new(socket, session.limits(), self.options.unsent.clone());
        let ending = {
            let mut answering =
                std::pin::pin!(self.answer(&mut session, &mut connection, admit, &draining));
            tokio::select! {
                biased;
                ending = answering.as_mut() => ending?,
                () = when_woken(isolated.cancelled()) => {
                    draining.cancel();
                    answering.await?
                }
            }
        };
        let last_reply = match ending {
            Disconnect::Drop => return Ok(()),
            Disconnect::Close(last_reply) => last_reply,
            Disconnect::SendAway(last_reply) => {
                refuse.await;
                last_reply
            }
        };
        connection.replies.extend(last_reply);
        connection.flush(session.protocol, session.user()).await?;
        drop(session);
        connection.close().await
    }

    /// Answers commands until the connection must end.
    async fn answer<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        session: &mut RespSession<K>,
        connection: &mut RespSocket<S>,
        admit: impl Future<Output = bool>,
        draining: &CancellationToken,
    ) -> io::Result<Disconnect> {
        let mut admit = Some(admit);
        let closing = session.closing();
        let mut close_by = None;
        let mut closed = when_woken(closing.cancelled());
        let mut is_draining = false;
        let mut may_have_written = false;
        // Refused commands may include `MULTI` or `SELECT`, so later ones must not execute either.
        let mut has_refused = false;
        while !session.has_quit {
            // `closing` is a child of `draining`.
            is_draining = is_draining || poll!(&mut closed).is_ready();
            if is_draining && !draining.is_cancelled() {
                // `CLIENT KILL`
                return Ok(Disconnect::Drop);
            }
            if is_draining
                && host::now() >= *close_by.get_or_insert(host::now() + PIPELINE_DRAIN_MAX)
            {
                break;
            }
            let Some(batch) = connection.next_batch(session.limits(), session.user()) else {
                if is_draining || connection.is_shedding() {
                    if connection.read_rest().await {
                        continue;
                    }
                    break;
                }
                let user = session.shared_user();
                tokio::select! {
                    biased;
                    is_open = connection.read(user.as_deref()) => if !is_open? {
                        return Ok(Disconnect::Drop);
                    },
                    messages = session.messages() => {
                        connection.replies = messages?;
                        connection.flush(session.protocol, session.user()).await?;
                    }
                    () = &mut closed => is_draining = true,
                }
                continue;
            };
            if let Some(admit) = admit.take()
                && !admit.await
            {
                let full = CommandError::error("max number of clients reached");
                return Ok(Disconnect::Close(Some(full.into())));
            }
            match batch {
                CommandBatch::Commands(commands)
                    if !has_refused
                        && (!self.is_isolated() || isolation::only_inspect(&commands)) =>
                {
                    may_have_written = may_have_written || !isolation::only_inspect(&commands);
                    session.answer(commands, connection).await?;
                }
                // Earlier commands of the pipeline may have taken effect.
                CommandBatch::Commands(commands) if may_have_written || draining.is_cancelled() => {
                    has_refused = true;
                    draining.cancel();
                    Box::pin(session.refuse(isolation::error(), commands.len(), connection))
                        .await?;
                }
                // This connection has changed nothing. Clients resend commands without a reply.
                CommandBatch::Commands(commands) => {
                    let loading = errors::as_loading(&isolation::error());
                    let reply = loading.filter(|_| isolation::is_health_check(&commands));
                    // An unauthenticated client must not close the port for others.
                    let ending =
                        if session.is_known() { Disconnect::SendAway } else { Disconnect::Close };
                    return Ok(ending(reply));
                }
                CommandBatch::Refused(error, commands) => {
                    Box::pin(session.refuse(error, commands, connection)).await?;
                }
                CommandBatch::Fatal(error) => return Ok(Disconnect::Close(Some(error.into()))),
            }
        }
        Ok(Disconnect::Close(None))
    }
}

/// How a connection ends, and with which last reply.
enum Disconnect {
    /// At once.
    Drop,
    /// Gracefully, so that the client can read all replies.
    Close(Option<Reply>),
    /// Like `Close`, but only once the port refuses the client's next connection.
    SendAway(Option<Reply>),
}
