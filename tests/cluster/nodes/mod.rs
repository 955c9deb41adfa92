//! `sage node`: one process for each machine, and any of them may fail.

mod clocks;
mod loading;
mod one_to_three;
mod placement;
mod problems;
mod replacing;
mod switchover;

use redis::cmd;
use sagedb_types::http::Role;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};

use crate::common::link::Link;
use crate::common::node::{Node, status};
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
use crate::redis::connections::Raw;

/// A cluster of nodes at 127.0.0.1, 127.0.0.2 and so on. All of them are ready.
pub(crate) async fn nodes(world: &mut World, count: u8, flags: &[&str]) -> Vec<Node> {
    let port = world.port();
    let places = (1..=count).map(|host| format!("127.0.0.{host}:{port}")).collect::<Vec<_>>();
    let mut nodes: Vec<Node> =
        (1..=count).map(|host| node(world, host, port, &places.join(","), flags)).collect();
    for node in &mut nodes {
        node.start().expect("the node can be started");
    }
    for node in &nodes {
        world.until_ready(&node.url).await;
    }
    nodes
}

/// The flag that opens a free Sentinel port.
pub(crate) fn sentinel_flag(world: &mut World) -> String {
    format!("--sentinel-port={}", world.port())
}

/// The URL of the Sentinel port of a node that was given a [`sentinel_flag`].
pub(crate) fn sentinel_url(node: &Node) -> String {
    let port = node.launch.args.iter().find_map(|arg| arg.strip_prefix("--sentinel-port="));
    let host = node.url.trim_end_matches(char::is_numeric);
    format!("{host}{}", port.expect("the node has a Sentinel port"))
}

/// A node at `127.0.0.<host>` that finds the others at `join`.
pub(crate) fn node(world: &World, host: u8, port: u16, join: &str, flags: &[&str]) -> Node {
    let address = format!("127.0.0.{host}");
    let data = format!("node-{host}");
    let args = ["node", "--listen", &address, "--join", join, "--data", &data];
    let mut node = world.server(port, &[&args, flags].concat());
    node.launch.name = data;
    node.url = format!("http://{address}:{port}");
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn three_commands_make_a_cluster_that_survives_any_of_them() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &["--shards", "3"]).await;
    until("each node leads one shard", async || {
        let cluster = world.http.json(&format!("{}/cluster", nodes[0].url)).await;
        let groups = cluster["groups"].as_array().expect("groups");
        let mut leaders: Vec<_> =
            groups.iter().filter_map(|group| group["leader"].as_str()?.split('/').nth(2)).collect();
        leaders.sort_unstable();
        leaders.dedup();
        if leaders.len() == 3 { Ok(()) } else { Err(format!("{leaders:?}")) }
    })
    .await;

    for dead in 0..3 {
        nodes[dead].kill();
        let key = format!("k{dead}");
        let other = &nodes[(dead + 1) % 3].url;
        for key in (0..10).map(|number| format!("{key}-{number}")) {
            world.http.put(other, &key, "v").await.expect(200);
            world.http.get(&nodes[(dead + 2) % 3].url, &key).await.expect(200);
        }
        world.start(&mut nodes[dead]).await;
        world.http.get(&nodes[dead].url, &format!("{key}-1")).await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn the_events_show_how_a_node_without_its_disk_rejoins() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &[]).await;
    nodes[2].kill();
    std::fs::remove_dir_all(world.directory().join("node-3")).expect("the data is deleted");
    world.start(&mut nodes[2]).await;
    until("the events have each step", async || {
        let telemetry = world.http.json(&format!("{}/telemetry?last=1h", nodes[2].url)).await;
        let events = telemetry["events"].to_string();
        let has = |step| events.contains(&format!("{} {step} shard shard-1.", nodes[2].url));
        let steps = ["is a learner of", "is a voter of", "has left"];
        if steps.into_iter().all(has) { Ok(()) } else { Err(events) }
    })
    .await;
}

