//! A Redis client that takes commands as lines, and decodes the replies of searches.

use std::collections::HashMap;

use redis::{Cmd, Connection, FromRedisValue, RedisError, Value};

use crate::common::until::{TIMEOUT, until};

/// How the text of an error begins if the server has sent no reply.
pub(super) const NO_REPLY: &str = "no reply";
/// The keys of a search without hits.
pub(super) const NOTHING: [&str; 0] = [];
/// Executes the rest of the line in a script.
pub(super) const IN_SCRIPT: &str = "EVAL 'return redis.call(unpack(ARGV))' 0";

/// A connection that speaks RESP2.
pub(super) struct Client {
    pub(super) connection: Connection,
}

impl Client {
    pub(super) fn new(url: &str) -> Self {
        Self::connect(url).expect("a connection")
    }

    fn connect(url: &str) -> Result<Self, RedisError> {
        let connection = redis::Client::open(url.replacen("http", "redis", 1))?.get_connection()?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self { connection })
    }

    /// The reply, or the text of the first error in it.
    pub(super) fn send(&mut self, command: &Cmd) -> Result<Value, String> {
        command.query::<Value>(&mut self.connection).map_err(|error| match error.code() {
            Some(code) => format!("{code} {}", error.detail().unwrap_or_default()),
            None => format!("{NO_REPLY}: {error}"),
        })
    }

    /// The reply to a command that must succeed.
    #[track_caller]
    pub(super) fn call<T: FromRedisValue>(&mut self, line: &str) -> T {
        parse(self.send(&command(line)).expect(line))
    }

    /// Executes a command that must succeed.
    #[track_caller]
    pub(super) fn run(&mut self, line: &str) {
        self.send(&command(line)).expect(line);
    }

    /// Executes commands in one pipeline. All must succeed.
    #[track_caller]
    pub(super) fn run_all(&mut self, lines: impl Iterator<Item = String>) {
        let mut pipeline = redis::pipe();
        for line in lines {
            pipeline.add_command(command(&line));
        }
        pipeline.exec(&mut self.connection).expect("all commands succeed");
    }

    /// The replies of a transaction, or its first error.
    pub(super) fn multi(&mut self, lines: &[&str]) -> Result<Vec<Value>, String> {
        self.run("MULTI");
        for line in lines {
            if let Err(error) = self.send(&command(line)) {
                self.run("DISCARD");
                return Err(error);
            }
        }
        self.send(&command("EXEC")).map(parse)
    }

    /// Checks that the server replies with an error that contains `text`.
    #[track_caller]
    pub(super) fn assert_refused(&mut self, line: &str, text: &str) {
        let error = self.send(&command(line)).expect_err(line);
        assert!(error.contains(text) && !error.starts_with(NO_REPLY), "{line:.200}: {error}");
    }

    /// Checks that a name is neither an index nor an alias.
    #[track_caller]
    pub(super) fn assert_no_index(&mut self, name: &str) {
        let error = self.send(&search(name, "*")).expect_err(name);
        assert_eq!(error, format!("{name}: no such index"));
    }

    /// All keys that a query finds, sorted.
    #[track_caller]
    pub(super) fn keys(&mut self, index: &str, query: &str) -> Vec<String> {
        all_keys(self.send(&search(index, query)).expect(query))
    }

    /// The keys of the hits of a `KNN` query with the parameter `$vector`, the nearest first.
    #[track_caller]
    pub(super) fn nearest(&mut self, index: &str, query: &str, vector: &[u8]) -> Vec<String> {
        let options = "NOCONTENT SORTBY distance DIALECT 2 PARAMS 2 vector";
        let mut search = command(&format!("FT.SEARCH {index} '{query}' {options}"));
        search.arg(vector);
        hits(self.send(&search).expect(query)).1
    }

    /// The names in `FT._LIST`, sorted.
    #[track_caller]
    pub(super) fn indexes(&mut self) -> Vec<String> {
        sorted(self.call::<Vec<String>>("FT._LIST"))
    }

    /// One field of `FT.INFO`.
    #[track_caller]
    pub(super) fn info<T: FromRedisValue>(&mut self, index: &str, field: &str) -> T {
        let mut fields: HashMap<String, Value> = self.call(&format!("FT.INFO {index}"));
        parse(fields.remove(field).expect(field))
    }
}

/// The first reply after an outage, and the client that got it.
pub(super) async fn first_reply(url: &str, command: &Cmd) -> (Client, Value) {
    until("the command is served", async || {
        let mut client = Client::connect(url).map_err(|error| error.to_string())?;
        match client.send(command) {
            Ok(reply) => Ok((client, reply)),
            Err(error) if is_retryable(&error) || error.starts_with(NO_REPLY) => Err(error),
            Err(error) => panic!("the error does not ask for a retry: {error}"),
        }
    })
    .await
}

pub(super) fn is_retryable(error: &str) -> bool {
    error.starts_with("LOADING") || error.starts_with("UNAVAILABLE")
}

/// Splits a line at spaces. Text in single quotes is one argument.
pub(super) fn command(line: &str) -> Cmd {
    let mut command = Cmd::new();
    for (at, text) in line.split('\'').enumerate() {
        if at % 2 == 1 {
            command.arg(text);
        } else {
            command.arg(text.split_whitespace().collect::<Vec<_>>());
        }
    }
    command
}

/// A search for the keys of all hits.
pub(super) fn search(index: &str, query: &str) -> Cmd {
    command(&format!("FT.SEARCH {index} '{query}' NOCONTENT LIMIT 0 10000 DIALECT 2"))
}

/// The total and the keys in a reply to `FT.SEARCH` with `NOCONTENT`.
#[track_caller]
pub(super) fn hits(reply: Value) -> (usize, Vec<String>) {
    let mut items: Vec<Value> = parse(reply);
    let total = parse(items.remove(0));
    (total, items.into_iter().map(parse::<String>).collect())
}

/// The sorted keys of such a reply, which must have all hits.
#[track_caller]
pub(super) fn all_keys(reply: Value) -> Vec<String> {
    let (total, keys) = hits(reply);
    assert_eq!(total, keys.len(), "the total of {keys:?}");
    sorted(keys)
}

/// The rows in a reply to `FT.AGGREGATE`, such as `color red count 2`.
#[track_caller]
pub(super) fn rows(reply: Value) -> Vec<String> {
    let items: Vec<Value> = parse(reply);
    items.into_iter().skip(1).map(|row| parse::<Vec<String>>(row).join(" ")).collect()
}

/// A `FLOAT32` vector that begins with `first`, and is 0 otherwise.
pub(super) fn vector(first: f32, dimensions: usize) -> Vec<u8> {
    let mut blob = vec![0; dimensions * 4];
    blob[..4].copy_from_slice(&first.to_le_bytes());
    blob
}

/// The keys `doc:N` for these numbers, sorted.
pub(super) fn documents(numbers: impl Iterator<Item = usize>) -> Vec<String> {
    sorted(numbers.map(|number| format!("doc:{number}")).collect())
}

pub(super) fn sorted(mut names: Vec<String>) -> Vec<String> {
    names.sort_unstable();
    names
}

#[track_caller]
fn parse<T: FromRedisValue>(reply: Value) -> T {
    T::from_redis_value(reply).expect("a reply of this shape")
}
