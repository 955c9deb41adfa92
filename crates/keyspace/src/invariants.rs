//! Checks of the indexes and totals of stored data.
//!
//! They run while an entry is applied, where a panic would stop every replica, and again at each
//! restart. So a server has violations [reported](report_to), and continues. Other programs panic.

use std::fmt::{Arguments, Display};
use std::ops::Sub;
use std::sync::OnceLock;

static REPORT: OnceLock<fn(Arguments<'_>)> = OnceLock::new();

/// Reports a bug of ours, unless the condition holds. The message says which rule was broken.
macro_rules! invariant {
    ($condition:expr, $($message:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            $crate::invariants::violated(format_args!($($message)+));
        }
    };
}
pub(crate) use invariant;

/// Passes all violations in this process to `report`. Only the first call has an effect.
pub fn report_to(report: fn(Arguments<'_>)) {
    REPORT.get_or_init(|| report);
}

/// Subtracts a part from the total that counts it. An underflow is a violation, and returns 0.
#[inline]
pub fn subtract<T: Copy + Ord + Display + Sub<Output = T>>(total: T, part: T) -> T {
    invariant!(part <= total, "a total of {total} can't include a part of {part}");
    total - part.min(total)
}

#[cold]
pub(crate) fn violated(rule: Arguments<'_>) {
    match REPORT.get() {
        Some(report) => report(rule),
        None => panic!("{rule}"),
    }
}
