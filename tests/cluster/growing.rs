//! Groups join the ring and leave it while clients write. No write is lost or counted twice.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::StreamExt;
use sagedb_client::{Client, EventKind, ScanOptions, WatchOptions, WatchStream, Watched};
use serde_json::{Value as Json, json};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::cluster::nodes::node;
use crate::common::http::{Http, Response, fetch};
use crate::common::load::Workers;
use crate::common::node::Node;
use crate::common::until::{in_time, until};
use crate::common::world::World;
use crate::sharding::suggestions::problem;

/// The number of keys that no client changes, unless a test says otherwise.
const KEYS: usize = 3000;
/// The number of keys that each worker counts up.
const COUNTERS: u64 = 25;

type Counts = Arc<Mutex<BTreeMap<String, i64>>>;

async fn fill(http: &Http, url: &str, keys: usize) {
    let put = |number: usize| json!({"op": "put", "key": format!("k{number}"), "value": number});
    for start in (0..keys).step_by(1000) {
        let ops: Vec<Json> = (start..start + 1000).map(put).collect();
        let body = json!({"ops": ops}).to_string();
        http.call("POST", &format!("{url}/batch"), body).await.expect(200);
    }
}

/// Counts up keys of its own. Sends each request twice, which must count once, and reads the key.
fn count_up(http: &Http, url: &str, clients: usize, counts: &Counts) -> Workers {
    let http = http.clone();
    let url = url.to_owned();
    let counts = Arc::clone(counts);
    Workers::start(clients, move |worker, number| {
        let http = http.clone();
        let url = url.clone();
        let counts = Arc::clone(&counts);
        let key = format!("count-{worker}-{}", number % COUNTERS);
        async move {
            let count = counts.lock().expect("no panic").get(&key).copied().unwrap_or(0) + 1;
            for _ in 0..2 {
                let incr = http.client.post(format!("{url}/kv/incr?key={key}"));
                let incr = incr.header("Idempotency-Key", format!("{key}-{count}"));
                let incr = fetch(incr).await.expect("a response").expect(200);
                assert_eq!(incr.json()["value"], count, "{key}");
            }
            assert_eq!(http.get(&url, &key).await.json()["value"], count, "{key}");
            counts.lock().expect("no panic").insert(key, count);
            true
        }
    })
}

/// Follows the keys that are counted up, until `stop`. No change may be missing or come twice.
async fn follow(mut watch: WatchStream, counts: Counts, stop: CancellationToken) {
    let mut seen = BTreeMap::<String, i64>::new();
    loop {
        let is_stopping = stop.is_cancelled();
        if is_stopping {
            let counts = counts.lock().expect("no panic");
            if seen.iter().all(|(key, count)| counts.get(key) == Some(count)) {
                assert!(!seen.is_empty());
                return;
            }
        }
        let event = tokio::select! {
            event = in_time(watch.next()) => event.expect("the watch goes on"),
            () = stop.cancelled(), if !is_stopping => continue,
        };
        let key = event.item.key.to_string();
        let count = event.item.value.expect("a value");
        let count = count.as_integer().expect("a number");
        let before = seen.insert(key.clone(), count).unwrap_or(0);
        assert_eq!(count, before + 1, "{key}");
    }
}

/// Puts keys that live for up to a second, until `stop`. The end of each must be reported once, and
/// not too early.
async fn put_short_lives(http: Http, url: String, stop: CancellationToken) {
    let client = Client::new([&url]).expect("a client");
    let keys = vec![Watched::Prefix("short-".into())];
    let mut watch = client.watch(WatchOptions { keys, since: None }).await.expect("a watch");
    let mut alive = BTreeMap::new();
    for number in 0.. {
        let is_stopping = stop.is_cancelled();
        if !is_stopping {
            let key = format!("short-{number}");
            let ttl = 200 + number % 10 * 100;
            // Servers count whole milliseconds.
            let end = Instant::now() + Duration::from_millis(ttl - 5);
            http.put(&url, &format!("{key}&ttl={ttl}ms"), "v").await.expect(200);
            alive.insert(key, end);
        }
        while alive.len() >= 100 || (is_stopping && !alive.is_empty()) {
            let event = in_time(watch.next()).await.expect("the watch goes on");
            if event.kind == EventKind::Expire {
                let key = event.item.key.as_str();
                let end = alive.remove(key).unwrap_or_else(|| panic!("{key} ended twice"));
                assert!(Instant::now() >= end, "{key} ended too early");
            }
        }
        if is_stopping {
            return;
        }
    }
}

