//! The console behind a proxy, during a failover, and while keys move.

use std::sync::Arc;

use axum::Router;
use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::header::HOST;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use serde_json::json;
use tokio::net::TcpListener;

use super::actions::start;
use super::commands::{open_key, save};
use crate::common::browser::Browser;
use crate::common::node::url_of;
use crate::common::resp::connect;
use crate::common::world::World;

/// Which requests a proxy answers with `502`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Failing {
    None,
    All,
    /// Each `POST`, after it has passed the request on.
    Replies,
}

/// Starts a proxy for a server. Returns its URL, and its switch.
async fn proxy(world: &mut World, server: &str) -> (String, Arc<Mutex<Failing>>) {
    let failing = Arc::new(Mutex::new(Failing::None));
    let (switch, http, server) =
        (Arc::clone(&failing), world.http.client.clone(), server.to_owned());
    let forward = async move |request: Request| -> Response {
        let failing = *switch.lock();
        if failing == Failing::All {
            return StatusCode::BAD_GATEWAY.into_response();
        }

        let (mut head, body) = request.into_parts();
        head.headers.remove(HOST);
        let body = to_bytes(body, usize::MAX).await.expect("a body");
        let request = http.request(head.method.clone(), format!("{server}{}", head.uri));
        match request.headers(head.headers).body(body).send().await {
            Ok(response) if failing == Failing::None || head.method != Method::POST => {
                let (status, headers) = (response.status(), response.headers().clone());
                (status, headers, response.bytes().await.unwrap_or_default()).into_response()
            }
            Ok(_) | Err(_) => StatusCode::BAD_GATEWAY.into_response(),
        }
    };

    let port = world.port();
    let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("a port");
    tokio::spawn(async { axum::serve(listener, Router::new().fallback(forward)).await });
    (url_of(port), failing)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium"]
async fn an_error_of_a_proxy_is_no_outage_and_doubles_no_write() {
    let mut world = World::new();
    let (browser, dev) = start(&mut world).await;
    let (url, failing) = proxy(&mut world, &dev.url).await;
    let mut client = connect(&dev.url);
    client.call("SELECT 2");
    client.call("RPUSH jobs first");

    browser.open(&url).await;
    browser.until_shows("#charts .axis", "now").await;
    *failing.lock() = Failing::All;
    browser.until_shows("#offline", "A proxy has answered with the status 502").await;
    let page = browser.until_shows("#cluster", "Requests per second").await;
    assert!(!page.contains("not ready") && !page.contains("\nnow"), "{page}");
    browser.screenshot("proxy").await;
    *failing.lock() = Failing::None;
    browser.until_shows("#charts .axis", "now").await;

    open_key(&browser, &url, "jobs").await;
    browser.click("#add-element").await;
    *failing.lock() = Failing::Replies;
    save(&browser, "second").await;
    browser.until_shows("#element-state", "may have been made").await;
    browser.screenshot("element-in-doubt").await;
    *failing.lock() = Failing::None;
    browser.click("#element-save").await;
    browser.until_shows("#editor-state", "Saved.").await;
    assert_eq!(client.call("LRANGE jobs 0 -1"), "[first second]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium"]
async fn an_edit_during_a_failover_is_saved_once() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let ([mut group], coordinator) = world.cluster([3]).await;
    let mut client = connect(&coordinator.url);
    client.call("SELECT 2");
    client.call("RPUSH jobs first");
    open_key(&browser, &coordinator.url, "jobs").await;
    browser.click("#add-element").await;

    // The write reaches a leader that can't commit it, and that dies while the write is in doubt.
    let leader = group.leader().await;
    group.signal(leader, rustix::process::Signal::STOP);
    save(&browser, "second").await;
    group.kill(leader);
    browser.until_shows("#rows tr:has([aria-current])", "second").await;
    assert_eq!(client.call("LRANGE jobs 0 -1"), "[first second]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium"]
async fn a_move_leaves_events_and_never_inflates_the_total() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let (_red, coordinator) = world.cluster([1]).await;
    let green = world.start_group("green", 1, &["--id", "green"]).await;
    let url = &coordinator.url;
    let pairs: Vec<_> = (0..20_000).map(|at| format!("k{at} {at}")).collect();
    assert_eq!(connect(url).call(&format!("MSET {}", pairs.join(" "))), "OK");

    browser.open(url).await;
    browser.until_shows("#health", "20,000 keys").await;
    let record = r"window.totals = new Set();
        new MutationObserver(() => totals.add(byId('health').textContent.match(/(at \w+ )?[\d,]+ keys/)[0]))
            .observe(byId('health'), { subtree: true, characterData: true, childList: true })";
    browser.run(record, json!([])).await;

    world.sage(url, &["ring", "add", green.url(0)]).await.exited(0);
    browser.until_shows("#events", "Shard green has joined the ring.").await;
    world.sage(url, &["ring", "remove", "red"]).await.exited(0);
    browser.until_shows("#events", "Shard red has left the ring.").await;

    let exact = "return [...totals].filter((total) => !total.startsWith('at '))";
    assert_eq!(browser.run(exact, json!([])).await, json!(["20,000 keys"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium"]
async fn a_large_cluster_shows_all_its_problems_and_fits_a_phone() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let dev = crate::redis::execution::dev(&mut world, 8).await;
    browser.emulate_dark_phone().await;
    browser.open(&dev.url).await;
    browser.until_shows("#groups", "shard-8").await;

    let with_problems = "const [cluster] = arguments, draw = showCluster;
        cluster.problems = [1, 2, 3, 4, 5].map((at) => ({ severity: 'warning', text: `Problem ${at}.`, cure: '' }));
        showCluster = () => {};
        draw(cluster);";
    let cluster = world.http.json(&format!("{}/cluster", dev.url)).await;
    browser.run(with_problems, json!([cluster])).await;
    browser.until_shows("#problems", "Problem 5.").await;
    browser.screenshot("shards-phone").await;

    let gaps = "const text = (cell) => {
            const range = document.createRange();
            range.selectNodeContents(cell);
            return range.getBoundingClientRect();
        };
        const cells = [...document.querySelector('.overview tbody tr').children].map(text);
        return cells.slice(1).every((cell, at) => cell.left - cells[at].right >= 8)";
    assert_eq!(browser.run(gaps, json!([])).await, true);
    browser.assert_fits("html").await;
}
