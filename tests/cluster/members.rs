//! A copy of a data directory never replaces the original, and a moved replica keeps its
//! membership.

use sagedb_types::http::{ReplicaStatus, Role};
use serde_json::Value as Json;

use crate::common::command::exit_code;
use crate::common::group::Group;
use crate::common::load::Load;
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::{World, port_of, sage};

/// Copies the data of a replica that does not run.
async fn copy(world: &World, group: &Group, at: usize, to: &std::path::Path) {
    let copy = format!("cp -r {} {}", group.data(at).display(), to.display());
    world.shell("", &copy).await.exited(0);
}

/// Replicas at other ports that are not started, with copies of the data of a stopped group. Each
/// lists the others.
async fn copy_all(world: &mut World, group: &Group, flags: &[&str]) -> Group {
    let copies = world.group("copy", group.nodes.len(), flags);
    for at in 0..group.nodes.len() {
        copy(world, group, at, &copies.data(at)).await;
    }
    copies
}

/// Starts a server that must refuse its data, and returns why.
async fn refusal(node: &mut Node) -> String {
    node.start().expect("the server can be started");
    let code = exit_code(node).await;
    let log = std::fs::read_to_string(node.launch.log()).expect("a log");
    assert_eq!(code, Some(2), "{log}");
    log.lines().last().unwrap_or_default().to_owned()
}

