//! Statistics about the Redis clients of a port: `INFO` counters, the slow log and the `MONITOR`
//! feed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use keyspace::commands;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use sagedb_protocol::redis::Argv;
use sagedb_types::clock::SystemClock;
use tokio::sync::broadcast;

use crate::backend::{SlowCommand, SlowLog};
use crate::metrics::{Histogram, OperationLabel, RequestDurations};

/// The most distinct error codes that are counted. Scripts can invent any number of them.
const ERROR_CODES_MAX: usize = 128;
/// The slow log keeps this many arguments of a command, and this many bytes of each, as in Redis.
const SLOW_ARGUMENTS_MAX: usize = 32;
const SLOW_ARGUMENT_BYTES_MAX: usize = 128;
/// The highest `slowlog-max-len`.
pub(crate) const SLOW_ENTRIES_MAX: i64 = 10_000;
/// A monitor that falls behind by more lines is disconnected.
const MONITOR_LINES_MAX: usize = 8192;
/// A line shows this many bytes of a command.
const MONITOR_BYTES_MAX: usize = 2048;

pub(super) struct ClientActivity {
    commands: FxHashMap<&'static str, CommandCounts>,
    durations: RequestDurations,
    errors: Mutex<BTreeMap<String, u64>>,
    pub(super) slow: SlowLog,
    /// The number of slow commands so far.
    slow_count: AtomicU64,
    /// `slowlog-log-slower-than`, in microseconds; negative for none.
    pub(super) slow_micros: AtomicI64,
    /// `slowlog-max-len`
    pub(super) slow_entries: AtomicI64,
    /// The values that the process had freed in the background at the last reset.
    pub(super) earlier_frees: AtomicU64,
    /// Allocated by the first `MONITOR`.
    monitors: OnceLock<broadcast::Sender<Arc<str>>>,
}

#[derive(Default)]
struct CommandCounts {
    calls: AtomicU64,
    micros: AtomicU64,
    failures: AtomicU64,
    /// The durations of the calls that have succeeded, for `GET /metrics`.
    successes: OnceLock<Histogram>,
}

/// The client that sent a command.
pub(super) struct CommandSender<'a> {
    pub(super) address: SocketAddr,
    pub(super) name: &'a Bytes,
    pub(super) user: &'a str,
}

impl ClientActivity {
    pub(super) fn new(durations: RequestDurations, slow: SlowLog) -> Self {
        Self {
            durations,
            commands: commands::all()
                .map(|command| (command.name, CommandCounts::default()))
                .collect(),
            errors: Mutex::default(),
            slow,
            slow_count: 0.into(),
            slow_micros: 10_000.into(),
            slow_entries: 128.into(),
            earlier_frees: 0.into(),
            monitors: OnceLock::new(),
        }
    }

    /// Counts the reply to a command, which may be unknown. `status` is as in HTTP.
    #[inline]
    pub(super) fn count(
        &self,
        name: &'static str,
        took: Duration,
        status: u16,
        error: Option<&str>,
    ) {
        let counts = self.commands.get(name);
        let histogram = || self.durations.histogram(OperationLabel::Redis(name), status);
        match counts {
            // Most commands succeed, so their histogram is looked up only once.
            Some(counts) if status == 200 => {
                counts.successes.get_or_init(histogram).observe(took.as_secs_f64());
            }
            _ => histogram().observe(took.as_secs_f64()),
        }

        if let Some(counts) = counts {
            counts.calls.fetch_add(1, Relaxed);
            counts.micros.fetch_add(took.as_micros().try_into().unwrap_or(0), Relaxed);
            if error.is_some() {
                counts.failures.fetch_add(1, Relaxed);
            }
        }

        // Scripts can invent error codes. Unusual ones, and those beyond the limit, count as `ERR`.
        if let Some(code) = error.and_then(|text| text.split(' ').next()) {
            let is_plain = code.len() <= 32
                && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
            let mut errors = self.errors.lock();
            let has_space = errors.len() < ERROR_CODES_MAX || errors.contains_key(code);
            let counted_as = if is_plain && has_space { code } else { "ERR" };
            *errors.entry(counted_as.into()).or_default() += 1;
        }
    }

    /// The number of all commands, and of all errors.
    pub(super) fn totals(&self) -> [u64; 2] {
        let calls = self.commands.values().map(|counts| counts.calls.load(Relaxed));
        [calls.sum(), self.errors.lock().values().sum()]
    }

    /// The fields of `INFO commandstats`.
    pub(super) fn command_fields(&self) -> BTreeMap<String, String> {
        let mut fields = BTreeMap::new();
        for (name, counts) in &self.commands {
            let calls = counts.calls.load(Relaxed);
            let micros = counts.micros.load(Relaxed);
            let failures = counts.failures.load(Relaxed);
            if calls == 0 {
                continue;
            }

            let hundredths = micros.saturating_mul(100) / calls;
            let mean = format!("{}.{:02}", hundredths / 100, hundredths % 100);
            let value = format!(
                "calls={calls},usec={micros},usec_per_call={mean},rejected_calls=0,failed_calls={failures}"
            );
            fields.insert(format!("cmdstat_{name}"), value);
        }
        fields
    }

    /// The fields of `INFO errorstats`.
    pub(super) fn error_fields(&self) -> BTreeMap<String, String> {
        let errors = self.errors.lock();
        let mut fields = BTreeMap::new();
        for (code, count) in &*errors {
            fields.insert(format!("errorstat_{code}"), format!("count={count}"));
        }
        fields
    }

