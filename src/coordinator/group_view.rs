//! The coordinator's cached view of one group's members and leader.
//!
//! Requests and discovery keep the view up to date. A stale view costs a retry, but never causes a
//! wrong reply: each replica checks whether it leads, and which keys its group owns.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use keyspace::dates::DateConversion;
use parking_lot::Mutex;
use sagedb_base::metadata::MetadataKind;
use sagedb_base::small;
use sagedb_protocol::peer::Identity;
use sagedb_protocol::settings::Settings;
use sagedb_rpc::{CallError, RpcTarget};
use sagedb_types::error::Error;
use sagedb_types::ids::GroupId;
use sagedb_types::kv::eviction::MemoryReport;
use sagedb_types::ring::topology::Group;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::backend::ShardMember;
use crate::coordinator::write_ids::GroupSession;
use crate::retry::{AttemptResult, Candidates, Contact, RequestKind};

/// What this coordinator knows about one group, and its session with the group.
#[derive(Debug)]
pub(super) struct GroupView {
    pub(super) id: GroupId,
    pub(super) name: Arc<str>,
    pub(super) session: GroupSession,
    /// When the leader must confirm its role again, and the report with which it last did so.
    pub(super) confirmation: tokio::sync::Mutex<Option<(Instant, Option<Identity>)>>,
    state: Mutex<RoutingState>,
    /// The round-robin counter for stale reads.
    rotation: AtomicUsize,
    /// Whether discovery should poll all members.
    doubtful: AtomicBool,
    /// The newest entry that the reply to a scan has shown as applied.
    pub(super) scanned_index: AtomicU64,
    leader_changed: Notify,
}

#[derive(Debug)]
struct RoutingState {
    leader: Option<Contact>,
    /// The URL of the last known leader. It stays while `leader` is `None`.
    last_leader: Option<Arc<str>>,
    members: Vec<MemberState>,
    /// The member that was removed last.
    removed: Option<Contact>,
    memory: MemoryReport,
    dates: DateConversion,
    users_version: u64,
    settings: Settings,
    catalog_version: u64,
    level: u8,
    voter_shortage: Option<String>,
    is_restoring: bool,
    unreachable_since: Option<Instant>,
}

#[derive(Clone, Debug)]
struct MemberState {
    contact: Contact,
    /// When the member stopped answering. `None` if it has answered the last request.
    silent_since: Option<Instant>,
    /// Whether the member is in the zone of this coordinator.
    is_near: bool,
    cluster_port: Option<u16>,
}

impl RoutingState {
    /// Updates and returns [`GroupView::outage`].
    fn outage(&mut self) -> Option<Duration> {
        let has_silent_member = self.members.iter().any(|member| member.silent_since.is_some());
        if self.leader.is_some() || !has_silent_member {
            self.unreachable_since = None;
            return None;
        }

        Some(self.unreachable_since.get_or_insert_with(Instant::now).elapsed())
    }

    fn set_leader(&mut self, leader: Option<Contact>) {
        if let Some(leader) = &leader {
            self.last_leader = Some(Arc::clone(&leader.url));
        }
        self.leader = leader;
    }

    fn member(&self, url: &str) -> Option<&MemberState> {
        self.members.iter().find(|member| *member.contact.url == *url)
    }

    fn silent_since(&self, url: &str) -> Option<Instant> {
        self.member(url)?.silent_since
    }
}

impl GroupView {
    pub(super) fn new(group: &Group) -> Self {
        let contact = |url: &String| Contact { url: url.as_str().into(), node: None };
        let member = |url| MemberState {
            contact: contact(url),
            silent_since: None,
            is_near: false,
            cluster_port: None,
        };
        let members = group.urls.iter().map(member).collect();

        Self {
            id: group.id,
            name: group.name.as_str().into(),
            session: GroupSession::default(),
            confirmation: tokio::sync::Mutex::default(),
            state: Mutex::new(RoutingState {
                leader: None,
                last_leader: None,
                members,
                removed: None,
                memory: MemoryReport::default(),
                dates: DateConversion::default(),
                users_version: 0,
                settings: Settings::default(),
                catalog_version: 0,
                level: 0,
                voter_shortage: None,
                is_restoring: false,
                unreachable_since: None,
            }),
            rotation: AtomicUsize::new(0),
            doubtful: AtomicBool::new(true),
            scanned_index: AtomicU64::new(0),
            leader_changed: Notify::new(),
        }
    }

    /// The view of a group that the topology does not list, built from a member's report.
    pub(super) fn of(id: GroupId, report: &Identity) -> Arc<Self> {
        let name = report.label();
        let urls = Vec::new();
        let view = Self::new(&Group { id, name, urls, leaving: true });
        view.learn(report);
        Arc::new(view)
    }

    /// The address of a member. Another process at that URL refuses the connection.
    pub(super) fn target(&self, member: &Contact) -> RpcTarget {
        RpcTarget { url: String::from(&*member.url), node: member.node, group: Some(self.id) }
    }

    /// The same member over a second connection. Requests that wait for a transaction can fill the
    /// first one, and must not delay the steps that end it (head-of-line blocking).
    pub(super) fn proposal_target(&self, member: &Contact) -> RpcTarget {
        RpcTarget { node: None, ..self.target(member) }
    }

