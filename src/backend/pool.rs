//! Admission control: limits on the resources that all requests hold together, such as slots or
//! memory. One user gets at most half of a pool, and so can't starve the others.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sagedb_base::limits::{TXN_BODY_BYTES_MAX, memory_share};
use sagedb_types::error::Error;
use sagedb_users::User;

/// Requests and responses below this size are not counted.
pub(crate) const COUNTED_BYTES_MIN: usize = 64 * 1024;
/// The most bytes of requests in one process. Further ones are refused.
const RECEIVED_BYTES_MAX: usize = 512 * 1024 * 1024;

/// A limited number of permits. Clones share them.
#[derive(Clone, Debug)]
pub struct Pool {
    /// The name of the resource, for the error when the pool is exhausted.
    name: &'static str,
    max: usize,
    held: Arc<Mutex<HeldPermits>>,
}

#[derive(Debug, Default)]
struct HeldPermits {
    all: usize,
    by_user: HashMap<String, usize>,
}

/// Some permits of a pool, held until this is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    pool: Pool,
    permits: usize,
    user: Option<String>,
}

impl Pool {
    /// A pool of `max` permits.
    pub fn new(name: &'static str, max: usize) -> Self {
        Self { name, max, held: Arc::default() }
    }

    /// A permit for each byte of requests: half of the memory, but enough for the largest value.
    pub fn for_requests(max_memory: Option<u64>, max_value_bytes: usize) -> Self {
        let share = memory_share(max_memory, 2, RECEIVED_BYTES_MAX);
        Self::new("the memory for requests", share.max(2 * (max_value_bytes + TXN_BODY_BYTES_MAX)))
    }

    /// Takes permits for a user.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if too few are free, or if the user would hold more than half.
    pub(crate) fn take_for(&self, user: Option<&User>, permits: usize) -> Result<Permit, Error> {
        let user = user.map(|user| user.name.clone());
        let mut permit = Permit { pool: self.clone(), permits: 0, user };
        permit.resize(permits)?;
        Ok(permit)
    }

    /// Resizes `held` to this many bytes. Sizes below 64 KiB are not counted, so that small
    /// requests always succeed.
    ///
    /// # Errors
    /// As [`Pool::take_for`].
    #[inline]
    pub(crate) fn hold(
        &self,
        held: &mut Option<Permit>,
        user: Option<&User>,
        bytes: usize,
    ) -> Result<(), Error> {
        if bytes < COUNTED_BYTES_MIN {
            *held = None;
            return Ok(());
        }
        self.hold_counted(held, user, bytes)
    }

    #[cold]
    fn hold_counted(
        &self,
        held: &mut Option<Permit>,
        user: Option<&User>,
        bytes: usize,
    ) -> Result<(), Error> {
        if let Some(permit) = held {
            permit.resize(bytes)?;
        } else {
            *held = Some(self.take_for(user, bytes)?);
        }
        Ok(())
    }

    /// The number of permits that are held.
    pub(crate) fn held(&self) -> usize {
        self.held.lock().all
    }
}

impl Permit {
    /// Changes the number of permits. If that fails, nothing has changed.
    ///
    /// # Errors
    /// As [`Pool::take_for`].
    pub(crate) fn resize(&mut self, permits: usize) -> Result<(), Error> {
        let mut held = self.pool.held.lock();

        // Shrinking always succeeds, and a user's only request may exceed the user's half.
        let fits = |others: usize, max: usize| {
            permits <= self.permits || others.saturating_add(permits) <= max
        };
        let others = held.all - self.permits;
        let by_user = self.user.as_ref().and_then(|user| held.by_user.get(user).copied());
        let others_by_user = by_user.unwrap_or(0).saturating_sub(self.permits);
        let fits_user = others_by_user == 0 || fits(others_by_user, self.pool.max / 2);
        if !fits(others, self.pool.max) || !fits_user {
            return Err(Error::Overloaded { queue: self.pool.name.into() });
        }

        held.all = others + permits;
        if let Some(user) = &self.user {
            if others_by_user + permits == 0 {
                held.by_user.remove(user);
            } else {
                *held.by_user.entry(user.clone()).or_default() = others_by_user + permits;
            }
        }
        self.permits = permits;
        Ok(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.resize(0).expect("permits can always be returned");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_limited() {
        let pool = Pool::new("the pool", 10);
        assert!(pool.take_for(None, 11).is_err());
        let large = pool.take_for(None, 10).expect("no permits are held");
        assert!(pool.take_for(None, 1).is_err());
        drop(large);
        let small = [pool.take_for(None, 9), pool.take_for(None, 1)];
        assert!(small.iter().all(Result::is_ok) && pool.take_for(None, 1).is_err());
        let [mut small, other] = small.map(|permit| permit.expect("it fits"));
        assert!(small.resize(10).is_err() && small.resize(4).is_ok() && pool.held() == 5);
        drop((small, other));
        assert_eq!(pool.held(), 0);
    }
}
