//! The transactions and moves whose coordinators have shown this leader that they are alive.
//!
//! Safety doesn't depend on this table: without a renewal, a transaction or a move starts again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sagedb_base::limits::OPEN_TXNS_MAX;
use sagedb_protocol::cross_shard::Holder;
use sagedb_types::host;
use sagedb_types::timeouts::progress::CONGESTION_MAX;

/// When the renewal of each transaction or move expires.
#[derive(Default)]
pub(crate) struct Renewals(Mutex<BTreeMap<Holder, Instant>>);

impl Renewals {
    /// Records a renewal, unless there are too many.
    pub(crate) fn record(&self, holder: Holder, timeout: Duration) {
        let now = host::now();
        let mut renewals = self.0.lock();
        if !renewals.contains_key(&holder) && renewals.len() >= OPEN_TXNS_MAX {
            renewals.retain(|_, expires| *expires > now);
            if renewals.len() >= OPEN_TXNS_MAX {
                return;
            }
        }

        let expires = renewals.entry(holder).or_insert(now);
        *expires = (now + timeout.min(CONGESTION_MAX)).max(*expires);
    }

    pub(crate) fn revoke(&self, holder: Holder) {
        self.0.lock().remove(&holder);
    }

    pub(crate) fn is_renewed(&self, holder: Holder) -> bool {
        self.0.lock().get(&holder).is_some_and(|expires| *expires > host::now())
    }
}
