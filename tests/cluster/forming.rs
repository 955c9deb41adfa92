//! Bootstrap: replicas find each other and form one group, and never a second one.

use std::time::{Duration, Instant};

use sagedb_types::http::Role;
use sagedb_types::ids::GroupId;

use crate::common::group::Group;
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::{World, port_of, sage};

/// Several election timeouts: a second group would have formed and elected a leader by then.
const WATCHED: Duration = Duration::from_secs(3);

/// Starts a replica, again if it runs, and waits until it responds.
async fn restart(group: &mut Group, at: usize) {
    group.restart(at);
    until("the replica responds", async || group.status(at).await).await;
}

/// Checks that all replicas are voters of one group and serve the same data.
async fn assert_formed(group: &Group) {
    group.until_ready().await;
    group.until_all_vote().await;
    group.http.put(group.url(0), "k", "v").await.expect(200);
    for node in &group.nodes {
        assert_eq!(group.http.get(&node.url, "k").await.expect(200).json()["value"], "v");
    }
}

#[tokio::test]
async fn replicas_form_one_group_in_any_order_and_after_crashes() {
    let mut world = World::new();
    for (name, order) in [("reverse", &[2, 1, 0][..]), ("crashes", &[0, 1, 0, 1, 2, 0, 2, 1])] {
        let mut group = world.group(name, 3, &[]);
        for at in order {
            restart(&mut group, *at).await;
        }
        assert_formed(&group).await;
    }
}

#[tokio::test]
async fn two_of_three_replicas_wait_for_the_third_and_log_its_url() {
    let mut world = World::new();
    let mut group = world.group("group", 3, &[]);
    group.start(0);
    group.start(1);
    let missing = group.url(2).to_owned();
    for at in [0, 1] {
        until("the log names the missing replica", async || {
            let log = group.log(at);
            let is_named = log.lines().skip(1).any(|line| line.contains(&missing));
            if is_named { Ok(()) } else { Err(log) }
        })
        .await;
        assert_eq!(group.status(at).await.expect("a status").role, Role::Forming);
        world.http.ready(group.url(at)).await.expect_err("the shard has not formed");
        let health = format!("{}/health", group.url(at));
        world.http.call("GET", &health, "").await.expect(200);
        let put = world.http.put(group.url(at), "k&timeout=500ms", "v").await.expect(503);
        assert!(put.header("retry-after").is_some(), "{put:?}");
        assert_eq!(put.json()["outcome"], "not_applied");
    }
    group.start(2);
    assert_formed(&group).await;
}

/// Waits until the first replica explains a mistake with `advice`: in a warning, in its status,
/// and through a coordinator.
async fn until_advised(world: &mut World, group: &Group, advice: &str) {
    let mut coordinator = world.coordinator([group.url(0)]);
    coordinator.start().expect("the coordinator can be started");
    let has_advice = |text: String| if text.contains(advice) { Ok(()) } else { Err(text) };

    for url in [group.url(0), &coordinator.url] {
        let status = ["status", "--timeout", "1s"];
        until("the status has the advice", async || {
            has_advice(world.sage(url, &status).await.stderr)
        })
        .await;
    }
    let put = world.http.put(&coordinator.url, "k&timeout=1s", "v").await.expect(503);
    has_advice(put.text()).expect("the error has the advice");
    until("a warning has the advice", async || {
        has_advice(group.log(0).lines().filter(|line| line.contains("WARN")).collect())
    })
    .await;
}

/// Gives a replica that does not run other `--replicas`, and a new data directory.
fn list_peers(world: &World, group: &mut Group, at: usize, peers: &[String]) {
    let name = format!("replica-{at}-with-{}", peers.len());
    let port = port_of(group.url(at));
    group.nodes[at] = Node::shard(&sage(), world.directory(), &name, port, peers, &[]);
}

#[tokio::test]
async fn replicas_with_incomplete_lists_say_which_list_to_use() {
    // The third replica lists no other, or only the first.
    for listed in [0, 1] {
        let mut world = World::new();
        let mut group = world.group("group", 3, &[]);
        let all = group.urls();
        list_peers(&world, &mut group, 2, &all[..listed]);
        group.start_all();
        until_advised(&mut world, &group, &format!("--replicas {}", all.join(","))).await;

        group.kill(2);
        list_peers(&world, &mut group, 2, &all);
        group.start(2);
        assert_formed(&group).await;
    }
}

