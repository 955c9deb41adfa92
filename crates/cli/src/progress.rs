//! The progress of long commands.

use std::cell::RefCell;
use std::fmt::Arguments;
use std::time::Duration;

use tokio::time::Instant;

use crate::output::{progress_interval, show_bytes, show_progress};

/// Reports the progress of a long command.
pub struct ProgressPrinter {
    begun: Instant,
    shown: Instant,
    interval: Duration,
    pub(crate) bytes: u64,
}

impl ProgressPrinter {
    /// Starts the clock from which the remaining time is estimated.
    pub fn start() -> Self {
        let now = Instant::now();
        Self { begun: now, shown: now, interval: progress_interval(), bytes: 0 }
    }

    /// A function that shows some of the lines that it gets.
    pub fn lines() -> impl Fn(Arguments<'_>) {
        let printer = RefCell::new(Self::start());
        move |line| {
            if printer.borrow_mut().is_due() {
                show_progress(&line.to_string());
            }
        }
    }

    fn is_due(&mut self) -> bool {
        let is_due = self.shown.elapsed() >= self.interval;
        if is_due {
            self.shown = Instant::now();
        }
        is_due
    }

    /// Shows that `keys` of `total` are done, unless the last message is recent.
    pub fn show(&mut self, keys: u64, total: Option<u64>) {
        if !self.is_due() {
            return;
        }

        let bytes = (self.bytes > 0).then_some(self.bytes);
        show_progress(&progress_line(keys, total, bytes, self.begun.elapsed()));
    }
}

pub(crate) fn progress_line(
    keys: u64,
    total: Option<u64>,
    bytes: Option<u64>,
    elapsed: Duration,
) -> String {
    const BAR: usize = 24;
    let bytes = bytes.map(|bytes| format!(", {}", show_bytes(bytes))).unwrap_or_default();
    let Some(total) = total.filter(|total| *total > 0) else {
        return format!("{keys} keys{bytes}");
    };

    let keys = keys.min(total);
    let done = usize::try_from(keys * BAR as u64 / total).unwrap_or(BAR);
    let left = elapsed.as_secs() * (total - keys) / keys.max(1);
    let bar = format!("{}{}", "#".repeat(done), ".".repeat(BAR - done));
    format!("[{bar}] {keys} of {total} keys{bytes}, {left} s left")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_a_bar_and_the_time_left() {
        let line = |keys, total| progress_line(keys, total, Some(2048), Duration::from_secs(3));
        assert_eq!(line(5, None), "5 keys, 2.0 KiB");
        assert_eq!(
            line(25, Some(100)),
            "[######..................] 25 of 100 keys, 2.0 KiB, 9 s left"
        );
        assert_eq!(line(0, Some(0)), "0 keys, 2.0 KiB");
    }
}
