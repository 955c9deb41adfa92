//! Group bootstrap: how replicas find or found their group. [`formation_step`] decides;
//! [`Replica::form`] polls the other replicas, executes the decision, and repeats.
//!
//! A replica founds a group only if that can't create a second one: it must have the smallest
//! advertised URL, and **every** listed member must answer, list the same members, and be fresh (no
//! entries, no vote). If one of them is not fresh, the group exists or may exist. Then a fresh
//! replica joins it under a new identity, first as a learner, and replaces the member that had its
//! URL. It never votes under its old identity. The first leader gives the group its name and id
//! ([`found`]), which are part of the replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::impls::BasicNode;
use sagedb_base::limits::{DIAL_TIMEOUT, REQUEST_TIMEOUT_MAX};
use sagedb_base::logs::Waiting;
use sagedb_base::runtime::join_all;
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::Action;
use sagedb_protocol::peer::{Identity, Request, Response};
use sagedb_protocol::versions;
use sagedb_rpc::{CallError, Caller, Dialer, RpcTarget};
use sagedb_types::clock::TimestampMs;
use sagedb_types::deadline::Deadline;
use sagedb_types::host;
use sagedb_types::ids::GroupId;
use sagedb_types::ring::topology::Member;
use tokio::time::MissedTickBehavior;

use crate::raft::leadership::events::Event;
use crate::raft::membership::formation_step::{self, FormationStep, FormationView, Me, Standing};
use crate::raft::replica::Replica;
use crate::raft::shared::group_time::ClockReading;

/// How often a replica polls the others while the group forms.
const ASK_INTERVAL: Duration = Duration::from_millis(100);

/// What a listed member has answered, and when.
struct TimedAnswer {
    identity: Result<Identity, String>,
    received: ClockReading,
}

