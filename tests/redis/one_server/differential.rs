//! Random commands of several connections, which are spread over all nodes, compared with one
//! Redis. `SAGE_SEEDS=1..50` runs more of them.
//!
//! Each step runs on both servers, and must get the same reply. Each connection must also get the
//! same messages. A count may lag, so a step that only counts is repeated until both servers agree.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{id_of, start_nodes, until_blocked};
use crate::common::resp::{Client, connect};
use crate::common::world::World;
use crate::redis::migration::start_redis;

const CONNECTIONS: usize = 7;
const STEPS: usize = 300;
/// The promised half second, and time for a busy machine.
const LAG_MAX: Duration = Duration::from_secs(5);

/// In commands, `#` stands for a channel, and `%` for a pattern.
const CHANNELS: &[&str] = &["a", "ab", "abc", "b"];
const PATTERNS: &[&str] = &["*", "a*", "a?", "*b", "[ab]", "ab*c"];
const CHANGES: &[&str] = &[
    "SUBSCRIBE #",
    "UNSUBSCRIBE #",
    "PSUBSCRIBE %",
    "PUNSUBSCRIBE %",
    "SSUBSCRIBE #",
    "SUNSUBSCRIBE #",
    "SELECT 1",
];
const COUNTS: &[&str] = &[
    "PUBLISH # text",
    "SPUBLISH # text",
    "PUBSUB NUMSUB # b",
    "PUBSUB SHARDNUMSUB #",
    "PUBSUB NUMPAT",
    "PUBSUB CHANNELS %",
    "PUBSUB SHARDCHANNELS",
];

