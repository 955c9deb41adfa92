//! Finds out whether a client with `CLIENT REPLY OFF` has closed without expecting a reply.
//!
//! A logger never waits, so its close is no timeout, and its writes must execute. But another
//! program sends `CLIENT REPLY OFF`, its writes and `CLIENT REPLY ON`, and may time out on the
//! reply to that. Only the end of the input tells them apart, so the connection reads ahead to it.

use std::pin::Pin;

use sagedb_base::presence::DRAIN_INTERVAL;
use sagedb_protocol::redis::Argv;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::resp::driver::link::Link;
use crate::resp::session::Session;

impl<S: AsyncRead + AsyncWrite + Unpin> Link<S> {
    /// Waits for a request of a client whose replies are off. Returns `None` once that client has
    /// closed, and the close is classified. The checks of the request's writes wait for that.
    pub(super) async fn while_muted<T>(
        &mut self,
        session: &Session,
        mut request: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        while !self.classify_close(session).await {
            if let Ok(output) = timeout(DRAIN_INTERVAL, request.as_mut()).await {
                return Some(output);
            }
        }
        None
    }

    /// Returns whether a client whose replies are off has closed. If so, records whether they are
    /// still off after its last command.
    pub(super) async fn classify_close(&mut self, session: &Session) -> bool {
        if self.presence.is_open() {
            return false;
        }

        let mut is_muted = session.unanswered().fold(true, is_muted_after);
        let visit = |args: &Argv| is_muted = is_muted_after(is_muted, args);
        let has_seen_all = self.socket.peek_to_end(self.user.as_deref(), visit).await;
        if has_seen_all && is_muted {
            self.presence.record_early_close();
        }

        self.is_close_classified = true;
        self.presence.set_muted(false);
        true
    }

    /// Tells the checks of the next request whether a close needs [`Link::classify_close`], and
    /// returns the same.
    pub(super) fn follow_muting(&self, session: &Session) -> bool {
        let is_muted = session.is_muted() && !self.is_close_classified;
        self.presence.set_muted(is_muted);
        is_muted
    }
}

/// Whether replies are off after a command.
fn is_muted_after(was_muted: bool, args: &Argv) -> bool {
    let is = |names: &[&str]| {
        args.len() == names.len()
            && args.iter().zip(names).all(|(arg, name)| arg.eq_ignore_ascii_case(name.as_bytes()))
    };

    if is(&["client", "reply", "on"]) || is(&["reset"]) {
        return false;
    }
    was_muted || is(&["client", "reply", "off"])
}