    /// `CONFIG RESETSTAT`
    pub(super) fn reset(&self) {
        for counts in self.commands.values() {
            counts.calls.store(0, Relaxed);
            counts.micros.store(0, Relaxed);
            counts.failures.store(0, Relaxed);
        }
        self.errors.lock().clear();

        let [_, frees] = keyspace::lazy_frees();
        self.earlier_frees.store(frees, Relaxed);
    }

    /// Adds a command to the slow log if it has taken long enough.
    pub(super) fn log_if_slow(&self, args: &Argv, took: Duration, sender: &CommandSender<'_>) {
        // A negative threshold switches the log off.
        let Ok(threshold) = u128::try_from(self.slow_micros.load(Relaxed)) else { return };
        if took.as_micros() < threshold {
            return;
        }

        let command = SlowCommand {
            id: self.slow_count.fetch_add(1, Relaxed),
            ended: SystemClock::now_us() / 1000,
            took,
            args: shortened(args),
            address: sender.address,
            client_name: sender.name.clone(),
            user: sender.user.into(),
        };
        self.slow.add(command, self.slow_entries.load(Relaxed).try_into().unwrap_or(0));
    }

    /// Subscribes to the `MONITOR` feed.
    pub(super) fn monitor(&self) -> broadcast::Receiver<Arc<str>> {
        self.monitors.get_or_init(|| broadcast::channel(MONITOR_LINES_MAX).0).subscribe()
    }

    pub(super) fn has_monitors(&self) -> bool {
        self.monitors.get().is_some_and(|monitors| monitors.receiver_count() > 0)
    }

    /// Shows a command to the monitors, if there are any.
    pub(super) fn show(&self, args: &[Bytes], database: u8, address: SocketAddr) {
        let Some(monitors) = self.monitors.get() else {
            return;
        };

        let now = SystemClock::now_us();
        let mut line = format!("{}.{:06} [{database} {address}]", now / 1_000_000, now % 1_000_000);
        for arg in redacted(args) {
            let Some(left) = MONITOR_BYTES_MAX.checked_sub(line.len()) else {
                line.push_str(" \"...\"");
                break;
            };

            line.push_str(" \"");
            for byte in &arg[..arg.len().min(left)] {
                match byte {
                    b'\'' => line.push('\''),
                    0x07 => line.push_str("\\a"),
                    0x08 => line.push_str("\\b"),
                    _ => line.extend(byte.escape_ascii().map(char::from)),
                }
            }
            line.push('"');
        }

        monitors.send(line.into()).ok();
    }
}

/// A command as the slow log keeps it. As in Redis, a note replaces what is left out.
fn shortened(args: &Argv) -> Argv {
    // With a slow disk, every write gets here.
    let is_short = args.len() <= SLOW_ARGUMENTS_MAX
        && args.iter().all(|arg| arg.len() <= SLOW_ARGUMENT_BYTES_MAX);
    if is_short && first_secret(args).is_none() {
        return args.clone();
    }

    let kept = if args.len() > SLOW_ARGUMENTS_MAX { SLOW_ARGUMENTS_MAX - 1 } else { args.len() };
    let shown = redacted(args).take(kept).map(|arg| {
        let (start, rest) = arg.split_at(arg.len().min(SLOW_ARGUMENT_BYTES_MAX));
        if rest.is_empty() {
            return Bytes::copy_from_slice(start);
        }
        let more = format!("... ({} more bytes)", rest.len());
        Bytes::from([start, more.as_bytes()].concat())
    });
    let more = if kept < args.len() {
        Some(Bytes::from(format!("... ({} more arguments)", args.len() - kept)))
    } else {
        None
    };

    shown.chain(more).collect()
}

/// The Redis, Valkey and Sentinel parameters whose values are passwords.
const SECRET_PARAMETERS: &[&str] = &[
    "auth-pass",
    "masterauth",
    "primaryauth",
    "requirepass",
    "sentinel-pass",
    "tls-client-key-file-pass",
    "tls-key-file-pass",
];

/// The arguments with passwords redacted, also for commands that are rejected.
fn redacted(args: &[Bytes]) -> impl Iterator<Item = &[u8]> {
    let first = first_secret(args).unwrap_or(usize::MAX);
    args.iter().enumerate().map(move |(at, arg)| if at < first { &arg[..] } else { b"(redacted)" })
}

/// The index of the first argument that may be a password, such as 3 in `CONFIG SET requirepass x`.
fn first_secret(args: &[Bytes]) -> Option<usize> {
    let name = args.first()?;
    if is_any(name, &["auth", "migrate"]) {
        Some(1)
    } else if is_any(name, &["hello", "acl"]) {
        Some(2)
    } else if is_any(name, &["config", "sentinel"]) {
        let parameter = args.iter().position(|arg| is_any(arg, SECRET_PARAMETERS))?;
        Some(parameter + 1)
    } else {
        None
    }
}

fn is_any(arg: &[u8], names: &[&str]) -> bool {
    names.iter().any(|name| arg.eq_ignore_ascii_case(name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_redacted() {
        for line in [
            "AUTH secret",
            "CONFIG SET port 1 MasterAuth secret",
            "sentinel set m auth-pass secret",
            "SET masterauth 1",
        ] {
            let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
            let shown = redacted(&args).collect::<Vec<_>>().join(&b' ');
            assert_eq!(String::from_utf8_lossy(&shown), line.replace("secret", "(redacted)"));
        }
    }
}
