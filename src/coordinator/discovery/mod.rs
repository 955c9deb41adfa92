//! Discovery keeps the coordinator's view of the cluster up to date. Each round polls members for
//! their identity, and passes the replies to these components:
//!
//! | to | which |
//! |---|---|
//! | [`Claimer`] | finds or claims the ring |
//! | [`Rebalancing`] | moves keys to the groups that should own them |
//! | [`OldTxnsTasks`] | ends transactions whose coordinator may have died |
//! | [`MetadataRepair`] | copies the users and the settings to groups that have missed a change |
//! | [`GroupView`] of each group | routes requests to the leader |
//! | [`replaced`] | stops lost groups that have come back, and new ones at their URLs |
//! | [`Outages`], [`UnusedGroups`] | log what an operator should know |
//!
//! Without a ring, a round polls all known URLs. With one, it polls the members of suspect groups,
//! and all others once in [`ASK_ROUNDS_IDLE`] rounds. All of this is soft state: polling rebuilds
//! it.
//!
//! In a large cluster, that would make the work of each node grow with the cluster. But the groups
//! of other nodes are looked after by those nodes, and requests find a new leader by themselves. So
//! while all is well, a node polls only one of those groups in each round. Otherwise it polls all,
//! but less often the slower they respond ([`backoff`]).

mod backoff;
mod claiming;
mod old_txns;
mod outages;
mod rebalancing;
mod replaced;
mod unused_groups;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxHashMap;
use sagedb_base::limits::ASK_TIMEOUT;
use sagedb_base::metadata::MetadataKind;
use sagedb_base::runtime::join_all;
use sagedb_protocol::peer::Identity;
use sagedb_rpc::RpcTarget;
use sagedb_types::deadline::Deadline;
use sagedb_types::http::members::NO_REPLICA;
use sagedb_types::url::node_of;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::coordinator::CoordinatorOptions;
use crate::coordinator::discovery::backoff::ResponseTimes;
use crate::coordinator::discovery::claiming::{ClaimStep, ClaimView, Claimer};
use crate::coordinator::discovery::old_txns::OldTxnsTasks;
use crate::coordinator::discovery::outages::Outages;
use crate::coordinator::discovery::rebalancing::Rebalancing;
use crate::coordinator::discovery::unused_groups::UnusedGroups;
use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::operations::metadata::MetadataRepair;
use crate::coordinator::reports::{Announced, Reports};
use crate::coordinator::ring_snapshot::RingSnapshot;

/// The pause between two rounds of a coordinator that has no ring yet, or no leader of a group.
const ASK_PAUSE_SEEKING: Duration = Duration::from_millis(250);
/// The pause between two rounds of a coordinator that serves.
const ASK_PAUSE_SERVING: Duration = Duration::from_secs(1);
/// The minimum pause between two rounds, however many requests trigger one.
const ASK_PAUSE_MIN: Duration = Duration::from_millis(100);
/// In a healthy cluster, a coordinator polls every member once in this many rounds.
const ASK_ROUNDS_IDLE: usize = 3;

/// The task that polls the members, and the components that act on their replies.
pub(crate) struct RingDiscovery {
    dispatcher: Arc<Dispatcher>,
    view: ClaimView,
    zone: Option<String>,
    /// See [`CoordinatorOptions::into`].
    into: Option<String>,
    round: usize,
    response_times: ResponseTimes,
    claimer: Claimer,
    rebalancing: Rebalancing,
    outages: Outages,
    unused: UnusedGroups,
    old_txns: OldTxnsTasks,
    users: MetadataRepair,
    settings: MetadataRepair,
    catalog: MetadataRepair,
}

