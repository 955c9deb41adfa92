//! What a router counts, with the Redis clients on its port, for `GET /metrics`.

use crate::metrics::{Counter, Family, Measured, Report, Requests};
use crate::types::code::Code;

/// Requests and errors. Clones share the figures.
#[derive(Clone, Debug)]
pub struct Counters {
    /// All requests that got a response.
    pub(crate) requests: Requests,
    errors: Family<[(&'static str, &'static str); 1], Counter>,
}

impl Default for Counters {
    fn default() -> Self {
        let errors = Family::<[(&'static str, &'static str); 1], Counter>::default();
        // A counter that appears with its first event has no increase that an alert could see.
        for code in Code::ALL.iter().filter(|code| code.status() >= 500) {
            drop(errors.get_or_create(&[("code", code.as_str())]));
        }
        Self { requests: Requests::default(), errors }
    }
}

impl Counters {
    /// Notes that a request was refused or failed.
    pub(crate) fn failed(&self, code: &'static str) {
        self.errors.get_or_create(&[("code", code)]).inc();
    }
}

impl Measured for Counters {
    fn report(&self, report: &mut Report) {
        let help = "Requests of clients, until the start of the response";
        self.requests.report("sage_request_duration_seconds", help, report);
        let help = "Requests of clients that were refused or failed";
        report.add("sage_request_errors_total", help, self.errors.clone());
    }
}
