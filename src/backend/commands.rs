//! Redis commands that arrive in an HTTP request. `api` parses them and renders their replies, and
//! `resp` executes them as a short connection. See `docs/decisions/redis.md`.

use std::net::SocketAddr;
use std::sync::Arc;

use keyspace::redis::error::CommandError;
use sagedb_base::presence::Presence;
use sagedb_base::socket::SocketProbe;
use sagedb_protocol::redis::{Argv, UnitResult};
use sagedb_types::kv::write_id::IdempotencyKey;
use sagedb_users::Login;

use crate::backend::ResultFuture;
use crate::backend::responses::ResponseMemory;

/// Executes the commands of HTTP requests.
pub trait Commands: Send + Sync {
    /// Passes the result of each command to `results`, in order. Returns the pops that return to
    /// their lists unless the response is delivered, if there are any.
    ///
    /// # Errors
    /// The request has failed as a whole, and `results` has got nothing.
    fn execute(
        self: Arc<Self>,
        request: CommandRequest,
        results: ResultSink<'_>,
    ) -> ResultFuture<'_, Option<Arc<dyn Delivery>>, CommandError>;
}

/// Takes results one at a time, so that its owner can bound their memory. Returns whether the
/// response has the command's reply, instead of an error.
pub type ResultSink<'a> = &'a mut (dyn FnMut(UnitResult) -> bool + Send);

/// The commands of one request, and their context.
#[derive(Debug)]
pub struct CommandRequest {
    /// An error stands for a command whose arguments have no Redis form.
    pub commands: Vec<Result<Argv, CommandError>>,
    /// Whether the commands are one transaction, instead of a pipeline.
    pub is_transaction: bool,
    /// Makes a command or a transaction take effect once.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The Redis database.
    pub database: u8,
    /// `None` for a client without credentials.
    pub login: Option<Login>,
    /// The connection on which the request has arrived.
    pub socket: Arc<ClientSocket>,
    /// The memory of the response. Further commands wait while it may not grow.
    pub response: Arc<ResponseMemory>,
}

/// The connection of an HTTP client. Each of its requests has this in its extensions.
#[derive(Debug)]
pub struct ClientSocket {
    /// The client's address.
    pub remote: SocketAddr,
    /// The server's address.
    pub local: SocketAddr,
    /// Asks the kernel about the connection.
    pub probe: SocketProbe,
    /// Whether the client has left during an outage.
    pub presence: Arc<Presence>,
}

/// The pops from `redeliver-keys` in one response. Dropping this returns those that are not
/// confirmed to their lists.
pub trait Delivery: Send + Sync {
    /// Records that the response is flushed. If its connection stays open, that confirms the pops.
    fn record_sent(&self);

    /// Records that the client has read the response.
    fn confirm(&self);

    /// Whether the pops are confirmed.
    fn is_confirmed(&self) -> bool;
}