impl RingDiscovery {
    pub(crate) fn new(dispatcher: Arc<Dispatcher>, options: CoordinatorOptions) -> Self {
        let CoordinatorOptions { shards, partitioner, zone, joining, into, only_joins, .. } =
            options;
        let given: Vec<String> =
            shards.iter().map(|url| url.trim_end_matches('/').to_owned()).collect();
        let own = given.iter().filter(|url| dispatcher.connections.is_here(url)).cloned().collect();
        Self {
            view: ClaimView { given, own, partitioner, only_joins, ..ClaimView::default() },
            zone,
            into,
            round: 0,
            response_times: ResponseTimes::default(),
            claimer: Claimer::new(Arc::clone(&dispatcher)),
            rebalancing: Rebalancing::new(Arc::clone(&dispatcher)),
            outages: Outages::default(),
            unused: UnusedGroups::new(joining),
            old_txns: OldTxnsTasks::default(),
            users: MetadataRepair::new(MetadataKind::Users),
            settings: MetadataRepair::new(MetadataKind::Settings),
            catalog: MetadataRepair::new(MetadataKind::Catalog),
            dispatcher,
        }
    }

    /// Runs rounds until `shutdown` is cancelled.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        let dispatcher = Arc::clone(&self.dispatcher);
        let rounds = async {
            loop {
                self.round += 1;
                let asked = self.ask_members().await;
                let pause = self.advance(&asked).await;
                self.describe_members();
                dispatcher.ring.changed.notify_waiters();

                // Requests can cut the pause short, but not below `least`.
                let least = pause.min(ASK_PAUSE_MIN).max(self.response_times.backoff(&asked));
                sleep(least).await;
                let rest = pause.saturating_sub(least);
                drop(timeout(rest, dispatcher.ring.refresh.notified()).await);
            }
        };
        tokio::select! {
            biased;
            () = shutdown.cancelled() => {}
            () = rounds => {}
        }
    }

    /// Passes the replies on, after `asked` were polled. Returns the pause before the next round.
    async fn advance(&mut self, asked: &BTreeSet<String>) -> Duration {
        self.view.record_losses();
        let reports = self.view.reports();
        if let Ok(mut active) = self.dispatcher.ring.active() {
            self.update_group_views(&active, &reports, asked);
            let unused = self.unused.find(&active.topology, &self.view, &reports);
            self.dispatcher.ring.set_unused(unused);
            self.outages.log(&active);

            if active.is_outdated(&reports) {
                let newer = RingSnapshot::new(active.topology.clone(), &reports, Some(&active));
                active = Arc::new(newer);
                self.dispatcher.ring.publish(Arc::clone(&active));
            }

            // No group gets keys before it has the users, the settings and the catalog.
            let has_users = self.users.advance(&self.dispatcher, &active);
            let has_settings = self.settings.advance(&self.dispatcher, &active);
            let has_catalog = self.catalog.advance(&self.dispatcher, &active);
            if has_users && has_settings && has_catalog {
                self.rebalancing.advance(&active, &reports, asked);
            }
            self.old_txns.advance(&self.dispatcher, &active, &reports);
            replaced::notify(&self.dispatcher, &active, &self.view).await;
        }

        match self.claimer.advance(&mut self.view, &reports).await {
            ClaimStep::Wait(_) => ASK_PAUSE_SEEKING,
            ClaimStep::Refuse(_) => ASK_PAUSE_SERVING,
            ClaimStep::Suspect(_) | ClaimStep::Propose(..) => ASK_PAUSE_MIN,
            ClaimStep::Serve(_) => Duration::ZERO,
            ClaimStep::Idle => match self.dispatcher.ring.active() {
                Ok(ring) if ring.groups.iter().any(|group| group.is_doubtful()) => {
                    ASK_PAUSE_SEEKING
                }
                _ => ASK_PAUSE_SERVING,
            },
        }
    }

    /// Polls the members that are due, and those that they name. Returns the polled URLs.
    async fn ask_members(&mut self) -> BTreeSet<String> {
        let active = self.dispatcher.ring.active().ok();
        let known = self.urls(active.as_deref());
        let remote = active.as_deref().map(|ring| self.remote_members(ring)).unwrap_or_default();
        let is_due = |url: &String| match remote.get(&**url) {
            Some(is_due) => *is_due,
            None => self.is_due(url, active.as_deref()),
        };
        let mut asked: BTreeSet<String> = known.into_iter().filter(is_due).collect();
        self.ask(&asked).await;
        self.correct_into().await;

        // The answers may name members that were never polled.
        let mut known = self.urls(active.as_deref());
        let new = known.iter().filter(|url| !self.view.answers.contains_key(*url));
        let new: BTreeSet<String> = new.cloned().collect();
        self.ask(&new).await;
        asked.extend(new);

        // Forget the URLs at which no member can be any more.
        self.view.answers.retain(|url, _| known.contains(url));
        let nodes: BTreeSet<&str> = known.iter().map(|url| node_of(url)).collect();
        self.dispatcher.announced.lock().retain(|node, _| nodes.contains(node.as_str()));
        self.response_times.keep(&nodes);

        // A remote member needs no connection for polls until its next round.
        known.retain(|url| remote.get(&**url) != Some(&false));
        self.close_other_connections(known, active.as_deref());
        asked
    }

    /// Asks the node of `--into` for its shards if it lacks the expected one. It may have been
    /// added later, or the first shard may have been replaced.
    async fn correct_into(&mut self) {
        let Some(into) = &self.into else { return };
        if !matches!(self.view.answers.get(into), Some(Err(reason)) if reason.contains(NO_REPLICA))
        {
            return;
        }

        let replicas = self.dispatcher.replicas_at(into, Deadline::after(ASK_TIMEOUT)).await;
        if !replicas.is_empty() && !replicas.contains(into) {
            self.view.given.retain(|url| url != into);
            self.view.given.extend(replicas);
            self.into = None;
        }
    }

    /// All URLs where members may be. If all members have moved and none answers, only the group
    /// views know their URLs.
    fn urls(&self, active: Option<&RingSnapshot>) -> BTreeSet<String> {
        let members =
            active.into_iter().flat_map(|active| &active.groups).flat_map(|group| group.members());
        let mut urls = self.view.urls();
        urls.extend(members.map(|member| member.url.to_string()));
        urls
    }

    /// The members of the groups that are polled seldom, with whether this round polls each.
    fn remote_members(&self, ring: &RingSnapshot) -> FxHashMap<Arc<str>, bool> {
        let mut own = ring
            .groups
            .iter()
            .filter(|group| self.dispatcher.connections.replica(group.id).is_some());
        // If its own groups are in doubt, this node may be cut off from all.
        let is_idle = ring.is_settled && own.any(|group| !group.is_doubtful());
        let mut remote = FxHashMap::default();
        if !is_idle || ring.groups.len() <= ASK_ROUNDS_IDLE {
            return remote;
        }

        for (number, group) in ring.groups.iter().enumerate() {
            let urls: Vec<Arc<str>> =
                group.members().into_iter().map(|member| member.url).collect();
            let is_at_other_node = |url: &Arc<str>| {
                node_of(url) != &**url && !self.dispatcher.connections.is_here(url)
            };
            if !group.is_doubtful() && urls.iter().all(is_at_other_node) {
                let is_due = (self.round + number).is_multiple_of(ring.groups.len());
                remote.extend(urls.into_iter().map(|url| (url, is_due)));
            }
        }
        remote
    }

    /// Whether this round polls the member at a URL.
    fn is_due(&self, url: &str, active: Option<&RingSnapshot>) -> bool {
        let (Some(active), Some(Ok(identity))) = (active, self.view.answers.get(url)) else {
            return true;
        };

        // The number of the group staggers the polls of healthy groups over the rounds.
        let number = active.groups.iter().position(|group| Some(group.id) == identity.group);
        identity.is_transferring
            || number.is_some_and(|number| active.groups[number].is_doubtful())
            || (self.round + number.unwrap_or(0)).is_multiple_of(ASK_ROUNDS_IDLE)
    }

    /// Polls these URLs in parallel, and records their answers.
    async fn ask(&mut self, urls: &BTreeSet<String>) {
        let deadline = Deadline::after(ASK_TIMEOUT);
        let sent = Instant::now();
        let ask = async |url: &String| {
            let last = self.view.answers.get(url).and_then(|answer| answer.as_ref().ok());
            (self.dispatcher.identify_again(url, last, deadline).await, sent.elapsed())
        };
        let answers = join_all(urls.iter().map(ask)).await;

        let mut announced = self.dispatcher.announced.lock();
        for (url, (answer, took)) in urls.iter().zip(answers) {
            if let Some(identity) = owner_of(url, &answer) {
                let node = node_of(url);
                let url = identity.announced.as_deref().unwrap_or(node).to_owned();
                let sentinel_port = identity.sentinel_port;
                announced.insert(node.to_owned(), Announced { url, sentinel_port });
            }
            self.response_times.record(url, took);
            self.view.answers.insert(url.clone(), answer);
        }
    }

    /// Closes all connections except those for polling `urls`, and those to the ring's members.
    fn close_other_connections(&self, urls: BTreeSet<String>, active: Option<&RingSnapshot>) {
        let mut targets = BTreeSet::new();
        for url in urls {
            targets.insert(RpcTarget { url, node: None, group: None });
        }
        for group in active.into_iter().flat_map(|active| &active.groups) {
            for member in group.members().into_iter().chain(group.leader()) {
                targets.insert(group.target(&member));
                targets.insert(group.proposal_target(&member));
            }
        }
        self.dispatcher.connections.keep(&targets);
    }

    /// Updates the views of the groups whose members were all polled. Requests update views too, so
    /// the views of other groups may be newer than the last replies.
    fn update_group_views(
        &self,
        active: &RingSnapshot,
        reports: &Reports,
        asked: &BTreeSet<String>,
    ) {
        for group in &active.groups {
            self.record_answers(group, asked);
            let Some(report) = reports.get(&group.id) else {
                group.forget_leader();
                continue;
            };

            group.raise_level(report.level);
            if report.members.iter().all(|member| asked.contains(&member.url)) {
                let mut report = report.clone();
                // The followers may still name a leader that no longer answers.
                report.leader.take_if(|leader| self.is_silent(&leader.url));
                group.learn(&report);
            }
        }
    }

    /// Records which members of a group have replied.
    fn record_answers(&self, group: &GroupView, asked: &BTreeSet<String>) {
        for member in group.members().iter().filter(|member| asked.contains(&*member.url)) {
            let answer = self.view.answers.get(&*member.url);
            // A replica that has lost its disk answers at the same URL, but is not the member.
            let is_replaced = matches!(answer, Some(Ok(report)) if report.group != Some(group.id));
            let is_silent = is_replaced || self.is_silent(&member.url);
            group.set_silent(&member.url, is_silent);

            // Any member may lead next. A node of a large cluster prepares only for its own groups.
            let should_connect =
                self.view.own.is_empty() || self.dispatcher.connections.replica(group.id).is_some();
            if should_connect && !is_silent {
                self.dispatcher.connections.connect(&group.target(member));
            }
        }
    }

    /// Copies what members have said about themselves into the views of their groups.
    fn describe_members(&self) {
        let Ok(active) = self.dispatcher.ring.active() else { return };
        for identity in self.view.answers.iter().filter_map(|(url, answer)| owner_of(url, answer)) {
            if let Some(group) = identity.group.and_then(|id| active.group(id)) {
                let is_near = self.zone.is_some() && identity.zone == self.zone;
                group.describe(&identity.member.url, is_near, identity.cluster_port);
            }
        }
    }

    fn is_silent(&self, url: &str) -> bool {
        matches!(self.view.answers.get(url), Some(Err(_)))
    }
}

/// The replica that has answered at `url`, if it advertises that URL. Any process can claim a URL,
/// so only this one may describe it.
fn owner_of<'a>(url: &str, answer: &'a Result<Identity, String>) -> Option<&'a Identity> {
    answer.as_ref().ok().filter(|identity| identity.member.url == url)
}
