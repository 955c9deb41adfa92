//! What a server counts and measures about itself, and the text of `GET /metrics`.
//!
//! Each component owns its metrics. It keeps a [`Counter`], [`Gauge`] or [`Histogram`] and adds it
//! to a [`MetricsReport`] on each scrape. Clones share one value. `docs/metrics.md` lists all
//! metrics.

use std::fmt::{self, Debug, Display};
use std::hash::{Hash, Hasher};
use std::mem;
use std::time::{Duration, UNIX_EPOCH};

use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{
    EncodeCounterValue, EncodeGaugeValue, EncodeLabelSet, EncodeLabelValue, LabelValueEncoder,
};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::exponential_buckets;
use prometheus_client::registry::{Metric, Registry};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use sagedb_base::{invariants, logs, program};
use sagedb_platform as platform;
use tokio::runtime::Handle;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(crate) use prometheus_client::metrics::counter::Counter;
pub(crate) use prometheus_client::metrics::family::Family;
pub(crate) use prometheus_client::metrics::gauge::Gauge;
pub(crate) use prometheus_client::metrics::histogram::Histogram;

/// A component that has metrics.
pub trait Measured {
    /// Adds the metrics of this component.
    fn report(&self, report: &mut MetricsReport);
}

impl Measured for () {
    fn report(&self, _: &mut MetricsReport) {}
}

/// One label: its name and its value.
pub(crate) type Label = (&'static str, String);

/// The metrics of one server, for one scrape.
#[derive(Debug, Default)]
pub struct MetricsReport(Registry);

impl MetricsReport {
    /// Adds a metric that its owner updates.
    pub(crate) fn add(&mut self, name: &str, help: &str, metric: impl Metric) {
        // The encoder appends this suffix to the name of every counter.
        self.0.register(name.strip_suffix("_total").unwrap_or(name), help, metric);
    }

    /// Adds a gauge with this value. An unknown value is left out.
    pub(crate) fn gauge<V>(&mut self, name: &str, help: &str, value: impl Into<Option<V>>)
    where
        V: EncodeGaugeValue + Debug + Send + Sync + 'static,
    {
        if let Some(value) = value.into() {
            self.add(name, help, ConstGauge::new(value));
        }
    }

    /// Adds a gauge with a value for each set of labels.
    pub(crate) fn gauges<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = ([Label; N], i64)>,
    ) {
        let family = Family::<[Label; N], Gauge>::default();
        for (labels, value) in values {
            family.get_or_create(&labels).set(value);
        }
        self.add(name, help, family);
    }

    /// Adds a counter with this value. An unknown value is left out.
    pub(crate) fn counter<V>(&mut self, name: &str, help: &str, value: impl Into<Option<V>>)
    where
        V: EncodeCounterValue + Debug + Send + Sync + 'static,
    {
        if let Some(value) = value.into() {
            self.add(name, help, ConstCounter::new(value));
        }
    }

    /// Adds metrics that all have this label.
    pub(crate) fn with_label(&mut self, (name, value): Label, add: impl FnOnce(&mut Self)) {
        let labelled = self.0.sub_registry_with_label((name.into(), value.into()));
        let mut report = Self(mem::take(labelled));
        add(&mut report);
        *labelled = report.0;
    }

    /// Adds what the process measures about itself. `role` is its role in `/health`.
    pub(crate) fn process(&mut self, role: &'static str) {
        let version = program::version().to_owned();
        let labels = [("role", role.to_owned()), ("version", version)];
        self.gauges("sage_build_info", "Always 1", [(labels, 1)]);

        let help = "Log lines that could not be written";
        self.counter("sage_log_lines_lost_total", help, logs::lost_lines());
        let help = "Violations of invariants, each of which is a bug";
        self.counter("sage_invariant_violations_total", help, invariants::violations());

        let help = "Processor time of the process";
        let cpu = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).ok();
        self.counter::<f64>("process_cpu_seconds_total", help, cpu.map(|cpu| cpu.as_secs_f64()));
        let help = "Resident memory of the process";
        self.gauge::<u64>("process_resident_memory_bytes", help, platform::resident_memory());
        let help = "Virtual memory of the process";
        self.gauge::<u64>("process_virtual_memory_bytes", help, platform::virtual_memory());

        self.gauge::<u64>("process_open_fds", "Open files and sockets", platform::open_files());
        let limit = getrlimit(Resource::Nofile).current;
        self.gauge::<u64>("process_max_fds", "Limit of open files and sockets", limit);
        self.gauge::<u64>("process_threads", "Threads", platform::thread_count());
        let workers =
            Handle::try_current().ok().map(|runtime| runtime.metrics().num_workers() as u64);
        self.gauge::<u64>("sage_worker_threads", "Threads that serve clients", workers);

        let help = "Start of the process, in seconds since the epoch";
        let started = program::started().duration_since(UNIX_EPOCH).ok();
        self.gauge::<u64>("process_start_time_seconds", help, started.map(|time| time.as_secs()));
    }

    /// The metrics in the `OpenMetrics` text format.
    ///
    /// # Panics
    /// Never: a string accepts any text.
    pub(crate) fn text(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.0).expect("a String accepts any text");
        text
    }
}

