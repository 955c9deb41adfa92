//! The isolated environment of one test. It shares nothing with other tests and leaves nothing
//! behind.

use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::command::{Ended, run};
use super::group::Group;
use super::http::Http;
use super::link::Link;
use super::node::{Node, url_of};
use super::ports::Ports;
use super::process::Launch;
use super::until::until;

/// The number of lines of each server's output that a failed test shows.
const TAIL_LINES: usize = 40;
/// The names of the groups of a cluster.
const NAMES: [&str; 3] = ["red", "green", "blue"];

/// Create it first in a test, so that it is dropped last.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) http: Http,
    directory: TempDir,
    ports: Ports,
}

/// The binary under test.
pub(crate) fn sage() -> PathBuf {
    PathBuf::from(env!("CARGO_BIN_EXE_sage"))
}

pub(crate) fn port_of(url: &str) -> u16 {
    let port = url.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
    port.unwrap_or_else(|| panic!("no port in {url}"))
}

/// A Redis client of the server at this URL.
pub(crate) fn redis(url: &str) -> redis::Connection {
    let client = redis::Client::open(url.replacen("http", "redis", 1));
    client.and_then(|client| client.get_connection()).expect("a connection")
}

impl World {
    pub(crate) fn new() -> Self {
        let directory = TempDir::with_prefix("sage-test-").expect("a directory can be created");
        Self { http: Http::new(), directory, ports: Ports::hold() }
    }

    /// The working directory of all processes.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// A free port.
    pub(crate) fn port(&mut self) -> u16 {
        self.ports.take()
    }

    /// A command that is not started.
    pub(crate) fn launch(&self, name: &str, program: impl Into<PathBuf>, args: &[&str]) -> Launch {
        Launch {
            name: name.into(),
            program: program.into(),
            args: args.iter().map(ToString::to_string).collect(),
            directory: self.directory().into(),
            env: Vec::new(),
        }
    }

    /// Runs `sage` to its end, as a client of the server at `url`.
    pub(crate) async fn sage(&self, url: &str, args: &[&str]) -> Ended {
        self.sage_with(url, args, &[]).await
    }

    /// As [`Self::sage`], with these environment variables.
    pub(crate) async fn sage_with(&self, url: &str, args: &[&str], env: &[(&str, &str)]) -> Ended {
        let mut launch = self.launch("command", sage(), args);
        let url = [("SAGE_URL", url)];
        launch.env =
            url.iter().chain(env).map(|(name, value)| ((*name).into(), (*value).into())).collect();
        run(&launch).await
    }

    /// Runs a bash script, in which `sage` is a client of the server at `url`.
    pub(crate) async fn shell(&self, url: &str, script: &str) -> Ended {
        let sage = sage();
        let programs = sage.parent().expect("sage is in a directory").display();
        let path = format!("{programs}:{}", std::env::var("PATH").unwrap_or_default());
        let home = self.directory().display().to_string();
        let mut launch = self.launch("script", "bash", &["--norc", "-c", script]);
        let env = [("PATH", path), ("SAGE_URL", url.into()), ("CURL_HOME", home)];
        launch.env = env.map(|(name, value)| (name.into(), value)).into();
        run(&launch).await
    }

    /// A server with this command line, not started.
    pub(crate) fn server(&self, port: u16, args: &[&str]) -> Node {
        let launch = self.launch(&format!("server-{port}"), sage(), args);
        Node { launch, url: url_of(port), process: None }
    }

    /// `sage dev`, not started.
    pub(crate) fn dev(&mut self, flags: &[&str]) -> Node {
        // One port for each node.
        let [port, ..] = [self.port(), self.port(), self.port()];
        let args = ["dev", "--port", &port.to_string(), "--data", "dev-data"];
        self.server(port, &[&args, flags].concat())
    }

