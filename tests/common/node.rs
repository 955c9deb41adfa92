//! A server that can be started, killed and started again on the same port and data. `jepsen/` uses
//! this file too.

use std::io;
use std::path::Path;
use std::process::ExitStatus;

use sagedb_client::types::http::{PATH_STATUS, ReplicaStatus};

use super::process::{Launch, Process};

/// A server, running or not.
#[derive(Debug)]
pub(crate) struct Node {
    /// The command line.
    pub(crate) launch: Launch,
    /// The URL of its HTTP API.
    pub(crate) url: String,
    /// The process, unless it was never started or was killed.
    pub(crate) process: Option<Process>,
}

impl Node {
    /// A replica that is not started. `peers` are the URLs of the other members of its group.
    pub(crate) fn shard(
        program: &Path,
        directory: &Path,
        name: &str,
        port: u16,
        peers: &[String],
        flags: &[String],
    ) -> Self {
        let data = directory.join(name);
        let mut args = vec!["shard".into(), "--port".into(), port.to_string()];
        args.extend(["--data".into(), data.display().to_string()]);
        if !peers.is_empty() {
            args.extend(["--replicas".into(), peers.join(",")]);
        }
        args.extend_from_slice(flags);
        Self::new(program, directory, name, port, args)
    }

    /// A coordinator that is not started.
    pub(crate) fn coordinator(
        program: &Path,
        directory: &Path,
        name: &str,
        port: u16,
        shards: &[String],
    ) -> Self {
        let mut args = vec!["coordinator".into(), "--port".into(), port.to_string()];
        args.extend(["--shards".into(), shards.join(",")]);
        Self::new(program, directory, name, port, args)
    }

    fn new(program: &Path, directory: &Path, name: &str, port: u16, args: Vec<String>) -> Self {
        let launch = Launch {
            name: name.into(),
            program: program.into(),
            args,
            directory: directory.into(),
            env: Vec::new(),
        };
        Self { launch, url: url_of(port), process: None }
    }

    /// Has the server speak TLS with the certificate of `host` in a directory that `sage cert new`
    /// has made, and expect that of its peers. `users` is the file of its users, if it has some.
    pub(crate) fn secure(&mut self, directory: &str, host: &str, users: Option<&str>) {
        for text in self.launch.args.iter_mut().chain([&mut self.url]) {
            *text = text.replace("http://", "https://");
        }
        let file = |name: &str| format!("{directory}/{name}");
        let cert = file(&format!("{host}.pem"));
        let key = file(&format!("{host}.key"));
        let tls = ["--tls-ca", &file("ca.pem"), "--tls-cert", &cert, "--tls-key", &key];
        let users = users.into_iter().flat_map(|users| ["--users", users]);
        self.launch.args.extend(tls.into_iter().chain(users).map(String::from));
    }

    /// Starts the server.
    pub(crate) fn start(&mut self) -> io::Result<()> {
        assert!(!self.is_up(), "{} runs already", self.launch.name);
        self.process = Some(Process::start(&self.launch)?);
        Ok(())
    }

    /// `kill -9`.
    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// Whether the process runs.
    pub(crate) fn is_up(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| process.ended().is_none())
    }

    /// The exit status of a process that has ended by itself.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        self.process.as_mut().and_then(Process::ended)
    }
}

/// The status of the replica at `url`, if it responds.
pub(crate) async fn status(http: &reqwest::Client, url: &str) -> Option<ReplicaStatus> {
    let answer = http.get(format!("{url}{PATH_STATUS}")).send().await.ok()?;
    answer.json().await.ok()
}

/// The URL of a server on this machine.
pub(crate) fn url_of(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}
