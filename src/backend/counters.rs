//! The counters of a router and of the Redis clients on its port, for `GET /metrics`.

use sagedb_types::code::Code;

use crate::metrics::{Counter, Family, Measured, MetricsReport, RequestDurations};

/// Requests and errors. Clones share the values.
#[derive(Clone, Debug)]
pub struct RouterCounters {
    /// All requests that got a response.
    pub(crate) requests: RequestDurations,
    errors: Family<[(&'static str, &'static str); 1], Counter>,
}

impl Default for RouterCounters {
    fn default() -> Self {
        let errors = Family::<[(&'static str, &'static str); 1], Counter>::default();
        // A counter that appears with its first event has no increase that an alert could see.
        for code in Code::ALL.iter().filter(|code| code.status() >= 500) {
            drop(errors.get_or_create(&[("code", code.as_str())]));
        }
        Self { requests: RequestDurations::default(), errors }
    }
}

impl RouterCounters {
    /// Counts a request that was refused or failed.
    pub(crate) fn failed(&self, code: &'static str) {
        self.errors.get_or_create(&[("code", code)]).inc();
    }
}

impl Measured for RouterCounters {
    fn report(&self, report: &mut MetricsReport) {
        let help = "Requests of clients, until the start of the response";
        self.requests.report("sage_request_duration_seconds", help, report);
        let help = "Requests of clients that were refused or failed";
        report.add("sage_request_errors_total", help, self.errors.clone());
    }
}
