//! [`invariant!`](crate::invariant), which asserts a safety rule of the replicated state.
//!
//! A plain assertion in `apply` would stop every replica at the same entry, and again at each
//! restart. So a violation ends the process only under test, as in simulations. In production it is
//! logged as an error. With a planted bug it is only logged, too: the harness must find that bug
//! from the outside.

use std::fmt::Arguments;

use parking_lot::Mutex;
use sagedb_types::host;

use crate::limits::OUTAGE_LOG_INTERVAL;
use crate::logs::Limit;
use crate::{planted, program};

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

/// Logs a violation.
///
/// # Panics
/// Under test.
#[cold]
#[track_caller]
pub fn violated(rule: Arguments<'_>) {
    static LIMIT: Mutex<Limit> = Mutex::new(Limit::new(OUTAGE_LOG_INTERVAL));
    assert!(!program::is_verifying() || planted::is_broken(), "{rule}");
    if let Some(left_out) = LIMIT.lock().admit(host::now()) {
        tracing::error!(%rule, left_out, "a safety rule is violated; please report this bug");
    }
}
