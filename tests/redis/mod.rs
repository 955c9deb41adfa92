//! Redis clients: several of them, with HTTP clients beside them, on different nodes.

pub(crate) mod all_keys;
pub(crate) mod amplification;
pub(crate) mod backlogs;
pub(crate) mod change_feed;
pub(crate) mod connections;
pub(crate) mod eviction;
pub(crate) mod execution;
pub(crate) mod execution_limits;
pub(crate) mod expiry;
pub(crate) mod json;
pub(crate) mod large_keys;
pub(crate) mod migration;
pub(crate) mod one_server;
pub(crate) mod outages;
pub(crate) mod overload;
pub(crate) mod pubsub;
pub(crate) mod scripts;
mod small_nodes;
pub(crate) mod tools;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use redis::{Commands, Connection, Pipeline, Value, cmd, from_redis_value, pipe};
use serde_json::json;

use crate::common::node::url_of;
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_and_http_clients_use_the_same_data() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let port = port_of(&dev.url);
    let [mut one, mut two] = [port, port + 1].map(|port| redis(&url_of(port)));

    one.set::<_, _, ()>("text", "hello").expect("written");
    one.set::<_, _, ()>("number", 41).expect("written");
    assert_eq!(two.incr::<_, _, i64>("number", 1), Ok(42));
    let body =
        async |key: &str| world.http.get(&dev.url, key).await.expect(200).json()["value"].clone();
    assert_eq!((body("text").await, body("number").await), ("hello".into(), 42.into()));
    world.http.put(&dev.url, "new", "from HTTP").await.expect(200);
    assert_eq!(two.get::<_, String>("new"), Ok("from HTTP".into()));

    // Keys that are not text, and other databases, stay apart.
    one.set::<_, _, ()>(b"\xff\x00", "bytes").expect("written");
    cmd("SELECT").arg(3).exec(&mut one).expect("a database");
    assert_eq!(one.get::<_, Option<String>>("text"), Ok(None));
    one.set::<_, _, ()>("text", "of 3").expect("written");
    assert_eq!(two.get::<_, String>("text"), Ok("hello".into()));
    assert_eq!(cmd("DBSIZE").query(&mut one), Ok(1));
    assert_eq!(cmd("DBSIZE").query(&mut two), Ok(4));
    let mut found: Vec<Vec<u8>> =
        two.scan().expect("keys").map(|key| key.expect("a key")).collect();
    found.sort();
    assert_eq!(found, [&b"new"[..], b"number", b"text", b"\xff\x00"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_holds_on_any_keys_and_fails_if_a_watched_key_has_changed() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let port = port_of(&dev.url);
    let [mut one, mut two] = [port, port + 1].map(|port| redis(&url_of(port)));

    // These keys belong to several groups. The command that fails does not undo the others.
    let keys: Vec<String> = (0..20).map(|number| format!("key:{number}")).collect();
    let mut transaction = Pipeline::new();
    transaction.atomic();
    for key in &keys {
        transaction.set(key, "x").ignore();
    }
    transaction.exec(&mut one).expect("written");
    cmd("MULTI").exec(&mut one).expect("begun");
    for argv in [&["INCR", "key:0"][..], &["APPEND", "key:1", "y"], &["GETSET", "key:2", "z"]] {
        assert_eq!(cmd(argv[0]).arg(&argv[1..]).query(&mut one), Ok("QUEUED".to_owned()));
    }
    let refused = cmd("EXEC").exec(&mut one).expect_err("a text can't be counted");
    assert!(refused.to_string().contains("not an integer"), "{refused}");
    assert_eq!(
        two.mget::<_, Vec<String>>(&keys[..3]),
        Ok(vec!["x".into(), "xy".into(), "z".into()])
    );

    cmd("WATCH").arg("stock").exec(&mut one).expect("watched");
    two.set::<_, _, ()>("stock", 1).expect("written");
    let sold: Option<Vec<i64>> = pipe().atomic().decr("stock", 1).query(&mut one).expect("a reply");
    assert_eq!(sold, None);
    let sold: Option<Vec<i64>> = pipe().atomic().decr("stock", 1).query(&mut one).expect("a reply");
    assert_eq!(sold, Some(vec![0]));

    // A worker must not begin a job that another one has done meanwhile.
    let mut begin = |command: &str, is_done: bool| -> Option<Vec<i64>> {
        cmd("WATCH").arg("job").exec(&mut one).expect("watched");
        two.set::<_, _, ()>("another job", "begun").expect("written");
        two.del::<_, ()>("another job").expect("deleted");
        if is_done {
            two.set::<_, _, ()>("job", "begun").expect("written");
            two.del::<_, ()>("job").expect("deleted");
        }
        pipe().atomic().cmd(command).arg("job").arg("1").query(&mut one).expect("a reply")
    };
    for command in ["INCRBY", "APPEND"] {
        assert_eq!(begin(command, true), None, "{command}");
        assert_eq!(begin(command, false), Some(vec![1]), "{command}");
        redis(&dev.url).del::<_, ()>("job").expect("deleted");
    }
    two.del::<_, ()>(&keys).expect("deleted");
    let script = ["EVAL", "return redis.call('exists', unpack(KEYS))", "20"];
    for command in [&["EXISTS"][..], &script] {
        cmd("WATCH").arg(&keys).exec(&mut one).expect("watched");
        let mut transaction = pipe();
        transaction.atomic().cmd(command[0]).arg(&command[1..]).arg(&keys);
        assert_eq!(transaction.query(&mut one), Ok(Some(vec![0])), "{command:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_arrive_together_keep_their_order() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let mut client = redis(&dev.url);
    let large = "x".repeat(3 << 20);
    let mut pipeline = pipe();
    for number in 0..10 {
        let key = format!("large:{number}");
        pipeline.set(&key, &large).ignore().get(&key).expire(&key, 60).set(&key, number).get(&key);
        pipeline.append(&key, "!").ttl(&key);
    }
    let replies: Vec<Value> = pipeline.query(&mut client).expect("replies");
    let ok = Value::Okay;
    let text = |text: String| Value::BulkString(text.into());
    for (number, replies) in replies.chunks(6).enumerate() {
        let number = number.to_string();
        let expected = [
            text(large.clone()),
            Value::Int(1),
            ok.clone(),
            text(number),
            Value::Int(2),
            Value::Int(-1),
        ];
        assert!(replies == expected, "the order has changed");
    }
    assert_eq!(replies.len(), 60);

    // These may move values between groups.
    let large = "x".repeat(6 << 20);
    let mut pipeline = pipe();
    for number in 0..3 {
        client.set::<_, _, ()>(format!("old:{number}"), &large).expect("written");
        pipeline.rename(format!("old:{number}"), format!("new:{number}")).ignore();
    }
    pipeline.exec(&mut client).expect("renamed");

    // One that is refused does not hinder the next one.
    let mut pipeline = pipe();
    pipeline.mset(&[("1", 1), (&"x".repeat(5000), 1)]).cmd("INCRBYFLOAT").arg("sum").arg("1.5");
    pipeline.exec(&mut client).expect_err("a key is too long");
    assert_eq!(client.get("sum"), Ok("1.5".to_owned()));
    assert_eq!(client.exists("1"), Ok(false));

    // Django's cache sets many values so.
    let values: Vec<(String, u32)> = (0..600).map(|number| (number.to_string(), 1)).collect();
    let mut transaction = pipe();
    transaction.atomic().mset(&values).ignore();
    for (key, _) in &values {
        transaction.expire(key, 60).ignore();
    }
    transaction.exec(&mut client).expect("written");
    assert!(client.ttl::<_, i64>("599").expect("a reply") > 0);

    // A key that has expired within a script has no time to live afterwards.
    let script = "redis.call('expire', 'sum', 0) return redis.call('incr', 'sum')";
    assert_eq!(cmd("EVAL").arg(script).arg(0).query(&mut client), Ok(1));
    assert_eq!(client.ttl("sum"), Ok(-1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_can_disconnect_others() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let [mut one, mut two] = [redis(&dev.url), redis(&dev.url)];
    let id: u64 = cmd("CLIENT").arg("ID").query(&mut two).expect("a number");
    cmd("CLIENT").arg("SETNAME").arg("worker").exec(&mut two).expect("named");
    let list = |client: &mut Connection| -> String {
        cmd("CLIENT").arg("LIST").arg("ID").arg(id).query(client).expect("a list")
    };
    assert!(list(&mut one).contains("name=worker"), "{}", list(&mut one));
    assert_eq!(cmd("CLIENT").arg("LIST").arg("ID").arg(-1).query(&mut one), Ok(String::new()));
    let killed = cmd("CLIENT").arg("KILL").arg("TYPE").arg("normal").query(&mut one);
    assert_eq!(killed, Ok(1), "its own connection stays");
    cmd("PING").exec(&mut two).expect_err("disconnected");
    assert_eq!(list(&mut one), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_and_http_see_the_same_elements() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let port = port_of(&dev.url);
    let [mut one, mut two] = [port, port + 1].map(|port| redis(&url_of(port)));
    one.hset_multiple::<_, _, _, ()>("hash", &[("name", "Ann"), ("city", "Ulm")]).expect("set");
    one.rpush::<_, _, ()>("list", &["a", "b", "c"]).expect("pushed");
    one.sadd::<_, _, ()>("set", &["x", "y"]).expect("added");
    one.zadd_multiple::<_, _, _, ()>("zset", &[(2.5, "Bob"), (1.0, "Ann")]).expect("added");
    assert_eq!(two.hget("hash", "city"), Ok("Ulm".to_owned()));
    assert_eq!(two.lpop("list", None), Ok("a".to_owned()));
    assert_eq!(two.zincr("zset", "Ann", 2), Ok(3.0));
    assert_eq!(two.zrevrange("zset", 0, 0), Ok(vec!["Ann".to_owned()]));
    for (key, kind, value) in [
        ("hash", "hash", json!({"city": "Ulm", "name": "Ann"})),
        ("list", "list", json!(["b", "c"])),
        ("set", "set", json!(["x", "y"])),
        ("zset", "zset", json!([["Bob", 2.5], ["Ann", 3.0]])),
    ] {
        let body = world.http.get(&dev.url, key).await.expect(200).json();
        assert_eq!((&body["type"], &body["value"]), (&json!(kind), &value));
        assert_eq!(cmd("TYPE").arg(key).query(&mut two), Ok(kind.to_owned()));
    }

    let scan = cmd("SCAN").arg(0).arg("COUNT").arg(100).arg("TYPE").arg("zset").query(&mut two);
    assert_eq!(scan, Ok((0, vec!["zset".to_owned()])));

    // A leaderboard over HTTP.
    let board = format!("{}/kv/incr?key=zset&member=Bob&by=1.75", url_of(port + 2));
    let added = world.http.call("POST", &board, "").await.expect(200).json();
    assert_eq!(added["score"], json!(4.25));
    let top = format!("{}/kv?key=zset&top=1", dev.url);
    world.http.call("GET", &format!("{top}&raw=true"), "").await.expect(400);
    let top = world.http.call("GET", &top, "").await.expect(200).json();
    assert_eq!(top["value"], json!([["Bob", 4.25]]));

    // A long list can be read as a whole.
    let element = vec![b'x'; 1 << 20];
    for _ in 0..18 {
        one.rpush::<_, _, ()>("long", &element).expect("pushed");
    }
    let read: Vec<Vec<u8>> = two.lrange("long", 0, -1).expect("a list");
    assert!(read == vec![element; 18]);

    // All elements end together, and a value of another kind stays as it is.
    one.expire::<_, ()>("hash", 100).expect("it expires");
    let refused = two.lpush::<_, _, ()>("hash", "x").expect_err("no list").to_string();
    assert!(refused.contains("wrong kind of value"), "{refused}");
    two.hset::<_, _, _, ()>("hash", "name", "Eve").expect("set");
    assert!(matches!(two.ttl::<_, i64>("hash"), Ok(1..=100)));
    world.http.delete(&dev.url, "hash").await.expect(200);
    assert_eq!(one.hlen("hash"), Ok(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_job_is_taken_once_by_workers_that_wait() {
    const JOBS: i64 = 200;
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let port = port_of(&dev.url);
    let work = |number: u16| {
        let mut worker = redis(&url_of(port + number % 3));
        // Some workers move each job to a second list, and the others remove it.
        let argv: &[&str] = if number < 3 {
            &["BLMOVE", "jobs", "taken", "RIGHT", "LEFT", "0"]
        } else {
            &["BRPOP", "jobs", "0"]
        };
        let next = move || -> Option<i64> {
            let reply: Value = cmd(argv[0]).arg(&argv[1..]).query(&mut worker).expect("a job");
            let job = if let Value::Array(pair) = reply { pair[1].clone() } else { reply };
            Some(from_redis_value(job).expect("a number")).filter(|job| *job >= 0)
        };
        std::thread::spawn(move || std::iter::from_fn(next).collect::<Vec<i64>>())
    };
    let workers: Vec<_> = (0..6).map(work).collect();
    let mut client = redis(&dev.url);
    for job in 0..JOBS {
        client.lpush::<_, _, ()>("jobs", job).expect("pushed");
    }
    // Each worker ends with one of these.
    client.lpush::<_, _, ()>("jobs", &[-1; 6]).expect("pushed");
    let mut jobs: Vec<i64> =
        workers.into_iter().flat_map(|worker| worker.join().expect("no panic")).collect();
    jobs.sort_unstable();
    assert!(jobs.into_iter().eq(0..JOBS));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_client_does_not_overtake_those_that_are_blocked() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    // They are served one after the other, so a new client would be faster than the last one.
    let mut blocked = [(); 4].map(|()| redis(&dev.url));
    let mut new = redis(&dev.url);
    for client in &mut blocked {
        client.send_packed_command(b"BLPOP jobs 20\r\n").expect("sent");
    }
    until("all are blocked", async || {
        let info: String = cmd("INFO").arg("clients").query(&mut new).expect("a reply");
        if info.contains("blocked_clients:4") { Ok(()) } else { Err(info) }
    })
    .await;
    let mut pipeline = pipe();
    pipeline.lpush("jobs", &["job"; 4]).ignore().blpop("jobs", 0.05);
    assert_eq!(pipeline.query(&mut new), Ok((Value::Nil,)));
    for client in &mut blocked {
        assert!(matches!(client.recv_response(), Ok(Value::Array(_))));
    }
}

/// Cross-shard scripts that wait for the same keys share a transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_scripts_on_hot_keys_take_effect_once_and_in_order() {
    const CLIENTS: u16 = 6;
    const CALLS: usize = 6;
    const SCRIPT: &str = "
        local number = redis.call('incr', KEYS[1])
        redis.call('rpush', KEYS[2], number)
        local length = redis.call('llen', KEYS[2])
        redis.call('hset', 'seen:' .. number, 'last', redis.call('lindex', KEYS[2], -1))
        redis.call('lpop', KEYS[2])
        return {number, length}";
    let mut world = World::new();
    // With replication, a busy machine can't serve all clients within a timeout.
    let (groups, first) = world.cluster([1, 1, 1]).await;
    let nodes = [first, world.start_coordinator(&groups).await];
    let mut client = redis(&nodes[0].url);
    let filling: Vec<String> = (0..2000).map(|at| format!("an earlier element {at}")).collect();
    client.rpush::<_, _, ()>("list", &filling).expect("pushed");
    let call = |number: u16| {
        let mut client = redis(&nodes[usize::from(number % 2)].url);
        let mut eval = cmd("EVAL");
        eval.arg(SCRIPT).arg(2).arg("number").arg("list");
        let call = move |_| -> (usize, usize) { eval.query(&mut client).expect("a result") };
        std::thread::spawn(move || (0..CALLS).map(call).collect::<Vec<_>>())
    };
    let clients: Vec<_> = (0..CLIENTS).map(call).collect();
    let mut results: Vec<(usize, usize)> =
        clients.into_iter().flat_map(|client| client.join().expect("no panic")).collect();
    results.sort_unstable();
    let calls = usize::from(CLIENTS) * CALLS;
    assert!(results.into_iter().eq((1..=calls).map(|number| (number, filling.len() + 1))));
    let list: Vec<String> = client.lrange("list", 0, -1).expect("a list");
    let numbers = (1..=calls).map(|number| number.to_string());
    assert!(list.into_iter().eq(filling.into_iter().chain(numbers).skip(calls)));
    for number in 1..=calls {
        assert_eq!(client.hget(format!("seen:{number}"), "last"), Ok(number));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_and_transactions_succeed_while_others_write_their_key_all_the_time() {
    const SCRIPTS: i64 = 20;
    const SCRIPT: &str = "redis.call('set', KEYS[2], redis.call('incr', KEYS[1]))";
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let port = port_of(&dev.url);
    let is_done = Arc::new(AtomicBool::new(false));
    let count = |number: u16| {
        let mut client = redis(&url_of(port + number));
        let is_done = Arc::clone(&is_done);
        let mut increments = pipe();
        for _ in 0..16 {
            increments.incr("count", 1);
        }
        increments.append("log", "x");
        std::thread::spawn(move || {
            let mut counted = 0;
            while !is_done.load(Relaxed) {
                increments.exec(&mut client).expect("counted");
                counted += 16;
            }
            counted
        })
    };
    let others: Vec<_> = (0..3).map(count).collect();
    let mut client = redis(&dev.url);
    for _ in 0..SCRIPTS {
        let eval = cmd("EVAL").arg(SCRIPT).arg(2).arg("count").arg("copy").exec(&mut client);
        eval.expect("a result");
        let mut transaction = pipe();
        transaction.atomic().get("count").append("log", "y").exec(&mut client).expect("replies");
    }
    is_done.store(true, Relaxed);
    let counted: i64 = others.into_iter().map(|other| other.join().expect("no panic")).sum();
    assert_eq!(client.get("count"), Ok(counted + SCRIPTS));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_of_a_stream_gets_every_entry_once() {
    type Entry = (String, (String, usize));
    const ENTRIES: usize = 100;
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let mut reader = redis(&url_of(port_of(&dev.url) + 1));
    let reader = std::thread::spawn(move || {
        let mut last = "0".to_owned();
        let mut numbers = Vec::new();
        while numbers.len() < ENTRIES {
            let mut read = cmd("XREAD");
            read.arg("COUNT").arg(7).arg("BLOCK").arg(0).arg("STREAMS").arg("s").arg(&last);
            let [(_, entries)]: [(String, Vec<Entry>); 1] =
                read.query(&mut reader).expect("entries");
            for (id, (_, number)) in entries {
                numbers.push(number);
                last = id;
            }
        }
        numbers
    });
    let mut writer = redis(&dev.url);
    for number in 0..ENTRIES {
        let mut add = cmd("XADD");
        let add = add.arg("s").arg("MAXLEN").arg("~").arg(1000).arg("*").arg("number").arg(number);
        add.exec(&mut writer).expect("added");
    }
    assert!(reader.join().expect("no panic").into_iter().eq(0..ENTRIES));
    assert_eq!(cmd("XLEN").arg("s").query(&mut writer), Ok(ENTRIES));
}

/// Workers of a consumer group share the jobs of a stream. The jobs of one that has died go to the
/// others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_entry_goes_to_one_consumer_of_a_group_until_it_is_acknowledged() {
    const JOBS: u32 = 120;
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let port = port_of(&dev.url);
    let mut client = redis(&dev.url);
    let created =
        cmd("XGROUP").arg(&["CREATE", "jobs", "workers", "$", "MKSTREAM"]).exec(&mut client);
    created.expect("created");
    let ids = |reply: Value| -> Vec<String> {
        let entries: Vec<(String, Value)> = from_redis_value(reply).expect("entries");
        entries.into_iter().map(|(id, _)| id).collect()
    };
    let work = |number: u16| {
        let mut worker = redis(&url_of(port + number % 3));
        let name = format!("worker-{number}");
        let next = move || -> Option<Vec<String>> {
            let read =
                ["GROUP", "workers", &name, "COUNT", "5", "BLOCK", "1000", "STREAMS", "jobs", ">"];
            let reply: Value = cmd("XREADGROUP").arg(&read).query(&mut worker).expect("a reply");
            let Value::Array(mut streams) = reply else { return None };
            let stream: (String, Value) = from_redis_value(streams.pop()?).expect("a stream");
            let got = ids(stream.1);
            if number > 0 {
                let done = cmd("XACK").arg(&["jobs", "workers"]).arg(&got).query(&mut worker);
                assert_eq!(done, Ok(got.len()));
            }
            Some(got)
        };
        std::thread::spawn(move || std::iter::from_fn(next).flatten().collect::<Vec<String>>())
    };
    let workers: Vec<_> = (0..6).map(work).collect();
    let add = |job| cmd("XADD").arg(&["jobs", "*", "job"]).arg(job).query(&mut client);
    let mut added: Vec<String> = (0..JOBS).map(add).collect::<Result<_, _>>().expect("added");
    let got: Vec<Vec<String>> =
        workers.into_iter().map(|worker| worker.join().expect("no panic")).collect();
    // The first worker has done nothing.
    let lost = got[0].clone();
    let claim = ["jobs", "workers", "worker-1", "0", "-", "COUNT", "1000"];
    let claimed: (String, Value, Vec<String>) =
        cmd("XAUTOCLAIM").arg(&claim).query(&mut client).expect("a reply");
    assert_eq!(ids(claimed.1), lost);
    let mut got = got.concat();
    got.sort_unstable();
    added.sort_unstable();
    assert_eq!(got, added);
}
