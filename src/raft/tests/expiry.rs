//! Keys expire after their time to live, and a time that is off heals.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use sagedb_base::limits::CLOCKS_OFF_AFTER_MS;
use sagedb_protocol::kv::{Get, KvReply, KvRequest, Written};
use sagedb_protocol::output::Output;
use sagedb_protocol::peer::TimeStep;
use sagedb_types::clock::{Clock, TimestampMs};
use sagedb_types::deadline::Deadline;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::{Found, Scan, Span, Want};
use sagedb_types::kv::write::{KeyWrite, Lifetime, Write};
use sagedb_types::value::Value;

use super::{alone, machine};
use crate::raft::Replica;

const HOUR: u64 = 3_600_000;
const DAY: i64 = 24 * 3_600_000;

/// Clocks that the test controls.
#[derive(Default)]
struct Clocks {
    wall: AtomicU64,
    steady: AtomicU64,
    boot: AtomicU64,
}

impl Clock for Clocks {
    fn now_ms(&self) -> TimestampMs {
        self.wall.load(Ordering::SeqCst)
    }

    fn steady_ms(&self) -> u64 {
        self.steady.load(Ordering::SeqCst)
    }

    fn boot(&self) -> Option<u128> {
        Some(self.boot.load(Ordering::SeqCst).into())
    }
}

impl Clocks {
    fn at(wall_ms: TimestampMs) -> Arc<Self> {
        Arc::new(Self { wall: AtomicU64::new(wall_ms), ..Self::default() })
    }

    /// Lets time pass.
    fn pass(&self, ms: u64) {
        self.steady.fetch_add(ms, Ordering::SeqCst);
        self.wall.fetch_add(ms, Ordering::SeqCst);
    }

    /// Sets the wall clock, and waits until the replica has noticed.
    async fn step(&self, replica: &Replica, by_ms: i64) {
        let steps = replica.status().clock_steps;
        self.wall.fetch_add(by_ms.cast_unsigned(), Ordering::SeqCst);
        until(async || replica.status().clock_steps > steps).await;
    }
}

async fn open(data: &Path, clocks: &Arc<Clocks>) -> Replica {
    let replica = Replica::open(alone(data), machine(Arc::clone(clocks) as Arc<dyn Clock>)).await;
    let replica = replica.expect("the replica opens");
    replica.form().await.expect("the shard forms");
    replica
}

