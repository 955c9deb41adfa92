//! Tells each group which results this coordinator no longer needs, so that the group frees them;
//! see `docs/decisions/writes.md`.

use std::sync::Arc;
use std::time::Duration;

use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;
use sagedb_base::runtime::{self, next_tick};
use sagedb_protocol::command::Action;
use sagedb_types::deadline::Deadline;
use sagedb_types::kv::write_id::SessionWriteId;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::retry::RequestKind;

/// The acknowledgements of this interval share a command in the log.
const INTERVAL: Duration = Duration::from_millis(100);

/// Sends the pending acknowledgements of each group once per [`INTERVAL`]. Never returns.
pub(super) async fn run(dispatcher: Arc<Dispatcher>) {
    loop {
        next_tick(INTERVAL).await;
        let Ok(ring) = dispatcher.ring.active() else { continue };

        for group in &ring.groups {
            let writes = group.session.take_unacknowledged();
            if !writes.is_empty() {
                // In a task, because a group that is down must not delay the others.
                runtime::spawn(acknowledge(Arc::clone(&dispatcher), Arc::clone(group), writes));
            }
        }
    }
}

/// Acknowledges writes. If that fails, the next interval includes them again.
async fn acknowledge(
    dispatcher: Arc<Dispatcher>,
    group: Arc<GroupView>,
    writes: Vec<SessionWriteId>,
) {
    let action = || Action::Acknowledge(writes.clone());
    let deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
    if dispatcher.propose(&group, RequestKind::IdempotentWrite, &action, deadline).await.is_err() {
        group.session.restore_unacknowledged(&writes);
    }
}
