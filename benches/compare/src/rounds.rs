//! The comparison. In each round, every target runs every workload with every number of clients.
//!
//! Each target is started anew and stopped afterwards, so that no other server runs while it is
//! measured. The order changes from round to round, so that changes of the machine's speed affect
//! all targets alike.

use anyhow::{Result, ensure};
use clap::Args;
use sagedb_bench::{Connect, Settings, Workload};

use crate::lab::{Lab, Target};
use crate::run::{Case, Cluster, Run};
use crate::{etcd, redis, sage};

/// What to run.
#[derive(Args, Debug)]
pub(crate) struct Comparison {
    /// What to compare
    #[arg(long, value_enum, value_delimiter = ',', default_value = "sage,etcd,redis")]
    targets: Vec<Target>,
    /// The workloads to run: put, get, ycsb-a, ycsb-b, ycsb-c
    #[arg(long, value_name = "NAME,NAME", value_delimiter = ',', default_value = "put,get")]
    workloads: Vec<Workload>,
    /// Numbers of clients, each with one request in flight
    #[arg(long, value_name = "N,N", value_delimiter = ',', default_value = "1,64,256")]
    clients: Vec<usize>,
}

impl Comparison {
    /// Runs all rounds. If it fails or is dropped, `runs` has the results until then.
    pub(crate) async fn run(&self, lab: &Lab, runs: &mut Vec<Run>) -> Result<()> {
        let mut targets = self.targets.clone();
        targets.retain(|target| lab.is_installed(*target));
        ensure!(!targets.is_empty(), "there is nothing to compare");
        for round in 1..=lab.rounds {
            for target in &targets {
                match target {
                    Target::Sage => {
                        self.measure(lab, round, sage::start_for_leader(lab).await?, runs).await?
                    }
                    Target::Etcd => self.measure(lab, round, etcd::start(lab).await?, runs).await?,
                    Target::Redis => {
                        self.measure(lab, round, redis::start(lab).await?, runs).await?
                    }
                }
            }
            targets.rotate_left(1);
        }
        Ok(())
    }

    async fn measure<C: Connect>(
        &self,
        lab: &Lab,
        round: usize,
        mut cluster: Cluster<C>,
        runs: &mut Vec<Run>,
    ) -> Result<()> {
        cluster.load(&lab.settings, &lab.stop).await?;
        for &workload in &self.workloads {
            for &clients in &self.clients {
                let settings = Settings { clients, ..lab.settings.clone() };
                let case =
                    Case { name: format!("{workload}, clients: {clients}"), round, settings };
                runs.push(cluster.measure(case, workload, &lab.stop).await?);
            }
        }
        Ok(())
    }
}
