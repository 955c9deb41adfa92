//! Each bug of `crates/base/src/planted.rs` can be switched on and has the documented effect.
//!
//! Most tests need the feature: `cargo test --features planted-bugs --test promises planted`.

use crate::common::world::World;

#[cfg(not(feature = "planted-bugs"))]
#[tokio::test]
async fn without_the_feature_the_variable_has_no_effect() {
    let world = World::new();
    let env = [("SAGE_BUG", "no-such-bug")];
    let ended = world.sage_with("http://127.0.0.1:1", &["get", "k"], &env).await;
    assert!(!ended.stderr.contains("BUG"), "{ended:?}");
    assert!(!ended.stderr.contains("broken on purpose"), "{ended:?}");
    ended.refused(&["127.0.0.1:1"]);
}

#[cfg(feature = "planted-bugs")]
mod on {
    use rustix::process::Signal;
    use sagedb_client::{Client, WatchOptions, Watched};
    use serde_json::{Value, json};
    use tokio::task::{JoinHandle, JoinSet};

    use super::World;
    use crate::cluster::nodes::nodes;
    use crate::common::command::exit_code;
    use crate::common::group::Group;
    use crate::common::http::Response;
    use crate::common::load::Load;
    use crate::common::metrics::Metrics;
    use crate::common::node::Node;
    use crate::common::until::until;
    use crate::sharding::{read_only, slow_shard};

    /// Attempts for bugs that show only sometimes.
    const TRIES: u32 = 2_000;

    /// Plants a bug that takes effect at the next start.
    pub(crate) fn plant(bug: &str, node: &mut Node) {
        node.launch.env.push(("SAGE_BUG".into(), bug.into()));
    }

    /// A group with this bug that is ready.
    async fn broken(world: &mut World, bug: &str, replicas: usize, flags: &[&str]) -> Group {
        let mut group = world.group(bug, replicas, flags);
        group.nodes.iter_mut().for_each(|node| plant(bug, node));
        group.start_all();
        group.until_ready().await;
        group
    }

    /// Pauses every replica but one.
    fn pause_others(group: &mut Group, at: usize) {
        for other in group.others(at) {
            group.signal(other, Signal::STOP);
        }
    }

    /// A group of three whose followers are paused, and the leader's URL.
    async fn cut_off(world: &mut World, bug: &str) -> (Group, String) {
        let mut group = broken(world, bug, 3, &[]).await;
        let leader = group.leader().await;
        let url = group.url(leader).to_owned();
        world.http.put(&url, "key", "value").await.expect(200);
        pause_others(&mut group, leader);
        (group, url)
    }

    async fn get(world: &World, url: &str, key: &str, consistency: &str) -> u16 {
        let key = format!("{key}&consistency={consistency}&timeout=3s");
        world.http.get(url, &key).await.status
    }

    async fn version(world: &World, url: &str) -> Value {
        world.http.put(url, "key", "value").await.expect(200).json()["version"].clone()
    }