impl Replica {
    /// Finds or founds this replica's group. Returns when the replica is a voter. Logs what it
    /// waits for.
    ///
    /// # Errors
    /// Only if waiting can't help.
    pub(crate) async fn form(&self) -> Result<(), String> {
        let peers = self.options.peers.iter();
        let callers: Vec<Caller> = peers.map(|url| caller(&self.group.dialer, url)).collect();
        let mut ticks = tokio::time::interval(ASK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut log = Waiting::since(host::now());

        loop {
            ticks.tick().await;
            let view = self.poll_members(&callers).await;

            // A replica that has moved uses only the URLs at which it has found the other members.
            if !view.me.moved {
                self.group.addresses.replace(None);
            } else if let Ok(found) = formation_step::locate(&view) {
                self.group.addresses.replace(Some(found));
            }

            let (step, seeds) = formation_step::next_formation_step(&view);
            self.record_seeds(&view, seeds);

            // The replica may vote from now on, unless an answer shows that its data is outdated.
            if !matches!(step, FormationStep::Refuse(_) | FormationStep::Outdated(_)) {
                self.group.formation.lock().has_asked = true;
                self.group.leadership.notify(Event::Tick);
            }

            let mut needs_operator = false;
            let waiting = match step {
                FormationStep::Done => break,
                FormationStep::Refuse(reason) => return Err(reason),
                FormationStep::Wait(reason) => reason,
                FormationStep::Misconfigured(reason) | FormationStep::Outdated(reason) => {
                    needs_operator = true;
                    reason
                }
                FormationStep::Found(members) => match self.found_group(&members).await {
                    Ok(()) => continue,
                    Err(reason) => reason,
                },
                FormationStep::Join(url) => match self.join(&url).await {
                    Ok(()) => "the shard is adding this replica".into(),
                    Err(reason) => {
                        let advice = view
                            .led_by(&url)
                            .and_then(|peer| formation_step::why_not_a_member(&view, peer));
                        needs_operator = advice.is_some();
                        advice.unwrap_or_else(|| {
                            format!("waiting to join the shard of {url}: {reason}")
                        })
                    }
                },
            };

            if log.admit(host::now(), &waiting) {
                if needs_operator {
                    tracing::warn!("this replica can't join a shard: {waiting}");
                } else {
                    tracing::info!(%waiting, "forming");
                }
            }
            self.group.formation.lock().waiting = Some(waiting);
        }

        {
            let mut progress = self.group.formation.lock();
            progress.waiting = None;
            progress.is_voter = true;
        }
        self.check_name().await?;
        self.warn_of_other_members();
        Ok(())
    }

    /// Warns if the user has listed other members than the group has. The list changes nothing.
    fn warn_of_other_members(&self) {
        let voters = self.group.voters();
        let members =
            self.group.members().into_iter().filter(|member| voters.contains(&member.node));
        let members: BTreeSet<String> = members.map(|member| member.url).collect();
        let listed = self.options.peers.iter().chain([&self.group.me.url]);
        let listed: BTreeSet<String> = listed.cloned().collect();

        let missing = self.missing_members();
        let is_same = missing.is_empty() && listed.len() >= members.len();
        if is_same || self.options.peers.is_empty() {
            return;
        }

        if let Some(shortage) = self.voter_shortage() {
            tracing::warn!("{shortage}");
        } else if listed.len() > members.len() {
            tracing::warn!(
                ?members,
                "--replicas or --join lists other members than the shard has; if they should be \
                 members, run {}",
                self.commands_to_add(&missing)
            );
        } else {
            tracing::warn!(
                ?listed,
                ?members,
                "--replicas or --join lists other members than the shard has; `sage member` changes \
                 the shard"
            );
        }
    }

    /// Records `seeds`, the URLs of the listed members, which is empty until all have answered.
    /// From then on, also records the protocol version and the name with which the group would be
    /// founded.
    fn record_seeds(&self, view: &FormationView, seeds: Vec<String>) {
        let peers = || view.peers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        let mut progress = self.group.formation.lock();
        if !seeds.is_empty() {
            let protocols = peers().map(|peer| peer.protocol);
            progress.protocol = protocols.chain([versions::versions().newest]).min();
            let names = view.me.name.iter().cloned();
            progress.name = names.chain(peers().filter_map(|peer| peer.name.clone())).next();
        }
        progress.seeds = seeds;
    }

    /// Waits for the group's name and compares it with the one that the user gave.
    async fn check_name(&self) -> Result<(), String> {
        let mut metrics = self.group.raft.data_metrics();
        let name = loop {
            if let Some(name) = self.state.group_name() {
                break name.to_string();
            }
            if metrics.changed().await.is_err() {
                return Ok(()); // The replica is stopping.
            }
        };

        match &self.options.name {
            Some(given) if *given != name => Err(format!(
                "--id {given} does not match the data directory, which belongs to shard {name}"
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Polls all listed members. Stops waiting for answers once this replica follows a leader.
    async fn poll_members(&self, callers: &[Caller]) -> FormationView {
        let sent = self.time.now();
        let asked = callers.iter().map(async |caller| {
            let identity = identify(caller, DIAL_TIMEOUT).await;
            TimedAnswer { identity, received: self.time.now() }
        });
        let led = async {
            while self.standing() != Standing::Led {
                tokio::time::sleep(ASK_INTERVAL).await;
            }
        };

        let answers = tokio::select! {
            biased;
            answers = join_all(asked) => answers,
            () = led => return FormationView { me: self.me(), peers: Vec::new() },
        };

        if self.awaits_first_leader() {
            self.agree_on_time(sent, &answers);
        }

        // An empty replica has no members, and may yet join another group than the one it has seen.
        let members = self.group.configured_members();
        for identity in answers.iter().flat_map(|answer| &answer.identity) {
            let is_member = members.iter().any(|member| member.node == identity.member.node);
            if is_member && identity.group == self.group.id() {
                self.group.rollbacks.record_committed(identity.applied_id);
            }
        }

        let identities = answers.into_iter().map(|answer| answer.identity);
        let peers = self.options.peers.iter().cloned().zip(identities).collect();
        FormationView { me: self.me(), peers }
    }

    /// Sets the time of a new group, if all founders have reported their clocks since `sent`.
    ///
    /// A group is founded only after each founder has had answers from all others. So any of them
    /// can be the first leader.
    fn agree_on_time(&self, sent: ClockReading, answers: &[TimedAnswer]) {
        let mut founders = SmallMap::new();
        for TimedAnswer { identity, received } in answers {
            let Ok(Identity { member, founding_ms: Some(wall_ms), .. }) = identity else { return };
            founders.insert(member.node, (*wall_ms, *received));
        }
        founders.remove(&self.group.me.node);

        // Each founder has read its clock between the request and the reply. So what that clock
        // shows now is known only within a range.
        self.time.begin(|now| {
            let range = |(wall_ms, received): (TimestampMs, ClockReading)| {
                let earliest = wall_ms.saturating_add(now.ms_since(received));
                earliest..=wall_ms.saturating_add(now.ms_since(sent))
            };
            founders.into_values().map(range).collect()
        });
    }

    /// Waits until the group has committed this replica's URL, if the replica has moved.
    pub(crate) async fn until_move_is_committed(&self) {
        while self.me().moved {
            tokio::time::sleep(ASK_INTERVAL).await;
        }
    }

    /// What this replica knows about itself.
    fn me(&self) -> Me {
        let members = self.group.configured_members();
        let Member { node, url } = &self.group.me;

        // Once the URL is committed, no other leader can bring back the old one.
        let committed = self.state.frozen().membership;
        let committed = committed.membership.urls.get(node);
        let is_known = members.contains(&self.group.me) && committed == Some(url);
        let newest = members.iter().find(|member| member.node == *node).map(|member| &member.url);
        let logged = committed.into_iter().chain(newest).cloned().collect();

        Me {
            member: self.group.me.clone(),
            name: self.options.name.clone(),
            group: self.group.id(),
            members,
            logged,
            moved: self.group.addresses.are_replaced() && !is_known,
            leader: self.group.leader(),
            standing: self.standing(),
        }
    }

    fn standing(&self) -> Standing {
        let voters = self.group.voters();
        if !voters.contains(&self.group.me.node) {
            return if self.is_fresh() { Standing::Fresh } else { Standing::Outside };
        }

        let is_known =
            self.group.members().contains(&self.group.me) && !self.group.addresses.are_replaced();
        if is_known && voters.len() > 1 && self.group.leader().is_some() {
            Standing::Led
        } else {
            Standing::Voter
        }
    }

    /// Sends the identity of the new group to every member, then starts the group.
    async fn found_group(&self, members: &[Member]) -> Result<(), String> {
        // No other group can adopt this replica meanwhile. Each attempt creates a new identity,
        // because another group may have adopted this replica before.
        self.group.formation.lock().creates_group = true;
        let founded = self.found_new_group(members).await;
        self.group.formation.lock().creates_group = false;
        founded
    }

    async fn found_new_group(&self, members: &[Member]) -> Result<(), String> {
        let group = GroupId(host::random().max(1));
        self.adopt(group).await?;

        // Connections between replicas name their group, so each member must know the id first.
        for member in members.iter().filter(|member| member.node != self.group.me.node) {
            let target =
                RpcTarget { url: member.url.clone(), node: Some(member.node), group: None };
            let call = Caller::new(self.group.dialer.of(None), target);
            // The reply waits for the member's disk.
            let deadline = Deadline::after(REQUEST_TIMEOUT_MAX);
            accepted(call.call(&Request::Adopt { group }, deadline).await)
                .map_err(|reason| format!("{}: {reason}", member.url))?;
        }

        let mut nodes = BTreeMap::new();
        for member in members {
            nodes.insert(member.node, BasicNode::new(member.url.clone()));
        }
        self.group.raft.initialize(nodes).await.map_err(|error| error.to_string())?;
        tracing::info!(%group, members = members.len(), "founded the shard");
        Ok(())
    }

    /// Asks the leader of the group at `url` to add this replica, or to record its new URL.
    async fn join(&self, url: &str) -> Result<(), String> {
        let moved = self.group.addresses.are_replaced();
        if self.group.leads() {
            return self.add_replica(&self.group.me, moved).await;
        }

        // A fresh replica adopts the group. A replica with data must belong to the group already.
        let identity = identify(&caller(&self.group.dialer, url), DIAL_TIMEOUT).await?;
        let group = identity.group.ok_or_else(|| format!("{url} has no shard"))?;
        if self.is_fresh() {
            self.adopt(group).await?;
        } else if self.group.id() != Some(group) {
            return Err(format!("{url} is not of this shard"));
        }

        if moved {
            formation_step::check_not_old_copy(&self.me(), &identity)?;
        }

        let leader = identity.leader.ok_or_else(|| format!("{url} knows no leader"))?;
        let request = Request::Join { member: self.group.me.clone(), moved };
        // The leader calls back before it replies.
        let deadline = Deadline::after(2 * DIAL_TIMEOUT);
        accepted(caller(&self.group.dialer, &leader.url).call(&request, deadline).await)
    }
}

/// Gives the group its level, identity and name, once this replica leads a group without them.
pub(crate) async fn found(replica: Replica) {
    let mut metrics = replica.group.raft.data_metrics();
    loop {
        if replica.state.group_name().is_some() {
            return;
        }

        if let Some(group) = replica.group.id()
            && replica.group.leads()
        {
            let options = &replica.options;
            let (named, protocol) = {
                let formation = replica.group.formation.lock();
                (formation.name.clone().or_else(|| options.name.clone()), formation.protocol)
            };
            let name = named.unwrap_or_else(|| options.default_name.clone());
            let level = protocol.unwrap_or(versions::OLDEST);

            let deadline = Deadline::after(REQUEST_TIMEOUT_MAX);
            let founded = async {
                replica.propose(Action::RaiseLevel(level), deadline).await?;
                replica.propose(Action::CreateGroup { group, name }, deadline).await
            };
            match founded.await {
                Ok(_) => continue,
                Err(error) => tracing::debug!(%error, "could not name the shard yet"),
            }
        }

        // The metrics change when this replica becomes the leader, and when it applies an entry.
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Makes a replica that is no longer a voter join again. The entry that made it a voter may have
/// been lost with a leader that had not committed it.
pub(crate) async fn stay_voter(replica: Replica) {
    let mut metrics = replica.group.changes.clone();
    loop {
        drop(metrics.borrow_and_update());
        let voters = replica.group.voters();
        let mut has_lost_vote = false;
        {
            let mut progress = replica.group.formation.lock();
            if voters.contains(&replica.group.me.node) {
                progress.most_voters = progress.most_voters.max(voters.len());
            } else {
                has_lost_vote = progress.is_voter;
                progress.is_voter = false;
            }
        }

        if has_lost_vote {
            tracing::warn!(
                "this replica is no longer a voter of its shard: it was removed, or the entry that made \
                 it one was lost"
            );
            if let Err(reason) = replica.form().await {
                tracing::error!(%reason, "this replica can't join again");
            }
        }

        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Calls the process at `url`, whatever its identity.
pub(crate) fn caller(dialer: &Dialer, url: &str) -> Caller {
    // A replica treats a caller that sends a node id as a peer, which must send its group id, too.
    Caller::new(dialer.of(None), RpcTarget { url: url.to_owned(), node: None, group: None })
}

/// Asks a process for its identity.
pub(crate) async fn identify(caller: &Caller, timeout: Duration) -> Result<Identity, String> {
    match caller.call(&Request::Identify, Deadline::after(timeout)).await {
        Ok(Response::Identity(identity)) => Ok(*identity),
        Ok(other) => Err(format!("unexpected reply {other:?}")),
        Err(error) => Err(error.to_string()),
    }
}

/// Returns `Ok` if the peer has accepted a request, and otherwise the reason.
pub(crate) fn accepted(answer: Result<Response, CallError>) -> Result<(), String> {
    match answer {
        Ok(Response::Accepted(accepted)) => accepted,
        Ok(Response::NotReady(reason)) => Err(reason),
        Ok(other) => Err(format!("unexpected reply {other:?}")),
        Err(error) => Err(error.to_string()),
    }
}