fn urls(status: &ReplicaStatus) -> Vec<&str> {
    status.members.iter().map(|member| &*member.url).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_copied_data_directory_never_takes_the_place_of_the_original() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--quorum", "2"]).await;
    world.http.put(group.url(0), "k", "v").await.expect(200);
    group.until_settled().await;
    group.kill_all();
    let mut copies = copy_all(&mut world, &group, &[]).await;
    // Two list the originals, as if only the port in their command line had been changed.
    for at in [0, 1] {
        let peers: Vec<String> = group.others(at).iter().map(|at| group.url(*at).into()).collect();
        let name = copies.nodes[at].launch.name.clone();
        let port = port_of(copies.url(at));
        copies.nodes[at] = Node::shard(&sage(), world.directory(), &name, port, &peers, &[]);
    }
    let originals = group.urls();
    let refused = async |copies: &mut Group| {
        for (node, original) in copies.nodes.iter_mut().zip(&originals) {
            let reason = refusal(node).await;
            for word in [original, "--moved", "restore", "--advertise"] {
                assert!(reason.contains(word), "{word} is not in: {reason}");
            }
        }
    };
    refused(&mut copies).await;
    group.start_all();
    refused(&mut copies).await;
    group.until_ready().await;
    let load = Load::start("w", group.urls(), 8);
    load.until_more(100).await;
    refused(&mut copies).await;
    load.until_more(100).await;
    let written = load.stop().await;
    for status in group.until_settled().await {
        assert_eq!(urls(&status), group.urls(), "a copy is a member");
        written.verify(&world.http, &status.url).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_has_not_moved_while_it_serves_at_its_old_url() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--quorum", "2"]).await;
    group.kill_all();
    let mut copies = copy_all(&mut world, &group, &["--moved"]).await;
    group.start_all();
    group.until_ready().await;
    for node in &mut copies.nodes {
        let reason = refusal(node).await;
        assert!(reason.contains("still serves at"), "{reason}");
    }
    assert_eq!(urls(&group.until_all_vote().await[0]), group.urls());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_from_before_a_replica_moved_never_takes_its_place() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--quorum", "2"]).await;
    let victim = group.follower().await;
    group.kill(victim);
    let peers: Vec<String> = group.others(victim).iter().map(|at| group.url(*at).into()).collect();
    let mut nodes = Vec::new();
    for name in ["moved", "copy"] {
        copy(&world, &group, victim, &world.directory().join(name)).await;
        let port = world.port();
        nodes.push(Node::shard(
            &sage(),
            world.directory(),
            name,
            port,
            &peers,
            &["--moved".into()],
        ));
    }
    let [mut moved, mut old] = <[Node; 2]>::try_from(nodes).expect("two nodes");
    moved.start().expect("the server can be started");
    until("the shard has the new URL", async || {
        let status = group.status(group.others(victim)[0]).await?;
        if urls(&status).contains(&&moved.url[..]) { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    let reason = refusal(&mut old).await;
    assert!(reason.contains("old copy") && reason.contains(&moved.url), "{reason}");
}

/// The originals run while some of their copies, which were started with `--moved`, look for the
/// others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_group_whose_members_have_all_moved_serves_its_data_and_forgets_the_old_urls() {
    let mut world = World::new();
    let mut old = world.start_group("group", 3, &["--quorum", "2"]).await;
    let load = Load::start("w", old.urls(), 8);
    load.until_more(200).await;
    let written = load.stop().await;
    old.kill_all();
    let mut moved = copy_all(&mut world, &old, &["--quorum", "2", "--moved"]).await;
    moved.start(0);
    moved.start(1);
    for at in [0, 1] {
        until("the replica says which member is missing", async || {
            match world.http.ready(moved.url(at)).await {
                Err(reason) if reason.contains(old.url(2)) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }

    // The copies may differ, because a follower can campaign while its group is being killed.
    let before = [moved.status(0).await, moved.status(1).await];
    for _ in 0..3 {
        old.start_all();
        old.until_ready().await;
        old.restart_leader().await;
        old.until_ready().await;
        world.http.put(old.url(0), "only", "old").await.expect(200);
        old.kill_all();
    }
    for (at, before) in before.into_iter().enumerate() {
        let before = before.expect("a status");
        let status = moved.status(at).await.expect("a status");
        assert_ne!(status.role, Role::Leader, "{status:?}");
        assert_eq!(status.last_index, before.last_index, "it got entries from the old shard");
        assert_eq!(status.term, before.term, "it has voted with the old shard");
    }

    moved.start(2);
    moved.until_ready().await;
    written.verify(&world.http, moved.url(0)).await;
    until("all have the new URLs", async || {
        let statuses = moved.until_settled().await;
        let all = statuses.iter().all(|status| urls(status) == moved.urls());
        if all { Ok(()) } else { Err(format!("{statuses:?}")) }
    })
    .await;
    old.start_all();
    old.until_ready().await;
    // The flag may stay.
    moved.restart_all().await;
    world.http.put(moved.url(0), "only", "moved").await.expect(200);
    for (group, value) in [(&old, "old"), (&moved, "moved")] {
        for url in group.urls() {
            assert_eq!(world.http.get(&url, "only").await.expect(200).json()["value"], value);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_keys_of_a_group_that_is_lost_come_from_any_of_its_disks() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--quorum", "3"]).await;
    for (key, value) in [("k", "1"), ("k", "2"), ("expires&ttl=1h", "v"), ("other", "v")] {
        world.http.put(group.url(0), key, value).await.expect(200);
    }
    let http = world.http.clone();
    let read = async |url: &str, key: &str| -> Json {
        let mut read = http.get(url, key).await.expect(200).json();
        read.as_object_mut().expect("an object").retain(|field, _| field != "shard");
        read
    };
    let k = read(group.url(0), "k").await;
    let expires = read(group.url(0), "expires").await;
    let data = group.data(1).display().to_string();
    let backup = ["backup", "saved.jsonl", "--data", &data];
    world.sage("", &backup).await.refused(&["in use"]);
    group.kill_all();
    let saved = world.sage(group.url(0), &backup).await.exited(0);
    assert!(saved.starts_with("saved.jsonl: 3 keys"), "{saved}");

    let (_groups, other) = world.cluster([1, 1]).await;
    world.sage(&other.url, &["restore", "saved.jsonl"]).await.exited(0);
    assert_eq!(read(&other.url, "k").await, k);
    assert_eq!(read(&other.url, "expires").await, expires);
}
