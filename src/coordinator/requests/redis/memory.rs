//! Admission control for the memory of cross-shard transactions: their scripts, their replies, and
//! their copies of keys.
//!
//! What a transaction needs is unknown in advance, and most need little. So each starts *small*.
//! One that outgrows [`SMALL_MEMORY_MAX`] aborts, waits for a reservation of the most that it may
//! use, and starts again. It holds neither memory nor locks while it waits, so it can't deadlock.

use std::pin::pin;
use std::sync::Arc;

use keyspace::redis::error::Abort;
use sagedb_rpc::within;
use sagedb_scripts::{MEMORY_MAX, SMALL_MEMORY_MAX};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::coordinator::requests::transaction::TxnStop;

/// One reservation, in bytes: for a script, and for its garbage or its reply.
const RESERVATION_BYTES: u64 = 2 * MEMORY_MAX as u64;
/// The most reservations of a coordinator.
const RESERVATIONS_MAX: usize = 8;

/// The memory for the large transactions of one coordinator.
#[derive(Debug)]
pub(super) struct TxnMemoryPool(Arc<Semaphore>);

impl TxnMemoryPool {
    /// A quarter of `--max-memory`, but at least one reservation.
    pub(super) fn within(max_memory: Option<u64>) -> Self {
        let fitting = max_memory.and_then(|max| usize::try_from(max / 4 / RESERVATION_BYTES).ok());
        let reservations = fitting.unwrap_or(RESERVATIONS_MAX).clamp(1, RESERVATIONS_MAX);
        Self(Arc::new(Semaphore::new(reservations)))
    }

    /// The memory of a new transaction. Unless it `may_grow`, it fails if it needs more.
    pub(super) fn small(&self, may_grow: bool) -> TxnMemory {
        TxnMemory { pool: Arc::clone(&self.0), is_large: false, may_grow, reservation: None }
    }
}

/// The memory of one transaction. It lasts from one attempt to the next.
pub(super) struct TxnMemory {
    pool: Arc<Semaphore>,
    /// Whether attempts need a reservation.
    is_large: bool,
    may_grow: bool,
    reservation: Option<OwnedSemaphorePermit>,
}

impl TxnMemory {
    /// Waits for the memory of the next attempt.
    pub(super) async fn reserve(&mut self, deadline: Deadline) -> Result<(), Error> {
        if !self.is_large || self.reservation.is_some() {
            return Ok(());
        }

        let acquire = Arc::clone(&self.pool).acquire_owned();
        let Ok(Ok(reservation)) = within(deadline.hard(), pin!(acquire)).await else {
            return Err(Error::Overloaded { queue: "the memory for transactions".into() });
        };
        self.reservation = Some(reservation);
        Ok(())
    }

    /// The memory limit for a script that starts now, in bytes.
    pub(super) fn script_limit(&self) -> usize {
        if self.reservation.is_some() { MEMORY_MAX } else { SMALL_MEMORY_MAX }
    }

    /// Lets the attempt keep this many bytes of replies or copies, or else ends it.
    pub(super) fn hold(&mut self, bytes: usize) -> Result<(), TxnStop> {
        if bytes <= SMALL_MEMORY_MAX || self.reservation.is_some() {
            return Ok(());
        }

        if !self.may_grow {
            return Err(TxnStop::Aborted(Abort::ReplyLimit));
        }

        // The attempt holds locks, so it must not wait for a reservation.
        self.reservation = Arc::clone(&self.pool).try_acquire_owned().ok();
        if self.reservation.is_some() { Ok(()) } else { Err(self.restart_large()) }
    }

    /// Ends an attempt that has outgrown its memory.
    pub(super) fn restart_large(&mut self) -> TxnStop {
        self.is_large = true;
        TxnStop::Lost
    }
}
