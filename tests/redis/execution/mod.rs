//! Commands, transactions and scripts are atomic and behave as in Redis, with one group and with
//! three. `execution_limits` tests their limits.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use redis::cmd;

use crate::common::group::Group;
use crate::common::node::{Node, url_of};
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};

/// Makes two tests of each function, whose argument is the number of groups.
macro_rules! with_one_and_three_groups {
    ($($(#[$attribute:meta])* $test:ident,)*) => {$(
        mod $test {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            $(#[$attribute])*
            async fn one_group() {
                super::$test(1).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            $(#[$attribute])*
            async fn three_groups() {
                super::$test(3).await;
            }
        }
    )*};
}
pub(crate) use with_one_and_three_groups;

mod blocking;
mod pause;
mod pipelines;
mod redelivery;
mod replies;
mod watching;

with_one_and_three_groups! {
    scripts_never_see_the_same_time,
    a_script_reads_one_state_and_does_not_starve,
    a_script_publishes_atomically_with_its_writes,
    a_bad_argument_fails_only_its_command_in_a_transaction,
    watch_notices_a_change_that_was_undone,
    keyspace_events_have_the_names_of_redis,
    scripts_and_transactions_can_use_commands_without_keys,
    a_count_sees_exactly_the_earlier_writes_of_its_pipeline,
    a_script_takes_effect_once_wherever_it_calls_commands,
    concurrent_clients_get_their_own_replies,
    a_script_notices_the_type_of_a_key_that_it_only_writes,
    a_pipeline_that_reads_and_deletes_a_large_hash_loses_no_increment,
}

/// `sage dev` with one node, ready.
pub(crate) async fn dev(world: &mut World, groups: usize) -> Node {
    let mut dev = world.dev(&["--nodes", "1", "--shards", &groups.to_string()]);
    world.start(&mut dev).await;
    dev
}

/// Groups of three processes each, and a coordinator.
pub(crate) async fn replicated(world: &mut World, groups: usize) -> (Vec<Group>, Node) {
    if groups == 1 {
        let (groups, coordinator) = world.cluster([3]).await;
        return (groups.into(), coordinator);
    }
    let (groups, coordinator) = world.cluster([3, 3, 3]).await;
    (groups.into(), coordinator)
}

/// Two keys with this prefix. They belong to different groups, if there are several.
pub(crate) async fn pair(world: &World, url: &str, prefix: &str) -> [String; 2] {
    let group = async |key: &str| {
        let route = world.http.json(&format!("{url}/route?key={key}")).await;
        route["shard"].clone()
    };
    let first = format!("{prefix}0");
    let own = group(&first).await;
    assert!(!own.is_null(), "the route names no shard");
    for key in (1..40).map(|number| format!("{prefix}{number}")) {
        if group(&key).await != own {
            return [first, key];
        }
    }
    [first, format!("{prefix}1")]
}

/// Runs `test` while each of `clients` threads repeats `write` with its number.
fn while_writing<W: FnMut()>(
    clients: usize,
    write: impl Fn(usize) -> W + Sync,
    test: impl FnOnce(),
) {
    /// Stops the writers even if the test panics.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Relaxed);
        }
    }
    let is_done = &AtomicBool::new(false);
    let write = &write;
    thread::scope(|scope| {
        let _stop = Stop(is_done);
        for client in 0..clients {
            scope.spawn(move || {
                let mut write = write(client);
                while !is_done.load(Relaxed) {
                    write();
                }
            });
        }
        test();
    });
}

/// Rate limiters use the time as a unique member of a set.
async fn scripts_never_see_the_same_time(groups: usize) {
    const SCRIPT: &str =
        "local t = redis.call('TIME') return redis.call('SADD', KEYS[1], t[1] .. '.' .. t[2])";
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let [first, second] = pair(&world, &dev.url, "times").await;
    for (keys, calls) in [(&[&*first][..], 50), (&[&second, &first], 10)] {
        thread::scope(|scope| {
            for _ in 0..20 {
                let mut client = connect(&dev.url);
                scope.spawn(move || (0..calls).for_each(|_| drop(client.eval(SCRIPT, keys))));
            }
        });
        let members = connect(&dev.url).call(&format!("SCARD {}", keys[0]));
        assert_eq!(members, format!(":{}", 20 * calls), "{keys:?}");
    }
}

async fn a_script_reads_one_state_and_does_not_starve(groups: usize) {
    const COUNT_SLOTS: &str = "
        local found = 0
        for first = 0, 1199, 400 do
            local names = {}
            for number = first, first + 399 do names[#names + 1] = 'slot' .. number end
            found = found + redis.call('EXISTS', unpack(names))
        end
        return found";
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let mut client = connect(&dev.url);

    client.call("SET slot0 x");
    let rename = |_| {
        let mut client = connect(&dev.url);
        move || {
            assert_eq!(client.call("RENAME slot0 slot1199"), "OK");
            assert_eq!(client.call("RENAME slot1199 slot0"), "OK");
        }
    };
    while_writing(1, rename, || {
        for _ in 0..25 {
            let mut count = cmd("EVAL_RO");
            assert_eq!(count.arg(COUNT_SLOTS).arg(0).query(&mut redis(&dev.url)), Ok(1));
        }
    });

    let [first, second] = &pair(&world, &dev.url, "pair").await;
    let set = |value| {
        let mut client = connect(&dev.url);
        move || assert_eq!(client.call(&format!("MSET {first} {value} {second} {value}")), "OK")
    };
    let declared = "return redis.call('GET', KEYS[1]) == redis.call('GET', KEYS[2])";
    let undeclared =
        format!("return redis.call('GET', '{first}') == redis.call('GET', '{second}')");
    while_writing(2, set, || {
        for _ in 0..25 {
            assert_eq!(client.eval(declared, &[first, second]), ":1");
            assert_eq!(client.eval(&undeclared, &[]), ":1");
        }
    });
}

/// Every number is published once and in order, although leaders are killed.
async fn a_script_publishes_atomically_with_its_writes(groups: usize) {
    const SCRIPT: &str = "
        redis.call('INCR', KEYS[2])
        redis.call('PUBLISH', 'numbers', redis.call('INCR', KEYS[1]))";
    let mut world = World::new();
    let (mut groups, coordinator) = replicated(&mut world, groups).await;
    let [first, second] = pair(&world, &coordinator.url, "count").await;
    let mut subscriber = connect(&coordinator.url);
    let mut client = connect(&coordinator.url);
    assert_eq!(subscriber.call("SUBSCRIBE numbers"), "[subscribe numbers :1]");
    let get = format!("GET {first}");
    let mut count = async |above: u32| {
        until("scripts commit", async || {
            let reply = client.call(&get);
            reply.parse().ok().filter(|count: &u32| *count > above).ok_or(reply)
        })
        .await
    };

    // The publishers end with their channels, also if the test fails.
    let publishers = [(); 4].map(|()| {
        let mut client = connect(&coordinator.url);
        let keys = [first.clone(), second.clone()];
        let (running, stop) = std::sync::mpsc::sync_channel::<()>(0);
        let publisher = thread::spawn(move || {
            while stop.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                client.eval(SCRIPT, &[&keys[0], &keys[1]]);
            }
        });
        (running, publisher)
    });
    let mut last = count(20).await;
    for group in &mut groups {
        group.restart_leader().await;
        last = count(last).await;
        last = count(last + 20).await;
    }
    for (running, publisher) in publishers {
        drop(running);
        publisher.join().expect("no panic");
    }
    for number in 1..=count(0).await {
        assert_eq!(subscriber.next(), format!("[message numbers {number}]"));
    }
}

async fn a_bad_argument_fails_only_its_command_in_a_transaction(groups: usize) {
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let [number, other] = pair(&world, &dev.url, "key").await;
    let mut client = connect(&dev.url);
    assert_eq!(client.call("MULTI"), "OK");
    assert_eq!(client.call(&format!("INCR {number}")), "QUEUED");
    assert_eq!(client.call(&format!("SET {other} v EX 0")), "QUEUED");
    assert_eq!(client.call("EXEC"), "[:1 ERR]");
    assert_eq!(client.call(&format!("MGET {number} {other}")), "[1 nil]");
}

async fn watch_notices_a_change_that_was_undone(groups: usize) {
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let [watched, written] = pair(&world, &dev.url, "key").await;
    let [mut client, mut other] = [connect(&dev.url), connect(&dev.url)];
    other.call(&format!("SET {watched} v"));
    for (is_changed, reply) in [(true, "nil"), (false, "[:1]")] {
        assert_eq!(client.call(&format!("WATCH {watched}")), "OK");
        if is_changed {
            assert_eq!(other.call(&format!("EXPIRE {watched} 100")), ":1");
            assert_eq!(other.call(&format!("PERSIST {watched}")), ":1");
        }
        client.call("MULTI");
        client.call(&format!("INCR {written}"));
        assert_eq!(client.call("EXEC"), reply);
    }
}

async fn keyspace_events_have_the_names_of_redis(groups: usize) {
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let [key, other] = pair(&world, &dev.url, "key").await;
    let [mut subscriber, mut client] = [connect(&dev.url), connect(&dev.url)];
    assert_eq!(client.call("CONFIG SET notify-keyspace-events KEA"), "OK");
    let channel = format!("__keyspace@0__:{key}");
    subscriber.call(&format!("SUBSCRIBE {channel}"));
    for (command, events) in [
        ("RPUSH $ a", "rpush"),
        ("LPOP $", "lpop del"),
        ("LPUSH $ a", "lpush"),
        ("LMOVE $ % LEFT RIGHT", "lpop del"),
        ("RENAME % $", "rename_to"),
        ("SET $ 1 EX 100", "set expire"),
        ("PERSIST $", "persist"),
        ("INCR $", "incrby"),
        ("APPEND $ x", "append"),
        ("RENAME $ %", "rename_from"),
        ("HSET $ field 1", "hset"),
        ("HDEL $ field", "hdel del"),
        ("SADD $ a", "sadd"),
        ("SPOP $", "spop del"),
        ("ZADD $ 1 a", "zadd"),
        ("ZINCRBY $ 1 a", "zincr"),
        ("ZPOPMIN $", "zpopmin del"),
        ("XADD $ * field 1", "xadd"),
        ("XTRIM $ MAXLEN 0", "xtrim"),
        ("PEXPIRE $ 200", "expire expired"),
    ] {
        client.call(&command.replace('$', &key).replace('%', &other));
        for event in events.split(' ') {
            assert_eq!(subscriber.next(), format!("[message {channel} {event}]"), "{command}");
        }
    }
}

async fn scripts_and_transactions_can_use_commands_without_keys(groups: usize) {
    let mut world = World::new();
    let dev = world.start_dev(groups).await;
    let urls = [0, 1, 2].map(|node| url_of(port_of(&dev.url) + node));
    let mut subscribers = urls.each_ref().map(|url| connect(url));
    for subscriber in &mut subscribers {
        subscriber.call("SUBSCRIBE news");
    }
    for url in urls {
        let mut client = connect(&url);
        let [first, second] = pair(&world, &url, "job").await;
        for (command, expected) in [
            ("DBSIZE", ":2".to_owned()),
            (&format!("SCAN 0 MATCH {second} COUNT 100"), format!("[0 [{second}]]")),
            ("RANDOMKEY", "job".to_owned()),
            ("INFO server", "# Server".to_owned()),
            ("PUBSUB NUMSUB news", "[news :3]".to_owned()),
            ("FLUSHDB", "OK".to_owned()),
        ] {
            let script = format!("return redis.call('{}')", command.replace(' ', "', '"));
            for is_script in [true, false] {
                assert_eq!(client.call(&format!("MSET {first} 1 {second} 2")), "OK");
                let reply = if is_script {
                    client.eval(&script, &[])
                } else {
                    client.call("MULTI");
                    client.call(command);
                    client.call("EXEC").strip_prefix('[').expect("an array").to_owned()
                };
                assert!(reply.starts_with(&expected), "{command}, script {is_script}: {reply}");
                assert_eq!(client.call("DBSIZE"), if command == "FLUSHDB" { ":0" } else { ":2" });
            }
        }
    }
}

async fn a_count_sees_exactly_the_earlier_writes_of_its_pipeline(groups: usize) {
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let mut pipeline = redis::pipe();
    for key in 0..20 {
        pipeline.cmd("DBSIZE").set(key, 1).ignore();
    }
    let counts: Vec<usize> = pipeline.query(&mut redis(&dev.url)).expect("replies");
    assert_eq!(counts, (0..20).collect::<Vec<_>>());
}

/// A cross-shard script starts again on a thread if it can't be suspended, or takes long.
async fn a_script_takes_effect_once_wherever_it_calls_commands(groups: usize) {
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let [counter, other] = pair(&world, &dev.url, "key").await;
    let mut client = connect(&dev.url);
    let mut count = 0;
    client.call(&format!("SET {other} 1 EX 1000"));
    for (middle, reply) in [
        ("get()", None),
        ("table.sort({1, 2}, function(a, b) get() return a < b end)", None),
        ("string.gsub('a', '.', get)", None),
        ("local _ = setmetatable({}, {__index = get}).field", None),
        ("for _ in function() get() end do end", None),
        ("pcall(table.sort, {1, 2}, function(a, b) get() return a < b end)", None),
        ("loadstring('return 1')()", None),
        ("local at = os.clock() while os.clock() < at + 0.05 do end", None),
        ("local large = string.rep('x', 2 ^ 24) get()", None),
        // Its effects on the cache come before those in the group.
        ("redis.call('EXPIRE', KEYS[1], 100) redis.call('PERSIST', KEYS[1])", None),
        ("redis.call('LPUSH', KEYS[1], 'x')", Some("WRONGTYPE")),
    ] {
        let script = format!(
            "local function get() return redis.call('GET', KEYS[2]) end
             redis.call('INCR', KEYS[1]) {middle} return redis.call('GET', KEYS[1])"
        );
        // The first run compiles the script, on a thread.
        for _ in 0..2 {
            count += 1;
            let expected = reply.map_or(count.to_string(), str::to_owned);
            assert_eq!(client.eval(&script, &[&counter, &other]), expected, "{middle}");
            assert_eq!(client.call(&format!("GET {counter}")), count.to_string(), "{middle}");
        }
    }
}

/// Clients share requests. Those behind a command that aborts send theirs again.
async fn concurrent_clients_get_their_own_replies(groups: usize) {
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    thread::scope(|scope| {
        for number in 0..16 {
            let mut client = connect(&dev.url);
            let key = format!("counter{number}");
            scope.spawn(move || {
                for count in (1..=50).map(|round| (round * number).to_string()) {
                    // The leader doesn't know this script, so its request aborts.
                    let script =
                        format!("return redis.call('INCRBY', KEYS[1], {number}) --{count}");
                    let reply = if number % 4 == 1 {
                        client.eval(&script, &[&key])
                    } else {
                        client.call(&format!("INCRBY {key} {number}"))
                    };
                    assert_eq!(
                        [reply, client.call(&format!("GET {key}"))],
                        [format!(":{count}"), count]
                    );
                }
            });
        }
    });
}

async fn a_script_notices_the_type_of_a_key_that_it_only_writes(groups: usize) {
    const STORE: &str = "redis.call('INCR', 'stored') local replies = {}
        for job = 1, 8 do replies[job] = redis.pcall('HMSET', 'job:' .. job, 'a', job) end
        replies[9] = redis.call('HGET', 'job:8', 'a') return replies";
    let mut world = World::new();
    let node = dev(&mut world, groups).await;
    let mut client = connect(&node.url);
    assert_eq!(client.call("MSET job:2 text job:5 text"), "OK");
    assert_eq!(client.eval(STORE, &[]), "[OK WRONGTYPE OK OK WRONGTYPE OK OK OK 8]");
    assert_eq!(client.call("MGET stored job:2 job:5"), "[1 text text]");
    assert_eq!(client.call("HGET job:1 a"), "1");
}

async fn a_pipeline_that_reads_and_deletes_a_large_hash_loses_no_increment(groups: usize) {
    const CLIENTS: usize = 4;
    const INCREMENTS: usize = 200;
    let mut world = World::new();
    let node = dev(&mut world, groups).await;

    // One long field makes the reply large, but keeps the pipeline far from any time limit.
    let increment = format!("HINCRBY counters {} 1", "x".repeat(10_000));
    let count = || {
        let mut client = connect(&node.url);
        for _ in 0..INCREMENTS {
            assert!(client.call(&increment).starts_with(':'));
        }
    };

    let mut reader = redis(&node.url);
    let mut drain = || -> usize {
        let mut pipeline = redis::pipe();
        pipeline.hgetall("counters").del("counters").ignore();
        let (counters,): (Vec<(String, usize)>,) = pipeline.query(&mut reader).expect("replies");
        counters.iter().map(|(_, count)| count).sum()
    };

    let mut drained = 0;
    thread::scope(|scope| {
        let clients = [(); CLIENTS].map(|()| scope.spawn(count));
        while !clients.iter().all(thread::ScopedJoinHandle::is_finished) {
            drained += drain();
        }
    });
    assert_eq!(drained + drain(), CLIENTS * INCREMENTS);
}
