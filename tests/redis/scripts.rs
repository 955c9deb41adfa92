//! A rate limiter that is a script counts exactly, whatever nodes its clients use. It may use keys
//! that it didn't declare, in any groups, and find them by their names. Every node knows a script
//! that was loaded.

use std::thread;

use redis::{Commands, Connection, Script, cmd, pipe};

use crate::common::node::url_of;
use crate::common::resp::{log_in, until_secure};
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
use crate::security::tls::certificates;

const LIMIT: i64 = 100;
/// For each of 3 nodes.
const CLIENTS: u16 = 2;

const LIMITER: &str = "
    local count = tonumber(redis.call('get', KEYS[1]) or 0)
    if count >= tonumber(ARGV[1]) then return 0 end
    redis.call('set', KEYS[1], count + 1, 'PX', 3600000)
    redis.call('incr', 'allowed:' .. ARGV[2])
    return count + 1";

/// Sends requests until one is refused. Returns the numbers of the others, without those whose
/// outcome is unknown.
fn requests(mut node: Connection, client: &str) -> Vec<i64> {
    let script = Script::new(LIMITER);
    let mut call = script.key("limit");
    let call = call.arg(LIMIT).arg(client);
    let replies = (0..10 * LIMIT).map(|_| call.invoke(&mut node).ok());
    replies.take_while(|number| *number != Some(0)).flatten().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limiter_counts_exactly_on_all_nodes() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let port = port_of(&dev.url);
    let connect = |node: u16| redis(&url_of(port + node));
    let clients = (0..3 * CLIENTS).map(|client| {
        let node = connect(client % 3);
        thread::spawn(move || requests(node, &client.to_string()))
    });
    let clients: Vec<_> = clients.collect();
    let mut numbers = Vec::new();
    let mut total = 0;
    for (client, thread) in clients.into_iter().enumerate() {
        let own = thread.join().expect("no panic");
        let allowed: Option<usize> = connect(0).get(format!("allowed:{client}")).expect("a number");
        let allowed = allowed.unwrap_or(0);
        assert!(own.len() <= allowed, "{} replies, but {allowed} requests", own.len());
        total += allowed;
        numbers.extend(own);
    }
    assert_eq!((connect(0).get("limit"), total), (Ok(LIMIT), 100));
    let count = numbers.len();
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers.len(), count, "two requests got the same number");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_and_transactions_find_keys_with_their_own_changes() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let mut client = redis(&dev.url);
    let jobs = (0..20).map(|number| (format!("job:{number}"), number));
    let () = client.mset(&jobs.collect::<Vec<_>>()).expect("set");
    let () = client.set("other", 0).expect("set");
    let script = Script::new(
        "redis.call('set', 'job:new', 1)
         redis.call('set', 'new', 1)
         for number = 0, 17 do redis.call('del', 'job:' .. number) end
         return redis.call('keys', 'job:*')",
    );
    let mut found: Vec<String> = script.invoke(&mut client).expect("keys");
    found.sort_unstable();
    assert_eq!(found, ["job:18", "job:19", "job:new"]);

    let mut transaction = pipe();
    transaction.atomic().cmd("DEL").arg("job:18").ignore().cmd("KEYS").arg("job:*");
    let (mut found,): (Vec<String>,) = transaction.query(&mut client).expect("keys");
    found.sort_unstable();
    assert_eq!(found, ["job:19", "job:new"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loaded_script_is_found_at_every_node_until_it_is_flushed() {
    let mut world = World::new();
    let (groups, first) = world.cluster([1, 1]).await;
    let second = world.start_coordinator(&groups).await;
    let mut one = redis(&first.url);
    let mut other = redis(&second.url);
    let sha: String = cmd("SCRIPT").arg("LOAD").arg("return 7").query(&mut one).expect("a hash");
    let call = cmd("EVALSHA").arg(&sha).arg(0).clone();

    // It is no key of any database.
    assert_eq!(cmd("DBSIZE").query(&mut one), Ok(0));
    assert_eq!(one.keys("*"), Ok(Vec::<String>::new()));
    cmd("FLUSHALL").exec(&mut one).expect("flushed");
    assert_eq!(pipe().atomic().add_command(call.clone()).query(&mut other), Ok((7,)));

    let mut others = pipe();
    for number in 0..1100 {
        others.cmd("EVAL").arg(format!("return -{number}")).arg(0).ignore();
    }
    others.exec(&mut one).expect("replies");
    assert_eq!(cmd("SCRIPT").arg("EXISTS").arg(&sha).query(&mut one), Ok([1]));
    assert_eq!(call.query(&mut one), Ok(7));

    cmd("SCRIPT").arg("FLUSH").exec(&mut one).expect("flushed");
    let is_gone = |node: &mut Connection| match call.query::<i64>(node) {
        Err(error) if error.code() == Some("NOSCRIPT") => Ok(()),
        reply => Err(format!("{reply:?}")),
    };
    assert_eq!(is_gone(&mut one), Ok(()));
    until("the other node has noticed", async || is_gone(&mut other)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_who_may_only_read_store_scripts_within_a_quota() {
    let mut world = World::new();
    let token = world
        .sage("", &["user", "add", "reader", "--prefix", "a:", "--users", "users.acl"])
        .await
        .exited(0);
    certificates(&world, "certs", "a").await;
    let mut group = world.group("red", 1, &[]);
    let mut nodes = [world.coordinator(group.urls()), world.coordinator(group.urls())];
    for server in group.nodes.iter_mut().chain(&mut nodes) {
        server.secure("certs", "a", Some("users.acl"));
        server.start().expect("the server can be started");
    }
    for node in &nodes {
        until_secure(&world, &node.url).await;
    }
    let [mut one, mut other] = nodes.each_ref().map(|node| log_in(&world, &node.url, token.trim()));
    let mut is_stored = Vec::new();
    for number in 0..18 {
        let sha = one.call(&format!("SCRIPT LOAD return({number})--{}", "x".repeat(1_000_000)));
        let call = format!("EVALSHA_RO {sha} 0");
        assert_eq!(one.call(&call), format!(":{number}"));
        is_stored.push(other.call(&call) != "NOSCRIPT");
    }
    assert_eq!(is_stored, [&[true; 16][..], &[false; 2]].concat());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_scans_many_keys_of_several_shards_and_sees_its_own_writes() {
    const KEYS: usize = 100_000;
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let mut client = redis(&dev.url);
    let name = |number| format!("wp:{number:06}:{}", if number % 500 == 0 { "posts" } else { "x" });
    let pairs: Vec<_> = (0..KEYS).map(|number| (name(number), 1)).collect();
    for chunk in pairs.chunks(1000) {
        let () = client.mset(chunk).expect("set");
    }

    // After its first page, the script creates, deletes and renames keys ahead of its cursor.
    let flush_group = Script::new(
        "local cursor, deleted = '0', {}
         repeat
           local page = redis.call('scan', cursor, 'match', 'wp:*:posts', 'count', 100)
           if cursor == '0' then
             redis.call('set', 'wp:new:posts', 1)
             redis.call('del', 'wp:099000:posts')
             redis.call('rename', 'wp:099500:posts', 'wp:renamed:posts')
           end
           for _, key in ipairs(page[2]) do
             redis.call('del', key)
             table.insert(deleted, key)
           end
           cursor = page[1]
         until cursor == '0'
         return {deleted, redis.call('keys', 'wp:*:posts'), redis.call('dbsize')}",
    );
    let (deleted, left, count): (Vec<String>, Vec<String>, usize) =
        flush_group.invoke(&mut client).expect("the script ends in time");

    let mut expected: Vec<_> = (0..99_000).step_by(500).map(name).collect();
    expected.extend(["wp:new:posts", "wp:renamed:posts"].map(String::from));
    assert_eq!((deleted, left, count), (expected, Vec::new(), KEYS - KEYS / 500));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_lists_a_key_that_it_has_seen_another_client_create() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let mut writer = redis(&dev.url);
    let writing = thread::spawn(move || {
        for number in 0..300 {
            let () = writer.set(format!("k{number}"), 1).expect("set");
        }
    });

    // The keys are created in order, so each one that exists must be counted.
    let script = Script::new(
        "local before = redis.call('dbsize')
         local found = redis.call('exists', 'k' .. before)
         return redis.call('dbsize') - before - found",
    );
    let mut client = redis(&dev.url);
    while !writing.is_finished() {
        assert!(script.invoke::<i64>(&mut client).expect("a difference") >= 0);
    }
    writing.join().expect("all keys are written");
}
