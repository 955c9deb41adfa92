//! Readiness and progress while indexes are built.

use crate::archive::start_node;
use crate::cluster::nodes::nodes;
use crate::common::metrics::Metrics;
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::World;
use crate::search::client::Client;
use crate::search::imports::{backlog, create_indexes, write_long_documents};

fn replica(node: &Node) -> String {
    format!("{}/shards/shard-1", node.url)
}

/// Checks that a node's indexes have this many documents together.
pub(super) async fn has_indexed(world: &World, node: &Node, documents: f64) -> Result<(), String> {
    let indexed = Metrics::of(&world.http, &replica(node)).await.value("sage_search_documents");
    if indexed >= Some(documents) { Ok(()) } else { Err(format!("{indexed:?} of {documents}")) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn a_restarted_node_is_ready_only_with_its_indexes() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &["--shards", "1"]).await;
    let mut client = Client::new(&nodes[0].url);
    write_long_documents(&mut client, 30);
    create_indexes(&mut client, 10);
    for node in &nodes {
        until("the indexes are built", async || has_indexed(&world, node, 300.0).await).await;
    }

    nodes[2].kill();
    world.start(&mut nodes[2]).await;
    has_indexed(&world, &nodes[2], 300.0).await.expect("a ready node has its indexes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn neither_a_new_index_nor_a_restart_of_all_nodes_makes_them_unready() {
    let mut world = World::new();
    // The estimate for these indexes is far too high.
    let mut nodes = nodes(&mut world, 2, &["--shards", "1", "--max-memory", "1000GiB"]).await;
    let mut client = Client::new(&nodes[0].url);
    create_indexes(&mut client, 64);
    write_long_documents(&mut client, 1000);

    for restarts in [false, true] {
        if restarts {
            nodes.iter_mut().for_each(Node::kill);
            for node in &mut nodes {
                node.start().expect("the node can be started");
            }
        }

        for node in &nodes {
            world.until_ready(&node.url).await;
            has_indexed(&world, node, 64_000.0).await.expect_err("the build takes long");
        }
    }
}

#[tokio::test]
async fn an_index_is_reported_as_complete_only_at_the_end_of_its_build() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1").await;
    let mut client = Client::new(&node.url);

    // A search could evaluate this many documents without the index.
    write_long_documents(&mut client, 60);

    // A build may end before the first report. That shows nothing, so build another index.
    for number in 0..10 {
        let index = format!("index-{number}");
        client.run(&format!("FT.CREATE {index} PREFIX 1 doc: SCHEMA text TEXT"));
        let was_incomplete = client.info::<f64>(&index, "percent_indexed") < 1.0;
        until("the index is reported as complete", async || {
            let share: f64 = client.info(&index, "percent_indexed");
            if share >= 1.0 { Ok(()) } else { Err(share.to_string()) }
        })
        .await;

        let keys = backlog(&world, &replica(&node)).await;
        assert!(keys <= 2.0, "{keys} keys are left");
        if was_incomplete {
            return;
        }
    }
    panic!("no index was reported as incomplete");
}
