//! Bounds the time and the reply of a request while it executes.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::limits::REPLY_BYTES_MAX;
use crate::redis::error::{Abort, Result};
use crate::redis::reply::Reply;

/// The clock is read after this many steps.
const STEPS_PER_CHECK: usize = 2048;
/// Copying or comparing this many bytes counts as one step.
const BYTES_PER_STEP: usize = 256;

/// What a request may still use. Every loop whose length depends on the data charges it.
#[derive(Debug)]
pub struct Budget {
    deadline: Option<Instant>,
    /// The steps after which the budget ends regardless of the clock.
    steps_max: Option<usize>,
    /// The steps since the clock was read.
    steps: Cell<usize>,
    reply_bytes: Cell<usize>,
}

impl Budget {
    /// A budget that ends at `deadline`, or never.
    pub fn until(deadline: Option<Instant>) -> Self {
        Self { deadline, steps_max: None, steps: Cell::new(0), reply_bytes: Cell::new(0) }
    }

    /// A deterministic budget, which ends after this many [steps](Self::step).
    pub fn of_steps(steps: usize) -> Self {
        Self { steps_max: Some(steps), ..Self::until(None) }
    }

    /// When the time is over.
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Charges the visit of one element with this many bytes.
    ///
    /// # Errors
    /// [`Abort::Timeout`].
    #[inline]
    pub fn step(&self, bytes: usize) -> Result<()> {
        let steps = self.steps.get() + 1 + bytes / BYTES_PER_STEP;
        if steps <= self.steps_max.unwrap_or(STEPS_PER_CHECK) {
            self.steps.set(steps);
            return Ok(());
        }
        self.check(steps)
    }

    /// Ends a budget of steps, or reads the clock.
    #[cold]
    fn check(&self, steps: usize) -> Result<()> {
        if self.steps_max.is_some() {
            self.steps.set(steps);
            return Err(Abort::Timeout.into());
        }

        self.steps.set(0);
        if self.deadline.is_some_and(|deadline| Instant::now() > deadline) {
            return Err(Abort::Timeout.into());
        }
        Ok(())
    }

    /// Checks that there is time for work that can't be interrupted, and takes about this many
    /// microseconds.
    ///
    /// # Errors
    /// [`Abort::Timeout`].
    pub fn afford(&self, micros: usize) -> Result<()> {
        let ends = || Instant::now() + Duration::from_micros(micros as u64);
        if micros > STEPS_PER_CHECK && self.deadline.is_some_and(|deadline| ends() > deadline) {
            return Err(Abort::Timeout.into());
        }
        Ok(())
    }

    /// Charges a step, and one element of a reply or of a temporary buffer with this many bytes.
    /// Call it before allocating.
    ///
    /// # Errors
    /// [`Abort::Timeout`] or [`Abort::ReplyLimit`].
    #[inline]
    pub fn reserve(&self, bytes: usize) -> Result<()> {
        let total = self.reply_bytes.get().saturating_add(bytes).saturating_add(size_of::<Reply>());
        if total > REPLY_BYTES_MAX {
            return Err(Abort::ReplyLimit.into());
        }
        self.reply_bytes.set(total);
        self.step(bytes)
    }

    /// [Reserves](Self::reserve) an element without data of its own, such as a number or nil.
    /// An entry of an intermediate result counts as such an element, too.
    #[inline]
    pub fn reserve_empty_reply(&self) -> Result<()> {
        self.reserve(0)
    }

    /// [Reserves](Self::reserve) memory for a copy of `data`, and returns it as a reply.
    pub fn bulk(&self, data: &[u8]) -> Result<Reply> {
        self.reserve(data.len())?;
        Ok(Reply::Bulk(Bytes::copy_from_slice(data)))
    }

    /// The memory that is reserved, in bytes.
    pub fn reserved(&self) -> usize {
        self.reply_bytes.get()
    }

    /// Sets the memory that earlier replies of the request hold, in bytes.
    pub fn set_reserved(&self, bytes: usize) {
        self.reply_bytes.set(bytes);
    }
}
