//! Delays messages that only announce a commit.
//!
//! openraft sends a message of its own for each commit index that no entries carry. Under load that
//! would be one for each batch, at the worst time: while the leader replies to its clients. The
//! next batch would carry the same commit index a moment later. So while entries follow each other
//! within [`COMMIT_DELAY`], openraft is polled for another message only when there are new entries,
//! or when the follower owes no reply and the delay is over. The delay also ends when the
//! watchers of a follower wait for the commit. A follower that serves replica reads has no delay.

use std::pin::Pin;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use sagedb_types::ids::Index;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep};

use crate::raft::adapter::log_store::LastAppended;

/// How long after the last entries, or the reply to them, a commit is announced in a message of its
/// own.
const COMMIT_DELAY: Duration = Duration::from_millis(10);

/// Decides when to poll openraft for the next message to one follower.
pub(crate) struct CommitDelay {
    appended: LastAppended,
    /// Signals that watchers wait for a commit.
    awaited: watch::Receiver<()>,
    /// The last entry that was sent.
    sent: Option<Index>,
    /// Whether the last entries followed others within [`COMMIT_DELAY`].
    busy: bool,
    /// Whether the follower serves replica reads, as of its last reply.
    pub(crate) has_readers: bool,
    /// [`COMMIT_DELAY`] after the last entries were sent or answered.
    end: Pin<Box<Sleep>>,
}

impl CommitDelay {
    /// The state at the start of a stream.
    pub(crate) fn new(appended: LastAppended, awaited: watch::Receiver<()>) -> Self {
        Self {
            appended,
            awaited,
            sent: None,
            busy: false,
            has_readers: false,
            end: Box::pin(sleep(Duration::ZERO)),
        }
    }

    /// Records that entries up to `last` were sent.
    pub(crate) fn sent(&mut self, last: Index) {
        let now = Instant::now();
        self.sent = Some(last);
        self.busy = now < self.end.deadline();
        self.end.as_mut().reset(now + COMMIT_DELAY);
    }

    /// Records that the follower has replied to entries.
    pub(crate) fn record_reply(&mut self) {
        self.end.as_mut().reset(Instant::now() + COMMIT_DELAY);
    }

    /// Waits until it is time for the next message. `owed` says whether the follower owes a reply.
    pub(crate) async fn wait(&mut self, owed: bool) {
        if !self.busy || self.has_readers || (self.end.is_elapsed() && !owed) {
            return;
        }

        let new_entries = async {
            let appended = &mut self.appended;
            while *appended.borrow_watched() <= self.sent && appended.changed().await.is_ok() {}
        };
        tokio::select! {
            biased;
            () = new_entries => {}
            Ok(()) = self.awaited.changed() => self.busy = false,
            () = &mut self.end, if !owed => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use openraft::async_runtime::watch::WatchSender;
    use openraft::type_config::TypeConfigExt;

    use super::*;
    use crate::raft::adapter::type_config::TypeConfig;

    #[tokio::test(start_paused = true)]
    async fn a_commit_waits_for_new_entries_or_for_the_delay_after_the_last_reply() {
        let (log, appended) = TypeConfig::watch_channel(Some(3));
        let awaited = watch::Sender::new(());
        let mut delay = CommitDelay::new(appended, awaited.subscribe());
        let is_over = |delay: &mut CommitDelay, owed| delay.wait(owed).now_or_never().is_some();
        assert!(is_over(&mut delay, false));
        delay.sent(2);
        assert!(is_over(&mut delay, true), "no entries have followed others closely yet");
        delay.sent(3);
        assert!(!is_over(&mut delay, false) && !is_over(&mut delay, true));
        sleep(COMMIT_DELAY / 2).await;
        delay.record_reply();
        let answered = Instant::now();
        delay.wait(false).await;
        assert!(answered.elapsed() >= COMMIT_DELAY && answered.elapsed() < 2 * COMMIT_DELAY);
        assert!(is_over(&mut delay, false), "until the next entries");
        assert!(!is_over(&mut delay, true), "a reply is owed, so only entries count");
        delay.record_reply();
        delay.sent(3);
        log.send(Some(2)).expect("a receiver");
        assert!(!is_over(&mut delay, false), "a truncation is nothing new");
        log.send(Some(4)).expect("a receiver");
        assert!(is_over(&mut delay, false) && is_over(&mut delay, true));

        sleep(2 * COMMIT_DELAY).await;
        delay.sent(4);
        assert!(is_over(&mut delay, true), "these entries came late");
        delay.sent(4);
        awaited.send_replace(());
        assert!(is_over(&mut delay, true) && is_over(&mut delay, false), "watchers wait");
        delay.sent(4);
        drop(log);
        assert!(is_over(&mut delay, true), "there will be no more entries");
    }
}
