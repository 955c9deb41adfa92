//! The cluster under attack: real `sage` processes on free ports, with their data in one directory.
//!
//! Processes are numbered as [`Layout`] says. All kills and restarts go through here, so that a
//! crash that no fault caused is noticed.

mod disks;
mod layout;
#[path = "../../../tests/common/node.rs"]
mod node;
#[path = "../../../tests/common/ports.rs"]
mod ports;
#[path = "../../../tests/common/process.rs"]
mod process;
mod secured;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use checker::names::group_name;
use futures::future::join_all;
use rustix::process::Signal;
use sagedb_client::types::http::{
    PATH_HEALTH, PATH_MEMBERS, PATH_READY, PATH_RING, ReplicaStatus, Role,
};
use sagedb_client::types::ids::{NodeId, Term};
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Access, Server, Servers};
use crate::cluster::disks::Disk;
pub(crate) use crate::cluster::layout::{Layout, Replica};
use crate::cluster::node::Node;
use crate::model::setup::{Nemesis, Setup};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// A paused replica must not delay the search for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The limits of servers whose memory a nemesis fills.
const MEMORY_FLAGS: [&str; 2] = ["--max-memory", "128MiB"];

/// The programs to test.
#[derive(Debug)]
pub(crate) struct Programs {
    /// The program that all processes start with.
    pub(crate) usual: PathBuf,
    /// The program that they are upgraded to.
    pub(crate) new: Option<PathBuf>,
}

/// The program of a process during an upgrade.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Version {
    Old,
    New,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Leader {
    pub(crate) term: Term,
    pub(crate) node: NodeId,
    pub(crate) process: usize,
}

/// All servers of a run. They are killed when it is dropped.
#[derive(Debug)]
pub(crate) struct Cluster {
    http: reqwest::Client,
    access: Access,
    programs: Programs,
    pub(crate) layout: Layout,
    /// The timeout that clients give the servers for each request.
    deadline: Duration,
    names: Vec<String>,
    urls: Vec<String>,
    state: Mutex<Processes>,
    /// The disk of each process with replicas, if a nemesis fills them and they can be mounted.
    pub(crate) disks: Vec<Disk>,
}

#[derive(Debug)]
struct Processes {
    nodes: Vec<Node>,
    /// Processes that had ended by themselves before they were killed.
    crashed: Vec<String>,
    /// Processes that may end by themselves, because a fault asked for it.
    may_exit: BTreeSet<usize>,
}

impl Cluster {
    /// Starts every process; `environment` returns variables for each by number and name.
    pub(crate) fn start(
        setup: &Setup,
        layout: Layout,
        programs: Programs,
        directory: &Path,
        environment: impl Fn(usize, &str) -> Result<Vec<(String, String)>>,
    ) -> Result<Self> {
        let program = &*programs.usual;
        let mut nodes: Vec<Node> =
            layout.all().map(|at| layout.process(at, program, directory)).collect();

        let mut access = Access::default();
        if setup.tls {
            access = secured::secure(program, directory)?;
            for node in &mut nodes {
                node.secure(secured::CERTIFICATES, secured::HOST, Some(secured::USERS));
            }
        }

        for (at, node) in nodes.iter_mut().enumerate() {
            node.launch.env = environment(at, &node.launch.name)?;
        }
        let disks = set_limits(setup, &mut nodes[layout.replica_hosts()]);

        let names = nodes.iter().map(|node| node.launch.name.clone()).collect();
        let urls = nodes.iter().map(|node| node.url.clone()).collect();
        let http = access.http()?.timeout(REQUEST_TIMEOUT).build()?;
        let state = Processes { nodes, crashed: Vec::new(), may_exit: BTreeSet::new() };
        let state = Mutex::new(state);
        let deadline = setup.deadline;
        let cluster = Self { http, access, programs, layout, deadline, names, urls, state, disks };

        cluster.resume_all()?;
        Ok(cluster)
    }

