//! Options and statistics that client libraries depend on.

use std::net::TcpStream;

use redis::{InfoDict, cmd};

use crate::common::resp::{Client, connect};
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::redis::connections::Raw;

/// Sends a command, and returns the invalidations up to the end of its batch.
fn invalidations(cache: &mut Client<TcpStream>, command: &str) -> Vec<String> {
    let mut pushes = Vec::new();
    for line in [command, "PING"] {
        cache.send_pipeline(&[line]).expect("sent");
        loop {
            let next = cache.next();
            let Some(keys) = next.strip_prefix("invalidate ") else { break };
            pushes.push(keys.to_owned());
        }
    }
    pushes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn noloop_suppresses_own_writes_and_keeps_their_keys_tracked() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1, 1]).await;
    let mut other = connect(&coordinator.url);
    for mode in ["OPTOUT", "BCAST PREFIX k"] {
        let mut cache = connect(&coordinator.url);
        cache.call("HELLO 3");
        assert_eq!(cache.call(&format!("CLIENT TRACKING ON NOLOOP {mode}")), "OK");

        // A busy machine can flush the cache at any time.
        until("only the other client's write invalidates the key", async || {
            let mut own = Vec::new();
            for command in [
                "GET k",
                "SET k v EX 100",
                "EVAL \"return redis.call('pexpire', 'k', 200000)\" 1 k",
                "DEL k a b c",
                "MULTI",
                "RPUSH k a b",
                "LPOP k",
                "EXEC",
                "BLPOP k 0",
            ] {
                own.extend(invalidations(&mut cache, command));
            }
            other.call("SET k w");
            let foreign = invalidations(&mut cache, "SET unread 1");
            if own.is_empty() && foreign == ["[k]"] {
                Ok(())
            } else {
                Err(format!("{own:?} {foreign:?}"))
            }
        })
        .await;

        let early = ["GET k", "PEXPIRE k 20"].map(|command| invalidations(&mut cache, command));
        if early.concat().is_empty() {
            assert!(cache.next().starts_with("invalidate"), "an expiry is no own write");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn noloop_never_hides_a_concurrent_write_of_another_client() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1]).await;
    let [mut cache, mut other] = [(); 2].map(|()| connect(&coordinator.url));
    cache.call("HELLO 3");
    assert_eq!(cache.call("CLIENT TRACKING ON NOLOOP"), "OK");

    // The two writes often share an entry of the log. `SETNX` changes nothing.
    for own in ["INCR n", "SETNX n 0"].repeat(20) {
        let mut pushes = invalidations(&mut cache, "GET n");
        other.send("INCR n");
        pushes.extend(invalidations(&mut cache, own));
        other.next();
        pushes.extend(invalidations(&mut cache, "SET unread 1"));
        assert!(!pushes.is_empty(), "{own}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_reply_in_a_transaction_sends_the_bytes_of_redis() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1]).await;
    // The replies are Redis 8.8's, without `+QUEUED`.
    for (commands, expected) in [
        ("MULTI INCR OFF EXEC ON", "+OK *2 :1 +OK"),
        ("MULTI INCR OFF INCR EXEC INCR ON", "+OK *3 :1 +OK"),
        ("MULTI INCR OFF INCR ON INCR EXEC INCR", "+OK *5 :1 +OK :3 :4"),
        ("MULTI INCR SKIP INCR INCR EXEC INCR INCR", "+OK *4 :1 :2 :3 :5"),
        ("MULTI INCR SKIP ON INCR EXEC INCR INCR", "+OK *4 :1 +OK :2 :4"),
        ("MULTI OFF SKIP ON EXEC INCR", "+OK *3 +OK :1"),
        ("OFF MULTI INCR ON INCR EXEC INCR", "+OK :2 :3"),
        ("OFF MULTI INCR EXEC ON", "+OK"),
        ("SKIP MULTI INCR EXEC", "*1 :1"),
        ("MULTI OFF DISCARD INCR", "+OK +OK :1"),
    ] {
        let mut client = Raw::sending(&coordinator.url, "SET n 0\r\n");
        for command in commands.split(' ').chain(["QUIT"]) {
            client.send(match command {
                "ON" | "OFF" | "SKIP" => format!("CLIENT REPLY {command}\r\n"),
                "INCR" => "INCR n\r\n".to_owned(),
                _ => format!("{command}\r\n"),
            });
        }
        let replies = client.rest().replace("+QUEUED\r\n", "").replace("\r\n", " ");
        assert_eq!(replies, format!("+OK {expected} +OK "), "{commands}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_refuses_invalid_arguments_in_the_words_of_redis() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1]).await;
    let mut client = Raw::sending(&coordinator.url, "CLIENT SETINFO LIB-VER \"a b\"\r\n");
    client.expect("-ERR LIB-VER cannot contain spaces");
    for name in ["id", "info", "getname", "setname", "no-touch", "reply", "trackinginfo"] {
        client.send(format!("CLIENT {name} on surplus\r\n"));
        client.expect(&format!("-ERR wrong number of arguments for 'client|{name}' command"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn info_remembers_a_short_peak_of_memory() {
    const BYTES: usize = 6 * 1024 * 1024;
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1]).await;
    let mut client = redis(&coordinator.url);
    cmd("ECHO").arg("x".repeat(BYTES)).exec(&mut client).expect("a reply");

    let info: InfoDict = cmd("INFO").arg("memory").query(&mut client).expect("a reply");
    let peak: Option<usize> = info.get("used_memory_peak");
    assert!(peak >= Some(BYTES) && peak >= info.get("used_memory"), "{info:?}");
    for name in ["used_memory_peak_human", "used_memory_peak_perc", "used_memory_dataset"] {
        assert!(info.get::<String>(name).is_some(), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn function_stats_shows_a_running_function_but_not_the_arguments_of_others() {
    let mut world = World::new();
    let mut dev = world.dev(&["--nodes", "1"]);
    world.start(&mut dev).await;
    let code = "#!lua name=lib\nredis.register_function('spin', function() while true do end end)";
    cmd("FUNCTION").arg(("LOAD", code)).exec(&mut redis(&dev.url)).expect("loaded");
    let [mut caller, mut admin, mut ann] = [(); 3].map(|()| connect(&dev.url));
    admin.call("ACL SETUSER ann on >pass +function");
    assert_eq!(ann.call("AUTH ann pass"), "OK");

    for (client, command) in [(&mut admin, "fcall spin 1 k secret"), (&mut ann, "fcall spin")] {
        let expected = format!("[running_script [name spin command [{command}] duration_ms :");
        until("the function is shown before its time is over", async || {
            caller.send("FCALL spin 1 k secret");
            let is_shown = (0..1000).any(|_| client.call("FUNCTION STATS").starts_with(&expected));
            client.call("FUNCTION KILL");
            let reply = caller.next();
            if is_shown { Ok(()) } else { Err(reply) }
        })
        .await;
        assert!(client.call("FUNCTION STATS").starts_with("[running_script nil"));
    }
}
