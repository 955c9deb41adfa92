//! Leaders stay where they are, unless zones or balance move them. Clients switch once per failure.

use rustix::process::Signal;
use sagedb_types::http::{ClusterBody, GroupBody, Role};

use crate::cluster::nodes::{node, nodes, sentinel_flag, sentinel_url};
use crate::common::command::stop;
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::World;

/// With these, a busy machine causes no election.
pub(super) const STABLE: [&str; 4] =
    ["--election-timeout-min", "15s", "--election-timeout-max", "20s"];
const GET_MASTER: [&str; 2] = ["get-master-addr-by-name", "mymaster"];

/// Three nodes in these zones. All of them are ready.
async fn nodes_in(world: &mut World, zones: [&str; 3], flags: &[&str]) -> Vec<Node> {
    let port = world.port();
    let join = [1, 2, 3].map(|host| format!("127.0.0.{host}:{port}")).join(",");
    let mut nodes = Vec::new();
    for (host, zone) in (1..).zip(zones) {
        let mut node =
            node(world, host, port, &join, &[&["--zone", zone], flags, &STABLE].concat());
        node.start().expect("the node can be started");
        nodes.push(node);
    }
    for node in &nodes {
        world.until_ready(&node.url).await;
    }
    nodes
}

async fn groups(world: &World, node: &Node) -> Vec<GroupBody> {
    let cluster = world.http.json(&format!("{}/cluster", node.url)).await;
    serde_json::from_value::<ClusterBody>(cluster).expect("a cluster").groups
}

/// Waits until each group has a leader, and they satisfy a condition. Returns the number of the
/// node that leads each group, as node `asked` sees it.
async fn until_leaders(
    world: &World,
    nodes: &[Node],
    asked: usize,
    condition: impl Fn(&[usize]) -> bool,
) -> Vec<usize> {
    until("the leaders are in place", async || {
        let leader = |group: &GroupBody| {
            let leader = group.replicas.iter().find(|replica| replica.role == Role::Leader)?;
            nodes.iter().position(|node| leader.url.starts_with(&node.url))
        };
        let leaders: Option<Vec<usize>> =
            groups(world, &nodes[asked]).await.iter().map(leader).collect();
        let leaders = leaders.ok_or("a shard has no leader")?;
        if condition(&leaders) { Ok(leaders) } else { Err(format!("{leaders:?}")) }
    })
    .await
}

fn are_spread(leaders: &[usize]) -> bool {
    (0..3).all(|node| leaders.contains(&node))
}

/// Waits until all three replicas of the first group are fit to lead. Fails if its term changes.
async fn until_fit_without_election(world: &World, asked: &Node) {
    let term = |group: &GroupBody| group.replicas.iter().map(|replica| replica.term).max();
    let before = term(&groups(world, asked).await[0]);
    until("all replicas are fit to lead", async || {
        let group = groups(world, asked).await.remove(0);
        assert_eq!(term(&group), before, "the leader has changed: {group:?}");
        let placements = group.replicas.iter().filter_map(|replica| replica.placement.as_ref());
        let fit = placements.filter(|placement| placement.fit).count();
        if fit == 3 { Ok(()) } else { Err(format!("{group:?}")) }
    })
    .await;
}

fn connect(url: &str) -> redis::RedisResult<redis::Connection> {
    redis::Client::open(url.replacen("http", "redis", 1))?.get_connection()
}

/// The host that a node names as the primary, if it responds and names one.
fn primary(node: &Node) -> Option<String> {
    let mut connection = connect(&sentinel_url(node)).ok()?;
    let address: Option<(String, u16)> =
        redis::cmd("SENTINEL").arg(&GET_MASTER).query(&mut connection).ok()?;
    address.map(|(host, _)| host)
}