    async fn hashes_after_writes(bug: &str, writes: u32) -> Vec<String> {
        let mut world = World::new();
        let group = broken(&mut world, bug, 3, &[]).await;
        for number in 0..writes {
            world.http.put(group.url(0), &format!("key-{number}"), "value").await.expect(200);
        }
        let seen = group.until_settled().await;
        seen.iter().map(|status| status.hash.to_string()).collect()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: LD_PRELOAD")]
    async fn unlock_early_lets_a_read_miss_what_an_earlier_transaction_saw() {
        assert_ne!(slow_shard::anomalies(|node| plant("unlock-early", node)).await, 0);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn read_once_tears_a_read_only_transaction() {
        assert_ne!(read_only::torn_reads(|node| plant("read-once", node)).await, 0);
    }

    #[tokio::test]
    async fn an_unknown_bug_is_refused() {
        let world = World::new();
        for command in ["shard", "coordinator"] {
            let args = [command, "--shards", "http://127.0.0.1:1"];
            let args = if command == "shard" { &args[..1] } else { &args[..] };
            let env = [("SAGE_BUG", "no-such-bug")];
            let ended = world.sage_with("", args, &env).await;
            ended.refused(&["SAGE_BUG=no-such-bug", "ack-before-sync", "retry-unknown"]);
        }
        assert!(!world.directory().join("data").exists());
    }

    #[tokio::test]
    async fn a_server_with_a_bug_logs_it() {
        let mut world = World::new();
        let group = broken(&mut world, "own-clock", 1, &[]).await;
        let log = group.log(0);
        assert!(log.contains("BROKEN ON PURPOSE") && log.contains("own-clock"), "{log}");
    }

    #[tokio::test]
    async fn ack_before_sync_loses_what_it_acknowledged() {
        let mut world = World::new();
        let mut group = broken(&mut world, "ack-before-sync", 1, &[]).await;
        for attempt in 0..10 {
            let key = format!("key-{attempt}");
            world.http.put(group.url(0), &key, "value").await.expect(200);
            group.restart_all().await;
            if world.http.get(group.url(0), &key).await.status == 404 {
                return;
            }
        }
        panic!("every write survived");
    }

    #[tokio::test]
    async fn forget_vote_lets_a_term_go_back() {
        let mut world = World::new();
        let mut group = broken(&mut world, "forget-vote", 3, &[]).await;
        let before = group.status(0).await.expect("a status").term;
        group.kill_all();
        group.start(0);
        let after = until("the replica responds", async || group.status(0).await).await;
        assert!(after.term < before, "{before} then {}", after.term);
    }

    #[tokio::test]
    async fn skip_read_index_contacts_no_peer() {
        let mut world = World::new();
        let (_group, url) = cut_off(&mut world, "skip-read-index").await;
        assert_eq!(get(&world, &url, "key", "linearizable").await, 200);
    }

    #[tokio::test]
    async fn skip_term_check_lets_a_deposed_leader_go_on() {
        let mut world = World::new();
        let mut group = world.group("skip-term-check", 3, &[]);
        let mut links = Vec::new();
        for at in 0..3 {
            plant("skip-term-check", &mut group.nodes[at]);
            links.push(world.link(&mut group, at, None).await);
        }
        group.start_all();
        group.until_ready().await;
        // The leader is paused and cut off while another one is elected and writes.
        let old = group.leader().await;
        group.signal(old, Signal::STOP);
        drop(links.remove(old));
        until("another replica leads", async || {
            for other in group.others(old) {
                if world.http.put(group.url(other), "key&timeout=1s", "value").await.status == 200 {
                    return Ok(());
                }
            }
            Err("none does".into())
        })
        .await;
        group.signal(old, Signal::CONT);
        let url = group.url(old);
        let put = until("the old leader serves again", async || {
            world.http.put(url, "other", "value").await.check(200)
        })
        .await;
        assert_eq!(put.json()["quorum"], 2);
        assert_eq!(get(&world, url, "key", "linearizable").await, 404, "the read is not stale");
    }

    #[tokio::test]
    async fn apply_twice_makes_replicas_differ() {
        let hashes = hashes_after_writes("apply-twice", 500).await;
        assert!(hashes.iter().any(|hash| *hash != hashes[0]), "{hashes:?}");
    }

    #[tokio::test]
    async fn a_violated_invariant_is_a_metric_and_a_problem() {
        let mut world = World::new();
        let group = broken(&mut world, "apply-twice", 1, &[]).await;
        let coordinator = world.start_coordinator([&group]).await;

        // A write with an idempotency key must take effect only once.
        let http = &world.http.client;
        for number in 0..TRIES {
            let put = http.put(format!("{}/kv?key=k{number}", coordinator.url)).body("value");
            put.header("Idempotency-Key", format!("write-{number}"))
                .send()
                .await
                .expect("a response");
            let metrics = Metrics::of(&world.http, group.url(0)).await;
            if metrics.value("sage_invariant_violations_total").expect("a metric") > 0.0 {
                break;
            }
        }

        until("the problem is shown", async || {
            let cluster = world.http.json(&format!("{}/cluster", coordinator.url)).await;
            let problems = cluster["problems"].to_string();
            if problems.contains("has violated an invariant") { Ok(()) } else { Err(problems) }
        })
        .await;
    }

    #[tokio::test]
    async fn own_clock_makes_replicas_differ() {
        let hashes = hashes_after_writes("own-clock", 100).await;
        assert!(hashes.iter().any(|hash| *hash != hashes[0]), "{hashes:?}");
    }

    #[tokio::test]
    async fn ignore_ownership_takes_foreign_keys() {
        let mut world = World::new();
        let one = broken(&mut world, "ignore-ownership", 1, &["--id", "one"]).await;
        let two = world.start_group("two", 1, &["--id", "two"]).await;
        let _coordinator = world.start_coordinator([&one, &two]).await;
        let mut foreign = 0;
        for number in 0..20 {
            let key = format!("key-{number}");
            foreign += u32::from(world.http.put(two.url(0), &key, "value").await.status == 421);
            world.http.put(one.url(0), &key, "value").await.expect(200);
        }
        assert!((1..20).contains(&foreign), "{foreign} of 20 keys are the first shard's");
    }

    #[tokio::test]
    async fn retry_unknown_calls_a_write_refused_that_was_logged() {
        let mut world = World::new();
        let (_servers, response) = orphaned_write(&mut world, "retry-unknown").await;
        response.await.expect("no panic").expect(503);
    }

    #[tokio::test]
    async fn no_retry_fails_a_write_that_could_be_retried() {
        let mut world = World::new();
        let ((mut group, _coordinator), response) = orphaned_write(&mut world, "no-retry").await;
        for node in &mut group.nodes {
            if let Some(process) = &mut node.process {
                process.signal(Signal::CONT);
            }
        }
        response.await.expect("no panic").expect(504);
    }

    /// A write through a coordinator with this bug. Only the leader has logged it and is killed.
    /// The other replicas are paused.
    async fn orphaned_write(world: &mut World, bug: &str) -> ((Group, Node), JoinHandle<Response>) {
        let mut group = world.start_group("group", 3, &[]).await;
        let mut coordinator = world.coordinator(group.urls());
        plant(bug, &mut coordinator);
        world.start(&mut coordinator).await;
        // The first write opens the coordinator's session, which needs a majority too.
        let first = world.http.put(&coordinator.url, "key", "first").await.expect(200);
        let before = first.position().1;
        let leader = group.leader().await;
        pause_others(&mut group, leader);
        let write = tokio::spawn({
            let http = world.http.clone();
            let url = coordinator.url.clone();
            async move { http.put(&url, "key", "value").await }
        });
        until("the leader has logged the write", async || {
            let last = group.status(leader).await?.last_index;
            if last > Some(before) { Ok(()) } else { Err("not yet".into()) }
        })
        .await;
        group.kill(leader);
        ((group, coordinator), write)
    }

    #[tokio::test]
    async fn flip_bit_changes_a_value_in_memory() {
        let mut world = World::new();
        let group = broken(&mut world, "flip-bit", 1, &[]).await;
        for _ in 0..TRIES {
            world.http.put(group.url(0), "key", "value 10").await.expect(200);
            let read = world.http.get(group.url(0), "key").await.expect(200).json();
            if read["value"] == "value 11" {
                return;
            }
        }
        panic!("every value was right");
    }

    #[tokio::test]
    async fn forget_floor_lets_a_version_come_twice() {
        let mut world = World::new();
        let group = broken(&mut world, "forget-floor", 1, &[]).await;
        let first = version(&world, group.url(0)).await;
        world.http.delete(group.url(0), "key").await.expect(200);
        assert_eq!(version(&world, group.url(0)).await, first);
    }

    #[tokio::test]
    async fn torn_txn_leaves_out_the_last_operation() {
        let mut world = World::new();
        let group = broken(&mut world, "torn-txn", 1, &[]).await;
        for number in 0..TRIES {
            let put = |key| json!({"op": "put", "key": key, "value": number});
            let body = json!({"then": [put("a"), put("b")]}).to_string();
            let txn = world.http.call("POST", &format!("{}/txn", group.url(0)), body).await;
            assert_eq!(txn.expect(200).json()["results"][1]["ok"], true);
            let b = world.http.get(group.url(0), "b").await;
            if b.status != 200 || b.json()["value"] != number {
                let a = world.http.get(group.url(0), "a").await.expect(200).json();
                assert_eq!(a["value"], number, "the other operation was applied");
                return;
            }
        }
        panic!("every transaction was whole");
    }

    #[tokio::test]
    async fn lost_event_hides_a_change_from_watchers() {
        let mut world = World::new();
        let group = broken(&mut world, "lost-event", 1, &[]).await;
        let client = Client::new([group.url(0)]).expect("a client");
        let keys = vec![Watched::Key("key".into())];
        let mut watch = client.watch(WatchOptions { keys, since: None }).await.expect("a watch");
        let mut writer = JoinSet::new();
        writer.spawn(async move {
            loop {
                client
                    .put("key", sagedb_types::value::Value::text("value"))
                    .await
                    .expect("a write");
            }
        });
        for version in 1..=u64::from(TRIES) {
            let seen = watch.next().await.expect("a change").item.version;
            if seen != version {
                assert!(seen > version, "the changes are out of order");
                return;
            }
        }
        panic!("every change arrived");
    }

    #[tokio::test]
    async fn forget_names_counts_a_repeated_write_again() {
        let plant = |node: &mut Node| plant("forget-names", node);
        assert!(crate::cluster::growing::retried_after_a_move(plant).await > 40);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn unpaused_backup_shows_a_part_of_a_transaction() {
        let plant = |node: &mut Node| plant("unpaused-backup", node);
        assert!(crate::durability::backup::torn_backup(200, plant).await.is_some());
    }

    /// A slow disk breaks no promise.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn slow_disk_makes_a_leader_hand_over() {
        let mut world = World::new();
        let mut group = world.group("slow-disk", 3, &["--quorum", "2"]);
        // The replica with the smallest URL founds the group and leads it.
        plant("slow-disk", &mut group.nodes[0]);
        group.start_all();
        group.until_ready().await;
        let load = Load::start("w", group.urls(), 4);
        until("a replica with a faster disk leads", async || {
            let status = group.status(1).await?;
            let leader = status.leader_url.unwrap_or_default();
            let faster = !leader.is_empty() && leader != group.url(0);
            if faster { Ok(()) } else { Err(leader) }
        })
        .await;
        let log = group.log(0);
        assert!(log.contains("the disk is slow or full: handing over leadership"), "{log}");
        load.until_more(400).await;
        load.stop().await.verify(&world.http, group.url(1)).await;
        assert!(group.nodes[0].is_up(), "the old leader has ended");
    }

    /// A disk that hangs breaks no promise.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
    async fn hanging_disk_makes_a_node_unready() {
        let mut world = World::new();
        let mut nodes = nodes(&mut world, 3, &["--shards", "1"]).await;
        nodes[2].kill();
        plant("hanging-disk", &mut nodes[2]);
        world.start(&mut nodes[2]).await;
        let load = Load::start("w", nodes[..2].iter().map(|node| node.url.clone()), 4);
        until("the node is not ready", async || match world.http.ready(&nodes[2].url).await {
            Err(reason) if reason.contains("its disk has not answered for") => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        load.until_more(100).await;
        for node in &nodes[..2] {
            world.until_ready(&node.url).await;
        }
        load.stop().await.verify(&world.http, &nodes[0].url).await;
    }

    /// A sync that fails breaks no promise.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn failing_sync_ends_the_process() {
        let mut world = World::new();
        let mut group = world.group("failing-sync", 3, &["--quorum", "2"]);
        let launch = group.nodes[0].launch.clone();
        // The replica with the smallest URL founds the group and leads it.
        plant("failing-sync", &mut group.nodes[0]);
        group.start_all();
        group.until_ready().await;
        let before = group.status(0).await.expect("a status");
        let load = Load::start("w", group.urls(), 8);
        assert_eq!(exit_code(&mut group.nodes[0]).await, Some(2));
        let log = group.log(0);
        let error = log.lines().rfind(|line| line.starts_with("error")).expect("an error line");
        assert!(error.contains("the log can't be written"), "{error}");
        assert!(error.contains("Input/output error (planted)"), "{error}");
        assert!(!log.contains("panicked"), "{log}");
        load.until_more(200).await;

        group.nodes[0].launch = launch;
        group.start(0);
        let after = group.until_caught_up(0).await;
        assert_eq!(after.node, before.node, "the replica has a new identity");
        load.until_more(50).await;
        load.stop().await.verify(&world.http, group.url(0)).await;
    }
}
