//! A server process in a temporary directory, and the connections to it.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::process::{self, Child};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;

use crate::episode::{EpisodeStep, Mode};
use crate::resp::{Connection, Reply, command};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const START_POLL: Duration = Duration::from_millis(20);
/// How long to wait for a missing event. Events of different shards are not ordered.
const EVENT_GRACE: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub(crate) enum Program {
    Redis(PathBuf),
    Sage { path: PathBuf, shards: u32 },
}

pub(crate) struct Server {
    program: Program,
    pub(crate) port: u16,
    first: Connection,
    second: Connection,
    subscriber: Connection,
    /// Reads the state without disturbing the selected database or watched keys of the others.
    pub(crate) inspector: Connection,
    process: Process,
}

/// Guard for a child process. Dropping it kills the process, then removes its directory.
struct Process {
    child: Child,
    directory: TempDir,
}

impl Server {
    pub(crate) fn start(program: Program) -> Result<Self> {
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        let mut process = Process::spawn(&program, port)?;
        let mut inspector = process.connect(port)?;
        inspector.call(vec!["SCRIPT".into(), "LOAD".into(), "return KEYS".into()])?;
        let mut subscriber = Connection::open(port)?;
        subscriber.call(command("PSUBSCRIBE __keyevent@*__:*"))?;
        let first = Connection::open(port)?;
        let second = Connection::open(port)?;
        Ok(Self { program, port, first, second, subscriber, inspector, process })
    }

    /// Replaces a server that has crashed or hangs, and returns the end of its log.
    pub(crate) fn restart(&mut self) -> Result<String> {
        let log = self.process.log_tail();
        *self = Self::start(self.program.clone())?;
        Ok(log)
    }

    /// Empties the databases and resets the connections.
    pub(crate) fn reset(&mut self, resp3: bool) -> Result<()> {
        let hello = if resp3 { "HELLO 3" } else { "HELLO 2" };
        let replies = self
            .first
            .pipeline(&[hello, "UNWATCH", "SELECT 0", "FLUSHALL", "FUNCTION FLUSH"].map(command))?;
        ensure!(replies[3].text() == "OK", "FLUSHALL failed: {}", replies[3]);
        self.second.call(command("SELECT 0"))?;
        self.events(0).map(drop)
    }

    pub(crate) fn execute(&mut self, step: &EpisodeStep) -> Result<Vec<Reply>> {
        let connection = if step.mode == Mode::Second { &mut self.second } else { &mut self.first };
        connection.pipeline(&step.requests())
    }

    /// The keyspace events since the last call as (database and key, event), in order per key.
    pub(crate) fn events(&mut self, expected: usize) -> Result<Vec<(String, String)>> {
        self.inspector.call(command("PUBLISH __keyevent@0__:marker end"))?;

        let mut events = Vec::new();
        let mut marked = false;
        while !marked || (events.len() < expected && self.subscriber.poll(EVENT_GRACE)?) {
            let message = self.subscriber.read()?;
            let [_, _, channel, key] = message.items() else { bail!("invalid event: {message}") };
            match channel.text().trim_start_matches("__keyevent@").split_once("__:") {
                Some((_, "marker")) => marked = true,
                Some((db, event)) => {
                    events.push((format!("{db}/{}", key.text()), event.to_owned()));
                }
                None => bail!("invalid event: {message}"),
            }
        }

        events.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(events)
    }
}

impl Process {
    fn spawn(program: &Program, port: u16) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let (path, args) = match program {
            // A high `hz` makes blocking commands time out promptly.
            Program::Redis(path) => {
                (path, "--bind 127.0.0.1 --hz 500 --notify-keyspace-events KEA --dir".into())
            }
            Program::Sage { path, shards } => {
                (path, format!("dev --nodes 1 --shards {shards} --data"))
            }
        };

        let mut process = process::Command::new(path);
        process.args(args.split(' ')).arg(directory.path().join("data"));
        fs::create_dir(directory.path().join("data"))?;
        if let Program::Redis(_) = program {
            // `SORT ALPHA` uses the collation of the locale.
            process.args(["--save", ""]).env("LC_ALL", "C");
        }

        let log = File::create(directory.path().join("log"))?;
        process.args(["--port", &port.to_string()]).stdout(log.try_clone()?).stderr(log);
        let child = process.spawn().with_context(|| format!("cannot start {}", path.display()))?;
        Ok(Self { child, directory })
    }

    /// Waits until the server accepts writes.
    fn connect(&mut self, port: u16) -> Result<Connection> {
        let deadline = Instant::now() + START_TIMEOUT;
        while self.child.try_wait()?.is_none() && Instant::now() < deadline {
            if let Ok(mut connection) = Connection::open(port)
                && connection.call(command("FLUSHALL")).is_ok_and(|reply| reply.text() == "OK")
            {
                return Ok(connection);
            }
            #[expect(clippy::disallowed_methods, reason = "a port that opens sends no signal")]
            std::thread::sleep(START_POLL);
        }
        bail!("the server did not start:\n{}", self.log_tail())
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(10)..].join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.child.kill().is_ok() {
            drop(self.child.wait());
        }
    }
}
