//! Executes membership changes that an operator requests. [`member_step`] decides.
//!
//! Each request does one step at most, and returns what it waits for. The next request continues
//! the change, even if there is a new leader, or if the operator's command was interrupted.
//!
//! [`member_step`]: super::member_step

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use sagedb_base::limits::{ASK_TIMEOUT, DIAL_TIMEOUT};
use sagedb_base::runtime::join_all;
use sagedb_protocol::command::Action;
use sagedb_protocol::peer::{Identity, Request, Response};
use sagedb_protocol::versions;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::members::{MemberChange, SILENT};
use sagedb_types::ids::NodeId;
use sagedb_types::ring::topology::Member;
use sagedb_types::timeouts::distance;
use tokio::time::{Instant, sleep};

use crate::raft::adapter::convert;
use crate::raft::leadership::events::{Event, Reason};
use crate::raft::leadership::health::LAG_MAX;
use crate::raft::membership::formation::{accepted, caller, identify};
use crate::raft::membership::joining::{IN_DOUBT, MembershipChange};
use crate::raft::membership::member_step::{MemberStep, MembershipView};
use crate::raft::replica::Replica;
use crate::raft::replica::group::RaftGroup;

/// The pause before a leader checks again which members respond.
const RECHECK_PAUSE: Duration = Duration::from_millis(20);

impl Replica {
    /// Starts the next step of a change, and returns what the group waits for; `None` if the change
    /// is complete.
    ///
    /// # Errors
    /// If this replica does not lead, or if the change is impossible.
    pub(crate) async fn change_group(
        &self,
        change: &MemberChange,
    ) -> Result<Option<String>, Error> {
        let (group, step) = match self.next_step(change).await? {
            Ok(next) => next,
            Err(waiting) => return Ok(Some(waiting)),
        };

        // Only a promotion and a removal change the configuration. All other steps return here.
        let (step, waiting) = match step {
            // An earlier change may not be complete. And until a majority has the newest
            // configuration, the next leader may need the member that has left.
            MemberStep::Done
                if self.group.changes_members.load(Ordering::Acquire)
                    || !self.has_committed_members() =>
            {
                return Ok(Some("the last change has to be complete on a majority".into()));
            }
            MemberStep::Done => return self.confirm_done().await,
            MemberStep::Refuse(reason) | MemberStep::TooFew(reason) => {
                return Err(Error::ChangeRefused { reason });
            }
            MemberStep::Wait(reason) => return Ok(Some(reason)),
            MemberStep::Finalize => return self.finalize().await,
            MemberStep::TransferLeadership(to) => {
                self.group.leadership.notify(Event::HandOver { to, reason: Reason::Requested });
                let successor = to.map_or("another replica", |node| url_of(&group, node));
                return Ok(Some(format!("{successor} takes over leadership")));
            }
            MemberStep::Find(url) => return Ok(Some(format!("{url} joins"))),
            MemberStep::Promote(joiner, leaving) => match self.has_data(&group, &joiner).await {
                Ok(false) => (
                    MembershipChange::Leave(joiner.node),
                    format!("{} has lost its data", joiner.url),
                ),
                Ok(true) => {
                    // Start first: the decision must not age while the joiner is asked.
                    self.start_change(MembershipChange::Join(joiner.clone(), leaving));
                    return Ok(Some(self.copy_progress(&joiner).await));
                }
                Err(waiting) => (MembershipChange::Join(joiner, leaving), waiting),
            },
            MemberStep::Remove(node) => {
                (MembershipChange::Leave(node), format!("{} leaves", url_of(&group, node)))
            }
        };

        self.start_change(step);
        Ok(Some(waiting))
    }

