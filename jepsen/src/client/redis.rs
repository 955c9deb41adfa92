//! A RESP client, built on a widely used Redis library.
//!
//! It keeps the rules of the HTTP client: a refusal proves that nothing was written, and the
//! outcome is unknown only after `-ERR the outcome …` or a broken connection. After a broken
//! connection, the next call opens another. Replies name no versions, so the client compares
//! values.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Result;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Cmd, IntoConnectionInfo as _, RedisConnectionInfo, ServerError,
    TlsCertificates, Value, cmd,
};
use serde_json::Value as Json;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

use crate::client::{Access, Compare, OVERDUE, Op, OpResult, Outcome, Reply, Request, Server, Txn};

/// How long a command may wait for a busy group (`docs/redis-errors.md`, "Overload").
const QUEUED_MAX: Duration = Duration::from_secs(60);

/// More redirections of one call are a loop.
const REDIRECTS_MAX: usize = 16;

/// A client with a connection of its own to one server, or to each cluster port. It has no slot
/// map, so that it is redirected often.
#[derive(Debug)]
pub(crate) struct RedisClient {
    ports: Vec<RedisPort>,
    /// The port of the last call.
    current: usize,
    config: AsyncConnectionConfig,
}

#[derive(Debug)]
struct RedisPort {
    server: Server,
    client: redis::Client,
    /// Open unless it has broken.
    connection: Option<MultiplexedConnection>,
}

impl RedisPort {
    fn new(server: &Server, access: &Access) -> Result<Self> {
        let url = server.url.replacen("http", "redis", 1).into_connection_info()?;
        let login = access
            .token
            .iter()
            .fold(RedisConnectionInfo::default(), RedisConnectionInfo::set_password);
        let url = url.set_redis_settings(login);

        let client = match &access.authority {
            Some(authority) => {
                let root_cert = Some(std::fs::read(authority)?);
                redis::Client::build_with_tls(url, TlsCertificates { client_tls: None, root_cert })?
            }
            None => redis::Client::open(url)?,
        };
        Ok(Self { server: server.clone(), client, connection: None })
    }
}

impl RedisClient {
    pub(crate) fn new(server: &Server, access: &Access) -> Result<Self> {
        Self::of_ports(std::slice::from_ref(server), access)
    }