#[tokio::test]
async fn peers_without_a_list_do_not_become_the_shards_of_a_ring() {
    let mut world = World::new();
    let mut group = world.group("group", 3, &[]);
    for peer in [1, 2] {
        list_peers(&world, &mut group, peer, &[]);
    }
    group.start_all();
    let advice = "was started without other replicas";
    until_advised(&mut world, &group, advice).await;

    let mut coordinator = world.coordinator(group.urls());
    coordinator.start().expect("the coordinator can be started");
    world.sage(&coordinator.url, &["put", "k", "v", "--timeout", "5s"]).await.refused(&[advice]);
}

#[tokio::test]
async fn a_replica_with_another_name_is_not_added() {
    let mut world = World::new();
    let red = world.start_group("red", 1, &["--id", "red"]).await;
    let mut blue = world.group("blue", 1, &["--id", "blue", "--replicas", red.url(0)]);
    restart(&mut blue, 0).await;

    world.sage(red.url(0), &["member", "add", blue.url(0)]).await.refused(&["--id red"]);
    world.http.put(red.url(0), "k", "v").await.expect(200);
}

#[tokio::test]
async fn a_server_may_advertise_localhost() {
    let mut world = World::new();
    for kind in ["node", "shard"] {
        let port = world.port();
        let line = format!("{kind} --port {port} --data {kind} --advertise localhost:{port}");
        let mut server = world.server(port, &line.split(' ').collect::<Vec<_>>());
        world.start(&mut server).await;
        world.http.put(&server.url, "k", "v").await.expect(200);
    }
}

#[tokio::test]
async fn members_with_different_names_form_no_group_and_say_why() {
    let mut world = World::new();
    let mut group = world.group("group", 3, &[]);
    for (node, id) in group.nodes.iter_mut().zip(["red", "red", "blue"]) {
        node.launch.args.extend(["--id".into(), id.into()]);
    }
    group.start_all();
    until_advised(&mut world, &group, "the same --id, or none").await;
    for node in &group.nodes {
        until("the replica gives the reason", async || match world.http.ready(&node.url).await {
            Err(reason) if reason.contains("red") && reason.contains("blue") => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }
}

#[tokio::test]
async fn a_group_has_the_name_of_one_member_or_the_port_of_its_founder() {
    let mut world = World::new();
    let mut named = world.group("named", 3, &[]);
    named.nodes[1].launch.args.extend(["--id".into(), "red".into()]);
    let mut nameless = world.group("nameless", 3, &[]);
    named.start_all();
    nameless.start_all();
    let name = async |group: &Group| {
        group.until_ready().await;
        let statuses = group.until_all_vote().await;
        let all: Vec<_> = statuses.into_iter().filter_map(|status| status.name).collect();
        assert!(all.len() == 3 && all.iter().all(|name| *name == all[0]), "{all:?}");
        all[0].clone()
    };
    assert_eq!(name(&named).await, "red");
    let ports = nameless.urls().into_iter().map(|url| format!("shard-{}", port_of(&url)));
    assert!(ports.collect::<Vec<_>>().contains(&name(&nameless).await));
}

/// Watches for a while that no replica leads or accepts a write.
async fn assert_nothing_is_served(group: &Group, known: GroupId) {
    let start = Instant::now();
    while start.elapsed() < WATCHED {
        for at in 0..group.nodes.len() {
            let Ok(status) = group.status(at).await else { continue };
            assert_ne!(status.role, Role::Leader, "{status:?}");
            assert!(status.group.is_none_or(|group| group == known), "a second shard: {status:?}");
            let put = group.http.put(group.url(at), "intruder&timeout=200ms", "v").await;
            assert!([503, 504].contains(&put.status), "{put:?}");
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn two_wiped_replicas_of_three_never_form_a_second_group() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--quorum", "2"]).await;
    world.http.put(group.url(0), "precious", "value").await.expect(200);
    // A follower records that an entry is committed together with later entries.
    for value in 0..3 {
        world.http.put(group.url(0), "later", &value.to_string()).await.expect(200);
    }
    let keeper = group.follower().await;
    let known = group.until_caught_up(keeper).await.group.expect("the replica has a shard");
    group.kill_all();
    for wiped in group.others(keeper) {
        group.wipe(wiped);
    }
    assert_nothing_is_served(&group, known).await;
    group.start(keeper);
    assert_nothing_is_served(&group, known).await;
    let stale = world.http.get(group.url(keeper), "precious&consistency=stale").await.expect(200);
    assert_eq!(stale.json()["value"], "value", "the remaining data can still be read");
}
