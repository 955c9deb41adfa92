//! Reads and changes the cluster metadata. [`sagedb_base::metadata`] has the design.
//!
//! Each kind of metadata is a versioned value of the whole cluster, such as the users or the
//! settings. Each group has a copy. A change is a compare-and-set in the home group, whose log
//! thereby orders all changes, and is then copied to the other groups. [`MetadataRepair`] updates
//! the groups that have missed it.

use std::sync::Arc;
use std::time::Duration;

use sagedb_base::limits::ROUTE_PAUSE_MAX;
use sagedb_base::metadata::{ClusterMetadata, MetadataKind};
use sagedb_base::runtime::{self, join_all};
use sagedb_protocol::command::{Action, Outcome, Refusal};
use sagedb_protocol::versions::NEWEST;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::timeouts::distance;
use tokio_util::task::AbortOnDropHandle;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::ring_snapshot::RingSnapshot;
use crate::retry::RequestKind;
use crate::retry::call::ReadMetadata;

/// How long a change of the users, or a repair, waits for the other groups.
const COPY_TIMEOUT: Duration = Duration::from_millis(500);

/// Reads from a group that has the newest known version. A node prefers its own groups, so that no
/// group is polled by all nodes of a large cluster.
pub(in crate::coordinator) async fn read(
    dispatcher: &Dispatcher,
    call: ReadMetadata,
    deadline: Deadline,
) -> Result<Option<ClusterMetadata>, Error> {
    let ring = dispatcher.ring.active_by(deadline).await?;

    // The criteria, the most important first: availability, the version, and then locality.
    let rank = |group: &&Arc<GroupView>| {
        let is_up = (group.leader().is_some(), group.unreachable().len() < group.members().len());
        let is_own = dispatcher.connections.replica(group.id).is_some();
        let version = group.version(call.kind).max(call.known);
        // A change may have missed a group that has just joined, and has no keys yet.
        let has_keys = ring.key_in(group.id).is_some();
        (is_up, version, has_keys, !group.is_doubtful(), is_own, group.id == ring.topology.home)
    };
    let group = ring.groups.iter().max_by_key(rank);
    let metadata = dispatcher.send(group.ok_or_else(no_group)?, &call, deadline).await?;

    // A group without a leader may have a later change. A starting node must not miss it.
    let known = metadata.as_ref().map_or(call.known, |metadata| metadata.version);
    let later = ring.groups.iter().filter(|group| group.version(call.kind) > known);
    let Some(later) = later.max_by_key(|group| group.version(call.kind)) else {
        return Ok(metadata);
    };

    let stale = ReadMetadata { known, consistency: Consistency::Stale, ..call };
    match dispatcher.send(later, &stale, deadline).await {
        Ok(Some(metadata)) => Ok(Some(metadata)),
        _ if call.known > 0 => Ok(metadata),
        _ => {
            Err(Error::unavailable("no available shard has the newest users, settings or indexes"))
        }
    }
}

/// Stores the next version of cluster metadata. If another change came first, returns the current
/// version instead.
pub(in crate::coordinator) async fn write(
    dispatcher: &Dispatcher,
    kind: MetadataKind,
    metadata: ClusterMetadata,
    deadline: Deadline,
) -> Result<Option<ClusterMetadata>, Error> {
    let mut ring = dispatcher.ring.active_by(deadline).await?;
    if kind == MetadataKind::Users && ring.level() < NEWEST {
        check_old_nodes_know(&metadata.text)?;
    }
    let known = metadata.version - 1;
    let read_newer = ReadMetadata { kind, known, consistency: Consistency::Linearizable };

    loop {
        // A former home group may have a change that its successor lacks. It stays in the ring
        // until that is repaired.
        let leaving = ring.topology.groups.iter().filter(|group| group.leaving);
        let leaving: Vec<_> = leaving.filter_map(|group| ring.group(group.id)).collect();
        for group in leaving {
            if let Some(current) = dispatcher.send(group, &read_newer, deadline).await? {
                return Ok(Some(current));
            }
        }

        // The log of the home group orders all changes.
        let home = ring.group(ring.topology.home).ok_or_else(no_group)?;
        let change = || match kind {
            MetadataKind::Users => Action::ChangeUsers(metadata.clone()),
            MetadataKind::Settings => Action::ChangeSettings(metadata.clone()),
            MetadataKind::Catalog => Action::ChangeCatalog(metadata.clone()),
        };
        match dispatcher.propose(home, RequestKind::Write, &change, deadline).await?.1 {
            Outcome::Done => {
                let others = ring.groups.iter().filter(|group| group.id != home.id);
                let others: Vec<_> = others.cloned().collect();
                return spread(dispatcher, kind, &metadata, &others, deadline).await.map(|()| None);
            }
            Outcome::Refused(Refusal::NotHome) => {}
            _ => {
                // Either another change came first, or this is a new home group that still lacks
                // the last change.
                if let Some(current) = dispatcher.send(home, &read_newer, deadline).await? {
                    return Ok(Some(current));
                }
            }
        }
        ring = dispatcher.ring.refresh(&ring, ROUTE_PAUSE_MAX, deadline).await?;
    }
}

