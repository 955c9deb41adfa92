//! The log on stderr, which never blocks the server and never makes it fail.
//!
//! The reader of a server's log may be gone (`journald` restarts), full (a disk) or stuck (a
//! stopped `tee`). So lines go through a bounded queue to a dedicated thread. Lines that don't fit
//! into the queue or can't be written are dropped and counted.

mod limit;
mod request;

pub mod outage;

use std::io::{self, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tracing::Level;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

pub use self::limit::{Limit, Waiting};
pub use self::request::{REQUESTS, SlowLines, current_request, set_slow_request, with_request_id};

/// The most lines in the queue.
const LINES_MAX: usize = 4096;
/// How long [`flush`] waits for a slow reader.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue of lines. It is closed if the system refuses another thread.
static QUEUE: LazyLock<SyncSender<Vec<u8>>> = LazyLock::new(|| {
    let (queue, lines) = sync_channel(LINES_MAX);
    thread::Builder::new().name("log".into()).spawn(|| write_lines(lines)).ok();
    queue
});
/// The lines in the queue, and the one that the thread writes.
static PENDING: Mutex<usize> = Mutex::new(0);
static WRITTEN: Condvar = Condvar::new();
/// Why the process ends. It goes before the lines that are still in the queue.
static LAST: Mutex<String> = Mutex::new(String::new());
static LOST: AtomicU64 = AtomicU64::new(0);
/// Whether each line is a JSON object.
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Sets the format of the lines that are not events of `tracing`.
pub fn set_json(is_json: bool) {
    IS_JSON.store(is_json, Ordering::Relaxed);
}

/// A line that is not an event of `tracing`.
pub fn line(level: Level, message: &str) -> String {
    if !IS_JSON.load(Ordering::Relaxed) {
        return format!("{}: {message}\n", level.as_str().to_lowercase());
    }

    let mut timestamp = String::new();
    SystemTime.format_time(&mut Writer::new(&mut timestamp)).ok();
    let level = level.as_str();
    let target = "sagedb";
    let line = serde_json::json!({
        "timestamp": timestamp, "level": level, "target": target, "message": message,
    });
    format!("{line}\n")
}

/// Writes to stderr through the queue. Each call of `write` is one line.
#[derive(Clone, Copy, Debug)]
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        queue(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn queue(line: Vec<u8>) {
    *PENDING.lock() += 1;
    match QUEUE.try_send(line) {
        Ok(()) => return,
        Err(TrySendError::Full(_)) => count_lost(),
        Err(TrySendError::Disconnected(line)) => write(&line),
    }
    written();
}

/// Writes why the process ends, and waits until it is written.
pub fn write_last(line: &str) {
    flush();
    *LAST.lock() = line.into();
    // An empty line wakes the thread.
    queue(Vec::new());
    flush();
}

/// The number of lines that were dropped since the process started.
pub fn lost_lines() -> u64 {
    LOST.load(Ordering::Relaxed)
}

/// Waits until the queue is empty, but not for ever.
pub fn flush() {
    WRITTEN.wait_while_for(&mut PENDING.lock(), |pending| *pending > 0, FLUSH_TIMEOUT);
}

fn write_lines(lines: Receiver<Vec<u8>>) {
    let mut reported = 0;
    for line in lines {
        let lost = lost_lines();
        if lost > reported {
            let report = format!("{} log lines were lost before this one", lost - reported);
            if io::stderr().write_all(self::line(Level::WARN, &report).as_bytes()).is_ok() {
                reported = lost;
            }
        }
        write(&line);
        written();
    }
}

fn write(line: &[u8]) {
    let last = std::mem::take(&mut *LAST.lock());
    if io::stderr().write_all(&[last.as_bytes(), line].concat()).is_err() {
        count_lost();
    }
}

/// A line has left the queue, whether it was written or lost.
fn written() {
    *PENDING.lock() -= 1;
    WRITTEN.notify_all();
}

fn count_lost() {
    LOST.fetch_add(1, Ordering::Relaxed);
}
