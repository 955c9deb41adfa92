//! The slow Redis commands of a node, for `SLOWLOG` and the console.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::types::clock::TimestampMs;
use crate::users::User;

/// The newest commands first. Clones share them.
#[derive(Clone, Default)]
pub struct SlowLog(Arc<Mutex<VecDeque<Arc<SlowCommand>>>>);

pub(crate) struct SlowCommand {
    pub(crate) id: u64,
    pub(crate) ended: TimestampMs,
    pub(crate) took: Duration,
    /// Shortened, and without passwords.
    pub(crate) args: Vec<Bytes>,
    pub(crate) address: SocketAddr,
    pub(crate) client_name: Bytes,
    pub(crate) user: String,
}

impl SlowLog {
    /// Adds a command, and keeps at most `kept`.
    pub(crate) fn add(&self, command: SlowCommand, kept: usize) {
        let mut commands = self.0.lock();
        commands.push_front(Arc::new(command));
        commands.truncate(kept);
    }

    /// The commands that a user may see.
    pub(crate) fn commands(&self, user: Option<&User>) -> Vec<Arc<SlowCommand>> {
        let is_visible = visibility(user);
        self.0.lock().iter().filter(|command| is_visible(command)).cloned().collect()
    }

    /// Removes the commands that a user may see.
    pub(crate) fn reset(&self, user: Option<&User>) {
        let is_visible = visibility(user);
        self.0.lock().retain(|command| !is_visible(command));
    }
}

/// The commands of other users need the same rights as `MONITOR`.
fn visibility(user: Option<&User>) -> impl Fn(&SlowCommand) -> bool {
    let own = user.filter(|user| !user.reads_all_keys() || user.check_command("monitor").is_err());
    move |command| own.is_none_or(|user| command.user == user.name)
}
