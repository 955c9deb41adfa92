//! What to run: workloads, their keys, and the settings of the load generator.

use std::fmt::{self, Debug};
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use sagedb_base::limits::{
    BENCH_CLIENTS_MAX, BENCH_THREADS_MAX, KEY_BYTES_MAX, REQUEST_TIMEOUT_MAX, VALUE_BYTES_MAX,
};
use serde::Serialize;

/// The most keys. Their names have ten digits, and all of them are loaded.
const BENCH_KEYS_MAX: u64 = 1_000_000_000;
/// The highest `--rate`, in operations per second.
const BENCH_RATE_MAX: u64 = 10_000_000;
/// The longest run of one workload.
const BENCH_DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// How many digits follow the prefix of a key.
const KEY_DIGITS: usize = 10;

/// A mix of operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// Writes only.
    Put,
    /// Reads only.
    Get,
    /// YCSB A, update heavy: 50 % reads, 50 % updates.
    YcsbA,
    /// YCSB B, read mostly: 95 % reads, 5 % updates.
    YcsbB,
    /// YCSB C, read only.
    YcsbC,
}

impl Workload {
    /// Every workload.
    pub const ALL: [Self; 5] = [Self::Put, Self::Get, Self::YcsbA, Self::YcsbB, Self::YcsbC];

    /// The name on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::YcsbA => "ycsb-a",
            Self::YcsbB => "ycsb-b",
            Self::YcsbC => "ycsb-c",
        }
    }

    /// The share of reads. A workload with reads needs keys that have values.
    pub fn read_percent(self) -> u32 {
        match self {
            Self::Put => 0,
            Self::YcsbA => 50,
            Self::YcsbB => 95,
            Self::Get | Self::YcsbC => 100,
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Workload {
    type Err = SettingsError;

    fn from_str(text: &str) -> Result<Self, SettingsError> {
        Self::ALL.into_iter().find(|workload| workload.name() == text).ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            SettingsError(format!("unknown workload {text:?}; choose from {names}"))
        })
    }
}

/// How often each key is used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// All keys equally often.
    Uniform,
    /// A few keys very often, by Zipf's law with YCSB's exponent 0.99.
    Zipfian,
}

/// The settings of the load generator. Serialized with times in milliseconds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Settings {
    /// Clients, each with one connection and one operation in flight.
    pub clients: usize,
    /// Threads that share the clients.
    pub threads: usize,
    /// How long each workload is measured.
    #[serde(rename = "duration_ms", serialize_with = "as_ms")]
    pub duration: Duration,
    /// How long each workload runs before it is measured.
    #[serde(rename = "warmup_ms", serialize_with = "as_ms")]
    pub warmup: Duration,
    /// How long an operation or a connection attempt may take.
    #[serde(rename = "timeout_ms", serialize_with = "as_ms")]
    pub timeout: Duration,
    /// Operations per second of all clients together. Without a rate, each client sends its next
    /// operation as soon as it has the response to the last one.
    #[serde(rename = "rate_per_s")]
    pub rate: Option<u64>,
    /// The number of keys.
    pub keys: u64,
    /// The prefix of all keys.
    pub prefix: String,
    /// The size of each value, in bytes.
    #[serde(rename = "value_size_bytes")]
    pub value_size: usize,
    /// How often each key is used.
    pub distribution: Distribution,
    /// The seed of all random choices.
    pub seed: u64,
}

fn as_ms<S: serde::Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// The settings are invalid. The message names the flag of `sage bench`.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct SettingsError(String);

impl Settings {
    /// The name of key number `number`.
    pub(super) fn key(&self, number: u64) -> String {
        format!("{}{number:0KEY_DIGITS$}", self.prefix)
    }

    /// The longest prefix that all keys have in common.
    pub fn common_prefix(&self) -> String {
        let first = self.key(0);
        let last = self.key(self.keys.saturating_sub(1));
        let common = first.chars().zip(last.chars()).take_while(|(first, last)| first == last);
        common.map(|(letter, _)| letter).collect()
    }

    /// Fails if the load generator can't run with these settings.
    pub fn check(&self) -> Result<(), SettingsError> {
        let tick = Duration::from_millis(1);
        within("--clients", self.clients, 1..=BENCH_CLIENTS_MAX)?;
        within("--threads", self.threads, 1..=BENCH_THREADS_MAX)?;
        within("--keys", self.keys, 1..=BENCH_KEYS_MAX)?;
        within("--value-size", self.value_size, 0..=VALUE_BYTES_MAX)?;
        within("--rate", self.rate.unwrap_or(1), 1..=BENCH_RATE_MAX)?;
        within("--duration", self.duration, tick..=BENCH_DURATION_MAX)?;
        within("--warmup", self.warmup, Duration::ZERO..=BENCH_DURATION_MAX)?;
        within("--timeout", self.timeout, tick..=REQUEST_TIMEOUT_MAX)?;
        within("the length of --prefix", self.prefix.len(), 0..=KEY_BYTES_MAX - KEY_DIGITS)
    }
}

fn within<T: Copy + PartialOrd + Debug>(
    name: &str,
    given: T,
    range: RangeInclusive<T>,
) -> Result<(), SettingsError> {
    if range.contains(&given) {
        return Ok(());
    }
    let (least, most) = range.into_inner();
    Err(SettingsError(format!("{name} must be from {least:?} to {most:?}, not {given:?}")))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Ten clients for one second, without a warm-up.
    pub(crate) fn settings() -> Settings {
        Settings {
            clients: 10,
            threads: 1,
            duration: Duration::from_secs(1),
            warmup: Duration::ZERO,
            timeout: Duration::from_secs(5),
            rate: None,
            keys: 1000,
            prefix: "bench/".into(),
            value_size: 100,
            distribution: Distribution::Uniform,
            seed: 1,
        }
    }

    #[test]
    fn the_common_prefix_includes_common_digits() {
        let common = |keys| Settings { keys, ..settings() }.common_prefix();
        assert_eq!(common(1_000), "bench/0000000");
        assert_eq!(common(100_001), "bench/0000");
        assert_eq!(common(1), "bench/0000000000");
        assert_eq!(common(10_000_000_000), "bench/");
    }
}
