//! Commands and transactions with an `Idempotency-Key`.

use serde_json::{Value as Json, json};

use super::assert_error;
use crate::common::http::{Response, fetch};
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;
use crate::redis::execution::{dev, pair};

async fn send(world: &World, url: &str, key: &str, body: &Json) -> Response {
    let request = world.http.client.post(url).header("Idempotency-Key", key);
    fetch(request.json(body)).await.expect("a response")
}

/// Sends a request twice, and returns the body that both have got.
async fn twice(world: &World, url: &str, key: &str, body: &Json) -> Json {
    let first = send(world, url, key, body).await.expect(200).json();
    assert_eq!(send(world, url, key, body).await.expect(200).json(), first);
    first
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_with_an_idempotency_key_take_effect_once() {
    for groups in [1, 3] {
        let mut world = World::new();
        let dev = dev(&mut world, groups).await;
        let (url, multi) = (&dev.url, &format!("{}/multi-exec", dev.url));
        let [stock, mails] = &pair(&world, url, "k").await;
        let mut client = connect(url);
        assert_eq!(client.call("CONFIG SET redeliver-keys *"), "OK");

        let checkout = json!([["DECR", stock], ["RPUSH", mails, "a", "b"]]);
        assert_eq!(
            twice(&world, multi, "1", &checkout).await,
            json!([{"result": -1}, {"result": 2}])
        );
        assert_eq!(twice(&world, url, "2", &json!(["LPOP", mails])).await["result"], "a");

        // The script's second key is undeclared. `NOSCRIPT` leaves the idempotency key unused.
        let script = "redis.call('RPUSH', ARGV[1], 'c') return redis.call('DECR', KEYS[1])";
        let by_hash = json!(["evalsha", sagedb_scripts::sha1(script.as_bytes()), 1, stock, mails]);
        assert_error(&send(&world, url, "3", &by_hash).await.expect(400).json(), "NOSCRIPT");
        let both = json!([["DECR", stock], by_hash]);
        assert_error(&send(&world, multi, "3", &both).await.expect(400).json(), "NOSCRIPT");
        let by_text = json!(["EVAL", script, 1, stock, mails]);
        assert_eq!(twice(&world, url, "3", &by_text).await["result"], -2);
        assert_eq!(twice(&world, url, "3", &by_hash).await["result"], -2);

        // A pop that has found nothing is remembered, too.
        assert_eq!(twice(&world, url, "4", &json!(["LPOP", "late"])).await["result"], Json::Null);
        client.call("RPUSH late job");
        assert_eq!(twice(&world, url, "4", &json!(["LPOP", "late"])).await["result"], Json::Null);

        let other = json!([["DECR", stock], ["RPUSH", mails, "x"]]);
        let reused = send(&world, multi, "1", &other).await.expect(422).json();
        assert_eq!(reused["code"], "idempotency_key_reused");

        for refused in [json!([["DECR", stock], ["FLUSHALL"]]), json!([["PUBLISH", "news", "x"]])] {
            let refusal = send(&world, multi, "5", &refused).await.expect(400).json();
            assert_error(&refusal, "Idempotency-Key");
        }
        assert_eq!(client.call(&format!("GET {stock}")), "-2");
        assert_eq!(client.call(&format!("LRANGE {mails} 0 -1")), "[b c]");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_lacks_only_long_values_that_were_read() {
    for groups in [1, 3] {
        let mut world = World::new();
        let dev = dev(&mut world, groups).await;
        let (url, multi, txn) =
            (&dev.url, &format!("{}/multi-exec", dev.url), &format!("{}/txn", dev.url));
        let [stock, cart] = &pair(&world, url, "k").await;
        let long = "x".repeat(70_000);
        world.http.put(url, cart, &long).await.expect(200);

        let mut otherwise = vec![json!({"op": "incr", "key": "refusals"}); 500];
        otherwise.push(json!({"op": "get", "key": cart}));
        let checkout = json!({
            "if": [{"key": stock, "min": 1}],
            "then": [{"op": "incr", "key": stock, "by": -1}],
            "else": otherwise,
        });
        let mut first = send(&world, txn, "1", &checkout).await.expect(200).json();
        let mut again = send(&world, txn, "1", &checkout).await.expect(200).json();
        assert_eq!(first["results"][500].take()["value"], long);
        assert_eq!(again["results"][500].take()["code"], "reply_dropped");
        assert_eq!((&again["succeeded"], &again), (&json!(false), &first));

        let read = json!([["INCR", stock], ["GET", cart]]);
        assert_eq!(send(&world, multi, "2", &read).await.expect(200).json()[1]["result"], long);
        let again = send(&world, multi, "2", &read).await.expect(200).json();
        assert_eq!(again[0]["result"], 1);
        assert_error(&again[1], "the command was executed");

        let take = json!([["INCR", stock], ["GETDEL", cart]]);
        let refused = send(&world, multi, "3", &take).await.expect(400).json();
        assert_error(&refused, "nothing was changed");
        let mut client = connect(url);
        assert_eq!(client.call(&format!("GET {stock}")), "1");
        assert_eq!(client.call(&format!("STRLEN {cart}")), ":70000");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_is_recognized_at_another_node_after_a_move() {
    let mut world = World::new();
    let ([red], one) = world.cluster([1]).await;
    let green = world.start_group("green", 1, &["--id", "green"]).await;
    let send_all = async |world: &World, url: &str| {
        for number in 0..40 {
            let body = json!([["INCR", format!("a{number}")], ["INCR", format!("b{number}")]]);
            let response =
                send(world, &format!("{url}/multi-exec"), &number.to_string(), &body).await;
            assert_eq!(response.expect(200).json(), json!([{"result": 1}, {"result": 1}]));
        }
    };

    send_all(&world, &one.url).await;
    world.sage(&one.url, &["ring", "add", green.url(0)]).await.exited(0);
    let two = world.start_coordinator([&red, &green]).await;
    send_all(&world, &two.url).await;
    world.sage(&two.url, &["ring", "remove", "red"]).await.exited(0);
    send_all(&world, &one.url).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_for_lack_of_memory_is_not_remembered() {
    let mut world = World::new();
    let mut dev = world.dev(&["--nodes", "1", "--shards", "1", "--max-memory", "64MiB"]);
    world.start(&mut dev).await;
    let write = async |key: u32| {
        let key = key.to_string();
        send(&world, &dev.url, &key, &json!(["SETRANGE", key, 4_000_000, "x"])).await
    };

    let mut key = 0;
    let refused = loop {
        match write(key).await {
            written if written.status == 200 => key += 1,
            refused => break refused,
        }
        assert!(key < 100, "the memory is never full");
    };
    assert_error(&refused.json(), "OOM");

    assert_eq!(connect(&dev.url).call("FLUSHALL"), "OK");
    until("the retry succeeds", async || write(key).await.check(200)).await;
}
