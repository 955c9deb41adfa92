//! The cluster warns before a second shard harms an application, and shows when one does.

use std::fs;

use redis::Commands;
use serde_json::json;

use crate::cluster::nodes::node;
use crate::common::http::fetch;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::sharding::key_in;
use crate::sharding::suggestions::{commands, problem};

async fn lone_node(world: &mut World, host: u8, flags: &[&str]) -> Node {
    let port = world.port();
    let mut node = node(world, host, port, &format!("127.0.0.{host}:{port}"), flags);
    world.start(&mut node).await;
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_second_shard_is_refused_until_each_queue_library_has_its_rule() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;
    let new = world.start_group("new", 1, &[]).await;
    let queues = async || world.http.json(&format!("{url}/ring")).await["advice"]["queues"].clone();

    let mut client = connect(url);
    client.call("MSET bull:a{b}:1 1 bull:a{b}:2 1 bull:mail:id 1 {rq}:queues 1 unacked_mail 1");
    world.sage(url, &["ring", "colocate", "bull:mail:"]).await.exited(0);
    client.call("SET other 1");
    assert_eq!(queues().await, json!({}));

    // A key without a tag is found behind any number of tags.
    for number in 0..5 {
        let jobs = (0..1000).map(|job| format!(" rq:job:{{{number}-{job}}} 1"));
        client.call(&format!("MSET{}", jobs.collect::<String>()));
    }
    assert_eq!(queues().await, json!({}));

    // These rules split queues, and would take precedence over the right ones.
    for rule in ["rq:*:", "bull:*:*:"] {
        world.sage(url, &["ring", "colocate", rule]).await.exited(0);
    }
    for line in ["SET bull:sms:id 1", "RPUSH rq:queue:a 1", "SELECT 3", "SADD _kombu.binding.a b"] {
        client.call(line);
    }
    let add = ["ring", "add", new.url(0)];
    let refusal = world.sage(url, &add).await;
    refusal.refused(&[
        "BullMQ and Celery and RQ",
        "--remove 'rq:*:'",
        "--remove 'bull:*:*:'",
        "--force",
    ]);

    for command in commands(&refusal.stderr).filter(|command| command.contains("colocate")) {
        world.sage(url, &add).await.refused(&[command]);
        world.shell(url, command).await.exited(0);
    }
    world.sage(url, &add).await.exited(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_joining_shard_waits_for_either_remedy_and_both_work_at_full_memory() {
    for remedy in ["colocate", "--force"] {
        let mut world = World::new();
        let old = lone_node(&mut world, 1, &["--max-memory", "96MiB"]).await;
        let url = &old.url;
        let mut client = redis(url);
        let mut keys = 0;
        while client.set::<_, _, ()>(format!("bull:{keys}:1"), vec![0_u8; 100_000]).is_ok() {
            keys += 1;
        }

        let mut new = lone_node(&mut world, 2, &["--into", url]).await;
        let waiting = problem(&world, url, "is waiting to join the ring").await;
        let command = commands(&waiting).find(|command| command.contains(remedy)).expect(&waiting);
        assert!(fs::read_to_string(new.launch.log()).expect("a log").contains(command));

        world.shell(url, command).await.exited(0);
        let name = until("the new shard has its share", async || {
            let group = &world.http.json(&format!("{url}/ring")).await["groups"][0];
            let name = group["name"].as_str().filter(|_| group["share"] == 0.5);
            name.map(str::to_owned).ok_or_else(|| group.to_string())
        })
        .await;

        // Neither a cancelled removal nor a restart asks again. The removal can't end first,
        // because a move never fills the memory of its target.
        for change in [format!("remove={name}"), format!("add={}/shards/{name}", new.url)] {
            world.http.call("POST", &format!("{url}/ring?{change}"), "").await.expect(200);
        }
        new.kill();
        world.start(&mut new).await;
        assert_eq!(connect(url).call("DBSIZE"), format!(":{keys}"));
        assert!(!world.sage(url, &["status"]).await.stdout.contains("waiting to join"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn advice_counts_real_transactions_and_never_pins_most_of_the_data() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;
    let advice = async || world.http.json(&format!("{url}/ring")).await["advice"].clone();
    let mut client = connect(url);
    for number in 0..20 {
        client.call(&format!("SETRANGE cache:{number} 1000 v"));
    }

    client.call("MGET cache:1 cache:2");
    assert_eq!(advice().await["cross_shard"], 0);

    client.call("RENAME cache:3 cache:4");
    client.eval("redis.call('get', 'job:paused') redis.call('incr', KEYS[1])", &["job:id"]);
    assert_eq!(advice().await["cross_shard"], 2);
    assert_eq!(advice().await["suggestions"], json!({"job:": 1}));

    let new = world.start_group("new", 1, &[]).await;
    let added = world.sage(url, &["ring", "add", new.url(0)]).await;
    assert!(added.stderr.contains("would be cross-shard"), "{added:?}");
    assert!(!added.exited(0).contains("colocation rule"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_coordinator_shows_recent_cross_shard_writes_to_users_who_may_see_their_keys() {
    let mut world = World::new();
    let (groups, coordinator) = world.cluster([1, 1]).await;
    let other = world.start_coordinator(&groups).await;
    let url = &coordinator.url;
    let red = key_in(&world, url, "red").await;
    let green = key_in(&world, url, "green").await;

    let mut client = connect(url);
    for line in ["GET a", "GET b", "SET a 1", &format!("MSET cart:{{{red}}} 1 pay:{{{green}}} 1")] {
        client.call(line);
    }
    let status = problem(&world, &other.url, "in the last minute: 50% (1 of 2)").await;
    assert!(status.contains("keys like cart:*") && status.contains("keys like pay:*"), "{status}");

    client.call("ACL SETUSER ann on >pass ~cart:* +@read");
    let request = world.http.client.get(format!("{url}/cluster")).basic_auth("ann", Some("pass"));
    let cluster = fetch(request).await.expect("a response").expect(200).json();
    assert_eq!(cluster["recent_writes"]["prefixes"], json!({"cart:": 1}));
}
