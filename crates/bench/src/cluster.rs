//! The load generator for a SageDB cluster. Its futures are boxed, so that they are compiled here,
//! and not in their unoptimized caller.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::{BenchError, HttpConnect, LiveCounters, RunReport, Settings, Workload, load, measure};

impl HttpConnect {
    /// Gives every key a value; see [`load()`].
    pub fn load<'a>(
        self: &'a Arc<Self>,
        settings: &'a Settings,
        progress: &'a Arc<LiveCounters>,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<(), BenchError>> {
        Box::pin(load(self, settings, progress, stop))
    }

    /// Runs a workload; see [`measure`].
    pub fn measure<'a>(
        self: &'a Arc<Self>,
        settings: &'a Settings,
        workload: Workload,
        progress: &'a Arc<LiveCounters>,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<RunReport, BenchError>> {
        Box::pin(measure(self, settings, workload, progress, stop))
    }
}
