//! Counts results and reports them.
//!
//! Throughput counts the operations that were answered before the measured phase ended. Latencies
//! include all that were answered, counted from when each was due. Failed operations are in
//! neither.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::connection::{BenchFailure, BenchOperation, BenchOutcome};
use crate::settings::Workload;

/// The longest latency that is recorded exactly.
const BENCH_LATENCY_MAX: Duration = Duration::from_secs(60 * 60);

/// Live counters for progress messages. They include the warm-up.
#[derive(Debug, Default)]
pub struct LiveCounters {
    ops: AtomicU64,
    errors: AtomicU64,
}

impl LiveCounters {
    /// Operations that succeeded, or keys that were loaded.
    pub fn ops(&self) -> u64 {
        self.ops.load(Ordering::Relaxed)
    }

    /// Operations and connection attempts that failed.
    pub fn errors(&self) -> u64 {
        self.errors.load(Ordering::Relaxed)
    }

    pub(super) fn add_ops(&self, ops: u64) {
        self.ops.fetch_add(ops, Ordering::Relaxed);
    }

    pub(super) fn add_error(&self) {
        self.errors.fetch_add(1, Ordering::Relaxed);
    }
}

/// The results of one workload.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct RunReport {
    /// The workload.
    pub workload: Workload,
    /// How long it was measured: less than requested if it was interrupted.
    pub elapsed_s: f64,
    /// The requested rate, in operations per second.
    pub target_ops_per_s: Option<u64>,
    /// Operations that were due at that rate but never sent. If there are any, the servers did not
    /// keep up.
    pub not_sent: u64,
    /// Failed connection attempts, by kind of failure.
    pub connect_errors: BTreeMap<String, u64>,
    /// The message of the first failure.
    pub first_error: Option<String>,
    /// One report for each kind of operation in the workload.
    pub operations: Vec<OperationReport>,
    /// All operations together.
    pub total: OperationReport,
}

/// The results of one kind of operation.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct OperationReport {
    /// `read`, `update` or `all`.
    pub operation: &'static str,
    /// Operations that were answered, including reads of keys without a value.
    pub ops: u64,
    /// Those that were answered after the end.
    pub late_ops: u64,
    /// Throughput, without late operations.
    pub ops_per_s: f64,
    /// Reads of keys without a value.
    pub not_found: u64,
    /// Operations that failed.
    pub errors: u64,
    /// Failed operations by kind: `status 503`, `connection`, `timeout`.
    pub errors_by_kind: BTreeMap<String, u64>,
    /// The mean latency in microseconds.
    pub mean_us: f64,
    /// The median latency.
    pub p50_us: f64,
    /// The 95th percentile.
    pub p95_us: f64,
    /// The 99th percentile.
    pub p99_us: f64,
    /// The 99.9th percentile.
    pub p999_us: f64,
    /// The highest latency.
    pub max_us: f64,
}

/// The results that the clients of one thread have counted.
#[derive(Clone, Debug, Default)]
pub(super) struct ThreadCounts {
    reads: Tally,
    updates: Tally,
    connect_errors: BTreeMap<String, u64>,
    first_error: Option<String>,
}

/// The results of one kind of operation.
#[derive(Clone, Debug)]
struct Tally {
    latencies_ns: Histogram<u64>,
    late: u64,
    not_found: u64,
    errors: BTreeMap<String, u64>,
}

impl Default for Tally {
    fn default() -> Self {
        let most = u64::try_from(BENCH_LATENCY_MAX.as_nanos()).unwrap_or(u64::MAX);
        let latencies_ns = Histogram::new_with_bounds(1, most, 3).expect("valid bounds");
        Self { latencies_ns, late: 0, not_found: 0, errors: BTreeMap::new() }
    }
}

impl ThreadCounts {
    /// Counts an operation. It is late if it was answered after the end of the run.
    pub(super) fn add(
        &mut self,
        operation: &BenchOperation,
        result: &Result<BenchOutcome, BenchFailure>,
        latency: Duration,
        is_late: bool,
    ) {
        let tally = match operation {
            BenchOperation::Read(_) => &mut self.reads,
            BenchOperation::Update(..) => &mut self.updates,
        };

        match result {
            Ok(outcome) => {
                let nanos = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX);
                tally.latencies_ns.saturating_record(nanos);
                tally.late += u64::from(is_late);
                tally.not_found += u64::from(*outcome == BenchOutcome::NotFound);
            }
            Err(failure) => {
                *tally.errors.entry(failure.kind()).or_default() += 1;
                self.first_error.get_or_insert_with(|| failure.to_string());
            }
        }
    }

    pub(super) fn add_connect_error(&mut self, failure: &BenchFailure) {
        *self.connect_errors.entry(failure.kind()).or_default() += 1;
        self.first_error.get_or_insert_with(|| failure.to_string());
    }

    /// Adds the counts of another thread.
    pub(super) fn merge(mut self, other: Self) -> Self {
        self.reads.merge(&other.reads);
        self.updates.merge(&other.updates);
        merge(&mut self.connect_errors, &other.connect_errors);
        self.first_error = self.first_error.or(other.first_error);
        self
    }

    pub(super) fn report(
        self,
        workload: Workload,
        elapsed: Duration,
        target_ops_per_s: Option<u64>,
        not_sent: u64,
    ) -> RunReport {
        let mut total = self.reads.clone();
        total.merge(&self.updates);
        let kinds: &[_] = match workload.read_percent() {
            0 => &[("update", &self.updates)],
            100 => &[("read", &self.reads)],
            _ => &[("read", &self.reads), ("update", &self.updates)],
        };

        RunReport {
            workload,
            elapsed_s: elapsed.as_secs_f64(),
            target_ops_per_s,
            not_sent,
            operations: kinds.iter().map(|&(name, tally)| tally.report(name, elapsed)).collect(),
            total: total.report("all", elapsed),
            connect_errors: self.connect_errors,
            first_error: self.first_error,
        }
    }
}

