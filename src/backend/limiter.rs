//! A concurrency limit with backpressure: requests above it wait, in FIFO order. One user gets at
//! most half of the permits, and so can't starve the others.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;

use parking_lot::Mutex;
use sagedb_rpc::within;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_users::User;
use tokio::sync::Semaphore;

/// Limits how many requests of one kind run at a time.
#[derive(Debug)]
pub struct ConcurrencyLimit {
    /// The name of the queue, for errors.
    name: &'static str,
    max: usize,
    all: Semaphore,
    by_user: Mutex<HashMap<String, Arc<Semaphore>>>,
}

impl ConcurrencyLimit {
    pub(crate) fn new(name: &'static str, max: usize) -> Self {
        Self { name, max, all: Semaphore::new(max), by_user: Mutex::default() }
    }

    /// Waits for a permit, which is held until it is dropped.
    ///
    /// # Errors
    /// [`Error::Overloaded`] at the hard deadline.
    pub(crate) async fn acquire<'a>(
        &'a self,
        user: Option<&User>,
        deadline: Deadline,
    ) -> Result<impl Send + use<'a>, Error> {
        let own = user.map(|user| {
            let new = || Arc::new(Semaphore::new(self.max / 2));
            Arc::clone(self.by_user.lock().entry(user.name.clone()).or_insert_with(new))
        });

        // The user's own permit comes first, so that a user at the limit holds no further shared
        // permit while waiting.
        let permits = async {
            let own = match own {
                Some(own) => own.acquire_owned().await.ok(),
                None => None,
            };
            (own, self.all.acquire().await)
        };

        let permits = within(deadline.hard(), pin!(permits)).await;
        permits.map_err(|_| Error::Overloaded { queue: self.name.into() })
    }
}
