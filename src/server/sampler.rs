//! Samples the load of a port for its telemetry.
//!
//! It reads the text of the same histograms that Prometheus gets, so requests pay nothing for it.

use std::collections::BTreeMap;
use std::time::Duration;

use sagedb_platform::resident_memory;
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::deadline::whole_ms;
use sagedb_types::http::telemetry::LoadSample;
use tokio::time::{Instant, sleep};

use crate::backend::RouterCounters;
use crate::metrics::{Measured, MetricsReport};
use crate::server::connections::ConnectionLimiter;
use crate::telemetry::{TELEMETRY_INTERVAL, Telemetry};

/// The HTTP operations on keys. Requests for the state of the cluster are no load of clients.
const DATA_OPERATIONS: &str = "getValue putValue deleteValue touchValue addToCounter transact \
                               batch listKeys deleteKeys countKeys";

/// The requests since the start, or in one interval.
#[derive(Clone, Default, PartialEq, Debug)]
struct RequestCounts {
    /// For each bound in microseconds, how many took at most that long. The last is `u64::MAX`.
    buckets: BTreeMap<u64, u64>,
    commands: BTreeMap<String, u64>,
    failures: u64,
}

/// Adds a sample in each interval. Never returns.
pub(super) async fn run(counters: &RouterCounters, telemetry: &Telemetry) {
    let mut before = RequestCounts::default();
    let mut begun = Instant::now();
    loop {
        sleep(TELEMETRY_INTERVAL).await;

        let total = RequestCounts::read(counters);
        let counts = total.clone().since(&before);
        let sample = LoadSample {
            ts: SystemClock.now_ms(),
            ms: whole_ms(begun.elapsed()).into(),
            requests: counts.commands.values().sum(),
            failures: counts.failures,
            p99_us: counts.p99_us(),
            memory: resident_memory().unwrap_or_default(),
            clients: ConnectionLimiter::of_process().redis_count() as u64,
        };
        telemetry.add_sample(sample, counts.commands);

        before = total;
        begun = Instant::now();
    }
}

impl RequestCounts {
    fn read(counters: &RouterCounters) -> Self {
        let mut report = MetricsReport::default();
        counters.report(&mut report);
        let mut counts = Self::default();
        for line in report.text().lines() {
            counts.add(line);
        }
        counts
    }

    /// Adds a line of the Prometheus text. Returns `None` unless the line is a histogram bucket of
    /// a Redis command or of one of the [`DATA_OPERATIONS`].
    fn add(&mut self, line: &str) -> Option<()> {
        let bucket = line.strip_prefix("sage_request_duration_seconds_bucket{")?;
        let (labels, count) = bucket.split_once("} ")?;
        let count: u64 = count.parse().ok()?;
        let label = |name: &str| labels.split_once(&format!("{name}=\""))?.1.split('"').next();

        // Redis commands are labelled in upper case, as in `GET`.
        let operation = label("operation")?;
        let is_redis = !operation.contains(char::is_lowercase);
        if !is_redis && !DATA_OPERATIONS.split(' ').any(|data| data == operation) {
            return None;
        }

        // Buckets are cumulative, so the one without a finite bound (`+Inf`) has the total.
        let bound = Duration::try_from_secs_f64(label("le")?.parse().ok()?).ok();
        let bound_us = bound.and_then(|bound| bound.as_micros().try_into().ok());
        *self.buckets.entry(bound_us.unwrap_or(u64::MAX)).or_default() += count;
        if bound_us.is_none() {
            *self.commands.entry(operation.to_owned()).or_default() += count;
            if label("status")?.starts_with('5') {
                self.failures += count;
            }
        }
        Some(())
    }

    /// The requests that were counted after `before`.
    fn since(mut self, before: &Self) -> Self {
        for (bound, count) in &mut self.buckets {
            *count = count.saturating_sub(before.buckets.get(bound).copied().unwrap_or(0));
        }
        self.commands.retain(|name, count| {
            *count = count.saturating_sub(before.commands.get(name).copied().unwrap_or(0));
            *count > 0
        });
        Self { failures: self.failures.saturating_sub(before.failures), ..self }
    }

    /// Interpolates within a bucket, as Prometheus's `histogram_quantile` does.
    fn p99_us(&self) -> Option<u64> {
        let all = *self.buckets.get(&u64::MAX).filter(|all| **all > 0)?;
        let rank = all - all / 100;

        let mut lower_us = 0;
        let mut below = 0;
        for (&bound_us, &count) in self.buckets.range(..u64::MAX) {
            if count >= rank {
                return Some(lower_us + (bound_us - lower_us) * (rank - below) / (count - below));
            }
            lower_us = bound_us;
            below = count;
        }
        Some(lower_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::OperationLabel;

    #[test]
    fn an_interval_has_only_its_own_requests_for_keys() {
        let counters = RouterCounters::default();
        let observe = |operation, status, micros, times| {
            for _ in 0..times {
                counters.requests.observe(operation, status, Duration::from_micros(micros));
            }
        };
        observe(OperationLabel::Redis("set"), 503, 5_000_000, 7);
        let before = RequestCounts::read(&counters);
        assert_eq!(before.clone().since(&before).p99_us(), None);
        observe(OperationLabel::Redis("get"), 200, 50, 190);
        observe(OperationLabel::Http("putValue"), 503, 1000, 10);
        observe(OperationLabel::Http("cluster"), 200, 1_000_000, 50);
        let counts = RequestCounts::read(&counters).since(&before);
        assert_eq!(counts.commands, [("GET".into(), 190), ("putValue".into(), 10)].into());
        // The 198th of 200 requests is the eighth of ten between 800 and 1,600 µs.
        assert_eq!((counts.failures, counts.p99_us()), (10, Some(1440)));
    }
}
