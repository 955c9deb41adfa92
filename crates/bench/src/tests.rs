//! The load generator on virtual time, against a server that behaves as each test says.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::run::BenchRun;
use crate::settings::tests::settings;
use crate::{
    BenchFailure, BenchOperation, BenchOutcome, Connect, Connection, LiveCounters, RunReport,
    Settings, Workload,
};

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// A server that takes a millisecond for each operation.
#[derive(Debug)]
struct Fake {
    fault: Fault,
    start: Instant,
    operations: AtomicU64,
    connections: AtomicU64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    None,
    /// It stalls once, from second 5 to 6.
    Stall,
    /// It has no values.
    NotFound,
    /// It refuses every tenth operation.
    Refuse,
    /// It breaks the connection at every tenth operation.
    Break,
    /// It never responds to every hundredth operation.
    Silent,
    /// It accepts no connections.
    Closed,
}

#[derive(Debug)]
struct FakeConnection(Arc<Fake>);

#[derive(Debug)]
struct FakeConnect(Arc<Fake>);

impl Connect for FakeConnect {
    type Connection = FakeConnection;

    async fn connect(&self, _client: usize) -> Result<FakeConnection, BenchFailure> {
        self.0.connections.fetch_add(1, Ordering::Relaxed);
        match self.0.fault {
            Fault::Closed => Err(BenchFailure::Broken("refused".into())),
            _ => Ok(FakeConnection(Arc::clone(&self.0))),
        }
    }
}

impl Connection for FakeConnection {
    async fn run(&mut self, _operation: &BenchOperation) -> Result<BenchOutcome, BenchFailure> {
        let Fake { fault, start, operations, .. } = &*self.0;
        let number = operations.fetch_add(1, Ordering::Relaxed) + 1;
        if *fault == Fault::Stall && start.elapsed() >= 5 * SECOND {
            sleep_until(*start + 6 * SECOND).await;
        }
        sleep(MILLISECOND).await;
        match fault {
            Fault::NotFound => Ok(BenchOutcome::NotFound),
            Fault::Refuse if number.is_multiple_of(10) => {
                Err(BenchFailure::Refused { status: 503, text: "busy".into() })
            }
            Fault::Break if number.is_multiple_of(10) => Err(BenchFailure::Broken("reset".into())),
            Fault::Silent if number.is_multiple_of(100) => std::future::pending().await,
            _ => Ok(BenchOutcome::Done),
        }
    }
}

fn fake(fault: Fault) -> Arc<Fake> {
    let operations = AtomicU64::new(0);
    let connections = AtomicU64::new(0);
    Arc::new(Fake { fault, start: Instant::now(), operations, connections })
}

/// Measures reads.
async fn run(server: &Arc<Fake>, settings: Settings) -> RunReport {
    let connect = Arc::new(FakeConnect(Arc::clone(server)));
    let progress = Arc::new(LiveCounters::default());
    let stop = CancellationToken::new();
    let run = BenchRun::new(&connect, &settings, Workload::Get, &progress, &stop);
    let run = Arc::new(run.expect("valid settings"));
    let pace = async {
        for phase in &run.phases {
            while let Some(next) = phase.release(Instant::now()) {
                sleep_until(next).await;
            }
        }
    };
    let clients = LocalSet::new();
    let clients = clients.run_until(Arc::clone(&run).run_thread(0));
    let (counts, ()) = tokio::join!(clients, pace);
    run.report(vec![counts])
}

