//! A Redis client that shows replies and pushes in their order, with or without TLS.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use redis::{Parser, Value};
use rustls::{ClientConnection, StreamOwned};
use sagedb_base::tls::trusting;

use super::http::Http;
use super::until::{TIMEOUT, until};
use super::world::{World, port_of};

/// The authority of servers with TLS, in the directory of a test.
const AUTHORITY: &str = "certs/ca.pem";

/// A client that shows replies and pushes in the order in which they arrive.
pub(crate) struct Client<S>(S, Parser);

/// Repeats a read that a signal has interrupted. The kernel doesn't if the socket has a timeout,
/// and each server that is frozen or resumed sends a `SIGCHLD`.
struct Uninterrupted<'a, S>(&'a mut S);

impl<S: Read> Read for Uninterrupted<'_, S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.0.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

pub(crate) fn connect(url: &str) -> Client<TcpStream> {
    let socket = TcpStream::connect(("127.0.0.1", port_of(url))).expect("a connection");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    Client(socket, Parser::new())
}

impl Client<TcpStream> {
    /// A handle with which another thread can close the connection.
    pub(crate) fn socket(&self) -> TcpStream {
        self.0.try_clone().expect("a file descriptor")
    }
}

impl<S: Read + Write> Client<S> {
    pub(crate) fn over(stream: S) -> Self {
        Self(stream, Parser::new())
    }

    /// Sends commands in one write.
    pub(crate) fn send_pipeline(&mut self, lines: &[impl AsRef<str>]) -> io::Result<()> {
        let lines: Vec<&str> = lines.iter().map(AsRef::as_ref).collect();
        self.0.write_all((lines.join("\r\n") + "\r\n").as_bytes())
    }

    pub(crate) fn send(&mut self, line: &str) {
        self.send_args(&line.split(' ').collect::<Vec<_>>());
    }

    /// The next reply, which must be an error, with its whole text.
    pub(crate) fn next_error(&mut self) -> String {
        let reply = self.1.parse_value(Uninterrupted(&mut self.0)).and_then(Value::extract_error);
        reply.expect_err("an error").to_string()
    }

    fn send_args(&mut self, args: &[&str]) {
        let mut command = redis::Cmd::new();
        command.arg(args);
        self.0.write_all(&command.get_packed_command()).expect("sent");
    }

    /// The next reply or push as a line of text, or `closed`. Its type shows: `1` is a string,
    /// `:1` an integer, and `[1]` an array. A push has no brackets.
    pub(crate) fn next(&mut self) -> String {
        fn show(value: &Value) -> String {
            let list = |items: &[Value]| items.iter().map(show).collect::<Vec<_>>().join(" ");
            match value {
                Value::Array(items) => format!("[{}]", list(items)),
                Value::Push { kind, data } => format!("{kind} {}", list(data)),
                Value::BulkString(text) => String::from_utf8_lossy(text).into_owned(),
                Value::SimpleString(text) => text.clone(),
                Value::Int(number) => format!(":{number}"),
                Value::Okay => "OK".into(),
                Value::ServerError(error) => error.code().into(),
                other => format!("{other:?}"),
            }
        }
        match self.1.parse_value(Uninterrupted(&mut self.0)) {
            Ok(value) => show(&value),
            Err(error) if error.is_timeout() => panic!("nothing has arrived"),
            Err(_) => "closed".into(),
        }
    }

    pub(crate) fn call(&mut self, line: &str) -> String {
        self.send(line);
        self.next()
    }

    /// Calls a script with these declared keys.
    pub(crate) fn eval(&mut self, script: &str, keys: &[&str]) -> String {
        self.send_args(&[&["EVAL", script, &keys.len().to_string()], keys].concat());
        self.next()
    }
}

/// Waits until a server with TLS is ready.
pub(crate) async fn until_secure(world: &World, url: &str) {
    let builder = sagedb_client::http(Some(&world.directory().join(AUTHORITY)));
    let client = builder.expect("an authority").no_proxy().timeout(TIMEOUT).build();
    let http = Http { client: client.expect("the client can be built") };
    until("the server is ready", async || http.ready(url).await).await;
}

/// A client of a server with TLS and users. It speaks RESP3.
pub(crate) fn log_in(world: &World, url: &str, token: &str) -> Client<impl Read + Write + use<>> {
    let config = trusting(Some(&world.directory().join(AUTHORITY))).expect("an authority");
    let tls = ClientConnection::new(Arc::new(config), "127.0.0.1".try_into().expect("a name"));
    let mut client = Client(StreamOwned::new(tls.expect("TLS"), connect(url).0), Parser::new());
    client.call(&format!("HELLO 3 AUTH default {token}"));
    client
}
