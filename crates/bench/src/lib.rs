//! A load generator.
//!
//! A run has a number of clients, each with one connection ([`Connect`]). They draw operations from
//! a workload and send the next one as soon as they have a response (a closed loop), or at a fixed
//! rate. At a fixed rate, latency counts from when each operation was *due*, so that a server that
//! stalls is charged for every operation it delays.
//!
//! The engine knows no protocol: `SageDB`'s HTTP API is one implementation of [`Connection`]. It
//! measures what clients see, including their own CPU time on a shared machine.
//!
//! Operations, keys and values follow from a seed. Every key that is written has the prefix.
//!
//! ```no_run
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use sagedb_bench::{
//!     BenchError, Distribution, HttpConnect, LiveCounters, Settings, Workload, load, measure,
//! };
//! use sagedb_types::kv::consistency::Consistency;
//! use tokio_util::sync::CancellationToken;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let settings = Settings {
//!     clients: 64,
//!     threads: 4,
//!     duration: Duration::from_secs(10),
//!     warmup: Duration::from_secs(2),
//!     timeout: Duration::from_secs(5),
//!     rate: Some(5_000),
//!     keys: 100_000,
//!     prefix: "bench/".into(),
//!     value_size: 100,
//!     distribution: Distribution::Zipfian,
//!     seed: 1,
//! };
//! let urls = ["http://127.0.0.1:4000".to_owned()];
//! let connect = Arc::new(HttpConnect::new(&urls, Consistency::Linearizable, settings.timeout)?);
//! let (progress, stop) = (Arc::new(LiveCounters::default()), CancellationToken::new());
//! load(&connect, &settings, &progress, &stop).await?;
//! let report = measure(&connect, &settings, Workload::YcsbB, &progress, &stop).await?;
//! println!("{:?}", report.total);
//! # Ok(())
//! # }
//! ```

mod cluster;
mod connection;
mod http;
mod keys;
mod load;
mod report;
mod run;
mod schedule;
mod settings;
#[cfg(test)]
mod tests;

pub use connection::{BenchFailure, BenchOperation, BenchOutcome, Connect, Connection};
pub use http::{HttpConnect, HttpConnection};
pub use load::load;
pub use load::probe;
pub use report::{LiveCounters, OperationReport, RunReport};
pub use run::{BenchError, measure};
pub use settings::{Distribution, Settings, SettingsError, Workload};
