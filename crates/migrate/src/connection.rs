//! A client of the Redis protocol (RESP2). Libraries can't be used, because a replica must count
//! the bytes that it reads, and take a snapshot from the middle of the stream.

use std::fmt::{self, Display};
use std::io::{self, Write};
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use keyspace::encoding::number::integer;
use keyspace::redis::reply::Reply;
use percent_encoding::percent_decode_str;
use sagedb_base::tls::{self, ClientConfig};
use tokio::io::{
    AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, ReadHalf,
    WriteHalf,
};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_io_timeout::TimeoutStream;
use url::Url;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a read that has timed out is repeated.
const LATE_READ_PAUSE: Duration = Duration::from_millis(100);
const LINE_BYTES_MAX: u64 = 64 * 1024;
/// Redis's default `proto-max-bulk-len`.
const STRING_BYTES_MAX: u64 = 512 * 1024 * 1024;
const DEPTH_MAX: usize = 16;

/// A server, and how to log in.
#[derive(Clone)]
pub struct Endpoint {
    /// A name or an IP address.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// `None` for the default user.
    pub user: Option<String>,
    /// `None` if the server needs no `AUTH`.
    pub password: Option<String>,
    /// `None` for plain TCP.
    pub tls: Option<ClientConfig>,
}

impl Endpoint {
    /// Parses `redis://USER:PASSWORD@HOST:PORT`. `tls` gets the host if the scheme is `rediss`.
    pub fn parse(
        text: &str,
        tls: impl FnOnce(&str) -> anyhow::Result<ClientConfig>,
    ) -> anyhow::Result<Self> {
        let text = if text.contains("://") { text.to_owned() } else { format!("redis://{text}") };
        let url = Url::parse(&text)?;
        ensure!(matches!(url.scheme(), "redis" | "rediss"), "expected redis:// or rediss://");
        ensure!(
            matches!(url.path(), "" | "/") && url.query().is_none(),
            "all databases are copied, so the URL must end after the port"
        );

        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let host = url.host_str().context("it has no host")?.trim_matches(['[', ']']);
        Ok(Self {
            host: host.to_owned(),
            port: url.port().unwrap_or(6379),
            user: Some(decode(url.username())).filter(|user| !user.is_empty()),
            password: url.password().map(decode),
            tls: (url.scheme() == "rediss").then(|| tls(host)).transpose()?,
        })
    }

    /// Connects and logs in. Reads and writes fail after `silence` without progress.
    pub(super) async fn connect(&self, silence: Duration) -> anyhow::Result<RespClient> {
        let connect = async {
            let socket = TcpStream::connect((self.host.as_str(), self.port));
            let socket = timeout(CONNECT_TIMEOUT, socket).await.map_err(io::Error::from)??;
            socket.set_nodelay(true)?;

            let mut socket = TimeoutStream::new(socket);
            socket.set_read_timeout(Some(silence));
            socket.set_write_timeout(Some(silence));

            let socket: Socket = match &self.tls {
                Some(config) => {
                    let handshake = tls::connect(config, &self.host, Box::pin(socket));
                    let secured =
                        timeout(CONNECT_TIMEOUT, handshake).await.map_err(io::Error::from);
                    let secured =
                        secured.context("no TLS handshake; does it expect plain text?")?;
                    Box::pin(secured.map_err(suggest_pinning)?)
                }
                None => Box::pin(socket),
            };

            let (reader, writer) = tokio::io::split(socket);
            let reader = Reader { input: BufReader::with_capacity(64 * 1024, reader), bytes: 0 };
            let mut connection = RespClient { reader, writer: RespWriter(writer) };
            if let Some(password) = &self.password {
                let args = [Some("AUTH"), self.user.as_deref(), Some(password)];
                connection.call(&args.into_iter().flatten().collect::<Vec<_>>()).await?;
            }
            anyhow::Ok(connection)
        };
        connect.await.with_context(|| self.to_string())
    }
}

fn suggest_pinning(error: io::Error) -> anyhow::Error {
    if !error.to_string().starts_with("invalid peer certificate") {
        return error.into();
    }
    anyhow::Error::new(error)
        .context("to trust the server's certificate, add it to --source-tls-ca")
}

impl Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// An error reply.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct ErrorReply(pub(super) String);

/// Whether the same request may succeed later.
pub(super) fn is_transient(error: &anyhow::Error) -> bool {
    const CODES: [&str; 5] = ["LOADING", "NOMASTERLINK", "TRYAGAIN", "CLUSTERDOWN", "BUSY "];
    let reply = error.downcast_ref::<ErrorReply>();
    error.is::<io::Error>()
        || reply.is_some_and(|reply| CODES.iter().any(|code| reply.0.starts_with(code)))
}

pub(super) trait RespTransport: AsyncRead + AsyncWrite + Send {}
impl<T: AsyncRead + AsyncWrite + Send> RespTransport for T {}
type Socket = Pin<Box<dyn RespTransport>>;

pub(super) struct RespClient {
    pub(super) reader: Reader,
    pub(super) writer: RespWriter,
}

impl RespClient {
    /// Executes a command. An error reply becomes an [`ErrorReply`].
    pub(super) async fn call(&mut self, args: &[impl AsRef<[u8]>]) -> anyhow::Result<Reply> {
        self.writer.send(args).await?;
        succeeded(self.reader.reply().await?)
    }

    /// Sends encoded commands, and reads `count` replies meanwhile.
    pub(super) async fn pipeline(
        &mut self,
        commands: &[u8],
        count: usize,
    ) -> io::Result<Vec<Reply>> {
        let replies = async {
            let mut replies = Vec::with_capacity(count);
            for _ in 0..count {
                replies.push(self.reader.reply().await?);
            }
            Ok(replies)
        };
        Ok(tokio::try_join!(self.writer.write(commands), replies)?.1)
    }

