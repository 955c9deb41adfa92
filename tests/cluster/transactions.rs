//! A transaction is atomic, whatever groups its keys belong to and whatever fails. A batch reaches
//! all groups, too, but its operations succeed or fail one by one.

use std::collections::BTreeSet;

use rustix::process::Signal;
use serde_json::{Value as Json, json};

use crate::common::group::Group;
use crate::common::http::{Http, Response, fetch};
use crate::common::load::Workers;
use crate::common::until::until;
use crate::common::world::World;

const ACCOUNTS: usize = 5;
const TOTAL: i64 = 500;
/// Transfers between the same two keys at a time.
const TRANSFERS: usize = 32;

async fn post(http: &Http, url: &str, path: &str, body: &Json) -> Response {
    http.call("POST", &format!("{url}/{path}"), body.to_string()).await
}

fn incr(key: &str, by: i64) -> Json {
    json!({"op": "incr", "key": key, "by": by})
}

fn gets<'a>(keys: impl IntoIterator<Item = &'a String>) -> Json {
    let gets = keys.into_iter().map(|key| json!({"op": "get", "key": key}));
    json!({"then": gets.collect::<Vec<_>>()})
}

/// The responses to the operations of a transaction or batch.
fn results(response: &Response) -> Vec<Json> {
    response.json()["results"].as_array().expect("results").clone()
}

/// What a transaction reads of some keys.
async fn values(http: &Http, url: &str, keys: &[String]) -> Vec<Json> {
    let read = until("the keys can be read", async || {
        post(http, url, "txn", &gets(keys)).await.check(200)
    });
    results(&read.await).into_iter().map(|result| result["value"].clone()).collect()
}