fn host(number: usize) -> String {
    format!("127.0.0.{}", number + 1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_restarted_node_causes_no_change_of_leader() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &[&["--shards", "1"][..], &STABLE].concat()).await;
    until_leaders(&world, &nodes, 0, |leaders| leaders == [0]).await;
    nodes[0].kill();
    until_leaders(&world, &nodes, 1, |leaders| leaders != [0]).await;
    nodes[0].start().expect("the node can be started");
    until_fit_without_election(&world, &nodes[1]).await;

    let moved = world.sage(&nodes[1].url, &["member", "lead", &nodes[0].url]).await;
    assert!(!moved.stderr.contains("will move again"), "{moved:?}");
    moved.exited(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn leaders_return_to_the_leader_zones() {
    let mut world = World::new();
    let flags = ["--shards", "2", "--leader-zones", "near,unused"];
    let mut nodes = nodes_in(&mut world, ["far", "near", "far"], &flags).await;
    until_leaders(&world, &nodes, 0, |leaders| leaders == [1, 1]).await;
    nodes[1].kill();
    until_leaders(&world, &nodes, 0, |leaders| !leaders.contains(&1)).await;
    world.start(&mut nodes[1]).await;
    until_leaders(&world, &nodes, 0, |leaders| leaders == [1, 1]).await;

    // The warning needs no coordinator.
    let replica = format!("{}/shards/shard-1", nodes[2].url);
    let moved = world.sage(&replica, &["member", "lead", &replica]).await;
    let warning = format!("shard-1 will move again, to {}, because it is outside", nodes[1].url);
    assert!(moved.stderr.contains(&warning), "{moved:?}");
    moved.exited(0);
    until_leaders(&world, &nodes, 0, |leaders| leaders == [1, 1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_leader_that_stops_hands_over_within_the_leader_zones() {
    // Twice, because a choice that ignores zones is right half of the time.
    for zones in [["near", "near", "far"], ["near", "far", "near"]] {
        let mut world = World::new();
        let mut nodes = nodes_in(&mut world, zones, &["--leader-zones", "near"]).await;
        until_leaders(&world, &nodes, 0, |leaders| leaders == [0]).await;
        until_fit_without_election(&world, &nodes[0]).await;
        assert_eq!(stop(&mut nodes[0], Signal::TERM).await, Some(0));
        let leaders = until_leaders(&world, &nodes, 1, |_| true).await;
        assert_eq!(zones[leaders[0]], "near");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn leaders_are_balanced_again_and_the_primary_stays() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &[&["--shards", "3"][..], &STABLE].concat()).await;
    let old = until_leaders(&world, &nodes, 0, are_spread).await[0];
    let other = (old + 1) % 3;
    nodes[old].kill();
    let new = until_leaders(&world, &nodes, other, |leaders| !leaders.contains(&old)).await[0];
    nodes[old].start().expect("the node can be started");
    assert_eq!(until_leaders(&world, &nodes, other, are_spread).await[0], new);

    let moved = world.sage(&nodes[new].url, &["member", "lead", &nodes[new].url]).await;
    assert_eq!(moved.stderr.matches("leads at least two more shards").count(), 2, "{moved:?}");
    moved.exited(0);
    assert_eq!(until_leaders(&world, &nodes, other, are_spread).await[0], new);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn no_node_names_itself_as_the_primary_for_lack_of_a_leader() {
    let mut world = World::new();
    let flags = ["--redis-replica-role", &sentinel_flag(&mut world)];
    let mut nodes = nodes(&mut world, 3, &[&flags[..], &STABLE].concat()).await;
    until_leaders(&world, &nodes, 0, |leaders| leaders == [0]).await;
    until("the last node knows the primary", async || {
        if primary(&nodes[2]) == Some(host(0)) { Ok(()) } else { Err("it does not".into()) }
    })
    .await;
    // Without a majority, the election lasts for as long as the test needs.
    nodes[1].kill();
    nodes[0].kill();
    let has_no_claim = |node: &Node| {
        let info =
            connect(&node.url).and_then(|mut node| redis::cmd("INFO").query::<String>(&mut node));
        let info = info.map_err(|error| error.to_string())?;
        assert!(info.contains("role:slave"), "{info}");
        // Last, because an isolated node then closes its port for a moment.
        assert!(primary(node).is_none_or(|primary| primary == host(0)), "{}", node.url);
        if info.contains("sagedb_isolated:1") { Ok(()) } else { Err(info) }
    };
    until("the last node is isolated", async || has_no_claim(&nodes[2])).await;
    nodes[2].kill();
    nodes[2].start().expect("the node can be started");
    until("the restarted node is isolated", async || has_no_claim(&nodes[2])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_crash_switches_the_primary_once_and_the_return_of_the_node_never() {
    let mut world = World::new();
    let sentinel = sentinel_flag(&mut world);
    let mut nodes = nodes(&mut world, 3, &[&[sentinel.as_str()][..], &STABLE].concat()).await;
    until_leaders(&world, &nodes, 0, |leaders| leaders == [0]).await;
    // What the nodes have named since the crash, without repetitions.
    let mut named = [vec![host(0)], vec![host(0)], vec![host(0)]];
    let mut until_switched = async |nodes: &[Node], asked: &[usize]| {
        until("the nodes name a new primary", async || {
            for at in asked {
                named[*at].extend(primary(&nodes[*at]));
                named[*at].dedup();
            }
            let has_switched = asked.iter().all(|at| named[*at].len() > 1);
            if has_switched { Ok(()) } else { Err(format!("{named:?}")) }
        })
        .await;
    };
    nodes[0].kill();
    until_switched(&nodes, &[1, 2]).await;
    let new = until_leaders(&world, &nodes, 1, |leaders| leaders != [0]).await[0];
    nodes[0].start().expect("the node can be started");
    until_switched(&nodes, &[0, 1, 2]).await;
    until_fit_without_election(&world, &nodes[1]).await;
    for (node, named) in nodes.iter().zip(named) {
        assert_eq!(named, [host(0), host(new)], "{}", node.url);
        assert_eq!(primary(node), Some(host(new)), "{}", node.url);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_warns_of_leader_zones_without_a_node() {
    let mut world = World::new();
    let nodes = nodes(&mut world, 1, &["--zone", "east", "--leader-zones", "eats"]).await;
    let status = world.sage(&nodes[0].url, &["status"]).await.exited(0);
    assert!(status.contains("No voter of shard shard-1 is in a leader zone (eats)"), "{status}");
}
