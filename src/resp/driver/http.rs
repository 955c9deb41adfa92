//! Executes the commands of an HTTP request, as a connection that ends after them.
//!
//! The request gets a [`Driver`] and a session of its own, and so passes the checks of any Redis
//! client. Only two things differ: its commands have been parsed already, and its results go to the
//! caller instead of a socket. For example, a transaction in database 3 becomes these batches:
//!
//! ```text
//! SELECT 3, MULTI    if one of these fails, nothing else is sent
//! SET a 1, INCR b    if one is refused, its error explains why `EXEC` has failed
//! EXEC               its elements are the results
//! ```

use std::future::Ready;
use std::io;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use sagedb_base::runtime::boxed_in_place;
use sagedb_base::socket::SocketProbe;
use sagedb_protocol::redis::{Argv, UnitResult};
use sagedb_types::error::Error;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, join, sink};
use tokio::time::{Sleep, sleep};

use crate::backend::{CommandRequest, Commands, Delivery, ResultFuture, ResultSink};
use crate::resp::RespServer;
use crate::resp::advertising::ClientEndpoint;
use crate::resp::commands::Client;
use crate::resp::connection::parser::held_bytes;
use crate::resp::connection::{BATCH_COMMANDS_MAX, CommandBatch};
use crate::resp::driver::{Driver, idempotency};
use crate::resp::session::{Answer, Disconnect, Session};
use crate::resp::unsupported::check_over_http;

/// How often a request that waits, as during `CLIENT PAUSE`, checks whether its client has left.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

impl Commands for RespServer {
    fn execute(
        self: Arc<Self>,
        request: CommandRequest,
        results: ResultSink<'_>,
    ) -> ResultFuture<'_, Option<Arc<dyn Delivery>>, CommandError> {
        boxed_in_place(|| execute(self, request, results))
    }
}

async fn execute(
    server: Arc<RespServer>,
    request: CommandRequest,
    results: ResultSink<'_>,
) -> Result<Option<Arc<dyn Delivery>>, CommandError> {
    let idempotency_key = idempotency::key_of(&request)?;
    let CommandRequest { commands, is_transaction, database, login, socket, response, .. } =
        request;

    let mut memory = None;
    let user = login.as_ref().and_then(|login| login.user()).map(Arc::as_ref);
    server.options.received.hold(
        &mut memory,
        user,
        commands.iter().flatten().map(|args| held_bytes(args)).sum(),
    )?;

    let limits = server.parser_limits(true);
    let commands = commands.into_iter().map(|args| {
        let args = args?;
        limits.check_arguments(&args)?;
        check_over_http(&args)?;
        Ok(args)
    });

    let stopped = server.options.stopping.clone().cancelled_owned();
    let client = Client::new(server, ClientEndpoint::of_request(&socket), Arc::default());
    let input = UntilClosed { probe: socket.probe.clone(), timer: None };
    let mut connection =
        ShortConnection { driver: Driver::new(client, join(input, sink()), stopped), closed: None };
    connection.driver.session = Session::logged_in(login);
    connection.driver.client.response = Some(response);
    connection.driver.client.idempotency_key = idempotency_key;

    if database != 0 {
        connection.call(&["select", &database.to_string()]).await?;
    }
    if is_transaction {
        connection.call(&["multi"]).await?;
        connection.transact(commands, results).await?;
    } else {
        connection.pipeline(commands, results).await;
    }
    Ok(connection.driver.client.take_delivery())
}

