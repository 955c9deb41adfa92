//! The commands that `sage status` suggests work as printed, with one shard and with several.

use std::fs;

use crate::cluster::nodes::node;
use crate::common::until::until;
use crate::common::world::World;
use crate::sharding::quorum::restart_with_peers;

/// The `sage` commands in backticks, except those in which the operator must fill in a `URL`.
pub(super) fn commands(text: &str) -> impl Iterator<Item = &str> {
    let quoted = text.split('`').skip(1).step_by(2);
    quoted.filter(|command| command.starts_with("sage ") && !command.contains(" URL"))
}

/// Waits until the status has `text`, and returns the paragraph with it.
pub(crate) async fn problem(world: &World, url: &str, text: &str) -> String {
    until(text, async || {
        let status = world.sage(url, &["status"]).await.stdout;
        let found = status.split("\n\n").find(|paragraph| paragraph.contains(text));
        found.map(str::to_owned).ok_or(status)
    })
    .await
}

/// Runs the commands of the problem with `text`, and waits until the problem is gone.
async fn cure(world: &World, url: &str, text: &str) {
    for command in commands(&problem(world, url, text).await) {
        world.shell(url, command).await.exited(0);
    }
    until("the problem is gone", async || {
        let status = world.sage(url, &["status"]).await;
        let is_gone = status.code == Some(0) && !status.stdout.contains(text);
        if is_gone { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

#[tokio::test]
async fn the_suggested_commands_add_separate_replicas_to_the_only_shard() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([1]).await;
    restart_with_peers(&mut world, &mut group).await;

    cure(&world, &coordinator.url, &format!("{} runs, but keeps no copy", group.url(1))).await;
    cure(&world, &coordinator.url, "has 2 replicas instead of 3").await;
    group.until_all_vote().await;
}

#[tokio::test]
async fn the_suggested_commands_add_separate_replicas_to_one_of_several_shards() {
    let mut world = World::new();
    let ([mut red, mut green], coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url;

    restart_with_peers(&mut world, &mut red).await;
    cure(&world, url, "too few replicas for --quorum").await;
    red.until_all_vote().await;

    let template = problem(&world, url, "green has 1 replica instead of 3").await;
    restart_with_peers(&mut world, &mut green).await;
    for command in commands(&template.replace("URL", green.url(1))) {
        world.shell(url, command).await.exited(0);
    }
    cure(&world, url, &format!("{} runs, but keeps no copy", green.url(2))).await;
    green.until_all_vote().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn the_suggested_commands_work_for_nodes() {
    for shards in [1, 2] {
        let mut world = World::new();
        let port = world.port();
        let join = format!("127.0.0.1:{port}");
        let flags = [&format!("--shards={shards}"), "--max-memory-policy=allkeys-lru"];
        let mut first = node(&world, 1, port, &join, &flags);
        world.start(&mut first).await;
        let url = &first.url.clone();

        world.sage(url, &["config", "set", "maxmemory-policy", "noeviction"]).await.exited(0);
        cure(&world, url, "overrides the flag").await;

        // Other tests set up the problems behind the commands without arguments, such as a wrong
        // clock. Here they must work in the words of the source.
        let source = fs::read_to_string("src/coordinator/operations/problems/mod.rs");
        let source = source.expect("the source exists");
        let fixed: Vec<&str> = commands(&source).filter(|command| !command.contains('{')).collect();
        assert!(fixed.contains(&"sage cluster step-time"), "{fixed:?}");
        for command in fixed {
            world.shell(url, command).await.exited(0);
        }

        let start = |host: u8, shards: u8| {
            let join = if host == 1 { &join } else { &format!("{join},127.0.0.{host}:{port}") };
            let mut node = node(&world, host, port, join, &[&format!("--shards={shards}")]);
            node.start().expect("the node can be started");
            node
        };
        let second = start(2, shards);
        cure(&world, url, "runs, but keeps no copy").await;

        let third = start(3, shards);
        let advice = problem(&world, url, &format!("{} runs, but keeps no copy", third.url)).await;
        let advice = advice.replace("URL", &second.url);
        let replace = commands(&advice).find(|command| command.contains("replace"));
        world.shell(url, replace.expect("a command")).await.exited(0);

        first.kill();
        let _first = start(1, shards + 1);
        cure(&world, url, "is not part of the ring").await;
    }
}