/// Reads every key. Some tests replace the values of those whose number is one more than a multiple
/// of 7.
async fn check(url: &str, keys: usize, counts: &Counts) {
    let counts = counts.lock().expect("no panic").clone();
    let client = Client::new([url]).expect("a client");
    let mut items = pin!(client.scan_all(ScanOptions::default()));
    let mut found = 0;
    let mut last = None;
    while let Some(item) = items.next().await {
        let item = item.expect("the whole list");
        let key = item.key.to_string();
        let value = item.value.and_then(|value| value.as_integer());
        let expected = counts.get(&key).copied().or_else(|| key.strip_prefix('k')?.parse().ok());
        // By a text.
        let is_replaced = value.is_none() && expected.is_some_and(|number| number % 7 == 1);
        assert!(value == expected || is_replaced, "{key} is {value:?} instead of {expected:?}");
        assert!(last.as_ref() < Some(&key), "{key} comes after {last:?}");
        last = Some(key);
        found += 1;
    }
    assert_eq!(found, keys + counts.len());
}

/// Counts each key up once under an idempotency key, moves the keys to another group, and sends the
/// same requests again. Returns the sum of all keys.
pub(crate) async fn retried_after_a_move(plant: impl Fn(&mut Node)) -> i64 {
    let mut world = World::new();
    let mut groups = ["red", "green"].map(|name| world.group(name, 1, &["--id", name]));
    for group in &mut groups {
        plant(&mut group.nodes[0]);
        group.start_all();
        group.until_ready().await;
    }
    let cluster = world.start_coordinator(&groups[..1]).await;
    let mut sum = 0;
    for attempt in 0..2 {
        sum = 0;
        for number in 0..40 {
            let url = format!("{}/kv/incr?key=k{number}", cluster.url);
            let incr = world.http.client.post(url).header("Idempotency-Key", format!("n{number}"));
            let body = fetch(incr).await.expect("a response").expect(200).json();
            sum += body["value"].as_i64().expect("a number");
        }
        if attempt == 0 {
            world.sage(&cluster.url, &["ring", "add", groups[1].url(0)]).await.exited(0);
        }
    }
    sum
}

#[tokio::test]
async fn an_idempotency_key_moves_with_its_key() {
    assert_eq!(retried_after_a_move(|_| {}).await, 40);
}

