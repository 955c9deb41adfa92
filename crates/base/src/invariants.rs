//! [`invariant!`](crate::invariant), which asserts a safety rule of the replicated state.
//!
//! A plain assertion in `apply` would stop every replica at the same entry, and again at each
//! restart. So a violation ends the process only under test, as in simulations. In production it is
//! logged and counted, which raises a problem and an alert. A process with a planted bug continues,
//! too: the harness must find that bug from the outside.

use std::fmt::Arguments;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use sagedb_types::host::{self, ProcessLocal};

use crate::limits::OUTAGE_LOG_INTERVAL;
use crate::logs::Limit;
use crate::{planted, program};

static VIOLATIONS: ProcessLocal<AtomicU64> = ProcessLocal::new(AtomicU64::default);

/// Reports a bug of ours, unless the condition holds. The message says which rule was broken.
#[macro_export]
macro_rules! invariant {
    ($condition:expr, $($message:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            $crate::invariants::violated(format_args!($($message)+));
        }
    };
}

/// The number of violations since this process started.
pub fn violations() -> u64 {
    VIOLATIONS.get().load(Relaxed)
}

/// Counts a violation that was logged elsewhere, such as a panic that has failed one request.
pub fn count_violation() {
    VIOLATIONS.get().fetch_add(1, Relaxed);
}

/// Logs and counts a violation.
///
/// # Panics
/// Under test.
#[cold]
#[track_caller]
pub fn violated(rule: Arguments<'_>) {
    static LIMIT: Mutex<Limit> = Mutex::new(Limit::new(OUTAGE_LOG_INTERVAL));
    assert!(!program::is_verifying() || planted::is_broken(), "{rule}");

    count_violation();
    if let Some(left_out) = LIMIT.lock().admit(host::now()) {
        tracing::error!(%rule, left_out, "a safety rule is violated; please report this bug");
    }
}