impl Tally {
    fn merge(&mut self, other: &Self) {
        self.latencies_ns.add(&other.latencies_ns).expect("equal bounds");
        self.late += other.late;
        self.not_found += other.not_found;
        merge(&mut self.errors, &other.errors);
    }

    fn report(&self, operation: &'static str, elapsed: Duration) -> OperationReport {
        let us = |nanos: f64| tenths(nanos / 1000.0);
        let quantile = |quantile| us(to_f64(self.latencies_ns.value_at_quantile(quantile)));
        let ops = self.latencies_ns.len();
        let seconds = elapsed.as_secs_f64();
        let in_time = to_f64(ops - self.late);

        OperationReport {
            operation,
            ops,
            late_ops: self.late,
            ops_per_s: if seconds > 0.0 { tenths(in_time / seconds) } else { 0.0 },
            not_found: self.not_found,
            errors: self.errors.values().sum(),
            errors_by_kind: self.errors.clone(),
            mean_us: us(self.latencies_ns.mean()),
            p50_us: quantile(0.5),
            p95_us: quantile(0.95),
            p99_us: quantile(0.99),
            p999_us: quantile(0.999),
            max_us: us(to_f64(self.latencies_ns.max())),
        }
    }
}

fn merge(counts: &mut BTreeMap<String, u64>, other: &BTreeMap<String, u64>) {
    for (kind, count) in other {
        *counts.entry(kind.clone()).or_default() += count;
    }
}

/// Rounds to one decimal place.
fn tenths(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

#[expect(clippy::cast_precision_loss, reason = "figures for people")]
fn to_f64(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn percentiles_are_those_of_the_histogram() {
        let read = BenchOperation::Read("k".into());
        let update = BenchOperation::Update("k".into(), Bytes::new());
        let mut counts = [ThreadCounts::default(), ThreadCounts::default()];
        for micros in 1..=10_000 {
            let latency = Duration::from_micros(micros);
            let late = micros > 9_990;
            let counts = &mut counts[usize::from(micros % 2 == 0)];
            counts.add(&read, &Ok(BenchOutcome::Done), latency, late);
            counts.add(&update, &Ok(BenchOutcome::NotFound), latency * 10, false);
        }
        let refused = BenchFailure::Refused { status: 503, text: "busy".into() };
        counts[1].add(&update, &Err(refused), Duration::ZERO, false);
        let [first, second] = counts;
        let elapsed = Duration::from_secs(2);
        let report = first.merge(second).report(Workload::YcsbA, elapsed, Some(20_000), 7);
        let [read, update] = &report.operations[..] else { panic!("{report:?}") };
        for (quantile, found) in
            [(0.5, read.p50_us), (0.95, read.p95_us), (0.99, read.p99_us), (0.999, read.p999_us)]
        {
            // The histogram keeps three digits.
            let exact = quantile * 10_000.0;
            assert!((found - exact).abs() <= exact / 1000.0, "{quantile}: {found}, not {exact}");
        }
        assert!((update.p50_us / read.p50_us - 10.0).abs() < 0.02, "{report:?}");
        assert!(report.total.max_us >= 100_000.0 && report.total.ops == 20_000, "{report:?}");
        assert_eq!((read.ops, read.late_ops, read.ops_per_s), (10_000, 10, 4_995.0));
        assert_eq!((update.not_found, update.errors), (10_000, 1));
        assert_eq!(update.errors_by_kind, BTreeMap::from([("status 503".to_owned(), 1)]));
        assert_eq!((report.not_sent, report.first_error.as_deref()), (7, Some("busy")));
    }

    #[test]
    fn a_run_without_operations_reports_zeros() {
        let report = ThreadCounts::default().report(Workload::Get, Duration::ZERO, None, 0);
        assert_eq!((report.total.ops, report.total.ops_per_s), (0, 0.0));
        assert_eq!((report.total.p99_us, report.total.max_us), (0.0, 0.0));
    }
}
