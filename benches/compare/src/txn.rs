//! `compare txn`: transactions that write two keys, which belong to one group or to two. In etcd,
//! all keys belong to one.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use sagedb_bench::{
    BenchFailure, BenchOperation, BenchOutcome, Connect, Connection, Settings, Workload,
};
use sagedb_client::Client;

use crate::lab::{Lab, Target};
use crate::run::{Case, Cluster, Run, Transact};
use crate::{etcd, sage};

/// Numbers of clients, each with one transaction in flight.
const CLIENTS: [usize; 2] = [1, 64];
/// Among so many hash tags, each of three groups has one.
const TAGS: usize = 50;

/// Turns each update into a transaction on two keys. Has what opens connections, or one of them.
struct Pairs<T> {
    inner: T,
    /// What the keys of each group begin with.
    tags: Vec<String>,
    /// The groups of each transaction: one or two.
    groups: usize,
}

impl<C: Connect<Connection: Transact>> Connect for Pairs<Arc<C>> {
    type Connection = Pairs<C::Connection>;

    async fn connect(&self, client: usize) -> Result<Self::Connection, BenchFailure> {
        let inner = self.inner.connect(client).await?;
        Ok(Pairs { inner, tags: self.tags.clone(), groups: self.groups })
    }
}

impl<C: Transact> Connection for Pairs<C> {
    async fn run(&mut self, operation: &BenchOperation) -> Result<BenchOutcome, BenchFailure> {
        let BenchOperation::Update(key, value) = operation else {
            return self.inner.run(operation).await;
        };
        // Round-robin over the groups.
        self.tags.rotate_left(1);
        let [first, second] = [&self.tags[0], &self.tags[self.groups - 1]];
        let keys = [format!("{first}{key}/1"), format!("{second}{key}/2")];
        self.inner.transact(keys, value).await?;
        Ok(BenchOutcome::Done)
    }
}

/// Measures all systems, interleaved. If it fails or is dropped, `runs` has the results until then.
pub(crate) async fn txn(lab: &Lab, runs: &mut Vec<Run>) -> Result<()> {
    let has_etcd = lab.is_installed(Target::Etcd);
    for round in 1..=lab.rounds {
        for groups in [1, 2] {
            let mut cluster = sage::start(lab, "--shards 3")?;
            let client = Client::new([format!("http://{}", cluster.addresses[0])])?;
            let tags = async || tags(&client).await;
            let tags = cluster.fleet.until("the groups have formed", tags).await?;
            measure_txn(lab, round, cluster, tags, groups, runs).await?;
        }
        if has_etcd {
            measure_txn(lab, round, etcd::start(lab).await?, vec![String::new()], 1, runs).await?;
        }
    }
    Ok(())
}

/// A hash tag of each group.
async fn tags(client: &Client) -> Result<Vec<String>> {
    let mut tags = BTreeMap::new();
    for number in 0..TAGS {
        let tag = format!("{{{number}}}");
        tags.insert(client.route(&tag).await?.shard, tag);
    }
    Ok(tags.into_values().collect())
}

async fn measure_txn<C: Connect<Connection: Transact>>(
    lab: &Lab,
    round: usize,
    Cluster { target, fleet, addresses, connect: inner }: Cluster<C>,
    tags: Vec<String>,
    groups: usize,
    runs: &mut Vec<Run>,
) -> Result<()> {
    let connect = Arc::new(Pairs { inner, tags, groups });
    let mut cluster = Cluster { target, fleet, addresses, connect };
    for clients in CLIENTS {
        let settings = Settings { clients, ..lab.settings.clone() };
        let name = format!("transaction, groups: {groups}, clients: {clients}");
        let case = Case { name, round, settings };
        runs.push(cluster.measure(case, Workload::Put, &lab.stop).await?);
    }
    Ok(())
}