    pub(super) fn leader(&self) -> Option<Contact> {
        self.state.lock().leader.clone()
    }

    /// The URL of the leader, or of the last one while none is known.
    pub(super) fn last_leader(&self) -> Option<Arc<str>> {
        self.state.lock().last_leader.clone()
    }

    /// The newest version of cluster metadata that a member has reported.
    pub(super) fn version(&self, kind: MetadataKind) -> u64 {
        let state = self.state.lock();
        match kind {
            MetadataKind::Users => state.users_version,
            MetadataKind::Settings => state.settings.metadata.version,
            MetadataKind::Catalog => state.catalog_version,
        }
    }

    /// The newest settings that a member has reported, with that member's flags.
    pub(super) fn settings(&self) -> Settings {
        self.state.lock().settings.clone()
    }

    /// The highest level that a member has reported; 0 if that is unknown.
    pub(super) fn level(&self) -> u8 {
        self.state.lock().level
    }

    /// Records the level that a member has reported.
    pub(super) fn raise_level(&self, level: u8) {
        let mut state = self.state.lock();
        state.level = state.level.max(level);
    }

    /// For how long the group has been *unreachable*: without a known leader, and with a member
    /// that doesn't respond. If all members respond, as while their disks stall, no other
    /// coordinator can do better than wait.
    pub(super) fn outage(&self) -> Option<Duration> {
        self.state.lock().outage()
    }

    /// Why the group refuses writes, if it has reported too few voters for `--quorum`.
    pub(super) fn voter_shortage(&self) -> Option<String> {
        self.state.lock().voter_shortage.clone()
    }

    /// Whether the group replaces a lost one, and has yet to get its keys.
    pub(super) fn is_restoring(&self) -> bool {
        self.state.lock().is_restoring
    }

    /// What the group has last reported about its memory.
    pub(super) fn memory(&self) -> MemoryReport {
        self.state.lock().memory
    }

    /// How the group converts dates, as it has last reported.
    pub(super) fn dates(&self) -> DateConversion {
        self.state.lock().dates
    }

    /// Waits until a member other than `old` leads.
    pub(super) async fn leader_other_than(&self, old: &Contact) {
        loop {
            // Created before the check, so that no change is missed.
            let changed = self.leader_changed.notified();
            if self.state.lock().leader.as_ref().is_some_and(|leader| leader.url != old.url) {
                return;
            }
            changed.await;
        }
    }

    pub(super) fn members(&self) -> Vec<Contact> {
        self.state.lock().members.iter().map(|member| member.contact.clone()).collect()
    }

    /// The members, and the one that was removed last: it may have led until then.
    pub(super) fn recent_members(&self) -> Vec<Contact> {
        let mut members = self.members();
        members.extend(self.state.lock().removed.clone());
        members
    }

    pub(super) fn shard_members(&self) -> Vec<ShardMember> {
        let describe = |member: &MemberState| ShardMember {
            url: Arc::clone(&member.contact.url),
            cluster_port: member.cluster_port,
            is_up: member.silent_since.is_none(),
        };
        self.state.lock().members.iter().map(describe).collect()
    }

    /// The URLs of members that did not answer the last time.
    pub(super) fn unreachable(&self) -> Vec<String> {
        let state = self.state.lock();
        let silent = state.members.iter().filter(|member| member.silent_since.is_some());
        silent.map(|member| member.contact.url.to_string()).collect()
    }

    /// For how long a member has not answered.
    pub(super) fn silence(&self, url: &str) -> Option<Duration> {
        self.state.lock().silent_since(url).map(|since| since.elapsed())
    }

    /// The members that a request can be sent to.
    pub(super) fn candidates(&self, kind: RequestKind) -> Candidates {
        let mut state = self.state.lock();
        let outage = state.outage();
        let mut members: Vec<&MemberState> = state.members.iter().collect();

        // Stale reads go round-robin, but prefer the members in this zone.
        if kind == RequestKind::AnyRead {
            let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
            let count = members.len().max(1);
            members.rotate_left(rotation % count);
            small::sort_by_key(&mut members, |member| !member.is_near);
        }

        // An unresponsive member would cost a whole timeout. If it leads, the other members
        // redirect to it. Discovery notices when it responds again.
        if members.iter().any(|member| member.silent_since.is_none()) {
            members.retain(|member| member.silent_since.is_none());
        }

        Candidates {
            id: self.id,
            group: Arc::clone(&self.name),
            outage,
            leader: state.leader.clone(),
            members: members.into_iter().map(|member| member.contact.clone()).collect(),
        }
    }