/// A histogram for durations in seconds, from 100 µs to 6.5 s.
pub(crate) fn durations() -> Histogram {
    Histogram::new(exponential_buckets(100e-6, 2.0, 17))
}

/// A histogram for sizes in bytes, from 256 bytes to 4 MiB.
pub(crate) fn sizes() -> Histogram {
    Histogram::new(exponential_buckets(256.0, 4.0, 8))
}

/// The durations of requests, by operation and status. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct RequestDurations(Family<RequestLabels, Histogram>);

/// What a request asks for.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum OperationLabel {
    /// An `operationId` of the HTTP API.
    Http(&'static str),
    /// The name of a Redis command. It is shown in upper case, because `incr` is also an
    /// `operationId`.
    Redis(&'static str),
}

impl From<&'static str> for OperationLabel {
    fn from(id: &'static str) -> Self {
        Self::Http(id)
    }
}

impl Display for OperationLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(id) => f.write_str(id),
            Self::Redis(name) => f.write_str(&name.to_uppercase()),
        }
    }
}

impl EncodeLabelValue for OperationLabel {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        self.to_string().encode(encoder)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, EncodeLabelSet)]
struct RequestLabels {
    operation: OperationLabel,
    status: u16,
}

/// The library uses a slow hash function for each request, so it gets only one short input.
impl Hash for RequestLabels {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let (OperationLabel::Http(name) | OperationLabel::Redis(name)) = self.operation;
        hasher.write_u64(xxh3_64_with_seed(name.as_bytes(), self.status.into()));
    }
}

impl Default for RequestDurations {
    fn default() -> Self {
        Self(Family::new_with_constructor(durations))
    }
}

impl RequestDurations {
    /// Counts a request with its HTTP status, which Redis commands have, too.
    pub(crate) fn observe(
        &self,
        operation: impl Into<OperationLabel>,
        status: u16,
        duration: Duration,
    ) {
        let labels = RequestLabels { operation: operation.into(), status };
        self.0.get_or_create(&labels).observe(duration.as_secs_f64());
    }

    /// The histogram of one kind of request, in seconds. Callers keep it to save the lookup.
    pub(crate) fn histogram(&self, operation: OperationLabel, status: u16) -> Histogram {
        self.0.get_or_create(&RequestLabels { operation, status }).clone()
    }

    /// Adds the histograms.
    pub(crate) fn report(&self, name: &str, help: &str, report: &mut MetricsReport) {
        report.add(name, help, self.0.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_full_names_and_leaves_out_unknown_figures() {
        let mut report = MetricsReport::default();
        let requests = RequestDurations::default();
        requests.observe("getValue", 404, Duration::from_millis(3));
        requests.observe(OperationLabel::Redis("incr"), 200, Duration::from_millis(3));
        requests.report("sage_request_duration_seconds", "Requests", &mut report);
        report.counter("sage_steps_total", "Steps", 7_u64);
        report.gauge::<u64>("sage_limit_bytes", "Limit", None);
        report.gauges("sage_lag", "Lag", [([("url", "http://\"a\"".to_owned())], 5)]);
        let text = report.text();
        for line in [
            "# TYPE sage_request_duration_seconds histogram",
            r#"sage_request_duration_seconds_bucket{le="0.0032",operation="getValue",status="404"} 1"#,
            r#"sage_request_duration_seconds_count{operation="INCR",status="200"} 1"#,
            "# TYPE sage_steps counter",
            "sage_steps_total 7",
            r#"sage_lag{url="http://\"a\""} 5"#,
            "# EOF",
        ] {
            assert!(text.lines().any(|it| it == line), "{line} is not in\n{text}");
        }
        assert!(!text.contains("sage_limit_bytes"), "{text}");
    }
}
