//! Runs commands to their end, and stops servers.

use std::pin::pin;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;
use tokio::time::timeout;

use super::node::Node;
use super::process::Launch;
use super::until::{TIMEOUT, in_time, until};

/// The exit code and the output of a command.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Ended {
    /// The standard output. Fails unless the command exited with `code`.
    #[track_caller]
    pub(crate) fn exited(self, code: i32) -> String {
        assert_eq!(self.code, Some(code), "{self:?}");
        self.stdout
    }

    /// The standard output as JSON. Fails unless the command exited with `code`.
    #[track_caller]
    pub(crate) fn json(self, code: i32) -> Json {
        let text = self.exited(code);
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    /// Fails unless the command exited with 2 and printed one error line, which contains `words`.
    #[track_caller]
    pub(crate) fn refused(&self, words: &[&str]) {
        assert_eq!(self.code, Some(2), "{self:?}");
        let errors = self.stderr.lines().filter(|line| line.starts_with("error"));
        let errors: Vec<&str> = errors.collect();
        let [error] = errors[..] else { panic!("not one error line: {self:?}") };
        for word in words {
            assert!(error.contains(word), "{word:?} is not in: {error}");
        }
        assert!(!self.stderr.contains("panicked"), "{self:?}");
    }
}

/// Runs a command to its end. If it takes too long, fails with what it has printed.
pub(crate) async fn run(launch: &Launch) -> Ended {
    let mut command = tokio::process::Command::from(launch.command());
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let child = command.spawn().expect("the command can be started");
    let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("it has an id");

    let mut ended = pin!(child.wait_with_output());
    let Ok(output) = timeout(TIMEOUT, &mut ended).await else {
        kill_process(pid, Signal::KILL).ok();
        panic!("{:?} has not ended in time: {:?}", launch.args, in_time(ended).await);
    };

    let output = output.expect("the output can be read");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ended { code: output.status.code(), stdout: text(&output.stdout), stderr: text(&output.stderr) }
}

/// Sends a signal to a server and waits for its exit code.
pub(crate) async fn stop(node: &mut Node, signal: Signal) -> Option<i32> {
    node.process.as_mut().expect("the server runs").signal(signal);
    exit_code(node).await
}

/// Waits until a server has ended, and returns its exit code.
pub(crate) async fn exit_code(node: &mut Node) -> Option<i32> {
    until("the server exits", async || node.ended().ok_or("it runs".into())).await.code()
}
