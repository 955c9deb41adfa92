//! No write is lost or takes effect twice, although leaders fail and clients and coordinators retry
//! writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rustix::process::Signal;
use sagedb_types::http::Role;

use crate::common::http::{Http, Response, fetch};
use crate::common::load::Workers;
use crate::common::until::until;
use crate::common::world::World;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_hides_killed_and_paused_leaders_from_its_clients() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([3]).await;
    let http = world.http.clone();
    let url = coordinator.url.clone();
    let clients = Workers::start(8, move |client, number| {
        let http = http.clone();
        let url = url.clone();
        async move {
            let put = http.put(&url, &format!("{client}-{number}&timeout=30s"), "once").await;
            // A write that takes effect twice has version 2.
            assert_eq!(put.expect(200).json()["version"], 1);
            true
        }
    });
    for _ in 0..2 {
        clients.until_more(150).await;
        group.restart_leader().await;
        clients.until_more(150).await;
        let leader = group.leader().await;
        group.signal(leader, Signal::STOP);
        until("another replica leads", async || {
            for other in group.others(leader) {
                if group.status(other).await?.role == Role::Leader {
                    return Ok(());
                }
            }
            Err("none does".into())
        })
        .await;
        group.signal(leader, Signal::CONT);
    }
    clients.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_conditional_update_is_lost_while_leaders_are_killed() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([3]).await;
    world.http.put(&coordinator.url, "counter", "0").await.expect(200);
    let unknown = Arc::<AtomicU64>::default();
    let clients = Workers::start(4, {
        let http = Http::new();
        let url = coordinator.url.clone();
        let unknown = Arc::clone(&unknown);
        move |_, _| increment(http.clone(), url.clone(), Arc::clone(&unknown))
    });
    for _ in 0..3 {
        clients.until_more(50).await;
        group.restart_leader().await;
    }
    let acknowledged = clients.stop().await;
    let read = until("the counter can be read", async || {
        world.http.get(&coordinator.url, "counter").await.check(200)
    });
    let value = read.await.json()["value"].as_str().and_then(|text| text.parse::<u64>().ok());
    let value = value.expect("a number");
    let most = acknowledged + unknown.load(Relaxed);
    assert!((acknowledged..=most).contains(&value), "{value}, not {acknowledged} to {most}");
}

/// Reads the counter and writes it back plus one, if no other client has written in between.
async fn increment(http: Http, url: String, unknown: Arc<AtomicU64>) -> bool {
    let read = http.get(&url, "counter").await;
    if read.status != 200 {
        return false;
    }
    let value: u64 = read.json()["value"].as_str().expect("text").parse().expect("a number");
    let put = http.client.put(format!("{url}/kv?key=counter")).body((value + 1).to_string());
    let put = put.header("If-Match", read.header("etag").expect("an ETag"));
    let put = fetch(put).await.expect("a response");
    assert!([200, 412, 503, 504].contains(&put.status), "{put:?}");
    unknown.fetch_add(u64::from(put.status == 504), Relaxed);
    put.status == 200
}

async fn pay(http: &Http, url: &str, value: &'static str) -> Response {
    let put = http.client.put(format!("{url}/kv?key=order")).body(value);
    fetch(put.header("Idempotency-Key", "8e03978e")).await.expect("a response")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_server_knows_an_idempotency_key_even_after_restarts() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--snapshot-log-size", "64KiB"]).await;
    let coordinator = world.start_coordinator([&group]).await;
    let other = world.start_coordinator([&group]).await;
    let http = &world.http;
    let urls = [group.urls(), vec![coordinator.url, other.url]].concat();
    let first = pay(http, &urls[3], "paid").await.expect(200);
    http.put(&urls[3], "order", "shipped").await.expect(200);
    let assert_known = async || {
        for url in &urls {
            let again = pay(http, url, "paid").await.expect(200);
            assert_eq!(again.position(), first.position(), "{url}");
            assert_eq!(again.json()["version"], first.json()["version"], "{url}");
            let reused = pay(http, url, "lost").await.expect(422);
            assert_eq!(reused.json()["code"], "idempotency_key_reused");
            assert_eq!(http.get(url, "order").await.json()["value"], "shipped");
        }
    };
    assert_known().await;
    // Snapshots replace the log.
    for number in 0..100 {
        http.put(&urls[3], &number.to_string(), &"x".repeat(1000)).await.expect(200);
    }
    for at in 0..3 {
        group.until_snapshot(at).await;
    }
    group.restart_all().await;
    assert_known().await;
    group.restart_leader().await;
    group.until_ready().await;
    assert_known().await;
}