#[tokio::test(start_paused = true)]
async fn a_schedule_charges_a_stall_to_all_who_wait_and_a_closed_loop_does_not() {
    let ten_seconds = || Settings { duration: 10 * SECOND, ..settings() };
    let closed = run(&fake(Fault::Stall), ten_seconds()).await.total;
    assert!(closed.p99_us < 3_000.0, "one operation per client saw the stall: {closed:?}");
    assert!(closed.max_us > 1_000_000.0, "{closed:?}");

    let open = Settings { rate: Some(1_000), ..ten_seconds() };
    let open = run(&fake(Fault::Stall), open).await;
    let total = &open.total;
    assert!(total.p50_us < 3_000.0, "{total:?}");
    assert!(total.p95_us > 400_000.0, "one in ten was due during the stall: {total:?}");
    assert!(total.p99_us > 850_000.0 && total.p99_us < 1_050_000.0, "{total:?}");
    assert!((9_990..=10_000).contains(&total.ops) && open.not_sent == 0, "{open:?}");
}

#[tokio::test(start_paused = true)]
async fn a_server_that_can_not_keep_up_is_reported_at_its_own_rate() {
    // Ten clients complete at most 10,000 operations of one millisecond per second.
    let settings = Settings { rate: Some(20_000), duration: 2 * SECOND, ..settings() };
    let report = run(&fake(Fault::None), settings).await;
    assert!(report.total.ops_per_s <= 10_000.0 && report.total.ops > 8_000, "{report:?}");
    assert!(report.total.max_us > 900_000.0, "the last were due long before: {report:?}");
    let due = report.not_sent + report.total.ops;
    assert!(report.not_sent > 0 && (39_980..=40_000).contains(&due), "{due}: {report:?}");
}

#[tokio::test(start_paused = true)]
async fn a_warm_up_is_not_counted() {
    let server = fake(Fault::None);
    let report = run(&server, Settings { warmup: SECOND, ..settings() }).await;
    let ops = report.total.ops;
    let all = server.operations.load(Ordering::Relaxed);
    assert!(ops * 2 <= all + 10 && ops * 2 + 40 >= all, "{ops} of {all}");
    assert!((report.elapsed_s - 1.0).abs() < f64::EPSILON);
}

#[tokio::test(start_paused = true)]
async fn operations_in_flight_at_the_end_count_for_latency_but_not_for_throughput() {
    let settings = Settings { duration: 5 * SECOND + SECOND / 2, ..settings() };
    let total = run(&fake(Fault::Stall), settings).await.total;
    assert_eq!(total.late_ops, 10, "each client waits for the stall to end: {total:?}");
    assert!(total.max_us > 1_000_000.0, "{total:?}");
}

#[tokio::test(start_paused = true)]
async fn failures_are_counted_by_kind_and_not_as_latency() {
    let refused = run(&fake(Fault::Refuse), settings()).await;
    let busy = refused.total.errors_by_kind["status 503"];
    assert!(busy > 0 && refused.total.errors == busy, "{refused:?}");
    assert_eq!(refused.first_error.as_deref(), Some("busy"));

    let server = fake(Fault::Break);
    let broken = run(&server, settings()).await;
    let breaks = broken.total.errors_by_kind["connection"];
    let connections = server.connections.load(Ordering::Relaxed);
    assert!(breaks > 0 && broken.total.ops > 0, "{broken:?}");
    assert!(connections > 10 && connections <= breaks + 10, "{connections}: {broken:?}");
    assert!(broken.total.max_us < 3_000.0, "{broken:?}");

    let silent = Settings { timeout: 100 * MILLISECOND, ..settings() };
    let silent = run(&fake(Fault::Silent), silent).await;
    assert!(silent.total.errors_by_kind["timeout"] > 0, "{silent:?}");
    assert!(silent.total.max_us < 3_000.0, "{silent:?}");

    let empty = run(&fake(Fault::NotFound), settings()).await;
    assert_eq!((empty.total.not_found, empty.total.errors), (empty.total.ops, 0));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_can_not_connect_backs_off() {
    let server = fake(Fault::Closed);
    let report = run(&server, Settings { duration: 10 * SECOND, ..settings() }).await;
    let attempts = server.connections.load(Ordering::Relaxed);
    assert!((300..1_000).contains(&attempts), "{attempts}");
    assert_eq!(report.connect_errors["connection"], attempts);
    assert_eq!((report.total.ops, report.total.errors), (0, 0));
}