    /// Updates the view with what the members report about their group.
    pub(super) fn learn(&self, report: &Identity) {
        let mut state = self.state.lock();

        // Replace the members, but keep what this coordinator has observed about each.
        let members = report.members.iter().cloned();
        let members = members.map(|member| MemberState {
            silent_since: state.silent_since(&member.url),
            is_near: state.member(&member.url).is_some_and(|known| known.is_near),
            cluster_port: state.member(&member.url).and_then(|known| known.cluster_port),
            contact: member.into(),
        });
        let members = members.collect();
        let old_members = std::mem::replace(&mut state.members, members);
        for old in old_members {
            if old.contact.node.is_some() && state.member(&old.contact.url).is_none() {
                state.removed = Some(old.contact);
            }
        }

        state.memory = report.memory;
        state.dates = report.dates;
        state.voter_shortage.clone_from(&report.voter_shortage);
        state.is_restoring = report.replacements.is_restoring;

        // A report may be stale, so versions and the level never go back.
        state.users_version = state.users_version.max(report.users_version);
        state.catalog_version = state.catalog_version.max(report.catalog_version);
        if report.settings.metadata.version >= state.settings.metadata.version {
            state.settings.clone_from(&report.settings);
        }
        state.level = state.level.max(report.level);

        state.set_leader(report.leader.clone().map(Contact::from));
        state.outage(); // Starts or ends the outage.
        // A group with too few voters is about to get new members.
        let is_doubtful = state.leader.is_none() || state.voter_shortage.is_some();
        self.doubtful.store(is_doubtful, Ordering::Relaxed);
        self.leader_changed.notify_waiters();
    }

    /// Records a new leader that a replica in this process has seen.
    pub(super) fn set_leader(&self, leader: Contact) {
        self.state.lock().set_leader(Some(leader));
        self.leader_changed.notify_waiters();
    }

    /// Forgets the leader, because no member answers.
    pub(super) fn forget_leader(&self) {
        self.state.lock().leader = None;
        self.doubt();
    }

    /// Records what a member has said about itself.
    pub(super) fn describe(&self, url: &str, is_near: bool, cluster_port: Option<u16>) {
        let mut state = self.state.lock();
        if let Some(member) = state.members.iter_mut().find(|member| *member.contact.url == *url) {
            member.is_near = is_near;
            member.cluster_port = cluster_port;
        }
    }

    /// Records whether a member is silent. A silence counts from the first missing reply.
    pub(super) fn set_silent(&self, url: &str, silent: bool) {
        let mut state = self.state.lock();
        let member = state.members.iter_mut().find(|member| *member.contact.url == *url);
        if let Some(member) = member {
            let since = member.silent_since.unwrap_or_else(Instant::now);
            member.silent_since = if silent { Some(since) } else { None };
        }
    }

    /// Updates the view with the result of an attempt. Returns whether discovery should poll the
    /// members.
    pub(super) fn observe<T>(
        &self,
        kind: RequestKind,
        member: &Contact,
        result: &AttemptResult<T>,
    ) -> bool {
        // What the result proves: whether the member is silent, and whether it leads. `None` means
        // that the result doesn't tell.
        let needs_leader = kind != RequestKind::AnyRead;
        let (silent, leads) = match result {
            Ok(Ok(_)) if needs_leader => (Some(false), Some(true)),
            Ok(Err(Error::NotLeader { .. } | Error::Failover { .. })) => (Some(false), Some(false)),
            Ok(_) => (Some(false), None),
            // The call has not left this process. That says nothing about the member.
            Err(CallError::Overloaded(_) | CallError::Abandoned) => (None, None),
            // A slow leader still leads.
            Err(CallError::Late(_)) if needs_leader => (None, None),
            Err(_) => (Some(true), Some(false)),
        };

        if let Some(silent) = silent {
            self.set_silent(&member.url, silent);
        }

        // The leader changes only if the result contradicts the view.
        let mut state = self.state.lock();
        let was_leader = state.leader.as_ref().is_some_and(|leader| leader.url == member.url);
        if let Some(leads) = leads
            && leads != was_leader
        {
            state.set_leader(match result {
                Ok(Ok(_)) => Some(member.clone()),
                Ok(Err(Error::NotLeader { leader } | Error::Failover { leader })) => {
                    leader.clone().map(Contact::from)
                }
                _ => None,
            });
            self.leader_changed.notify_waiters();
        }

        let doubtful = state.leader.is_none();
        if doubtful {
            self.doubt();
        }
        doubtful
    }

    /// Makes discovery poll all members.
    pub(super) fn doubt(&self) {
        self.doubtful.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_doubtful(&self) -> bool {
        self.doubtful.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_reads_prefer_replicas_in_the_same_zone() {
        let urls = ["http://a", "http://b", "http://c"].map(String::from).to_vec();
        let group =
            GroupView::new(&Group { id: GroupId(1), name: "g".into(), urls, leaving: false });
        let first = || {
            let asked =
                (0..6).map(|_| group.candidates(RequestKind::AnyRead).members[0].url.to_string());
            asked.collect::<std::collections::BTreeSet<_>>().len()
        };
        assert_eq!(first(), 3, "round-robin over all members");
        group.describe("http://b", true, None);
        assert_eq!(first(), 1);
        group.describe("http://c", true, None);
        assert_eq!(first(), 2, "round-robin within the zone");
        group.set_silent("http://b", true);
        group.set_silent("http://c", true);
        assert_eq!(&*group.candidates(RequestKind::AnyRead).members[0].url, "http://a");
    }
}