/// Restarts servers that still list a node which is dead.
async fn restart(world: &World, servers: [&mut Node; 2]) {
    for server in servers {
        server.kill();
        world.start(server).await;
        world.http.get(&server.url, "k").await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn servers_restart_whatever_answers_at_the_address_of_a_dead_node() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &["--shards", "1"]).await;
    let port = port_of(&nodes[0].url);
    let lost = nodes[2].url.clone();
    let replicas = nodes.iter().map(|node| format!("{}/shards/shard-1", node.url));
    let mut coordinator = world.coordinator(replicas);
    world.start(&mut coordinator).await;
    world.http.put(&coordinator.url, "k", "v").await.expect(200);
    nodes[2].kill();

    for answer in ["", "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"] {
        let listener = TcpListener::bind(("127.0.0.3", port)).await.expect("a free port");
        let impostor = tokio::spawn(async move {
            let mut open = Vec::new();
            while let Ok((mut socket, _)) = listener.accept().await {
                drop(socket.write_all(answer.as_bytes()).await);
                open.push(socket);
            }
        });
        restart(&world, [&mut nodes[0], &mut coordinator]).await;
        impostor.abort();
        drop(impostor.await);
        // While another test starts a process, that process has a copy of the listener.
        until("the port is free", async || match TcpStream::connect(("127.0.0.3", port)).await {
            Ok(_) => Err("something still listens".into()),
            Err(_) => Ok(()),
        })
        .await;
    }

    let mut other = node(&world, 3, port, &format!("127.0.0.3:{port}"), &["--shards", "1"]);
    for word in other.launch.args.iter_mut().chain([&mut other.launch.name]) {
        *word = word.replace("node-3", "other");
    }
    world.start(&mut other).await;
    restart(&world, [&mut nodes[0], &mut coordinator]).await;
    for server in [&nodes[0], &coordinator] {
        until("the log names the other cluster", async || {
            let log = std::fs::read_to_string(server.launch.log()).expect("a log");
            let mut lines = log.lines().filter(|line| line.contains("another cluster runs"));
            if lines.any(|line| line.contains(&lost)) { Ok(()) } else { Err(log) }
        })
        .await;
        let cluster = world.http.json(&format!("{}/cluster", server.url)).await.to_string();
        assert!(!cluster.contains("not part of the ring"), "{cluster}");
    }

    // The lists are outdated once another node has replaced the lost one.
    let join = format!("127.0.0.1:{port},127.0.0.2:{port}");
    let new = format!("127.0.0.4:{port}");
    let mut fourth = node(&world, 4, port, &join, &["--shards", "1", "--advertise", &new]);
    fourth.start().expect("the node can be started");
    world.sage(&nodes[0].url, &["member", "replace", &lost, &fourth.url]).await.exited(0);
    restart(&world, [&mut nodes[0], &mut coordinator]).await;
    other.kill();
    nodes[2].start().expect("the node can be started");
    until("the lost node runs again, with its old data", async || {
        let status = status(&world.http.client, &format!("{lost}/shards/shard-1")).await;
        status.map(drop).ok_or("no answer".into())
    })
    .await;
    restart(&world, [&mut nodes[0], &mut coordinator]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn redis_clients_learn_that_a_cluster_is_starting() {
    let mut world = World::new();
    let port = world.port();
    let join = format!("127.0.0.1:{port},127.0.0.2:{port}");
    let mut nodes = [1, 2].map(|host| node(&world, host, port, &join, &["--shards", "1"]));
    let stages = [("loading:1", "-LOADING "), ("loading:0", "+PONG")];
    for (at, (expected, pong)) in stages.into_iter().enumerate() {
        nodes[at].start().expect("the node can be started");
        until("the first node says so", async || {
            TcpStream::connect(("127.0.0.1", port)).await.map_err(|error| error.to_string())?;
            let info = cmd("INFO").arg("persistence").query(&mut redis(&nodes[0].url));
            let info: String = info.map_err(|error| error.to_string())?;
            if info.contains(expected) { Ok(()) } else { Err(info) }
        })
        .await;
        Raw::sending(&nodes[0].url, "PING\r\n").expect(pong);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_node_is_not_ready_while_its_replicas_do_not_hear_their_leader() {
    let mut world = World::new();
    // The member with the smallest URL leads, and the others reach the last one through a link.
    let port = world.port();
    let linked = world.port();
    let own = world.port();
    let link = Link::open(linked, own, None).await;
    let join = format!("127.0.0.1:{port},127.0.0.1:{linked},127.0.0.2:{port}");
    let url = |port: u16| format!("127.0.0.1:{port}");
    let start = |port: u16, advertised: u16, host: u8| {
        let port_flag = port.to_string();
        let advertise = url(advertised);
        let mut flags = vec!["--shards", "1", "--port", &port_flag];
        if host == 1 {
            flags.extend(["--advertise", &advertise]);
        }
        let mut node = node(&world, host, port, &join, &flags);
        node.launch.args.iter_mut().filter(|it| *it == "node-1").for_each(|it| *it = url(port));
        node.start().expect("the node can be started");
        node
    };
    let nodes = [start(port, port, 1), start(port, port, 2), start(own, linked, 1)];
    for node in &nodes {
        world.until_ready(&node.url).await;
    }

    until("another node leads", async || {
        let status = status(&world.http.client, &format!("{}/shards/shard-1", nodes[2].url)).await;
        let role = status.map(|status| status.role);
        if role == Some(Role::Follower) { Ok(()) } else { Err(format!("{role:?}")) }
    })
    .await;
    drop(link);
    until("the last node is not ready", async || match world.http.ready(&nodes[2].url).await {
        Err(reason) if reason.contains("has not followed the shard's leader") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    for node in &nodes[..2] {
        world.until_ready(&node.url).await;
    }
    let _link = Link::open(linked, own, None).await;
    world.until_ready(&nodes[2].url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_new_node_is_ready_without_the_groups_that_have_left_the_ring() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &["--shards", "2"]).await;
    let url = nodes[0].url.clone();
    world.sage(&url, &["ring", "remove", "shard-1"]).await.exited(0);
    nodes[2].kill();
    let (_, port) = url.rsplit_once(':').expect("a port");
    let port: u16 = port.parse().expect("a port");
    let join = format!("127.0.0.1:{port},127.0.0.2:{port}");
    let advertise = format!("127.0.0.4:{port}");
    let flags = ["--shards", "2", "--advertise", &advertise];
    let mut new = node(&world, 4, port, &join, &flags);
    new.start().expect("the node can be started");
    world.sage(&url, &["member", "replace", &nodes[2].url, &new.url]).await.exited(0);
    world.until_ready(&new.url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn nodes_bring_more_groups_after_a_restart_with_more_shards() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 2, &["--shards", "1"]).await;
    let url = nodes[0].url.clone();
    for node in &mut nodes {
        node.kill();
        let shards = node.launch.args.iter_mut().rfind(|it| *it == "1").expect("--shards 1");
        "2".clone_into(shards);
        node.start().expect("the node can be started");
        world.until_ready(&node.url).await;
    }
    let problems = async || {
        let cluster = world.http.json(&format!("{url}/cluster")).await;
        cluster["problems"].as_array().expect("problems").clone()
    };
    let mut add = String::new();
    until("the status says how to use the new shard", async || {
        let problems = problems().await;
        let mut cures = problems.iter().filter_map(|problem| problem["cure"].as_str());
        let command = cures.find_map(|cure| cure.split('`').nth(1));
        add = command.ok_or(format!("{problems:?}"))?.to_owned();
        Ok(())
    })
    .await;
    let args: Vec<&str> = add.split(' ').skip(1).collect();
    world.sage(&url, &args).await.exited(0);
    until("the shard is used", async || match &problems().await[..] {
        [] => Ok(()),
        problems => Err(format!("{problems:?}")),
    })
    .await;
}

/// The members of all groups, as `(host, role)`, sorted.
async fn members(world: &World, url: &str) -> Vec<(String, String)> {
    let body = world.http.json(&format!("{url}/members")).await;
    let members = body["members"].as_array().expect("members").iter().map(|member| {
        let host = member["url"].as_str().and_then(|url| url.split(['/', ':']).nth(3));
        (host.expect("a host").into(), member["role"].as_str().unwrap_or("silent").into())
    });
    let mut members: Vec<(String, String)> = members.collect();
    members.sort();
    members
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn nodes_join_leave_and_replace_each_other_while_the_cluster_serves() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &["--shards", "2"]).await;
    let url = nodes[0].url.clone();
    for key in 0..50 {
        world.http.put(&url, &format!("k{key}"), "v").await.expect(200);
    }
    let (_, port) = url.rsplit_once(':').expect("a port");
    let port: u16 = port.parse().expect("a port");
    let join = format!("127.0.0.1:{port},127.0.0.2:{port}");
    let advertise = |host: u8| format!("127.0.0.{host}:{port}");
    for host in [4, 5] {
        let new = advertise(host);
        let mut node = node(&world, host, port, &join, &["--shards", "2", "--advertise", &new]);
        node.start().expect("the node can be started");
        nodes.push(node);
    }

    // What the cluster refuses ends with the reason, also if the client asks several nodes.
    let all: Vec<&str> = nodes[..3].iter().map(|node| &*node.url).collect();
    let removed = world.sage(&all.join(","), &["member", "remove", all[1]]).await;
    removed.refused(&["would not survive the failure"]);
    let add_dead = ["member", "add", "http://127.0.0.9:1", "--timeout", "500ms"];
    world.sage(&url, &add_dead).await.refused(&["127.0.0.9:1/shards/shard-1 does not respond"]);

    // A lost node is replaced, and the group of three becomes one of four.
    nodes[2].kill();
    let lost = &nodes[2].url;
    let fourth = &nodes[3].url;
    let fifth = &nodes[4].url;
    for result in ["done: shard-1, shard-2", "nothing to do: "] {
        let replaced = world.sage(&url, &["member", "replace", lost, fourth]).await.exited(0);
        assert!(replaced.starts_with(result), "{replaced}");
    }
    world.sage(&url, &["member", "add", fifth]).await.exited(0);
    let hosts = |members: Vec<(String, String)>| -> Vec<String> {
        members.into_iter().map(|(host, _)| host).collect()
    };
    let expected = ["127.0.0.1", "127.0.0.2", "127.0.0.4", "127.0.0.5"].map(|host| [host; 2]);
    assert_eq!(hosts(members(&world, &url).await), expected.concat());

    // Leadership moves, and a leader can leave.
    world.sage(&url, &["member", "lead", fifth]).await.exited(0);
    until("the last node leads both shards", async || {
        let leaders = members(&world, &url).await;
        let leaders = leaders.into_iter().filter(|(_, role)| role == "leader");
        let leaders = hosts(leaders.collect());
        if leaders == ["127.0.0.5"; 2] { Ok(()) } else { Err(format!("{leaders:?}")) }
    })
    .await;
    let second = ["member", "remove", fifth, "--shard", "shard-2"];
    assert_eq!(world.sage(&url, &second).await.exited(0), "done: shard-2\n");
    assert_eq!(hosts(members(&world, &url).await), expected.concat()[..7]);
    world.sage(&url, &second).await.exited(1);
    let first = ["member", "remove", &format!("{fifth}/shards/shard-1")];
    assert_eq!(world.sage(&url, &first).await.exited(0), "done: shard-1\n");
    world.sage(&url, &["member", "remove", fifth]).await.exited(1);
    assert_eq!(hosts(members(&world, &url).await), expected[..3].concat());
    nodes[0].kill();
    nodes[0].start().expect("the node can be started");
    until("the node says that its --join is outdated", async || {
        let log = std::fs::read_to_string(nodes[0].launch.log()).expect("a log");
        if log.contains("lists other members than the shard has") { Ok(()) } else { Err(log) }
    })
    .await;
    let fourth = &nodes[3].url;
    for key in 0..50 {
        world.http.get(fourth, &format!("k{key}")).await.expect(200);
    }
}

/// The commands in a section of the manual, with one address of this machine for each name.
fn documented(page: &str, section: &str, port: u16) -> Vec<String> {
    let manual = std::fs::read_to_string(page).expect("the page exists");
    let (_, rest) = manual.split_once(&format!("\n## {section}\n")).expect("the section exists");
    let section = rest.split("\n## ").next().unwrap_or_default();
    let blocks = section.split("```sh\n").skip(1).filter_map(|block| block.split("\n```").next());
    let commands = blocks
        .flat_map(|block| block.replace("\\\n", "").lines().map(String::from).collect::<Vec<_>>());
    let local = |command: String| {
        let command = command.replace("s3://backups/sage", "archive").replace(":6379", ":4000");
        (1..=6).fold(command.replace(":4000", &format!(":{port}")), |command, host| {
            command.replace(&format!("m{host}"), &format!("127.0.0.{host}"))
        })
    };
    commands.map(local).collect()
}

/// Starts the node of a documented command on one of the machines.
fn start_on(world: &World, host: u8, port: u16, command: &str) -> Node {
    let name = format!("certs/127.0.0.{host}.");
    let data = format!("node-{host}");
    let command = command.replace("certs/127.0.0.1.", &name).replace("/var/lib/sage", &data);
    let address = format!("127.0.0.{host}");
    let args = command.split_whitespace().skip(1).chain(["--listen", &address]);
    let mut node = world.server(port, &args.collect::<Vec<_>>());
    node.launch.name = data;
    node.url = format!("https://{address}:{port}");
    node.start().expect("the node can be started");
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn the_manual_builds_a_secure_cluster_and_replaces_a_machine() {
    let mut world = World::new();
    let port = world.port();
    let install = documented("docs/deploy.md", "Three machines", port);
    let replace = documented("docs/scale.md", "Replace a machine", port);
    let grow = documented("docs/scale.md", "Grow and shrink", port);
    let is_node = |command: &&String| command.starts_with("sage node");
    let first = install.iter().find(is_node);
    let second = replace.iter().find(is_node);
    let first = first.expect("a node");
    let second = second.expect("a node");
    // What an operator types, in the shell of one machine.
    let shell = async |commands: &[&String]| {
        let setup = install.iter().filter(|command| command.starts_with("export "));
        let all: Vec<&str> = setup.chain(commands.iter().copied()).map(String::as_str).collect();
        world.shell("", &format!("set -e\n{}", all.join("\n"))).await
    };
    let prepare = install.iter().take_while(|command| !is_node(command)).cloned();
    let prepare = format!("set -e\n{}", prepare.collect::<Vec<_>>().join("\n"));
    world.shell("", &prepare).await.exited(0);

    let mut nodes: Vec<Node> = (1..=3).map(|host| start_on(&world, host, port, first)).collect();
    let rest: Vec<&String> =
        install.iter().skip_while(|command| !is_node(command)).skip(1).collect();
    until("the last commands of the installation succeed", async || {
        let ended = shell(&rest).await;
        if ended.code == Some(0) { Ok(()) } else { Err(format!("{ended:?}")) }
    })
    .await;

    nodes[2].kill();
    shell(&[&replace[0]]).await.exited(0);
    nodes.push(start_on(&world, 4, port, second));
    let rest: Vec<&String> = replace.iter().skip(2).collect();
    let listed = shell(&rest).await.exited(0);
    assert!(listed.contains("127.0.0.4") && !listed.contains("127.0.0.3"), "{listed}");

    let fifth = second.replace("127.0.0.4", "127.0.0.5");
    shell(&[&replace[0].replace("127.0.0.4", "127.0.0.5")]).await.exited(0);
    nodes.push(start_on(&world, 5, port, &fifth));
    shell(&grow.iter().collect::<Vec<_>>()).await.exited(0);
    shell(&[&"sage get greeting".to_owned()]).await.exited(0);
}
