//! Searches after failures, and while keys move.

use tokio_util::sync::CancellationToken;

use crate::common::group::Group;
use crate::common::until::until;
use crate::common::world::World;
use crate::search::client::{
    Client, all_keys, command, documents, first_reply, is_retryable, search,
};

const KEYS: usize = 2000;

/// Checks the first result after an outage. Returns the client that got it.
async fn assert_first_result(url: &str, index: &str, query: &str, expected: &[String]) -> Client {
    let (client, reply) = first_reply(url, &search(index, query)).await;
    assert_eq!(all_keys(reply), expected, "{index} {query}");
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_first_search_after_a_failover_a_snapshot_or_a_restart_is_complete() {
    let mut world = World::new();
    let flags = ["--snapshot-log-size", "8MiB", "--keep-log-entries", "0"];
    let mut group = world.start_group("group", 3, &flags).await;
    let mut coordinator = world.start_coordinator([&group]).await;
    let url = coordinator.url.clone();
    let mut client = Client::new(&url);
    client.run("FT.CREATE docs PREFIX 1 doc: SCHEMA color TAG");
    client.run("FT.CREATE dropped PREFIX 1 doc: SCHEMA color TAG");

    // The leader dies right after it has acknowledged the writes.
    let old_leader = group.leader().await;
    client.run_all((0..KEYS).map(|number| format!("HSET doc:{number} color red")));
    group.kill(old_leader);
    let mut client = assert_first_result(&url, "docs", "@color:{red}", &documents(0..KEYS)).await;

    // The old leader learns of these changes only from a snapshot.
    client.run_all((0..100).map(|number| format!("DEL doc:{number}")));
    client.run_all((100..200).map(|number| format!("HSET doc:{number} color blue")));
    client.run(r#"JSON.SET doc:0 $ {"color":"red"}"#);
    client.run("FT.CREATE json ON JSON PREFIX 1 doc: SCHEMA $.color AS color TAG");
    client.run("FT.ALIASADD alias docs");
    client.run("FT.DROPINDEX dropped");
    start_from_snapshot(&mut group, old_leader).await;
    until("the old leader leads again", async || {
        let replica = group.url(old_leader);
        let ended = world.sage(replica, &["member", "lead", replica]).await;
        if group.leader().await == old_leader { Ok(()) } else { Err(format!("{ended:?}")) }
    })
    .await;
    let red = documents(200..KEYS);
    assert_first_result(&url, "docs", "@color:{red}", &red).await;
    let mut client = assert_first_result(&url, "json", "@color:{red}", &documents(0..1)).await;
    assert_eq!(client.indexes(), ["docs", "json"]);

    // This write is only in the log.
    client.run("HSET doc:99 color blue");
    coordinator.kill();
    group.kill_all();
    group.start_all();
    coordinator.start().expect("the coordinator can be started");
    assert_first_result(&url, "alias", "@color:{blue}", &documents(99..200)).await;
    let mut client = assert_first_result(&url, "json", "@color:{red}", &documents(0..1)).await;
    assert_eq!(client.keys("docs", "@color:{red}"), red);
    assert_eq!(client.indexes(), ["docs", "json"]);
}

/// Starts a replica once the others have purged all entries so far, and waits for its snapshot.
async fn start_from_snapshot(group: &mut Group, replica: usize) {
    let leader = group.leader().await;
    let last = group.status(leader).await.expect("a status").last_index;
    let padding = "x".repeat(250 * 1024);
    until("the log is purged", async || {
        group.http.put(group.url(leader), "padding", &padding).await.check(200)?;
        for other in group.others(replica) {
            let purged = group.status(other).await?.purged;
            if purged <= last {
                return Err(format!("{purged:?} of {last:?}"));
            }
        }
        Ok(())
    })
    .await;

    group.start(replica);
    until("the snapshot is installed", async || {
        let log = group.log(replica);
        if log.contains("installed a snapshot") { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_loses_and_repeats_no_key_while_shards_join_and_leave() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1, 1]).await;
    let blue = world.start_group("blue", 1, &["--id", "blue"]).await;
    let mut client = Client::new(&coordinator.url);
    client.run("FT.CREATE docs PREFIX 1 doc: SCHEMA round NUMERIC");
    client.run_all((0..KEYS).map(|number| format!("HSET doc:{number} round 0")));

    // The guard also ends the searches if this thread panics.
    let moved = CancellationToken::new();
    let moving = moved.clone().drop_guard();
    let searches = tokio::task::spawn_blocking(move || {
        let all = documents(0..KEYS);
        let mut round: usize = 0;
        let mut is_last = false;
        while !is_last {
            is_last = moved.is_cancelled();
            round += 1;

            let key = &all[round % KEYS];
            client.run(&format!("HSET {key} round {round}"));
            assert_eq!(client.keys("docs", &format!("@round:[{round} +inf]")), [key.as_str()]);
            assert_eq!(client.keys("docs", "*"), all, "round {round}");
        }
    });

    world.sage(&coordinator.url, &["ring", "add", blue.url(0)]).await.exited(0);
    world.sage(&coordinator.url, &["ring", "remove", "green"]).await.exited(0);
    drop(moving);
    searches.await.expect("all searches are complete");
    assert!(blue.status(0).await.expect("a status").keys > 100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_search_fails_while_a_shard_is_down() {
    let mut world = World::new();
    let ([_red, mut green], coordinator) = world.cluster([1, 1]).await;
    let mut client = Client::new(&coordinator.url);
    client.run("FT.CREATE docs PREFIX 1 doc: SCHEMA color TAG");
    client.run_all((0..100).map(|number| format!("HSET doc:{number} color red")));

    // Each request waits for its deadline, so they run concurrently.
    green.kill_all();
    let lines = ["FT.SEARCH docs * LIMIT 0 1", "FT.AGGREGATE docs * GROUPBY 0 REDUCE COUNT 0"];
    let requests = lines.map(|line| {
        let mut client = Client::new(&coordinator.url);
        tokio::task::spawn_blocking(move || client.send(&command(line)))
    });
    for request in requests {
        let error = request.await.expect("no panic").expect_err("no partial result");
        assert!(is_retryable(&error), "{error}");
    }

    green.start_all();
    assert_first_result(&coordinator.url, "docs", "*", &documents(0..100)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_retried_change_succeeds_only_once_all_shards_have_it() {
    const DROP: &str = "FT._DROPINDEXIFX docs";
    let mut world = World::new();
    let ([mut red, _green], coordinator) = world.cluster([1, 1]).await;
    let mut client = Client::new(&coordinator.url);
    client.run("FT.CREATE docs SCHEMA color TAG");

    // The home shard is the first by name.
    red.kill_all();
    until("the home shard has the change", async || {
        let error =
            Client::new(&coordinator.url).send(&command(DROP)).expect_err("a shard is down");
        if error.contains("the change is stored") { Ok(()) } else { Err(error) }
    })
    .await;
    Client::new(&coordinator.url).assert_refused(DROP, "the change is stored");

    red.start_all();
    until("the retry succeeds", async || Client::new(&coordinator.url).send(&command(DROP))).await;
    client.assert_no_index("docs");
}