/// A group joins the ring, another one leaves it, and then the first one, while clients count.
async fn groups_join_and_leave<const N: usize>(replicas: [usize; N], keys: usize, clients: usize) {
    let mut world = World::new();
    let (groups, cluster) = world.cluster(replicas).await;
    let yellow = world.start_group("yellow", replicas[0], &["--id", "yellow"]).await;
    let http = world.http.clone();
    let url = cluster.url.clone();
    fill(&http, &url, keys).await;
    let client = Client::new([&url]).expect("a client");
    let mut followers = JoinSet::new();
    let stop = CancellationToken::new();
    let counts = Arc::default();
    for keys in [Watched::Prefix("count-".into()), Watched::Key("count-3-3".into())] {
        let watch =
            client.watch(WatchOptions { keys: vec![keys], since: None }).await.expect("a watch");
        followers.spawn(follow(watch, Arc::clone(&counts), stop.clone()));
    }
    followers.spawn(put_short_lives(http.clone(), url.clone(), stop.clone()));
    let workers = count_up(&http, &url, clients, &counts);
    workers.until_more(200).await;

    let ring = format!("{url}/ring");
    let everyone = ["red", "green", "blue"][..N].iter().chain([&"yellow"]).copied();
    let everyone: BTreeSet<&str> = everyone.collect();
    // Clients use all CPU time.
    let timeout = Duration::from_millis(60_000 + 2 * keys as u64);
    for (change, gone) in [
        (format!("add={}", yellow.url(0)), &[][..]),
        ("remove=red".into(), &["red"]),
        ("remove=yellow".into(), &["red", "yellow"]),
    ] {
        let start = Instant::now();
        http.call("POST", &format!("{ring}?{change}"), "").await.expect(200);
        let groups = loop {
            workers.until_more(200).await;
            let mut ring = http.json(&ring).await;
            if ring["done"] == true {
                break ring["groups"].take();
            }
            assert!(start.elapsed() < timeout, "{ring}");
        };
        let groups = groups.as_array().expect("groups").iter();
        let mut names: BTreeSet<&str> = gone.iter().copied().collect();
        names.extend(groups.map(|group| group["name"].as_str().expect("a name")));
        assert_eq!(names, everyone);
        if gone.is_empty() {
            let moved = yellow.status(0).await.expect("a status").keys;
            let share = (keys / (N + 1)) as u64;
            assert!((share / 2..share * 2).contains(&moved), "{moved}");
        }
    }
    workers.stop().await;
    stop.cancel();
    while let Some(ended) = followers.join_next().await {
        ended.expect("every change was received once");
    }
    check(&url, keys, &counts).await;
    for group in [&groups[0], &yellow] {
        until("a shard that left has deleted its keys", async || {
            match group.status(0).await?.keys {
                0 => Ok(()),
                keys => Err(format!("{keys} keys")),
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn groups_join_and_leave_while_clients_count() {
    groups_join_and_leave([1, 1], KEYS, 8).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes"]
async fn long_run_a_million_keys_move_while_clients_count() {
    groups_join_and_leave([3, 3, 3], 1_000_000, 64).await;
}

/// The keys of a batch belong to other groups when it is retried.
#[tokio::test]
async fn a_batch_is_not_executed_twice_if_its_keys_have_moved() {
    let mut world = World::new();
    let (_groups, cluster) = world.cluster([1, 1]).await;
    let blue = world.start_group("blue", 1, &["--id", "blue"]).await;
    let ops: Vec<Json> =
        (0..40).map(|number| json!({"op": "incr", "key": format!("k{number}")})).collect();
    let body = json!({"ops": ops}).to_string();
    for _ in 0..2 {
        let batch = world.http.client.post(format!("{}/batch", cluster.url)).body(body.clone());
        let batch = fetch(batch.header("Idempotency-Key", "once")).await;
        for result in
            batch.expect("a response").expect(200).json()["results"].as_array().expect("results")
        {
            let is_first = result["status"] == 200 && result["value"] == 1;
            assert!(is_first || result["status"] == 504, "{result}");
        }
        world.sage(&cluster.url, &["ring", "add", blue.url(0)]).await.exited(0);
    }
    for number in 0..40 {
        let key = format!("k{number}");
        assert_eq!(world.http.get(&cluster.url, &key).await.json()["value"], 1, "{key}");
    }
    let other = json!({"ops": [{"op": "incr", "key": "other"}]}).to_string();
    let other = world.http.client.post(format!("{}/batch", cluster.url)).body(other);
    let other = fetch(other.header("Idempotency-Key", "once")).await.expect("a response");
    assert_eq!(other.json()["results"][0]["code"], "idempotency_key_reused", "{other:?}");
}

#[tokio::test]
async fn a_change_of_the_ring_is_done_once_no_group_has_keys_of_another() {
    let mut world = World::new();
    let (_groups, cluster) = world.cluster([1]).await;
    let blue = world.start_group("blue", 1, &["--id", "blue"]).await;
    let http = &world.http;
    let url = &cluster.url;
    fill(http, url, KEYS).await;
    let node = world.sage(url, &["ring", "add", url]).await;
    node.refused(&["does not respond", "/shards/NAME"]);
    http.call("POST", &format!("{url}/ring?add={}", blue.url(0)), "").await.expect(200);
    let groups = until("the new shard has its keys", async || {
        let ring = http.json(&format!("{url}/ring")).await;
        if ring["done"] == true { Ok(ring["groups"].clone()) } else { Err(ring.to_string()) }
    });
    let groups = groups.await;
    let keys = groups.as_array().expect("groups").iter().map(|group| group["keys"].as_u64());
    assert_eq!(keys.sum::<Option<u64>>(), Some(KEYS as u64), "{groups}");
}

async fn until_waiting(http: &Http, url: &str, reason: &str) {
    until("the ring says what it waits for", async || {
        let ring = http.json(&format!("{url}/ring")).await;
        let waits = ring["waiting"].as_str().is_some_and(|waiting| waiting.contains(reason));
        if waits { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_full_group_can_be_taken_out_again() {
    let mut world = World::new();
    let (groups, cluster) = world.cluster([1, 1]).await;
    let blue = world.start_group("blue", 1, &["--id", "blue", "--max-memory", "1MiB"]).await;
    let http = world.http.clone();
    let url = cluster.url.clone();
    let counts = Arc::default();
    fill(&http, &url, KEYS).await;
    let workers = count_up(&http, &url, 8, &counts);
    let add = format!("{url}/ring?add={}", blue.url(0));
    assert_eq!(http.call("POST", &add, "").await.expect(200).json()["done"], false);
    until_waiting(&http, &url, "capacity for more keys in blue").await;
    workers.until_more(200).await;
    world.sage(&url, &["ring", "remove", "blue"]).await.exited(0);
    workers.stop().await;
    check(&url, KEYS, &counts).await;
    // A group can return before it has deleted the keys that it gave away.
    for change in [["remove", "green"], ["add", groups[1].url(0)], ["remove", "green"]] {
        world.sage(&url, &["ring", change[0], change[1]]).await.exited(0);
    }
    check(&url, KEYS, &counts).await;
    world.sage(&url, &["ring", "remove", "red"]).await.refused(&["a shard that stays"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_group_that_leaves_can_stay_after_all_if_the_others_lack_capacity_for_its_keys() {
    let mut world = World::new();
    let (groups, cluster) = world.cluster([1]).await;
    let mut blue = world.start_group("blue", 1, &["--id", "blue"]).await;
    let http = &world.http;
    let url = &cluster.url;
    world.sage(url, &["ring", "add", blue.url(0)]).await.exited(0);
    fill(http, url, KEYS).await;
    // Less than any server needs.
    blue.nodes[0].launch.env.push(("SAGE_MAX_MEMORY".into(), "1MiB".into()));
    blue.restart_all().await;
    http.call("POST", &format!("{url}/ring?remove=red"), "").await.expect(200);
    until_waiting(http, url, "capacity for more keys in blue").await;
    let status = world.sage(url, &["ring", "status"]).await.exited(0);
    assert!(status.contains("waiting for capacity for more keys in blue ("), "{status}");
    assert!(status.ends_with("% of its memory limit)\n"), "{status}");
    problem(&world, url, "Keys can't move to shard blue").await;
    world.sage(url, &["ring", "add", groups[0].url(0)]).await.exited(0);
    check(url, KEYS, &Counts::default()).await;
}

/// The disk of one new group is full, and another one has no majority for `outage`. Both get their
/// keys in the end.
async fn keys_wait_for_new_groups(outage: Duration) {
    let mut world = World::new();
    let (_groups, cluster) = world.cluster([1, 1]).await;
    let mut blue = world.start_group("blue", 1, &["--id", "blue"]).await;
    blue.nodes[0].launch.args.push("--min-free-disk=1000000GiB".into());
    blue.restart(0);
    blue.until_ready().await;
    let mut yellow = world.start_group("yellow", 3, &["--id", "yellow"]).await;
    let http = world.http.clone();
    let url = cluster.url.clone();
    let counts = Arc::default();
    fill(&http, &url, KEYS).await;
    let expires = |put: Response| put.expect(200).json()["expires"].as_u64().expect("a time");
    let mut leases = BTreeMap::new();
    for number in (1..KEYS).step_by(70) {
        let key = format!("k{number}");
        leases.insert(expires(http.put(&url, &format!("{key}&ttl=1h"), "v").await), key);
    }
    let workers = count_up(&http, &url, 8, &counts);
    for group in [&blue, &yellow] {
        let add = format!("{url}/ring?add={}", group.url(0));
        http.call("POST", &add, "").await.expect(200);
        if group.nodes.len() == 1 {
            until_waiting(&http, &url, "capacity for more keys in blue (the disk of").await;
        }
    }
    yellow.kill(1);
    yellow.kill(2);
    workers.until_more(200).await;
    blue.nodes[0].launch.args.pop();
    blue.restart(0);
    until_waiting(&http, &url, "yellow to respond").await;
    sleep(outage).await;
    workers.until_more(200).await;
    yellow.start_all();
    until("both shards have their share", async || {
        let ring = http.json(&format!("{url}/ring")).await;
        if ring["done"] == true { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;
    workers.stop().await;
    check(&url, KEYS, &counts).await;
    assert!(yellow.status(0).await.expect("a status").keys > 300);
    for (lease, key) in leases {
        let longer = expires(http.get(&url, &key).await).checked_sub(lease);
        assert!(longer.is_some_and(|ms| ms < 60_000), "{key} lives {longer:?} ms longer");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn keys_move_when_the_groups_that_get_them_can_take_them() {
    keys_wait_for_new_groups(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute"]
async fn long_run_keys_move_to_a_group_that_had_no_majority_for_a_minute() {
    keys_wait_for_new_groups(Duration::from_secs(60)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn more_machines_bring_groups_of_their_own_into_a_cluster() {
    let mut world = World::new();
    let port = world.port();
    let [old, new] =
        [[1, 2], [3, 4]].map(|hosts| hosts.map(|host| format!("127.0.0.{host}:{port}")).join(","));
    let url = format!("http://127.0.0.1:{port}");
    let mut nodes = [1, 2].map(|host| node(&world, host, port, &old, &["--shards", "1"]));
    for node in &mut nodes {
        node.start().expect("the node can be started");
    }
    world.until_ready(&url).await;
    fill(&world.http, &url, KEYS).await;
    // A node or one of its replicas.
    let into = [format!("127.0.0.1:{port}"), format!("{url}/shards/shard-1")];
    let mut more = [(3, &into[0]), (4, &into[1])]
        .map(|(host, into)| node(&world, host, port, &new, &["--shards", "1", "--into", into]));
    for node in &mut more {
        node.start().expect("the node can be started");
    }
    until("the new shard has its share", async || {
        let ring = world.http.json(&format!("{url}/ring")).await;
        let groups = ring["groups"].as_array().map_or(0, Vec::len);
        if groups == 2 && ring["done"] == true { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;
    check(&more[1].url, KEYS, &Counts::default()).await;
    // The list of nodes may change, but not the names of their groups.
    more[1].kill();
    let own = format!("127.0.0.4:{port}");
    more[1] = node(&world, 4, port, &own, &["--shards", "1", "--into", &into[0]]);
    more[1].start().expect("the node can be started");
    world.until_ready(&more[1].url).await;
    // Nodes have groups of their own, which changes of other nodes leave alone.
    for node in nodes.iter().chain(&more) {
        world.sage(&url, &["member", "lead", &node.url]).await.exited(0);
    }
    let fifth = format!("127.0.0.5:{port}");
    let mut fifth = node(&world, 5, port, &old, &["--shards", "1", "--advertise", &fifth]);
    fifth.start().expect("the node can be started");
    let added = world.sage(&url, &["member", "add", &fifth.url]).await;
    assert_eq!(added.exited(0), "done: shard-1\n");
}
