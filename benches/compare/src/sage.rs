//! `SageDB`: three `sage node`, as users start them.

use anyhow::{Context, Result};
use bytes::Bytes;
use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;
use sagedb_bench::{BenchFailure, HttpConnect, HttpConnection};
use sagedb_client::Client;
use sagedb_types::http::PATH_TXN;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::url::node_of;
use serde_json::json;

use crate::fleet::Fleet;
use crate::lab::{Lab, Target};
use crate::run::{Cluster, Transact};

impl Transact for HttpConnection {
    async fn transact(&mut self, keys: [String; 2], value: &Bytes) -> Result<(), BenchFailure> {
        let value = String::from_utf8_lossy(value);
        let puts = keys.map(|key| json!({"op": "put", "key": key, "value": value}));
        self.post(PATH_TXN, &json!({ "then": puts })).await.map(drop)
    }
}

/// Starts three nodes. Clients are spread over them.
pub(crate) fn start(lab: &Lab, flags: &str) -> Result<Cluster<HttpConnect>> {
    start_nodes(lab, 3, flags)
}

/// Starts three nodes. All clients use the leader, as those of etcd do.
pub(crate) async fn start_for_leader(lab: &Lab) -> Result<Cluster<HttpConnect>> {
    let mut cluster = start(lab, "")?;
    let node = cluster.addresses[0].clone();
    let address = cluster.fleet.until("there is a leader", async || leader(&node).await).await?;

    let urls = [format!("http://{address}")];
    let connect = HttpConnect::new(&urls, Consistency::Linearizable, REQUEST_TIMEOUT_DEFAULT)?;
    Ok(Cluster { connect: connect.into(), ..cluster })
}

/// Asks a node for the address of its leader.
pub(crate) async fn leader(node: &str) -> Result<String> {
    let cluster = Client::new([format!("http://{node}")])?.cluster().await?;
    let leader = cluster.groups.first().and_then(|group| group.leader.as_deref());
    let leader = leader.context("the node knows no leader")?;
    Ok(node_of(leader).trim_start_matches("http://").to_owned())
}

pub(crate) fn start_nodes(lab: &Lab, nodes: usize, flags: &str) -> Result<Cluster<HttpConnect>> {
    let mut fleet = Fleet::new(&lab.data)?;
    let addresses = fleet.addresses(nodes);
    let join = addresses.join(",");
    for address in &addresses {
        fleet.start(&lab.sage, &format!("node --join {join} --advertise {address} {flags}"))?;
    }
    let urls: Vec<_> = addresses.iter().map(|address| format!("http://{address}")).collect();
    let connect = HttpConnect::new(&urls, Consistency::Linearizable, REQUEST_TIMEOUT_DEFAULT)?;
    Ok(Cluster { target: Target::Sage, fleet, addresses, connect: connect.into() })
}