    /// Starts all stopped processes and continues all paused ones.
    pub(crate) fn resume_all(&self) -> Result<()> {
        for at in 0..self.names.len() {
            self.signal(at, Signal::CONT);
            self.start_one(at)?;
        }
        Ok(())
    }

    /// Waits until these processes report that requests can succeed.
    pub(crate) async fn until_ready(
        &self,
        processes: Range<usize>,
        within: Duration,
    ) -> Result<()> {
        let end = Instant::now() + within;
        for at in processes {
            while let Err(reason) = self.ready(at).await {
                if let Some(crashed) = self.crashed().first() {
                    bail!("{crashed}");
                }
                if Instant::now() > end {
                    bail!("{} is not ready after {within:?}: {reason}", self.names[at]);
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    async fn ready(&self, at: usize) -> Result<()> {
        let response = self.http.get(format!("{}{PATH_READY}", self.urls[at])).send().await?;
        let status = response.status();
        if !status.is_success() {
            bail!("{status} {}", response.text().await.unwrap_or_default());
        }
        Ok(())
    }

    /// Fails unless each process reports this many worker threads.
    pub(crate) async fn check_threads(&self, threads: u16) -> Result<()> {
        let expected = format!("sage_worker_threads {threads}");
        for (name, url) in self.names.iter().zip(&self.urls) {
            let metrics = self.http.get(format!("{url}/metrics")).send().await?.text().await?;
            if !metrics.lines().any(|line| line == expected) {
                bail!("{name} doesn't report {threads} worker threads");
            }
        }
        Ok(())
    }

    pub(crate) fn servers(&self) -> Servers {
        let layout = &self.layout;
        let coordinator = |at: usize| {
            Some(Server { name: layout.coordinator_name(at)?.into(), url: self.urls[at].clone() })
        };
        let replica = |replica| Server {
            name: layout.replica_name(replica).into(),
            url: self.replica_url(replica),
        };
        let replicas = (0..layout.groups()).flat_map(|group| layout.replicas_of(group));

        let mut cluster_ports = Vec::new();
        for (server, ports) in layout.all().filter_map(coordinator).zip(&layout.cluster_ports) {
            cluster_ports.extend(ports.iter().map(|port| server.at_port(*port)));
        }
        let sentinel = |at| Some(coordinator(at)?.at_port(*layout.sentinel_ports.get(at)?));

        Servers {
            cluster_ports,
            sentinels: layout.all().filter_map(sentinel).collect(),
            coordinators: layout.all().filter_map(coordinator).collect(),
            replicas: replicas.map(replica).collect(),
            access: self.access.clone(),
            deadline: self.deadline,
        }
    }

    fn replica_url(&self, Replica { group, process }: Replica) -> String {
        self.layout.replica_url(&self.urls[process], group)
    }

    pub(crate) fn name(&self, at: usize) -> &str {
        &self.names[at]
    }

    /// The status of a replica, if it answers.
    async fn status(&self, replica: Replica) -> Option<ReplicaStatus> {
        node::status(&self.http, &self.replica_url(replica)).await
    }

    /// The status of each replica of a group.
    pub(crate) async fn group_status(&self, group: usize) -> Vec<Option<ReplicaStatus>> {
        join_all(self.layout.replicas_of(group).map(|replica| self.status(replica))).await
    }

    /// The leader of a group. If two replicas claim to lead, the one with the newer term.
    pub(crate) async fn leader(&self, group: usize) -> Option<Leader> {
        let ask = |process| async move {
            let status =
                timeout(LEADER_TIMEOUT, self.status(Replica { group, process })).await.ok()??;
            let leads = status.role == Role::Leader;
            leads.then_some(Leader { term: status.term, node: status.node, process })
        };
        join_all(self.layout.group(group).map(ask)).await.into_iter().flatten().max()
    }

    /// Waits for a leader newer than `old`.
    pub(crate) async fn leader_after(&self, group: usize, old: Leader) -> Leader {
        loop {
            let leader = self.leader(group).await;
            match leader.filter(|new| (new.term, new.node) > (old.term, old.node)) {
                Some(new) => return new,
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Asks the coordinators to `add` or `remove` all replicas of a process, and returns whether
    /// the change is complete.
    pub(crate) async fn change_members(&self, change: &str, process: usize) -> bool {
        let force = if change == "remove" { "true" } else { "false" };
        let mut query = vec![(change, &*self.urls[process]), ("force", force)];
        // The URL of a node stands for its replica in each group.
        let only = self.layout.replicas_in(process).next().filter(|_| !self.layout.has_nodes());
        let group = only.map(|replica| group_name(replica.group));
        query.extend(group.as_deref().map(|group| ("group", group)));
        self.change(PATH_MEMBERS, &query).await
    }

    /// Asks the coordinators to transfer leadership to a replica, and returns whether it leads.
    pub(crate) async fn transfer_leadership(&self, to: Replica) -> bool {
        let url = self.replica_url(to);
        let group = group_name(to.group);
        self.change(PATH_MEMBERS, &[("lead", &url), ("group", &group)]).await
    }

    /// Asks the coordinators to `add` a group to the ring or to `remove` it, and returns whether
    /// the change is complete.
    pub(crate) async fn change_ring(&self, change: &str, group: usize) -> bool {
        let of = if change == "add" {
            self.replica_url(Replica { group, process: self.layout.group(group).start })
        } else {
            group_name(group)
        };
        self.change(PATH_RING, &[(change, &of)]).await
    }

    /// Asks the coordinators to finalize an upgrade, and returns whether that is complete.
    pub(crate) async fn finalize(&self) -> bool {
        self.change(PATH_MEMBERS, &[("finalize", "true")]).await
    }

    /// Sends a change to one coordinator after the other, until one responds. Returns whether the
    /// change is complete.
    async fn change(&self, path: &str, query: &[(&str, &str)]) -> bool {
        #[derive(Deserialize)]
        struct Change {
            done: bool,
        }
        for coordinator in self.layout.coordinators() {
            let request = self.http.post(format!("{}{path}", self.urls[coordinator])).query(query);
            let Ok(response) = request.send().await else { continue };
            if let Ok(change) = response.json::<Change>().await {
                return change.done;
            }
        }
        false
    }

    /// Kills a process with SIGKILL and returns whether it was running.
    pub(crate) fn kill(&self, at: usize) -> bool {
        let mut state = self.lock();
        let crash = self.crash(&mut state, at);
        state.crashed.extend(crash);
        let node = &mut state.nodes[at];
        let was_running = node.process.is_some();
        kill(node);
        was_running
    }

    /// Starts a process unless it is running.
    pub(crate) fn start_one(&self, at: usize) -> Result<()> {
        // A new replica refuses to start on a full disk, so it gets a new disk, too.
        if let Some(disk) = self.disks.get(at)
            && !disk.data().exists()
        {
            disk.free()?;
        }

        let node = &mut self.lock().nodes[at];
        if node.process.is_none() {
            node.start().with_context(|| format!("{} can't be started", self.names[at]))?;
        }
        Ok(())
    }

    /// Has a process use this version from its next start on.
    pub(crate) fn use_version(&self, at: usize, version: Version) {
        const NEXT: (&str, &str) = ("SAGE_BUG", "next-version");
        let launch = &mut self.lock().nodes[at].launch;
        launch.env.retain(|(name, value)| (&**name, &**value) != NEXT);
        match &self.programs.new {
            Some(program) if version == Version::New => {
                launch.program.clone_from(program);
                // A program without planted bugs ignores this.
                launch.env.push((NEXT.0.into(), NEXT.1.into()));
            }
            _ => launch.program.clone_from(&self.programs.usual),
        }
    }

    /// Whether a process accepts requests.
    pub(crate) async fn is_alive(&self, at: usize) -> bool {
        self.http.get(format!("{}{PATH_HEALTH}", self.urls[at])).send().await.is_ok()
    }

    /// Sends a signal to a process and returns whether it is running.
    pub(crate) fn signal(&self, at: usize, signal: Signal) -> bool {
        let node = &mut self.lock().nodes[at];
        if let Some(process) = &mut node.process {
            process.signal(signal);
        }
        node.is_up()
    }

    /// Accepts it from now on if the process ends by itself.
    pub(crate) fn allow_exit(&self, at: usize) {
        self.lock().may_exit.insert(at);
    }

    pub(crate) fn forbid_exit(&self, at: usize) {
        self.lock().may_exit.remove(&at);
    }

    /// Waits until a process ends by itself; `None` if it does not in time.
    pub(crate) async fn until_exit(&self, at: usize, within: Duration) -> Option<ExitStatus> {
        let exit = async {
            loop {
                {
                    let node = &mut self.lock().nodes[at];
                    if let Some(status) = node.ended() {
                        node.process = None;
                        return status;
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(within, exit).await.ok()
    }

    /// The last line that a process has printed.
    pub(crate) fn last_output(&self, at: usize) -> String {
        let log = std::fs::read_to_string(self.lock().nodes[at].launch.log()).unwrap_or_default();
        log.lines().next_back().unwrap_or_default().into()
    }

    /// Whether a process has loaded a library of this name.
    pub(crate) fn has_loaded(&self, at: usize, library: &str) -> bool {
        let state = self.lock();
        let Some(process) = &state.nodes[at].process else { return false };
        let maps = std::fs::read_to_string(format!("/proc/{}/maps", process.child.id()));
        maps.is_ok_and(|maps| maps.contains(library))
    }

    /// The data directory of a replica.
    pub(crate) fn replica_data(&self, Replica { group, process }: Replica) -> PathBuf {
        self.layout.replica_data(self.data(process), group)
    }

    /// The data directory of a process, with all its replicas.
    pub(crate) fn data(&self, at: usize) -> PathBuf {
        let usual = || self.lock().nodes[at].launch.directory.join(&self.names[at]);
        self.disks.get(at).map_or_else(usual, Disk::data)
    }

    /// The processes that ended although no fault ended them.
    pub(crate) fn crashed(&self) -> Vec<String> {
        let mut state = self.lock();
        let new: Vec<String> =
            self.layout.all().filter_map(|at| self.crash(&mut state, at)).collect();
        [state.crashed.clone(), new].concat()
    }

    fn crash(&self, state: &mut Processes, at: usize) -> Option<String> {
        let status = state.nodes[at].ended().filter(|_| !state.may_exit.contains(&at))?;
        Some(format!("{} ended by itself: {status}", self.names[at]))
    }

    fn lock(&self) -> MutexGuard<'_, Processes> {
        self.state.lock().expect("no task panics while it starts or kills")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.lock().nodes.iter_mut().for_each(kill);
    }
}

/// Gives processes the limits that the nemeses need, and returns their disks.
fn set_limits(setup: &Setup, nodes: &mut [Node]) -> Vec<Disk> {
    let nemeses = setup.nemeses();
    if nemeses.contains(&Nemesis::FullMemory) || nemeses.contains(&Nemesis::SlowReaders) {
        for node in &mut *nodes {
            node.launch.args.extend(MEMORY_FLAGS.map(String::from));
        }
    }

    if !nemeses.contains(&Nemesis::FullDisk) {
        return Vec::new();
    }

    let mount = |node: &Node| Disk::mount(node.launch.directory.join(&node.launch.name));
    let disks: Vec<Disk> = nodes.iter().map(mount).collect::<Result<_>>().unwrap_or_default();
    for (node, disk) in nodes.iter_mut().zip(&disks) {
        let data = node.launch.args.iter_mut().skip_while(|arg| *arg != "--data").nth(1);
        *data.expect("a replica has a data directory") = disk.data().display().to_string();
    }
    disks
}

/// Kills a process, and removes the shared memory that libfaketime leaves of one that is killed.
fn kill(node: &mut Node) {
    let pid = node.process.as_ref().map(|process| process.child.id());
    node.kill();
    if let Some(pid) = pid {
        for name in ["faketime_shm", "sem.faketime_sem"] {
            std::fs::remove_file(format!("/dev/shm/{name}_{pid}")).ok();
        }
    }
}