async fn until(holds: impl AsyncFn() -> bool) {
    let begun = Instant::now();
    while !holds().await {
        assert!(begun.elapsed() < Duration::from_secs(30), "it never happens");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn soon() -> Deadline {
    Deadline::after(Duration::from_secs(10))
}

async fn put_for(replica: &Replica, key: &str, ttl_ms: u64) -> TimestampMs {
    let write = Write::Put { value: Value::text("v"), lifetime: Lifetime::Ms(ttl_ms) };
    let key = Key::new(key).expect("a key");
    let write = KeyWrite { key, condition: None, write };
    let KvReply::Written(Written { output: Output::Written(written), .. }) =
        call(replica, KvRequest::Write(write.into())).await
    else {
        panic!("a read")
    };
    written.expires.expect("it has a time to live")
}

async fn call(replica: &Replica, request: KvRequest) -> KvReply {
    loop {
        match replica.serve(&request, false, None, soon()).await {
            Ok(reply) => return reply,
            // The replica has no leader yet.
            Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
}

async fn has(replica: &Replica, key: &str) -> bool {
    let key = Key::new(key).expect("a key");
    match call(replica, KvRequest::Get(Get::new(key, Consistency::Linearizable))).await {
        KvReply::Read(read) => read.item.is_some(),
        _ => panic!("another reply"),
    }
}

async fn until_gone(replica: &Replica, key: &str) {
    until(async || !has(replica, key).await).await;
}

/// Even if the machine reboots and its clock is an hour behind.
#[tokio::test(flavor = "multi_thread")]
async fn an_expired_value_never_comes_back() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let clocks = Clocks::at(10 * HOUR);
    let replica = open(dir.path(), &clocks).await;
    assert_eq!(put_for(&replica, "a", 1000).await, 10 * HOUR + 1000);
    put_for(&replica, "b", 5000).await;
    assert!(has(&replica, "a").await);
    clocks.pass(1000);
    until_gone(&replica, "a").await;
    assert!(has(&replica, "b").await);
    replica.shutdown().await;

    let clocks = Clocks::at(9 * HOUR);
    clocks.boot.store(1, Ordering::SeqCst);
    let replica = open(dir.path(), &clocks).await;
    assert!(!has(&replica, "a").await && has(&replica, "b").await);
    // The group's time continues from the last time in the log. A new leader skips that
    // millisecond, because its predecessor may have used any microsecond of it.
    assert_eq!(put_for(&replica, "c", 1000).await, 9 * HOUR + 1002, "as a date, rounded up");
    clocks.pass(1000);
    put_for(&replica, "d", HOUR).await;
    assert!(has(&replica, "c").await);
    clocks.pass(1);
    until_gone(&replica, "c").await;
    assert!(has(&replica, "b").await && has(&replica, "d").await);
    // While the offset shrinks, an hour takes up to 1.8 s longer.
    clocks.pass(HOUR + 2000);
    for key in ["b", "d"] {
        until_gone(&replica, key).await;
    }
    assert_eq!(replica.status().keys, 0, "expired keys are removed");
    replica.shutdown().await;
}

/// The leader's regular check has not come yet, for example because there was no leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_expired_value_is_never_read() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let clocks = Clocks::at(10 * HOUR);
    let replica = open(dir.path(), &clocks).await;
    for round in 0..20 {
        let key = format!("k{round}");
        put_for(&replica, &key, 1000).await;
        assert!(has(&replica, &key).await);
        clocks.pass(2001);
        assert!(!has(&replica, &key).await, "{key}");
    }
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_read_finds_a_key_that_is_due() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let clocks = Clocks::at(10 * HOUR);
    let replica = open(dir.path(), &clocks).await;
    let make_due = async || {
        put_for(&replica, "key", 100).await;
        clocks.pass(100);
    };

    for _ in 0..5 {
        make_due().await;
        assert!(!has(&replica, "key").await);

        make_due().await;
        let all = replica.read_all(&[Key::new("key").expect("a key")], None, soon()).await;
        assert_eq!(all.expect("it leads").items, [None]);

        for (want, expected) in [
            (Want::Count, Found::Count(0)),
            (Want::Step(10), Found::Page { items: Vec::new(), more: false }),
            (Want::Random, Found::Sample(None, 0)),
        ] {
            make_due().await;
            let scan = Scan { span: Span::default(), want, consistency: Consistency::Linearizable };
            assert_eq!(replica.scan(&scan, soon()).await.expect("it leads").found, expected);
        }
    }
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_expire_one_after_the_other_share_their_entries() {
    const KEYS: u64 = 200;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let clocks = Clocks::at(10 * HOUR);
    let replica = open(dir.path(), &clocks).await;
    for number in 1..=KEYS {
        put_for(&replica, &number.to_string(), 5 * number).await;
    }

    let started = Instant::now();
    let before = replica.state.next_index();
    until(async || {
        clocks.pass(5);
        replica.status().keys == 0
    })
    .await;

    // A slow machine only raises the bound.
    let entries = u128::from(replica.state.next_index() - before);
    assert!(entries <= 2 + started.elapsed().as_millis() / 70, "{entries} entries");
    replica.shutdown().await;
}

/// The step forward is too long for the replica to follow by itself.
#[tokio::test(flavor = "multi_thread")]
async fn a_clock_step_changes_no_time_to_live() {
    for step in [8 * DAY, -DAY] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let clocks = Clocks::at(1000 * HOUR);
        let replica = open(dir.path(), &clocks).await;
        put_for(&replica, "hour", HOUR).await;
        clocks.step(&replica, step).await;
        assert_eq!(replica.status().clock_offset_ms, -step);
        put_for(&replica, "seconds", 2000).await;
        clocks.pass(1000);
        assert!(has(&replica, "hour").await && has(&replica, "seconds").await, "{step}");
        clocks.step(&replica, -step).await;
        assert_eq!(replica.status().clock_offset_ms, 0);
        clocks.pass(999);
        assert!(has(&replica, "hour").await && has(&replica, "seconds").await, "{step}");
        clocks.pass(1);
        until_gone(&replica, "seconds").await;

        // A step that stays, and another one while no process runs.
        clocks.step(&replica, step).await;
        replica.shutdown().await;
        clocks.wall.fetch_add(step.cast_unsigned(), Ordering::SeqCst);
        clocks.pass(1000);
        let replica = open(dir.path(), &clocks).await;
        put_for(&replica, "seconds", 2000).await;
        clocks.pass(HOUR - 5000);
        until_gone(&replica, "seconds").await;
        assert!(has(&replica, "hour").await, "{step}");
        clocks.pass(5000);
        until_gone(&replica, "hour").await;
        replica.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_replica_follows_a_step_of_up_to_seven_days() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let clocks = Clocks::at(1000 * HOUR);
    let replica = open(dir.path(), &clocks).await;
    put_for(&replica, "session", HOUR).await;
    put_for(&replica, "month", 720 * HOUR).await;

    clocks.step(&replica, 900).await;
    assert_eq!(replica.status().clock_offset_ms, -900);

    clocks.step(&replica, 7 * DAY).await;
    assert!(!has(&replica, "session").await);
    assert_eq!(put_for(&replica, "new", 1000).await, clocks.now_ms() + 1000);
    assert!(has(&replica, "month").await);

    // A longer step needs an operator.
    clocks.step(&replica, 30 * DAY).await;
    let waits = replica.step_time(soon()).await.expect("a reply");
    assert_eq!(waits, TimeStep::Undecided);
    clocks.pass(CLOCKS_OFF_AFTER_MS);
    assert!(has(&replica, "month").await);
    for _ in 0..2 {
        assert_eq!(replica.step_time(soon()).await.expect("a reply"), TimeStep::Done);
        assert_eq!(replica.status().clock_offset_ms, 0);
    }
    assert!(!has(&replica, "month").await);
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_is_ahead_shows_dates_also_right_after_a_restart() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let clocks = Clocks::at(1000 * HOUR);
    let error_ms = async |replica: &Replica| {
        put_for(replica, "k", 1000).await.abs_diff(clocks.now_ms() + 1000)
    };

    let mut replica = open(dir.path(), &clocks).await;
    clocks.step(&replica, -DAY).await;
    assert!(error_ms(&replica).await < 10);
    replica.time.persist().await;

    for boot in [0, 1] {
        replica.shutdown().await;
        clocks.pass(HOUR);
        clocks.boot.store(boot, Ordering::SeqCst);
        replica = open(dir.path(), &clocks).await;
        assert!(error_ms(&replica).await < 100, "boot {boot}");
    }
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_without_times_to_live_proposes_nothing() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let replica = open(dir.path(), &Clocks::at(1000)).await;
    call(
        &replica,
        KvRequest::Write(KeyWrite::put(Key::new("k").expect("a key"), Value::text("v")).into()),
    )
    .await;
    let before = replica.status().last_index;
    assert_eq!(replica.expire().await, None);
    assert_eq!(replica.status().last_index, before);
    replica.shutdown().await;
}