#[derive(Debug)]
enum Step {
    Change(String),
    Count(String),
    CountInTransaction(String),
    /// With this many keys, so that the script runs at a leader or in a coordinator.
    CountInScript(String, usize),
    List(&'static str),
    Unblock(usize, &'static str),
    Kill(usize, &'static str),
    Reconnect,
    Messages,
}

/// The connections to SageDB or to Redis.
struct Server {
    urls: Vec<String>,
    connections: Vec<Connection>,
}

struct Connection {
    client: Client<TcpStream>,
    id: String,
    /// The messages that are not compared yet.
    messages: Vec<String>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis 8.8"]
async fn connections_at_all_nodes_get_the_replies_of_one_redis() {
    let mut world = World::new();
    let redis = start_redis(&mut world, &[]).await;
    let nodes = start_nodes(&mut world, &["--shards", "3"]).await;
    let mut subject = Server::new(nodes.iter().map(|node| node.url.clone()).collect());
    let mut oracle = Server::new(vec![redis.url.clone()]);

    let seeds = std::env::var("SAGE_SEEDS").unwrap_or_else(|_| "1..2".into());
    let (first, end) = seeds.split_once("..").expect("a range");
    for seed in first.parse::<u64>().expect("a number")..end.parse().expect("a number") {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut steps: Vec<_> = (0..STEPS).map(|_| Step::draw(&mut random)).collect();
        steps.extend((0..CONNECTIONS).map(|actor| (actor, Step::Messages)));

        for (number, (actor, step)) in steps.iter().enumerate() {
            let began = Instant::now();
            loop {
                let found = subject.execute(*actor, step).await;
                let expected = oracle.execute(*actor, step).await;
                if found == expected || !step.may_lag() || began.elapsed() > LAG_MAX {
                    assert_eq!(found, expected, "seed {seed}, step {number} of {actor}: {step:?}");
                    break;
                }
            }
        }
    }
}

impl Step {
    /// A step, and the connection that takes it.
    fn draw(random: &mut SmallRng) -> (usize, Self) {
        let actor = random.random_range(0..CONNECTIONS);
        let other = (actor + random.random_range(1..CONNECTIONS)) % CONNECTIONS;
        let command = |templates, random: &mut SmallRng| {
            let text = choose(templates, random).replace('#', choose(CHANNELS, random));
            text.replace('%', choose(PATTERNS, random))
        };

        let step = match random.random_range(0..30) {
            0..12 => Self::Change(command(CHANGES, random)),
            12..18 => Self::Count(command(COUNTS, random)),
            18..20 => Self::CountInTransaction(command(COUNTS, random)),
            20..24 => Self::CountInScript(command(COUNTS, random), random.random_range(0..4)),
            24..26 => Self::List(choose(&["", " TYPE pubsub", " TYPE normal"], random)),
            26 => Self::Unblock(other, choose(&["TIMEOUT", "ERROR"], random)),
            27 => Self::Kill(other, choose(&["ID {id}", "ADDR {address}", "{address}"], random)),
            28 => Self::Reconnect,
            _ => Self::Messages,
        };
        (actor, step)
    }

    /// Whether the reply may lag: behind a summary, or behind a connection that was just closed.
    fn may_lag(&self) -> bool {
        matches!(
            self,
            Self::Count(_) | Self::CountInTransaction(_) | Self::CountInScript(..) | Self::List(_)
        )
    }
}

impl Server {
    fn new(urls: Vec<String>) -> Self {
        let connections = (0..CONNECTIONS).map(|number| Connection::open(&urls, number)).collect();
        Self { urls, connections }
    }

    /// Returns what must be the same on both servers.
    async fn execute(&mut self, actor: usize, step: &Step) -> Vec<String> {
        let own = &mut self.connections[actor];
        match step {
            Step::Change(command) => vec![own.call(command)],
            Step::Count(command) => normalize(command, &own.call(command)),
            Step::CountInTransaction(command) => {
                own.call("MULTI");
                own.call(command);
                normalize(command, &own.call("EXEC"))
            }
            Step::CountInScript(command, keys) => {
                let script = "return(redis.call(unpack(ARGV)))";
                let names = ["a ", "b ", "c "][..*keys].concat();
                normalize(command, &own.call(&format!("EVAL {script} {keys} {names}{command}")))
            }
            Step::List(filter) => {
                // In RESP2, both servers reply with a plain string.
                let list = connect(&self.urls[actor % self.urls.len()])
                    .call(&format!("CLIENT LIST{filter}"));
                sorted(list.lines().filter(|line| line.contains(" name=c")).map(comparable_fields))
            }
            Step::Unblock(other, reason) => {
                let id = self.connections[*other].id.clone();
                self.connections[*other].client.send("BLPOP empty 0");
                until_blocked(&mut connect(&self.urls[0]), &id).await;
                let reply = self.connections[actor].call(&format!("CLIENT UNBLOCK {id} {reason}"));
                vec![reply, self.connections[*other].reply()]
            }
            Step::Kill(other, filter) => {
                let victim = &mut self.connections[*other];
                let mut seen = victim.take_messages();
                let address = victim.client.socket().local_addr().expect("an address").to_string();
                let filter = filter.replace("{id}", &victim.id).replace("{address}", &address);
                seen.push(self.connections[actor].call(&format!("CLIENT KILL {filter}")));
                seen.push(self.connections[*other].reply());
                self.connections[*other] = Connection::open(&self.urls, *other);
                seen
            }
            Step::Reconnect => {
                let messages = own.take_messages();
                *own = Connection::open(&self.urls, actor);
                messages
            }
            Step::Messages => own.take_messages(),
        }
    }
}

impl Connection {
    fn open(urls: &[String], number: usize) -> Self {
        let mut client = connect(&urls[number % urls.len()]);
        client.call(&format!("HELLO 3 SETNAME c{number}"));
        Self { id: id_of(&mut client), client, messages: Vec::new() }
    }

    fn call(&mut self, command: &str) -> String {
        self.client.send(command);
        self.reply()
    }

    fn reply(&mut self) -> String {
        loop {
            let line = self.client.next();
            if !line.contains("message ") {
                return line;
            }
            self.messages.push(line);
        }
    }

    /// The messages so far. Neither shards nor the patterns of one message have an order.
    fn take_messages(&mut self) -> Vec<String> {
        self.call("UNSUBSCRIBE none");
        sorted(self.messages.drain(..))
    }
}

fn choose(texts: &[&'static str], random: &mut SmallRng) -> &'static str {
    texts.choose(random).expect("a text")
}

/// A reply, with a list of channels in sorted order.
fn normalize(command: &str, reply: &str) -> Vec<String> {
    assert!(reply.starts_with([':', '[']), "{command}: {reply}");
    if !command.contains("CHANNELS") {
        return vec![reply.to_owned()];
    }
    sorted(reply.trim_matches(['[', ']']).split(' ').map(String::from))
}

fn comparable_fields(line: &str) -> String {
    let names = ["name=", "flags=", "db=", "sub=", "psub=", "ssub=", "multi=", "user=", "resp="];
    let fields = line.split(' ').filter(|field| names.iter().any(|name| field.starts_with(name)));
    sorted(fields.map(String::from)).join(" ")
}

fn sorted(texts: impl Iterator<Item = String>) -> Vec<String> {
    let mut texts: Vec<String> = texts.collect();
    texts.sort();
    texts
}