    /// A client that follows `-MOVED` between these ports.
    pub(crate) fn of_ports(servers: &[Server], access: &Access) -> Result<Self> {
        let ports = servers.iter().map(|it| RedisPort::new(it, access)).collect::<Result<_>>()?;
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(OVERDUE))
            .set_response_timeout(Some(QUEUED_MAX + OVERDUE));
        Ok(Self { ports, current: 0, config })
    }

    /// The name of the server that got the last call.
    pub(crate) fn server(&self) -> Arc<str> {
        Arc::clone(&self.ports[self.current].server.name)
    }

    pub(crate) async fn send(&mut self, request: &Request) -> Outcome {
        let done = match request {
            Request::Get { key, .. } => {
                self.command(cmd("GET").arg(&**key).take(), false).await.and_then(read)
            }
            Request::Put { key, value, .. } => {
                let set = cmd("SET").arg(&**key).arg(text(value)).take();
                self.command(set, true).await.and_then(|reply| match reply {
                    Value::Okay => Ok(Reply::default()),
                    other => Err(invalid(&other)),
                })
            }
            Request::Delete { key, .. } => {
                let delete = cmd("DEL").arg(&**key).take();
                self.command(delete, true).await.and_then(|reply| match reply {
                    Value::Int(count @ 0..=1) => {
                        Ok(Reply { existed: Some(count == 1), ..Reply::default() })
                    }
                    other => Err(invalid(&other)),
                })
            }
            Request::Txn(txn) => self.transact(txn).await,
            Request::Command(args) => self
                .command(Cmd::new().arg(args).take(), true)
                .await
                .and_then(|reply| match reply {
                    Value::Okay => Ok(Reply::default()),
                    Value::Int(count) => Ok(Reply { existed: Some(count > 0), ..Reply::default() }),
                    other => read(other),
                }),
        };
        done.map_or_else(|outcome| outcome, Outcome::Ok)
    }

    /// Watches the keys of the comparisons, and writes if they have the expected values until then.
    async fn transact(&mut self, txn: &Txn) -> Result<Reply, Outcome> {
        let mismatch = || Ok(Reply { mismatch: true, ..Reply::default() });
        let mut keys = Vec::new();
        let mut expected = Vec::new();
        for compare in &txn.compare {
            let Compare::Value { key, value } = compare else {
                return Err(Outcome::Invalid("Redis clients see no versions".into()));
            };
            keys.push(key.clone());
            expected.push(Value::BulkString(text(value).into()));
        }

        let reads = keys.iter().map(|key| cmd("GET").arg(key).take()).collect();
        if self.watch(&keys, reads).await? != expected {
            return mismatch();
        }

        let commands = txn.then.iter().map(|op| match op {
            Op::Get { key } => cmd("GET").arg(key).take(),
            Op::Put { key, value } => cmd("SET").arg(key).arg(text(value)).take(),
        });
        self.exec(commands.collect(), true).await?.map_or_else(mismatch, |_| Ok(Reply::default()))
    }

    /// Watches keys, and returns the replies to `reads`. If this succeeds, the next call uses the
    /// same connection.
    pub(crate) async fn watch(
        &mut self,
        keys: &[String],
        reads: Vec<Cmd>,
    ) -> Result<Vec<Value>, Outcome> {
        // An earlier transaction may have ended before its `EXEC`.
        let watch = vec![cmd("UNWATCH"), cmd("WATCH").arg(keys).take()];
        Ok(self.call_in_transaction([watch, reads].concat(), false).await?.split_off(2))
    }

    /// Sends commands between `MULTI` and `EXEC`, and returns a reply for each; `None` if the
    /// transaction was aborted.
    pub(crate) async fn exec(
        &mut self,
        commands: Vec<Cmd>,
        writes: bool,
    ) -> Result<Option<Vec<Value>>, Outcome> {
        let count = commands.len();
        let all = [vec![cmd("MULTI")], commands, vec![cmd("EXEC")]].concat();
        match self.call_in_transaction(all, writes).await?.remove(count + 1) {
            Value::Nil => Ok(None),
            Value::Array(replies) if replies.len() == count => Ok(Some(replies)),
            other => Err(invalid(&other)),
        }
    }

    /// Like [`Self::call`], but a failure ends the connection. Keys may still be watched then, also
    /// after `EXEC`, and would abort the next transaction.
    async fn call_in_transaction(
        &mut self,
        commands: Vec<Cmd>,
        writes: bool,
    ) -> Result<Vec<Value>, Outcome> {
        let replies = self.call(commands, writes).await;
        if replies.is_err() {
            self.ports[self.current].connection = None;
        }
        replies
    }

    /// Sends one command, and returns its reply.
    pub(crate) async fn command(&mut self, command: Cmd, writes: bool) -> Result<Value, Outcome> {
        Ok(self.call(vec![command], writes).await?.remove(0))
    }

    /// Sends commands together, and returns the outcome of each.
    pub(crate) async fn pipeline(
        &mut self,
        commands: Vec<Cmd>,
        writes: bool,
    ) -> Vec<Result<Value, Outcome>> {
        let outcome = |reply| match reply {
            Value::ServerError(error) => Err(refusal(&error, writes)),
            reply => Ok(reply),
        };
        match self.exchange(&pipeline_of(commands), writes).await {
            Ok(replies) => replies.into_iter().map(outcome).collect(),
            Err(outcome) => vec![Err(outcome)],
        }
    }

    /// Sends a command on a new connection, which reads nothing by itself. `None` if that fails.
    pub(crate) async fn send_without_reading(&self, command: &Cmd) -> Option<redis::Connection> {
        let client = self.ports[self.current].client.clone();
        let command = command.get_packed_command();
        let send = move || {
            let mut connection = client.get_connection_with_timeout(OVERDUE).ok()?;
            connection.send_packed_command(&command).ok().map(|()| connection)
        };
        tokio::task::spawn_blocking(send).await.ok()?
    }

    /// Sends commands together, and returns a reply for each, unless one is an error. `writes` says
    /// whether they may have an effect if no reply comes.
    async fn call(&mut self, commands: Vec<Cmd>, writes: bool) -> Result<Vec<Value>, Outcome> {
        let pipeline = pipeline_of(commands);
        if self.ports[self.current].connection.is_none() {
            self.current = (self.current + 1) % self.ports.len();
        }

        for _ in 0..REDIRECTS_MAX {
            let replies = self.exchange(&pipeline, writes).await?;

            let mut errors = replies.iter().filter_map(|reply| match reply {
                Value::ServerError(error) => Some(error),
                _ => None,
            });
            let first = errors.next();
            // Only the last command writes: it is `EXEC`, or the only one.
            let has_failed = matches!(replies.last(), Some(Value::ServerError(_)))
                && errors.next_back().is_none_or(|last| last.code() == "EXECABORT");
            let error = match first {
                None if replies.len() == pipeline.len() => return Ok(replies),
                Some(error) if !writes || has_failed => error,
                Some(_) | None => {
                    return Err(Outcome::Invalid(format!("unexpected replies {replies:?}")));
                }
            };

            self.current = self.redirection(error).ok_or_else(|| refusal(error, writes))?;
        }
        Err(Outcome::Invalid("a loop of redirections".into()))
    }

    /// The port that a `-MOVED` names.
    fn redirection(&self, error: &ServerError) -> Option<usize> {
        let (_slot, address) =
            error.details().filter(|_| error.code() == "MOVED")?.split_once(' ')?;
        self.ports.iter().position(|port| port.server.url.ends_with(address))
    }

    async fn exchange(
        &mut self,
        pipeline: &redis::Pipeline,
        writes: bool,
    ) -> Result<Vec<Value>, Outcome> {
        let port = &mut self.ports[self.current];
        let mut connection = if let Some(connection) = port.connection.take() {
            connection
        } else {
            let client = port.client.clone();
            let config = self.config.clone();
            let opened = on_library_thread(async move {
                client.get_multiplexed_async_connection_with_config(&config).await
            });
            opened.await.map_err(|error| Outcome::Failed(format!("no connection: {error}")))?
        };

        let pipeline = pipeline.clone();
        let query = async move { (pipeline.query_async(&mut connection).await, connection) };
        let (result, connection) = on_library_thread(query).await;
        match result {
            Ok(replies) => {
                port.connection = Some(connection);
                Ok(replies)
            }
            Err(error) if !error.is_io_error() || error.is_timeout() => {
                Err(Outcome::Invalid(error.to_string()))
            }
            Err(error) if writes => Err(Outcome::Unknown(error.to_string())),
            Err(error) => Err(Outcome::Failed(error.to_string())),
        }
    }
}

