//! Searches are reads, like [scans](super::scans). This makes the state fresh enough for one; the
//! replica's [`SearchService`](crate::raft::SearchService) does the rest.

use sagedb_protocol::search::{GroupSearch, SearchReply};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::kv::scan::Span;

use crate::raft::replica::Replica;

impl Replica {
    /// Answers this group's share of a search, if this replica can.
    pub(super) async fn search(
        &self,
        search: &GroupSearch,
        deadline: Deadline,
    ) -> Result<SearchReply, Error> {
        let _permit = self.permit()?;
        let Some(service) = self.search_service.get() else {
            return Err(Error::unavailable("this replica serves no searches"));
        };

        self.make_fresh(search.consistency, deadline).await?;
        service.answer(self, search, deadline).await
    }

    /// Waits for the changes of these spans that a client may know of, although the log doesn't
    /// have them yet.
    pub(crate) async fn settle_spans(
        &self,
        spans: &[Span],
        deadline: Deadline,
    ) -> Result<(), Error> {
        let now = self.time.now().group_ms();
        let is_due = self.state.shared().unlogged_expiry(spans, now).is_some();
        if is_due {
            self.log_time(now, deadline).await?;
        }

        // A transaction that is only prepared here may have committed in another group.
        self.wait_for_txns_in(spans, deadline).await
    }
}