/// A key of each group with the value 100. The first belongs to the group that decides.
async fn one_key_each(http: &Http, url: &str, groups: &[&Group]) -> Vec<String> {
    let mut keys = Vec::new();
    for group in groups {
        let status = group.status(0).await.expect("the replica responds");
        for number in 0.. {
            let key = format!("key-{number}");
            let put = json!({"then": [{"op": "put", "key": key, "value": 100}]});
            let put = post(http, url, "txn", &put).await.expect(200);
            if status.name.as_deref() == Some(put.position().0) {
                keys.push((status.group, key));
                break;
            }
        }
    }
    keys.sort();
    keys.into_iter().map(|(_, key)| key).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_takes_effect_in_all_groups_or_in_none() {
    let mut world = World::new();
    let ([red, green, blue], coordinator) = world.cluster([1, 1, 1]).await;
    let http = &world.http;
    let url = coordinator.url.as_str();
    let keys = one_key_each(http, url, &[&red, &green, &blue]).await;
    let mut expected = vec![100; 3];
    for rotation in 0..3 {
        let [a, b, c] = [0, 1, 2].map(|at| (at + rotation) % 3);
        // The condition, and what depends on it, concern different groups.
        let body = json!({
            "if": [{"key": keys[a], "value": expected[a]}],
            "then": [incr(&keys[b], 1), {"op": "get", "key": keys[a]}, incr(&keys[c], 2)],
            "else": [{"op": "get", "key": keys[b]}, incr(&keys[a], 3)],
        });
        let done = post(http, url, "txn", &body).await.expect(200).json();
        expected[b] += 1;
        expected[c] += 2;
        let results = [expected[b], expected[a], expected[c]];
        assert_eq!(done["succeeded"], true, "{done}");
        assert_eq!([0, 1, 2].map(|at| done["results"][at]["value"].clone()), results, "{done}");
        assert_eq!(values(http, url, &keys).await, expected);
        let body = json!({"if": [{"key": keys[a], "value": 0}], "then": body["then"], "else": body["else"]});
        let done = post(http, url, "txn", &body).await.expect(200).json();
        expected[a] += 3;
        assert_eq!(done["succeeded"], false, "{done}");
        assert_eq!(
            [0, 1].map(|at| done["results"][at]["value"].clone()),
            [expected[b], expected[a]]
        );
        assert_eq!(values(http, url, &keys).await, expected);

        // One operation is not possible.
        let touch = json!({"op": "touch", "key": format!("{{{}}}-2", keys[b]), "ttl": "1h"});
        let body = json!({"then": [incr(&keys[a], 1), touch, incr(&keys[c], 1)]});
        let refused = post(http, url, "txn", &body).await.expect(404).json();
        assert_eq!(
            (&refused["code"], &refused["outcome"]),
            (&json!("key_not_found"), &json!("not_applied"))
        );
        assert!(
            refused["error"].as_str().is_some_and(|error| error.contains("then[1]")),
            "{refused}"
        );
        let body =
            json!({"then": [incr(&keys[a], 1), incr(&keys[b], i64::MAX), incr(&keys[c], 1)]});
        let refused = post(http, url, "txn", &body).await.expect(409).json();
        assert_eq!(refused["code"], "not_an_integer", "{refused}");
        assert_eq!(values(http, url, &keys).await, expected);

        // A retry finds the first response.
        let name = format!("payment-{rotation}");
        let pay = async |by: i64| {
            let body = json!({"then": [incr(&keys[a], -by), incr(&keys[b], by)]}).to_string();
            let post = http.client.post(format!("{url}/txn")).header("Idempotency-Key", &name);
            fetch(post.body(body)).await.expect("a response")
        };
        let first = pay(10).await.expect(200);
        expected[a] -= 10;
        expected[b] += 10;
        let again = pay(10).await.expect(200);
        assert_eq!((again.json(), again.position()), (first.json(), first.position()));
        assert_eq!(pay(11).await.expect(422).json()["code"], "idempotency_key_reused");
        assert_eq!(values(http, url, &keys).await, expected);
    }

    // Each value fits into a response, but not all three together.
    let [first, last] = [&keys[0], &keys[2]].map(|key| format!("{{{key}}}-large"));
    for key in [&first, &last] {
        http.put(url, &format!("{key}&timeout=30s"), &"x".repeat(6 << 20)).await.expect(200);
    }
    let mut body = gets([&last, &first, &first]);
    body["then"].as_array_mut().expect("operations").extend(keys.iter().map(|key| incr(key, 1)));
    let refused = post(http, url, "txn?timeout=30s", &body).await.expect(413).json();
    assert_eq!(refused["code"], "answer_too_large", "{refused}");
    assert_eq!(values(http, url, &keys).await, expected);
    for key in &keys {
        http.call("POST", &format!("{url}/kv/incr?key={key}"), "").await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn money_is_neither_created_nor_lost_while_servers_are_killed() {
    let mut world = World::new();
    let ([mut red, mut green], mut first) = world.cluster([3, 1]).await;
    let second = world.start_coordinator([&red, &green]).await;
    let accounts: Vec<String> = (0..ACCOUNTS).map(|number| format!("account-{number}")).collect();
    let puts = accounts.iter().map(|key| json!({"op": "put", "key": key, "value": TOTAL / 5}));
    let puts = json!({"then": puts.collect::<Vec<_>>()});
    post(&world.http, &first.url, "txn", &puts).await.expect(200);
    let urls = [first.url.clone(), second.url.clone()];
    let transfers = Workers::start(2 * ACCOUNTS, {
        let http = Http::new();
        let urls = urls.clone();
        let accounts = accounts.clone();
        move |worker, number| {
            let amount = (number % 7).cast_signed();
            let [from, to] = [worker % ACCOUNTS, (worker + 1) % ACCOUNTS];
            let body =
                json!({"then": [incr(&accounts[from], -amount), incr(&accounts[to], amount)]});
            let url = format!("{}/txn", urls[worker / ACCOUNTS]);
            let transfer = http.client.post(url).body(body.to_string());
            // The connection breaks if the coordinator is killed.
            async { fetch(transfer).await.is_ok_and(|response| response.status == 200) }
        }
    });
    let mut seen = BTreeSet::new();
    for round in 0..20 {
        let balances = values(&world.http, &urls[1], &accounts).await;
        let balances = balances.iter().map(|value| value.as_i64().expect("a balance"));
        let balances: Vec<i64> = balances.collect();
        assert_eq!(balances.iter().sum::<i64>(), TOTAL, "{balances:?}");
        seen.insert(balances);
        transfers.until_more(1).await;
        match round {
            4 => red.restart_leader().await,
            9 => green.restart(0),
            14 => {
                first.kill();
                // The other coordinator ends the transactions of this one.
                for key in &accounts {
                    let url = format!("{}/kv/incr?key={key}&by=0", urls[1]);
                    world.http.call("POST", &url, "").await.expect(200);
                }
                first.start().expect("the coordinator can be started");
            }
            _ => continue,
        }
        transfers.until_more(10).await;
    }
    assert!(seen.len() > 5, "only {} different states", seen.len());
    transfers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_coordinator_leaves_no_key_locked() {
    let mut world = World::new();
    let ([red, green], mut first) = world.cluster([1, 1]).await;
    let second = world.start_coordinator([&red, &green]).await;
    let http = &world.http;
    let url = second.url.as_str();
    // With sessions in both groups, the first coordinator can begin a transaction at once.
    let keys = one_key_each(http, &first.url, &[&red, &green]).await;
    let red_decides = http.get(url, &keys[0]).await.position().0 == "red";
    let mut decides = if red_decides { red } else { green };
    let transfer = json!({"then": [incr(&keys[0], -1), incr(&keys[1], 1)]}).to_string();
    let transfer = http.client.post(format!("{}/txn", first.url)).body(transfer);
    let transfers = tokio::spawn(async move {
        while fetch(transfer.try_clone().expect("the body is no stream")).await.is_ok() {}
    });
    // Only a prepared transaction blocks readers.
    until("the other shard has prepared, and waits for a decision", async || {
        decides.signal(0, Signal::STOP);
        let got = http.get(url, &format!("{}&timeout=300ms", keys[1])).await.check(503);
        if got.is_err() {
            decides.signal(0, Signal::CONT);
        }
        got
    })
    .await;
    first.kill();
    transfers.await.expect("no panic");
    decides.signal(0, Signal::CONT);
    let balances = values(http, url, &keys).await;
    assert_eq!(balances.iter().filter_map(Json::as_i64).sum::<i64>(), 200, "{balances:?}");
    for key in &keys {
        http.call("POST", &format!("{url}/kv/incr?key={key}"), "").await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_in_opposite_directions_do_not_starve() {
    let mut world = World::new();
    let ([red, green], coordinator) = world.cluster([1, 1]).await;
    let keys = one_key_each(&world.http, &coordinator.url, &[&red, &green]).await;
    let transfers = Workers::start(TRANSFERS, {
        let http = Http::new();
        let url = coordinator.url.clone();
        let keys = keys.clone();
        move |worker, _| {
            let [from, to] = [worker % 2, 1 - worker % 2];
            let body = json!({"then": [incr(&keys[from], -1), incr(&keys[to], 1)]});
            let http = http.clone();
            let url = url.clone();
            async move {
                post(&http, &url, "txn?timeout=30s", &body).await.expect(200);
                true
            }
        }
    });
    transfers.until_more(5 * TRANSFERS as u64).await;
    transfers.stop().await;
    let balances = values(&world.http, &coordinator.url, &keys).await;
    assert_eq!(balances.iter().filter_map(Json::as_i64).sum::<i64>(), 200, "{balances:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_and_batches_reach_all_groups() {
    let mut world = World::new();
    let ([one, mut other], coordinator) = world.cluster([1, 1]).await;
    let http = &world.http;
    let url = coordinator.url.as_str();
    let keys: Vec<String> = (0..40).map(|number| format!("k{number}")).collect();
    let gets = |keys: &[String]| -> Vec<Json> {
        keys.iter().map(|key| json!({"op": "get", "key": key})).collect()
    };
    for (path, list) in [("txn", "then"), ("batch", "ops")] {
        let value = |key: &str| format!("{key} by {path}");
        let put = |key: &String| json!({"op": "put", "key": key, "value": value(key)});
        let puts: Vec<Json> = keys.iter().map(put).collect();
        let put = post(http, url, path, &json!({list: puts})).await.expect(200);
        let index = put.header("x-sage-index").expect("an index");
        assert!(index.contains("red:") && index.contains("green:"), "{index}");
        let read = post(http, url, path, &json!({list: gets(&keys)})).await.expect(200);
        let results = results(&read);
        assert!(keys.iter().zip(&results).all(|(key, it)| it["value"] == *value(key)), "{read:?}");
    }

    // A transaction that only reads writes nothing to a log, also if a key has no value.
    let read_all = json!({"if": [{"key": "k0", "exists": true}], "then": gets(&keys),
        "else": gets(&["missing".into()])});
    let read = async || {
        let read = post(http, url, "txn", &read_all).await.expect(200);
        assert_eq!(results(&read).len(), keys.len(), "{read:?}");
        read.header("x-sage-index").expect("an index").to_owned()
    };
    until("the last writes have ended, and reads add no entry", async || {
        let before = read().await;
        let after = read().await;
        if before == after { Ok(()) } else { Err(format!("{before}, then {after}")) }
    })
    .await;

    // A replica accepts transactions only on keys of its own group.
    let mut owned = 0;
    for key in &keys {
        let get = json!({"then": [{"op": "get", "key": key}]});
        let response = post(http, one.url(0), "txn", &get).await;
        if response.status == 200 {
            owned += 1;
        } else {
            assert_eq!(response.expect(421).json()["code"], "wrong_shard");
        }
    }
    assert!(owned > 0 && owned < keys.len(), "{owned}");

    // While one group is down, no transaction on its keys is possible. In a batch, the operations
    // of the other group succeed.
    other.kill(0);
    let refused = post(http, url, "txn?timeout=1s", &json!({"then": gets(&keys)})).await;
    assert_eq!(refused.expect(503).json()["outcome"], "not_applied");
    let read = post(http, url, "batch?timeout=1s", &json!({"ops": gets(&keys)})).await.expect(200);
    let results = results(&read);
    let served = results.iter().filter(|result| result["status"] == 200).count();
    assert_eq!(served, owned, "{read:?}");
    let is_read = |result: &Json| {
        [json!(200), json!(503)].contains(&result["status"]) && result.get("outcome").is_none()
    };
    assert!(results.iter().all(is_read), "{read:?}");
}