/// A pipeline whose errors are replies.
fn pipeline_of(commands: Vec<Cmd>) -> redis::Pipeline {
    let mut pipeline = redis::pipe();
    pipeline.ignore_errors();
    for command in commands {
        pipeline.add_command(command);
    }
    pipeline
}

/// Runs a call of the library on the one thread that has the tasks of all its connections.
///
/// If another thread queued a command just while such a task ends, the command would get neither a
/// reply nor an error (<https://github.com/tokio-rs/tokio/issues/7714>). A killed server would then
/// seem to hang.
async fn on_library_thread<T: Send + 'static>(call: impl Future<Output = T> + Send + 'static) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
    });

    let mut task = JoinSet::new();
    task.spawn_on(call, RUNTIME.handle());
    task.join_all().await.remove(0)
}

/// What an error proves. A valid command of a user with all rights may fail only in these ways.
fn refusal(error: &ServerError, writes: bool) -> Outcome {
    let details = error.details().unwrap_or_default();
    let text = format!("{} {details}", error.code());
    match error.code() {
        // This client is patient, and no fault cuts its connections.
        _ if details.contains("the client's connection was closed") => Outcome::Invalid(text),
        "LOADING" | "UNAVAILABLE" | "MISCONF" | "OOM" | "NOGROUP" | "BUSYGROUP" => {
            Outcome::Failed(text)
        }
        "ERR" if writes && details.starts_with("the outcome of the write is unknown") => {
            Outcome::Unknown(text)
        }
        // A node was paused while it executed the request. The judge looks for such a fault.
        "ERR" if details.starts_with("the command or script took too long") => {
            Outcome::Failed(text)
        }
        _ => Outcome::Invalid(text),
    }
}

fn invalid(reply: &Value) -> Outcome {
    Outcome::Invalid(format!("unexpected reply {reply:?}"))
}

fn read(reply: Value) -> Result<Reply, Outcome> {
    let value = match reply {
        Value::Nil => None,
        reply => Some((json(&reply).ok_or_else(|| invalid(&reply))?.to_string(), 0)),
    };
    Ok(Reply { results: vec![OpResult::Read(value)], ..Reply::default() })
}

fn json(reply: &Value) -> Option<Json> {
    match reply {
        Value::BulkString(data) => Some(String::from_utf8_lossy(data).into()),
        Value::Array(items) => items.iter().map(json).collect(),
        _ => None,
    }
}

/// A text as Redis clients send it. They have no other values.
fn text(value: &Json) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::time::Instant;

    use tokio::time::timeout;

    use super::*;

    /// A server that closes each connection soon after its reply to a `PING`.
    #[expect(clippy::disallowed_methods, reason = "the server has a thread of its own")]
    fn closing_server() -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                socket.set_nodelay(true).unwrap();
                for line in BufReader::new(&socket).lines().map_while(Result::ok) {
                    if line.starts_with('*') {
                        (&socket).write_all(b"+OK\r\n").ok();
                    } else if line == "PING" {
                        break;
                    }
                }
                std::thread::sleep(Duration::from_micros(20));
            }
        });
        Server { name: "closing".into(), url }
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn a_call_ends_if_its_connection_closes_just_then() {
        let mut client = RedisClient::new(&closing_server(), &Access::default()).unwrap();
        for call in 0..10_000 {
            let ended = timeout(OVERDUE, client.command(cmd("PING"), false)).await;
            assert!(ended.is_ok(), "call {call} hangs");

            // Try all distances from the close. They are too short for a timer.
            let until = Instant::now() + Duration::from_micros(call % 121);
            while Instant::now() < until {}
        }
    }
}
