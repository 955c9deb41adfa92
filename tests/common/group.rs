//! One group of replicas, and the conditions that tests wait for in it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use rustix::process::Signal;
use sagedb_types::http::{ReplicaStatus, Role};
use sagedb_types::ids::NodeId;

use super::http::Http;
use super::node::{Node, status};
use super::until::until;

/// The replicas of one group, running or not. Tests refer to them by their number.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) nodes: Vec<Node>,
    pub(crate) http: Http,
}

impl Group {
    pub(crate) fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.url.clone()).collect()
    }

    pub(crate) fn url(&self, at: usize) -> &str {
        &self.nodes[at].url
    }

    /// The data directory of a replica.
    pub(crate) fn data(&self, at: usize) -> PathBuf {
        let launch = &self.nodes[at].launch;
        launch.directory.join(&launch.name)
    }

    /// Everything that a replica has printed.
    pub(crate) fn log(&self, at: usize) -> String {
        std::fs::read_to_string(self.nodes[at].launch.log()).unwrap_or_default()
    }

    /// All replicas but this one.
    pub(crate) fn others(&self, at: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|other| *other != at).collect()
    }

    /// Limits the open files of each replica from its next start on.
    pub(crate) fn limit_files(&mut self, files: usize) {
        for node in &mut self.nodes {
            let program = std::mem::replace(&mut node.launch.program, "/bin/sh".into());
            let limited = format!("ulimit -n {files} && exec \"$0\" \"$@\"");
            let shell = ["-c".into(), limited, program.display().to_string()];
            node.launch.args.splice(0..0, shell);
        }
    }

    pub(crate) fn start(&mut self, at: usize) {
        self.nodes[at].start().expect("the replica can be started");
    }

    /// Starts every replica that does not run.
    pub(crate) fn start_all(&mut self) {
        for at in 0..self.nodes.len() {
            if !self.nodes[at].is_up() {
                self.start(at);
            }
        }
    }

    /// `kill -9`.
    pub(crate) fn kill(&mut self, at: usize) {
        self.nodes[at].kill();
    }

    pub(crate) fn kill_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::kill);
    }

    /// `kill -9` and a new start.
    pub(crate) fn restart(&mut self, at: usize) {
        self.kill(at);
        self.start(at);
    }

    pub(crate) async fn restart_leader(&mut self) {
        let leader = self.leader().await;
        self.restart(leader);
    }

    /// Kills all replicas, starts them again and waits until they are ready.
    pub(crate) async fn restart_all(&mut self) {
        self.kill_all();
        self.start_all();
        self.until_ready().await;
    }

    /// Kills a replica, deletes all its data and starts it again.
    pub(crate) fn wipe(&mut self, at: usize) {
        self.kill(at);
        std::fs::remove_dir_all(self.data(at)).expect("the replica has data");
        self.start(at);
    }

    pub(crate) fn signal(&mut self, at: usize, signal: Signal) {
        self.nodes[at].process.as_mut().expect("the replica runs").signal(signal);
    }

    /// The status of a replica, if it responds.
    pub(crate) async fn status(&self, at: usize) -> Result<ReplicaStatus, String> {
        let url = self.url(at);
        status(&self.http.client, url).await.ok_or_else(|| format!("no response from {url}"))
    }

    async fn statuses(&self) -> Result<Vec<ReplicaStatus>, String> {
        let mut statuses = Vec::new();
        for at in 0..self.nodes.len() {
            statuses.push(self.status(at).await?);
        }
        Ok(statuses)
    }

    pub(crate) async fn until_ready(&self) {
        for node in &self.nodes {
            until("the replica is ready", async || self.http.ready(&node.url).await).await;
        }
    }

    /// Waits until a replica leads. If two claim to lead, the one with the higher term does.
    pub(crate) async fn leader(&self) -> usize {
        until("the shard has a leader", async || {
            let mut leaders = Vec::new();
            for at in 0..self.nodes.len() {
                let status = self.status(at).await.ok();
                let leader = status.filter(|status| status.role == Role::Leader);
                leaders.extend(leader.map(|status| (status.term, at)));
            }
            leaders.into_iter().max().map(|(_, at)| at).ok_or("no leader".into())
        })
        .await
    }

    /// A follower of a group whose replicas all run.
    pub(crate) async fn follower(&self) -> usize {
        (self.leader().await + 1) % self.nodes.len()
    }

    /// Waits until a replica has applied what the leader has applied by now.
    pub(crate) async fn until_caught_up(&self, at: usize) -> ReplicaStatus {
        let leader = self.leader().await;
        let goal = self.status(leader).await.expect("the leader responds").applied;
        let goal = goal.expect("the leader has applied entries").index;
        until("the replica has caught up", async || {
            let status = self.status(at).await?;
            let caught_up = status.applied.is_some_and(|applied| applied.index >= goal);
            if caught_up { Ok(status) } else { Err(format!("{:?} of {goal}", status.applied)) }
        })
        .await
    }

    /// Waits until every replica has applied the whole log, and the leader knows it.
    pub(crate) async fn until_settled(&self) -> Vec<ReplicaStatus> {
        until("all replicas have applied the whole log", async || {
            let statuses = self.statuses().await?;
            let last = statuses[0].last_index;
            let is_done = |status: &ReplicaStatus| {
                status.last_index == last && status.applied.map(|id| id.index) == last
            };
            let leader = statuses.iter().find(|status| status.role == Role::Leader);
            let matched = leader.ok_or("no leader")?.members.iter().map(|member| member.matched);
            let settled = matched.eq(statuses.iter().map(|_| last));
            if settled && statuses.iter().all(is_done) {
                return Ok(statuses);
            }
            Err(format!("{statuses:?}"))
        })
        .await
    }

    /// Waits until a replica has a snapshot.
    pub(crate) async fn until_snapshot(&self, at: usize) {
        until("the replica has a snapshot", async || {
            let status = self.status(at).await?;
            status.snapshot_index.map(drop).ok_or_else(|| format!("{status:?}"))
        })
        .await;
    }

    /// Waits until all replicas are voters of one group, and agree on it.
    pub(crate) async fn until_all_vote(&self) -> Vec<ReplicaStatus> {
        until("all replicas vote", async || {
            let statuses = self.statuses().await?;
            let nodes: BTreeSet<NodeId> = statuses.iter().map(|status| status.node).collect();
            let agrees = |status: &ReplicaStatus| {
                let voters = status.members.iter().filter(|member| member.voter);
                voters.map(|member| member.node).collect::<BTreeSet<_>>() == nodes
                    && status.group == statuses[0].group
            };
            if statuses.iter().all(agrees) { Ok(statuses) } else { Err(format!("{statuses:?}")) }
        })
        .await
    }
}