    /// Decides the next step of a change. The returned view already lists a joining replica as a
    /// member. The inner error is what the group waits for.
    ///
    /// # Errors
    /// If this replica does not lead, or if the change is impossible.
    async fn next_step(
        &self,
        change: &MemberChange,
    ) -> Result<Result<(MembershipView, MemberStep), String>, Error> {
        let refused = |reason| Error::ChangeRefused { reason };

        // A new leader has not heard from all members yet, and a busy replica may answer late.
        let timing = self.group.timing;
        let health = self.health();
        let usual = Instant::now() + timing.election_timeout_min + timing.heartbeat;
        let due = |member: &Member| usual + health.handover_time(Some(member.node)) / 2;

        loop {
            self.check_formed()?;
            let mut group = self.membership_view().await;
            if !self.group.leads() {
                return Err(Error::NotLeader { leader: self.group.leader() });
            }

            // During a handover this leader sends no heartbeats, so all members would seem silent.
            let stance = self.group.leadership.stance();
            if stance.is_handing_over || stance.resigns {
                return Ok(Err("a handover is in progress".into()));
            }

            let is_silent = |member: &Member| !group.responding.contains(&member.node);
            let may_respond_soon = group
                .members
                .iter()
                .any(|member| is_silent(member) && Instant::now() < due(member));

            let mut step = group.next_step(change);
            let adds = matches!(step, MemberStep::Find(_) | MemberStep::Promote(..));
            if adds && self.comparison.is_in_doubt() {
                return Err(refused(IN_DOUBT.into()));
            }

            // Identify the new replica, and decide again as if it were a member already.
            if let MemberStep::Find(url) = &step {
                let joiner = match self.find_joiner(url).await.map_err(refused)? {
                    Ok(joiner) => joiner,
                    Err(waiting) => return Ok(Err(waiting)),
                };
                group.responding.insert(joiner.node);
                group.members.push(joiner);
                step = group.next_step(change);
            }

            match step {
                MemberStep::TooFew(_) if may_respond_soon => sleep(RECHECK_PAUSE).await,
                // A member that the leader hears, but that does not answer in time, is only busy.
                MemberStep::TooFew(_) if !group.heard.is_subset(&group.responding) => {
                    return Ok(Err("all replicas that are needed have to respond".into()));
                }
                step => return Ok(Ok((group, step))),
            }
        }
    }

    /// Whether the newest configuration is committed, and not a joint one.
    fn has_committed_members(&self) -> bool {
        let committed = self.state.frozen().membership.id;
        let metrics = self.group.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let newest = metrics.membership_config.log_id().as_ref().map(convert::log_id);
        metrics.membership_config.get_joint_config().len() == 1 && committed == newest
    }

    /// Raises the group's level to the protocol version that all members support. Returns what it
    /// waits for if a member does not report its version.
    ///
    /// # Errors
    /// If the members support different versions.
    async fn finalize(&self) -> Result<Option<String>, Error> {
        if let Some(silent) = self.check_versions().await? {
            return Ok(Some(silent));
        }
        self.raise_level().await?;
        self.confirm_done().await
    }

    /// Checks that all members support this replica's version. Says which one is silent, if any.
    async fn check_versions(&self) -> Result<Option<String>, Error> {
        let newest = versions::versions().newest;
        let mut silent = None;
        for (Member { url, .. }, answer) in self.group.identify_members().await {
            match answer {
                Ok(Identity { protocol, .. }) if protocol != newest => {
                    let reason = format!(
                        "{url} supports version {protocol} of the protocol, and the leader \
                         {newest}; upgrade all members first"
                    );
                    return Err(Error::ChangeRefused { reason });
                }
                Ok(_) => {}
                Err(reason) => _ = silent.get_or_insert(format!("{url} {SILENT}: {reason}")),
            }
        }
        Ok(silent)
    }

    async fn raise_level(&self) -> Result<(), Error> {
        let newest = versions::versions().newest;
        if self.state.read(|state| state.level) < newest {
            let deadline = Deadline::after(distance::timeout(ASK_TIMEOUT));
            self.propose(Action::RaiseLevel(newest), deadline).await?;
            tracing::info!(level = newest, "finalized the upgrade");
        }
        Ok(())
    }

    /// Confirms with a quorum or the lease that this replica still leads, before it reports a
    /// change as complete. A partitioned leader may have a stale membership, and does not know that
    /// it was deposed.
    async fn confirm_done(&self) -> Result<Option<String>, Error> {
        self.confirm_read(Deadline::after(distance::timeout(ASK_TIMEOUT))).await?;
        Ok(None)
    }

    /// Collects what this leader knows about the members.
    async fn membership_view(&self) -> MembershipView {
        let me = self.group.me.node;

        // Ping the members again. One that has answered a heartbeat may have failed since, and the
        // group may depend on that member after the change.
        let heard = self.group.responding();
        let responding = self.group.ping_members(|node| heard.contains(&node)).await.into_iter();
        let members = self.group.configured_members();
        let voters = self.group.voters();

        let is_up_to_date = |node: &NodeId| self.lag_of(*node).is_some_and(|lag| lag <= LAG_MAX);
        let nodes = members.iter().map(|member| member.node);
        let up_to_date = nodes.filter(is_up_to_date).chain([me]).collect();

        MembershipView {
            me,
            members,
            voters: voters.into_iter().collect(),
            responding: responding.chain([me]).collect(),
            heard: heard.into_iter().chain([me]).collect(),
            up_to_date,
            quorum: self.options.quorum as usize,
        }
    }