    /// `sage dev` with this many groups. All three nodes are ready.
    pub(crate) async fn start_dev(&mut self, groups: usize) -> Node {
        let mut dev = self.dev(&["--shards", &groups.to_string()]);
        dev.start().expect("the server can be started");
        for node in 0..3 {
            self.until_ready(&url_of(port_of(&dev.url) + node)).await;
        }
        dev
    }

    /// A group that is not started.
    pub(crate) fn group(&mut self, name: &str, replicas: usize, flags: &[&str]) -> Group {
        let ports: Vec<u16> = (0..replicas).map(|_| self.port()).collect();
        let flags: Vec<String> = flags.iter().map(ToString::to_string).collect();
        let node = |port: &u16| {
            let peers = ports.iter().filter(|peer| *peer != port);
            let peers: Vec<String> = peers.copied().map(url_of).collect();
            let name = format!("{name}-{port}");
            Node::shard(&sage(), self.directory(), &name, *port, &peers, &flags)
        };
        Group { nodes: ports.iter().map(node).collect(), http: self.http.clone() }
    }

    /// Lets the other replicas reach this one only through a link. Call it before they start.
    pub(crate) async fn link(&mut self, group: &mut Group, at: usize, limit: Option<u32>) -> Link {
        let direct = group.url(at).to_owned();
        let link = Link::open(self.port(), port_of(&direct), limit).await;
        for arg in group.nodes.iter_mut().flat_map(|node| &mut node.launch.args) {
            *arg = arg.replace(&direct, &link.url);
        }
        group.nodes[at].launch.args.extend(["--advertise".into(), link.url.clone()]);
        link
    }

    /// A group that is ready.
    pub(crate) async fn start_group(
        &mut self,
        name: &str,
        replicas: usize,
        flags: &[&str],
    ) -> Group {
        let mut group = self.group(name, replicas, flags);
        group.start_all();
        group.until_ready().await;
        group
    }

    /// A coordinator that is not started.
    pub(crate) fn coordinator<U: Into<String>>(
        &mut self,
        shards: impl IntoIterator<Item = U>,
    ) -> Node {
        let shards: Vec<String> = shards.into_iter().map(Into::into).collect();
        let port = self.port();
        let name = format!("coordinator-{port}");
        Node::coordinator(&sage(), self.directory(), &name, port, &shards)
    }

    /// A coordinator for these groups that is ready.
    pub(crate) async fn start_coordinator<'a>(
        &mut self,
        groups: impl IntoIterator<Item = &'a Group>,
    ) -> Node {
        let mut node = self.coordinator(groups.into_iter().flat_map(Group::urls));
        self.start(&mut node).await;
        node
    }

    /// Groups of these sizes, named red, green and blue, and a coordinator, all ready.
    pub(crate) async fn cluster<const N: usize>(
        &mut self,
        replicas: [usize; N],
    ) -> ([Group; N], Node) {
        let mut groups = std::array::from_fn(|at| {
            let name = NAMES[at];
            self.group(name, replicas[at], &["--id", name])
        });
        groups.iter_mut().for_each(Group::start_all);
        for group in &groups {
            group.until_ready().await;
        }
        let coordinator = self.start_coordinator(&groups).await;
        (groups, coordinator)
    }

    /// Starts a server and waits until it is ready.
    pub(crate) async fn start(&self, node: &mut Node) {
        node.start().expect("the server can be started");
        self.until_ready(&node.url).await;
    }

    pub(crate) async fn until_ready(&self, url: &str) {
        until("the server is ready", async || self.http.ready(url).await).await;
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            show_logs(self.directory());
        }
    }
}

#[expect(clippy::print_stderr, reason = "a failed test shows what its servers printed")]
fn show_logs(directory: &Path) {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    for log in paths.filter(|path| path.extension().is_some_and(|extension| extension == "log")) {
        let bytes = std::fs::read(&log).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let skipped = text.lines().count().saturating_sub(TAIL_LINES);
        let tail: Vec<&str> = text.lines().skip(skipped).collect();
        eprintln!("--- the end of {}\n{}", log.display(), tail.join("\n"));
    }
}