    /// As [`RespClient::pipeline`], for writes whose replies may take long. Once all commands are
    /// sent, `overdue` replaces the connection's timeout.
    pub(super) async fn pipeline_until(
        &mut self,
        commands: &[u8],
        count: usize,
        overdue: impl Future<Output = ()>,
    ) -> io::Result<Vec<Reply>> {
        let sending = async {
            self.writer.write(commands).await?;
            overdue.await;
            Err(io::ErrorKind::TimedOut.into())
        };

        let replies = async {
            let mut replies = Vec::with_capacity(count);
            while replies.len() < count {
                match self.reader.input.fill_buf().await {
                    Ok(_) => replies.push(self.reader.reply().await?),
                    Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                        sleep(LATE_READ_PAUSE).await;
                    }
                    Err(error) => return Err(error),
                }
            }
            Ok(replies)
        };

        tokio::select! {
            biased;
            replies = replies => replies,
            failed = sending => failed,
        }
    }

    /// The names and values in a section of `INFO`.
    pub(super) async fn info(&mut self, section: &str) -> anyhow::Result<Vec<(String, String)>> {
        let text = string(self.call(&["INFO", section]).await?)?;
        let text = String::from_utf8_lossy(&text);
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        Ok(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    /// A number in a section of `INFO`.
    pub(super) async fn number(
        &mut self,
        section: &str,
        name: &str,
    ) -> anyhow::Result<Option<u64>> {
        let field = self.info(section).await?.into_iter().find(|field| field.0 == name);
        Ok(field.and_then(|(_, value)| value.parse().ok()))
    }
}

pub(super) struct RespWriter(WriteHalf<Socket>);

impl RespWriter {
    pub(super) async fn send(&mut self, args: &[impl AsRef<[u8]>]) -> io::Result<()> {
        let mut command = Vec::new();
        encode(args, &mut command);
        self.write(&command).await
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes).await?;
        self.0.flush().await
    }
}

pub(super) struct Reader {
    pub(super) input: BufReader<ReadHalf<Socket>>,
    /// The bytes of all replies so far.
    pub(super) bytes: u64,
}

impl Reader {
    /// The next line, without its end. Empty lines only keep the connection alive, and are skipped.
    pub(super) async fn line(&mut self) -> io::Result<Vec<u8>> {
        let mut line = b"\n".to_vec();
        while line == b"\n" {
            line.clear();
            if (&mut self.input).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await? == 0 {
                return Err(closed());
            }
        }
        self.bytes += line.len() as u64;
        Ok(line.strip_suffix(b"\r\n").ok_or_else(invalid)?.to_vec())
    }

    pub(super) async fn reply(&mut self) -> io::Result<Reply> {
        // The incomplete arrays, each with the number of items that it still lacks.
        let mut open = Vec::<(Vec<Reply>, i64)>::new();
        loop {
            let line = self.line().await?;
            let (kind, rest) = line.split_first().ok_or_else(invalid)?;
            let text = || String::from_utf8_lossy(rest).into_owned();
            let mut reply = match (kind, integer(rest)) {
                (b'+', _) => Reply::Status(text().into()),
                (b'-', _) => Reply::Error(text()),
                (b':', Some(number)) => Reply::Integer(number),
                (b'$' | b'*', Some(-1)) => Reply::Nil,
                (b'$', Some(len @ 0..)) => Reply::Bulk(self.string(len.cast_unsigned()).await?),
                (b'*', Some(0)) => Reply::Array(Vec::new()),
                (b'*', Some(len @ 1..)) if open.len() < DEPTH_MAX => {
                    open.push((Vec::new(), len));
                    continue;
                }
                _ => return Err(invalid()),
            };

            // The reply may complete its array, which may complete the enclosing one.
            loop {
                let Some((mut items, left)) = open.pop() else { return Ok(reply) };
                items.push(reply);
                if left > 1 {
                    open.push((items, left - 1));
                    break;
                }
                reply = Reply::Array(items);
            }
        }
    }

    async fn string(&mut self, len: u64) -> io::Result<Bytes> {
        if len > STRING_BYTES_MAX {
            return Err(invalid());
        }

        let mut string = Vec::with_capacity((len + 2).min(LINE_BYTES_MAX) as usize);
        if (&mut self.input).take(len + 2).read_to_end(&mut string).await? as u64 != len + 2 {
            return Err(closed());
        }
        self.bytes += len + 2;
        string.truncate(string.len() - 2);
        Ok(string.into())
    }
}

pub(super) fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the server has closed the connection")
}

pub(super) fn invalid() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the server doesn't speak the Redis protocol")
}

/// Appends a command.
pub(super) fn encode(args: &[impl AsRef<[u8]>], out: &mut Vec<u8>) {
    _ = write!(out, "*{}\r\n", args.len());
    for arg in args.iter().map(AsRef::as_ref) {
        _ = write!(out, "${}\r\n", arg.len());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

pub(super) fn succeeded(reply: Reply) -> anyhow::Result<Reply> {
    match reply {
        Reply::Error(text) => Err(ErrorReply(text).into()),
        reply => Ok(reply),
    }
}

pub(super) fn string(reply: Reply) -> anyhow::Result<Bytes> {
    let Reply::Bulk(string) = succeeded(reply)? else { bail!("a reply is not a string") };
    Ok(string)
}

pub(super) fn array(reply: Reply) -> anyhow::Result<Vec<Reply>> {
    let Reply::Array(items) = succeeded(reply)? else { bail!("a reply is not an array") };
    Ok(items)
}

pub(super) fn strings(reply: Reply) -> anyhow::Result<Vec<Bytes>> {
    array(reply)?.into_iter().map(string).collect()
}