/// Refuses ACL rules that name a command of the newest protocol. A node of the last release can't
/// parse such users, and so would neither start nor learn of later changes.
fn check_old_nodes_know(users: &str) -> Result<(), Error> {
    const NEW_COMMANDS: [&str; 3] = ["lmovem", "zmove", "zmovemember"];

    let rules = users.split([' ', '\n', '(', ')', '|']);
    let mut commands = rules.filter_map(|rule| rule.strip_prefix(['+', '-']));
    match commands.find(|name| NEW_COMMANDS.contains(name)) {
        Some(name) => Err(Error::ChangeRefused {
            reason: format!("a rule can name {name} only after `sage cluster finalize`"),
        }),
        None => Ok(()),
    }
}

/// Copies a change to the other groups. [`MetadataRepair`] updates those that are late. A node
/// reads the users from any group, but the other kinds apply to a group only once it has them.
pub(in crate::coordinator) async fn spread(
    dispatcher: &Dispatcher,
    kind: MetadataKind,
    metadata: &ClusterMetadata,
    groups: &[Arc<GroupView>],
    deadline: Deadline,
) -> Result<(), Error> {
    let needs_all = kind != MetadataKind::Users;
    let deadline =
        if needs_all { deadline } else { Deadline::after(distance::timeout(COPY_TIMEOUT)) };

    let copies = groups.iter().map(|group| copy(dispatcher, kind, metadata, group, deadline));
    match join_all(copies).await.into_iter().zip(groups).find(|(copied, _)| copied.is_err()) {
        Some((_, late)) if needs_all => Err(Error::outcome_unknown(format!(
            "the change is stored, but applies to shard {} only when that is available",
            late.name
        ))),
        _ => Ok(()),
    }
}

/// Copies metadata to one group.
pub(super) async fn copy(
    dispatcher: &Dispatcher,
    kind: MetadataKind,
    metadata: &ClusterMetadata,
    group: &GroupView,
    deadline: Deadline,
) -> Result<(), Error> {
    let action = || match kind {
        MetadataKind::Users => Action::CopyUsers(metadata.clone()),
        MetadataKind::Settings => Action::CopySettings(metadata.clone()),
        MetadataKind::Catalog => Action::CopyCatalog(metadata.clone()),
    };
    dispatcher.propose(group, RequestKind::IdempotentWrite, &action, deadline).await.map(drop)
}

fn no_group() -> Error {
    Error::unavailable("the ring has no home shard")
}

/// Anti-entropy: copies the newest version of cluster metadata to the groups that were down, or are
/// new.
pub(in crate::coordinator) struct MetadataRepair {
    kind: MetadataKind,
    task: Option<AbortOnDropHandle<()>>,
}

impl MetadataRepair {
    pub(in crate::coordinator) fn new(kind: MetadataKind) -> Self {
        Self { kind, task: None }
    }

    /// Returns whether all groups with a leader have the same version.
    pub(in crate::coordinator) fn advance(
        &mut self,
        dispatcher: &Arc<Dispatcher>,
        ring: &RingSnapshot,
    ) -> bool {
        let kind = self.kind;
        let with_leader = || ring.groups.iter().filter(|group| group.leader().is_some());
        let Some(newest) = with_leader().max_by_key(|group| group.version(kind)).cloned() else {
            return true;
        };

        let behind = with_leader().filter(|group| group.version(kind) < newest.version(kind));
        let behind: Vec<_> = behind.cloned().collect();
        if behind.is_empty() {
            return true;
        }

        if self.task.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            let task = repair(Arc::clone(dispatcher), kind, newest, behind);
            self.task = Some(AbortOnDropHandle::new(runtime::spawn(task)));
        }
        false
    }
}

/// Reads the metadata from the group `newest`, and copies it to the groups that lack it.
async fn repair(
    dispatcher: Arc<Dispatcher>,
    kind: MetadataKind,
    newest: Arc<GroupView>,
    behind: Vec<Arc<GroupView>>,
) {
    let read = async |group: &GroupView, known| {
        let call = ReadMetadata { kind, known, consistency: Consistency::Linearizable };
        dispatcher.send(group, &call, Deadline::after(distance::timeout(COPY_TIMEOUT))).await
    };
    let Ok(Some(metadata)) = read(&newest, 0).await else { return };

    for group in behind {
        // Usually the group has the metadata, and only its last report is old.
        if let Ok(None) = read(&group, metadata.version - 1).await {
            let deadline = Deadline::after(distance::timeout(COPY_TIMEOUT));
            copy(&dispatcher, kind, &metadata, &group, deadline).await.ok();
        }
        group.doubt();
    }
}
