//! Nodes are upgraded one by one, and back, while clients write.
//!
//! The new version is `Bug::NextVersion`, which uses another encoding for all requests and log
//! entries: `cargo test --features planted-bugs --test promises upgrades`.

use std::sync::{Arc, Mutex};

use rustix::process::Signal;
use sagedb_client::Client;
use sagedb_protocol::versions::NEWEST;
use sagedb_types::value::Value;

use crate::cluster::nodes::nodes;
use crate::common::command::exit_code;
use crate::common::load::Workers;
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::World;

/// Restarts a node with another version, as the manual says.
async fn restart(world: &World, node: &mut Node, env: &[(String, String)]) {
    node.process.as_mut().expect("it runs").signal(Signal::TERM);
    assert_eq!(exit_code(node).await, Some(0));
    node.launch.env = env.to_vec();
    node.process = None;
    world.start(node).await;
}

async fn levels(world: &World, url: &str) -> Vec<u64> {
    let cluster = world.http.json(&format!("{url}/cluster")).await;
    let groups = cluster["groups"].as_array().expect("groups").iter();
    let replicas = groups.flat_map(|group| group["replicas"].as_array().expect("replicas"));
    replicas.map(|replica| replica["level"].as_u64().expect("a level")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn nodes_are_upgraded_and_downgraded_without_a_failed_request() {
    let next = [("SAGE_BUG".to_owned(), "next-version".to_owned())];
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &["--shards", "2"]).await;
    let client = Arc::new(Client::new(nodes.iter().map(|node| &*node.url)).expect("a client"));
    let written = Arc::<Mutex<Vec<String>>>::default();
    let writing = (Arc::clone(&client), Arc::clone(&written));
    let writers = Workers::start(4, move |writer, number| {
        let (client, written) = writing.clone();
        async move {
            let key = format!("{writer}-{number}");
            client.put(&key, Value::text(&key)).await.expect("a client tries another node");
            written.lock().expect("no writer has panicked").push(key);
            true
        }
    });
    for env in [&next[..], &[], &next] {
        for at in 0..nodes.len() {
            restart(&world, &mut nodes[at], env).await;
            writers.until_more(50).await;
            if at == 0 {
                let mixed = world.sage(&nodes[1].url, &["cluster", "finalize"]).await;
                mixed.refused(&[&format!("supports only version {NEWEST}"), "upgrade it first"]);
            }
        }
    }
    assert_eq!(levels(&world, &nodes[0].url).await, [u64::from(NEWEST); 6]);

    // A new shard starts at the newest level.
    let mut added = world.group("added", 1, &[]);
    added.nodes[0].launch.env = next.to_vec();
    added.start_all();
    added.until_ready().await;
    let early = world.sage(&nodes[0].url, &["ring", "add", added.url(0)]).await;
    early.refused(&["prevent a rollback", "sage cluster finalize"]);

    let done = world.sage(&nodes[0].url, &["cluster", "finalize"]).await.exited(0);
    assert!(done.starts_with(&format!("done: all shards use version {}", NEWEST + 1)), "{done}");
    writers.until_more(100).await;
    until("each replica knows that the upgrade is final", async || {
        let levels = levels(&world, &nodes[0].url).await;
        if levels == [u64::from(NEWEST + 1); 6] { Ok(()) } else { Err(format!("{levels:?}")) }
    })
    .await;

    let again = world.sage(&nodes[1].url, &["cluster", "finalize"]).await.exited(0);
    assert!(again.starts_with("nothing to do"), "{again}");

    // There is no way back any more, and no harm in trying.
    nodes[2].kill();
    nodes[2].launch.env.clear();
    nodes[2].start().expect("the node can be started");
    assert_eq!(exit_code(&mut nodes[2]).await, Some(2));
    let log = std::fs::read_to_string(nodes[2].launch.log()).expect("a log");
    assert!(log.contains("start the version of sage that wrote the data"), "{log}");
    nodes[2].process = None;
    nodes[2].launch.env = next.to_vec();
    world.start(&mut nodes[2]).await;
    writers.until_more(50).await;
    writers.stop().await;
    let written = std::mem::take(&mut *written.lock().expect("no writer has panicked"));
    for key in written {
        let item = client.get(&key).await.expect("an answer").expect("a value");
        assert_eq!(item.value, Value::text(&key));
    }
}
