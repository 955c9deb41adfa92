//! Micro-benchmarks of the parts of a write and a read.
//!
//! `benches/compare/` measures whole clusters. These benchmarks show where the time goes, with one
//! file for each module that a request passes. They call the functions of the server and use its
//! allocator. The header of each file lists what is not measured.
//!
//! `cargo bench --features criterion --bench micro` takes about two minutes, and with `-- rpc` it
//! runs one file.

mod apply;
mod data;
mod http;
mod replica;
mod ring;
mod rpc;
mod snapshot;
mod wal;

use std::time::Duration;

use criterion::Criterion;

#[global_allocator]
static ALLOCATOR: heap::Counting = heap::Counting;

fn main() {
    let mut criterion = Criterion::default()
        .without_plots()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(2))
        .configure_from_args();
    ring::benches(&mut criterion);
    http::benches(&mut criterion);
    rpc::benches(&mut criterion);
    wal::benches(&mut criterion);
    apply::benches(&mut criterion);
    snapshot::benches(&mut criterion);
    criterion.final_summary();
}