    /// Whether a learner still runs with its data. If not, a new replica has its URL.
    ///
    /// # Errors
    /// If the learner does not respond, or if a replica of another group has its URL.
    async fn has_data(&self, group: &MembershipView, learner: &Member) -> Result<bool, String> {
        let Member { node, url } = learner;
        if group.responding.contains(node) {
            return Ok(true);
        }

        match identify(&caller(&self.group.dialer, url), DIAL_TIMEOUT).await {
            Ok(found) if found.member.node == *node => Ok(true),
            Ok(found) if found.fresh || found.group == self.group.id() => Ok(false),
            Ok(_) => Err(format!("{url} {SILENT}: a replica of another shard runs there")),
            Err(reason) => Err(format!("{url} {SILENT}: {reason}")),
        }
    }

    /// Asks the replica at `url` for its identity, and adopts it into this group. Returns what to
    /// wait for if it does not respond.
    ///
    /// # Errors
    /// If it can't become a member.
    async fn find_joiner(&self, url: &str) -> Result<Result<Member, String>, String> {
        let caller = caller(&self.group.dialer, url);
        let deadline = || Deadline::after(DIAL_TIMEOUT);
        let identity = match caller.call(&Request::Identify, deadline()).await {
            Ok(Response::Identity(identity)) => identity,
            Ok(other) => return Ok(Err(format!("{url} is not ready: {other:?}"))),
            Err(error) => return Ok(Err(format!("{url} {SILENT}: {error}"))),
        };

        if identity.member.url != url {
            return Err(format!(
                "the replica at {url} calls itself {}; use that URL, or start the replica with \
                 --advertise {url}",
                identity.member.url
            ));
        }

        if !identity.fresh {
            // Another request for the same change may have added it in the meantime.
            if self.group.changes_members.load(Ordering::Acquire)
                || self.group.configured_members().contains(&identity.member)
            {
                return Ok(Err("the shard completes another change".into()));
            }
            return Err(format!(
                "{url} has data; start it with an empty data directory and the members of this \
                 shard in --replicas or --join, but only if no other shard needs that data"
            ));
        }

        // The replica would exit as soon as it had a vote, which can cost the group its majority.
        if let (Some(given), Some(name)) = (&identity.name, self.state.group_name())
            && **given != **name
        {
            return Err(format!("{url} has --id {given}; start it with --id {name}, or without"));
        }

        if identity.protocol < self.state.read(|state| state.level) {
            return Err(format!("{url} runs an older version of sage than the shard needs"));
        }

        let group = self.group.id().ok_or("the shard has not formed yet")?;
        let adopted = accepted(caller.call(&Request::Adopt { group }, deadline()).await);
        Ok(adopted.map(|()| identity.member).map_err(|reason| format!("{url}: {reason}")))
    }

    /// How much of the snapshot or of the log a joining member has.
    async fn copy_progress(&self, joiner: &Member) -> String {
        let Member { node, url } = joiner;
        let metrics = self.group.raft.data_metrics().borrow_watched().clone();
        if let Some(matched) = metrics.replication.and_then(|all| *all.get(node)?) {
            let last = metrics.last_log.map_or(0, |id| id.index);
            return format!("{url} has {} of {last} log entries", matched.index);
        }

        let deadline = Deadline::after(distance::timeout(ASK_TIMEOUT));
        let reply = caller(&self.group.dialer, url).call(&Request::Status, deadline).await;
        if let Ok(Response::Status(status)) = reply
            && let Some(loading) = status.loading
        {
            return format!("{url} is {loading}");
        }
        format!("the data is copied to {url}")
    }
}

impl RaftGroup {
    /// Asks the other members of the group for their identities.
    async fn identify_members(&self) -> Vec<(Member, Result<Identity, String>)> {
        let mut members = self.members();
        members.retain(|member| member.node != self.me.node);

        let asked = members.into_iter().map(async |member| {
            let answer = identify(&caller(&self.dialer, &member.url), DIAL_TIMEOUT).await;
            let answer = match answer {
                Ok(identity) if identity.member.node != member.node => {
                    Err(format!("{} runs there", identity.member.node))
                }
                answer => answer,
            };
            (member, answer)
        });
        join_all(asked).await
    }
}

fn url_of(group: &MembershipView, node: NodeId) -> &str {
    match group.members.iter().find(|member| member.node == node) {
        Some(member) => &member.url,
        None => "a replica",
    }
}