/// The connection of one request.
struct ShortConnection<S> {
    driver: Driver<S>,
    /// Once the driver has ended the connection: the error of all later commands.
    closed: Option<CommandError>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ShortConnection<S> {
    /// Executes one command that the client has not sent itself.
    async fn call(&mut self, args: &[&str]) -> Result<Reply, CommandError> {
        let args = args.iter().map(|arg| Bytes::copy_from_slice(arg.as_bytes())).collect();
        let mut result = Ok(Reply::Nil);
        let mut keep = |only| {
            result = only;
            true
        };
        self.pipeline([Ok(Argv::new(args))].into_iter(), &mut keep).await;
        as_error(result)
    }

    /// Queues the commands of the open transaction, and commits it.
    async fn transact(
        &mut self,
        commands: impl Iterator<Item = Result<Argv, CommandError>>,
        results: ResultSink<'_>,
    ) -> Result<(), CommandError> {
        let mut refusal = None;
        let mut record_refusal = |queued| {
            if let Err(error) = as_error(queued) {
                refusal.get_or_insert(error);
            }
            true
        };
        self.pipeline(commands, &mut record_refusal).await;

        // Without `EXEC`, none of the commands executes.
        match refusal {
            None => {}
            Some(CommandError::Unavailable(reason) | CommandError::OutcomeUnknown(reason)) => {
                return Err(CommandError::Unavailable(reason));
            }
            Some(error @ (CommandError::Refused(_) | CommandError::Aborted(_))) => {
                let reason = error.into_text();
                let text = format!("EXECABORT Transaction discarded because of: {reason}");
                return Err(CommandError::Refused(text));
            }
        }

        // Another attempt may find a missing script, so its commands would get other replies.
        if self.driver.client.idempotency_key.is_some()
            && let Some(text) = self.driver.session.queued_error()
        {
            return Err(CommandError::Refused(text.to_owned()));
        }

        let Reply::Array(replies) = self.call(&["exec"]).await? else {
            return Err(Error::outcome_unknown("the reply to EXEC is no array").into());
        };
        for reply in replies {
            results(Ok(reply));
        }
        Ok(())
    }

    /// Executes commands in as few batches as possible. Each gets one result.
    async fn pipeline(
        &mut self,
        commands: impl Iterator<Item = Result<Argv, CommandError>>,
        results: ResultSink<'_>,
    ) {
        let mut commands = commands.peekable();
        while let Some(first) = commands.next() {
            match first {
                Err(error) => self.execute(CommandBatch::Skipped(None, error), 1, results).await,
                Ok(first) => {
                    let mut batch = vec![first];
                    while batch.len() < BATCH_COMMANDS_MAX
                        && let Some(Ok(next)) = commands.next_if(Result::is_ok)
                    {
                        batch.push(next);
                    }
                    let count = batch.len();
                    self.execute(CommandBatch::Commands(batch), count, results).await;
                }
            }
        }
    }

    /// Executes a batch of `count` commands.
    ///
    /// A Redis client notices if its connection ends before the last reply. Here, each remaining
    /// command gets an error instead, which says whether the command may have executed.
    async fn execute(&mut self, batch: CommandBatch, count: usize, results: ResultSink<'_>) {
        if self.closed.is_none() && self.driver.link.is_killed().await {
            self.closed = Some(self.closing_error());
        }

        let mut missing = count;
        let mut counting = |result| {
            missing -= 1;
            results(result)
        };
        let error = if let Some(error) = &self.closed {
            error.clone()
        } else {
            let has_slot = &mut None::<Ready<bool>>;
            let ended = self.driver.execute_batch(batch, has_slot, Some(&mut counting)).await;
            let error = match ended {
                Ok(None) => return,
                // The session has answered all commands that it has admitted.
                Ok(Some(Disconnect::Close(_) | Disconnect::SendAway(_))) => self.closing_error(),
                Ok(Some(Disconnect::Drop)) | Err(_) => {
                    Error::outcome_unknown("the request was killed, or its user has changed").into()
                }
            };
            self.closed = Some(self.closing_error());
            error
        };

        for _ in 0..missing {
            results(Err(error.clone()));
        }
    }

    /// Why commands are not executed after the end of the connection.
    fn closing_error(&self) -> CommandError {
        let node = &self.driver.node;
        let reason = if node.is_isolated {
            "this node reaches no quorum; connect to another node"
        } else if node.is_loading {
            "this node is still loading its data"
        } else {
            "the request was killed, or its user has changed"
        };
        Error::unavailable(reason).into()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Driver<S> {
    /// Waits until an HTTP response may take more replies. Returns whether it had to.
    pub(super) async fn wait_for_response_memory(&mut self) -> bool {
        // The response has the earlier replies by now, and counts them itself.
        drop(mem::take(&mut self.link.socket.reserved));
        let Some(response) = self.client.response.as_ref().filter(|response| !response.may_grow(0))
        else {
            return false;
        };
        response.reserve(0).await;
        true
    }

    /// Passes on the result of a command of an HTTP request. A kept pop returns to its list if the
    /// response has no place for its reply.
    pub(super) async fn pass_result(&mut self, mut answer: Answer, results: ResultSink<'_>) {
        let is_kept_pop = answer.result.as_mut().is_ok_and(|reply| self.client.receive_pop(reply));
        self.record(&answer);

        let is_in_response = results(answer.result);
        if is_kept_pop && !is_in_response {
            self.client.return_last_pop();
        }
        self.yield_if_due().await;
    }
}

/// Turns an error reply into an error.
fn as_error(result: UnitResult) -> UnitResult {
    match result {
        Ok(Reply::Error(text)) => Err(CommandError::Refused(text)),
        result => result,
    }
}

/// The input of a request's connection. It has no bytes, and ends when the HTTP client closes.
struct UntilClosed {
    probe: SocketProbe,
    timer: Option<Pin<Box<Sleep>>>,
}

impl AsyncRead for UntilClosed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        _: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.probe.is_open() {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(PROBE_INTERVAL)));
            ready!(timer.as_mut().poll(cx));
            self.timer = None;
        }
        Poll::Ready(Ok(()))
    }
}
