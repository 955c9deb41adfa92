//! The slow Redis commands of a node, for `SLOWLOG` and the console.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sagedb_base::small::SmallMap;
use sagedb_protocol::redis::Argv;
use sagedb_types::clock::TimestampMs;
use sagedb_users::User;

/// The log of one port. Clones share it.
#[derive(Clone, Default)]
pub struct SlowLog {
    /// `None` for the main port.
    port: Option<u16>,
    ports: Arc<Mutex<SmallMap<Option<u16>, NewestFirst>>>,
}

type NewestFirst = VecDeque<SlowCommand>;

#[derive(Clone)]
pub(crate) struct SlowCommand {
    pub(crate) id: u64,
    pub(crate) ended: TimestampMs,
    pub(crate) took: Duration,
    /// Shortened, and without passwords.
    pub(crate) args: Argv,
    pub(crate) address: SocketAddr,
    pub(crate) client_name: Bytes,
    pub(crate) user: String,
}

impl SlowLog {
    /// The log of another port of the same node; `None` is its main port.
    pub(crate) fn of_port(&self, port: Option<u16>) -> Self {
        Self { port, ports: Arc::clone(&self.ports) }
    }

    /// Adds a command, and keeps at most `kept`.
    pub(crate) fn add(&self, command: SlowCommand, kept: usize) {
        let mut ports = self.ports.lock();
        let commands = ports.entry(self.port).or_default();
        commands.push_front(command);
        commands.truncate(kept);
    }

    /// The commands that a user may see, newest first.
    pub(crate) fn commands(&self, user: Option<&User>) -> Vec<SlowCommand> {
        let is_visible = visibility(user);
        let ports = self.ports.lock();
        let commands = ports.get(&self.port).into_iter().flatten();
        commands.filter(|command| is_visible(command)).cloned().collect()
    }

    /// The commands of all ports of the node that a user may see, newest first.
    pub(crate) fn of_all_ports(&self, user: Option<&User>) -> Vec<SlowCommand> {
        let ports: Vec<_> = self.ports.lock().keys().map(|port| self.of_port(*port)).collect();
        let mut commands: Vec<_> = ports.iter().flat_map(|log| log.commands(user)).collect();
        commands.sort_by_key(|command| Reverse(command.ended));
        commands
    }

    /// Removes the commands that a user may see.
    pub(crate) fn reset(&self, user: Option<&User>) {
        let is_visible = visibility(user);
        self.ports.lock().entry(self.port).or_default().retain(|command| !is_visible(command));
    }
}

/// Returns a test of whether `user` may see a command.
fn visibility(user: Option<&User>) -> impl Fn(&SlowCommand) -> bool {
    let restricted = user.filter(|user| !user.sees_all_commands());
    move |command| restricted.is_none_or(|user| command.user == user.name)
}
