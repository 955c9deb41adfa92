//! Work stays in its shard: slots, cluster ports, colocation rules and messages.

mod advice;
mod applications;
mod cluster_ports;
mod colocation;
mod crowds;
mod long_scripts;
mod lost_shards;
mod messages;
mod ordering;
mod port_kinds;
mod quorum;
pub(crate) mod read_only;
mod recovery;
pub(crate) mod slow_shard;
mod splitting;
pub(crate) mod suggestions;

use serde_json::Value as Json;

use crate::common::world::World;

/// The name of the group that has a key.
async fn group_of(world: &World, url: &str, key: &str) -> String {
    let route = world.http.json(&format!("{url}/route?key={key}")).await;
    route["shard"].as_str().expect("a name").to_owned()
}

/// A key that belongs to the group with this name.
pub(crate) async fn key_in(world: &World, url: &str, shard: &str) -> String {
    for key in (0..1000).map(|number| format!("k{number}")) {
        if group_of(world, url, &key).await == shard {
            return key;
        }
    }
    panic!("{shard} has no key");
}

/// The number of cross-shard transactions that a coordinator has run.
async fn cross_shard_count(world: &World, url: &str) -> Json {
    world.http.json(&format!("{url}/cluster")).await["transactions"]["cross_shard"].clone()
}
