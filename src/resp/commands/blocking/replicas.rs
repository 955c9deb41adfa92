//! `WAIT` counts the replicas that serve the writes so far, and `WAITAOF` those that have them on
//! disk. Both block until there are enough, also during an outage.

use std::future::pending;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use sagedb_protocol::redis::UnitResult;
use sagedb_types::timeouts::distance;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::resp::commands::Client;
use crate::resp::commands::blocking::{Interrupt, Interrupts};

/// In a transaction, the commands don't block. They count the replicas that answer within this
/// time.
const QUICK_COUNT: Duration = Duration::from_millis(100);
/// How long a pipeline that has written may go on counting once its connection should be closed.
/// That leaves it a part of its time for draining.
const LAST_COUNT: Duration = Duration::from_secs(2);

impl Client {
    /// Executes `WAIT` or `WAITAOF` in a transaction. A call with an invalid timeout also comes
    /// here, and gets its error.
    pub(in crate::resp::commands) async fn wait_briefly(&self, args: &[Bytes]) -> UnitResult {
        keyspace::commands::wait_timeout(&mut Args::new(args, 0))?;
        let until = Instant::now() + distance::timeout(QUICK_COUNT);
        let reply = self.wait(args, until, &CancellationToken::new(), pending()).await?;
        Ok(reply.expect("nothing cancels it"))
    }

    /// Waits until [`LAST_COUNT`] has passed since the first `cancel` of this connection.
    pub(super) async fn until_counting_ends(&self, cancel: &CancellationToken) {
        cancel.cancelled().await;
        sleep_until(*self.counts_until.get_or_init(|| Instant::now() + LAST_COUNT)).await;
    }

    /// `WAIT replicas timeout`, or `WAITAOF local replicas timeout`. `None` after `cancel`.
    pub(super) async fn wait(
        &self,
        args: &[Bytes],
        until: Instant,
        cancel: &CancellationToken,
        early_timeout: impl Future<Output = ()>,
    ) -> Result<Option<Reply>, CommandError> {
        let mut args = Args::new(args, 0);
        let needs_disks = args.rest().len() == 3;
        if needs_disks && !(0..=1).contains(&args.integer()?) {
            return Err(CommandError::error("value is out of range, value must between 0 and 1"));
        }
        let wanted = usize::try_from(args.integer()?).unwrap_or(0);

        let (count, mut counted) = watch::channel(0);
        let group = self.shard.as_ref().map(|shard| shard.group);
        let counting = async {
            if needs_disks {
                self.server.count_disks(&count).await;
            } else {
                // A cluster port counts only its own group, unless the client has used others.
                let group = if self.has_used_other_shards.load(Relaxed) { None } else { group };
                self.server.kv.count_replicas(group, &count).await;
            }
            pending().await
        };

        let (unblock, unblocked) = mpsc::channel(1);
        let mut interrupts = Interrupts { until, unblocked, cancel, times_out_early: false };
        self.server.show_blocked(self.about.id, &unblock);
        let interrupt = tokio::select! {
            biased;
            never = Box::pin(counting) => never,
            _ = counted.wait_for(|count| *count >= wanted) => None,
            interrupt = interrupts.next(&self.server, None) => Some(interrupt),
            () = early_timeout => None,
        };

        // After a timeout, the reply is the count so far.
        let count = Reply::count(*count.borrow());
        Ok(match interrupt {
            Some(Interrupt::End(None)) => None,
            Some(Interrupt::End(Some(error @ Reply::Error(_)))) => Some(error),
            _ if needs_disks => Some(Reply::Array(vec![Reply::Integer(1), count])),
            _ => Some(count),
        })
    }
}
