//! Redis client connections: long pipelines, large commands, logins, and other protocols.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use redis::{Commands, cmd};

use crate::common::until::TIMEOUT;
use crate::common::world::{World, redis};

/// A client that shows the protocol as it is.
pub(crate) struct Raw(BufReader<TcpStream>);

impl Raw {
    pub(crate) fn connect(url: &str) -> std::io::Result<Self> {
        let socket = TcpStream::connect(url.trim_start_matches("http://"))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        Ok(Self(BufReader::new(socket)))
    }

    /// Connects, and sends the first bytes.
    pub(crate) fn sending(url: &str, bytes: impl AsRef<[u8]>) -> Self {
        let mut client = Self::connect(url).expect("connected");
        client.send(bytes);
        client
    }

    pub(crate) fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.get_mut().write_all(bytes.as_ref()).expect("the server reads");
    }

    /// Closes only the sending side.
    pub(crate) fn half_close(&mut self) {
        self.0.get_ref().shutdown(Shutdown::Write).expect("connected");
    }

    /// Waits a second for a reply that must not come, and closes, like a client with that timeout.
    pub(crate) fn time_out(mut self) {
        self.0.get_ref().set_read_timeout(Some(Duration::from_secs(1))).expect("a timeout");
        let mut reply = String::new();
        assert!(self.0.read_line(&mut reply).is_err(), "the command has not waited: {reply}");
    }

    /// The next line, which is empty if the server has closed the connection.
    pub(crate) fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).expect("a line");
        line.trim_end().into()
    }

    /// Reads a line that begins like this.
    #[track_caller]
    pub(crate) fn expect(&mut self, start: &str) {
        let line = self.line();
        assert!(line.starts_with(start), "{line:.200} instead of {start}");
    }

    /// Discards everything until the server closes the connection. Returns the number of bytes.
    pub(crate) fn drain(&mut self) -> usize {
        let bytes = std::io::copy(&mut self.0, &mut std::io::sink()).expect("closed");
        bytes.try_into().expect("it fits")
    }

    /// Everything until the server closes the connection.
    pub(crate) fn rest(&mut self) -> String {
        let mut rest = String::new();
        self.0.read_to_string(&mut rest).expect("closed");
        rest
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_pipeline_that_is_sent_before_any_reply_is_read_never_deadlocks() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1]).await;
    let value = "x".repeat(100_000);
    let echo = cmd("ECHO").arg(&value).get_packed_command();
    // 100 MB, also behind a command that blocks.
    for (first, reply) in [("PING\r\n", "+PONG"), ("BLPOP jobs 0\r\n", "*2")] {
        let mut client = Raw::sending(&coordinator.url, first);
        (0..1000).for_each(|_| client.send(&echo));
        redis(&coordinator.url)
            .lpush::<_, _, ()>(if reply == "*2" { "jobs" } else { "x" }, 1)
            .expect("pushed");
        client.expect(reply);
        let lines = std::iter::repeat_with(|| client.line()).take_while(|line| !line.is_empty());
        assert_eq!(lines.filter(|line| *line == value).take(1000).count(), 1000);
    }

    // 400 MB are too much. Still, each command has a reply, and those with an error have no effect.
    let mut client = Raw::connect(&coordinator.url).expect("connected");
    (0..4000).for_each(|_| client.send(&echo));
    client.send("INCR late\r\n");
    let replies = client.rest();
    let (executed, refused) = replies.split_at(replies.find('-').expect("an error"));
    assert!(refused.lines().all(|line| line.starts_with("-UNAVAILABLE ")), "{refused:.200}");
    assert_eq!(executed.lines().count() / 2 + refused.lines().count(), 4001);
    assert_eq!(redis(&coordinator.url).exists("late"), Ok(false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_command_is_executed_or_refused_but_keeps_its_connection() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1]).await;
    let mut client = redis(&coordinator.url);
    let keys: Vec<u32> = (0..150_000).collect();
    client.mset::<_, _, ()>(&[(0, 1), (149_999, 1)]).expect("written");
    assert_eq!(client.exists(&keys), Ok(2));
    assert_eq!(client.del(&keys), Ok(2));

    let long = cmd("SET").arg("k").arg(vec![b'x'; 9 << 20]).get_packed_command();
    let many = cmd("DEL").arg(vec!["k"; 2_000_000]).get_packed_command();
    let sent = [b"INCR n\r\n", &*long, &many, b"MULTI\r\nINCR n\r\n", &long, b"EXEC\r\nINCR n\r\n"];
    let mut client = Raw::sending(&coordinator.url, sent.concat());
    let long = "-ERR value too large";
    let many = "-ERR command too large";
    for reply in [":1", long, many, "+OK", "+QUEUED", long, "-EXECABORT", ":2"] {
        client.expect(reply);
    }
}

/// The replies are Redis's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_users_knows_only_the_default_user() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1]).await;
    let mut client = Raw::connect(&coordinator.url).expect("connected");
    for (sent, reply) in [
        ("AUTH unknown wrong", "-WRONGPASS "),
        ("AUTH default any", "+OK"),
        ("AUTH any", "-ERR AUTH <password> called without"),
        ("AUTH default any more", "-ERR syntax error"),
        ("HELLO 3 SETNAME name AUTH unknown wrong", "-WRONGPASS "),
        ("HELLO 3 SETNAME name AUTH default", "-ERR Syntax error in HELLO option 'AUTH'"),
        ("HELLO three", "-ERR Protocol version is not an integer"),
        ("HELLO 4", "-NOPROTO "),
        ("CLIENT GETNAME", "$-1"),
        ("QUIT\r\nSET k 1", "+OK"),
    ] {
        client.send(format!("{sent}\r\n"));
        client.expect(reply);
    }
    assert_eq!(client.rest(), "");
    assert_eq!(redis(&coordinator.url).exists("k"), Ok(false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_and_redis_are_never_taken_for_each_other() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1]).await;
    for head in [
        "PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\nPOST / HTTP/1.1\r\nHost: a",
        "PING\r\nPUT /kv HTTP/1.0",
        "unknown\r\nhost:a",
    ] {
        let replies = Raw::sending(&coordinator.url, format!("{head}\r\n\r\nSET k 1\r\n")).rest();
        assert!(replies.contains("-ERR Protocol error"), "{replies}");
    }
    assert_eq!(redis(&coordinator.url).exists("k"), Ok(false));

    let long = format!("SET k {}", "x".repeat(10_000));
    for (first, second, reply) in [
        ("PI", "NG\r\n", "+PONG"),
        (&long, "\r\n", "+OK"),
        ("SET k 'a HTTP/1.1'", "\r\n", "+OK"),
        ("\r\n", "GET /health HTTP/1.0\r\n\r\n", "HTTP/1.0 200"),
        ("GET /health", " HTTP/1.0\r\n\r\n", "HTTP/1.0 200"),
    ] {
        let mut client = Raw::sending(&coordinator.url, first);
        // Makes two packets likely.
        tokio::time::sleep(Duration::from_millis(50)).await;
        client.send(second);
        client.expect(reply);
    }
}
