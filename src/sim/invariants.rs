//! The invariants of Raft inside a group, and of coordinators ([`Rings`]). They are checked every
//! millisecond.
//!
//! They follow figure 3 of the Raft paper (Ongaro and Ousterhout, 2014). In this implementation,
//! one term can have several leaders, one after the other, so a leader is identified by its term
//! and node:
//!
//! - **Election safety**: only one process ever leads with a given term and node.
//! - **Log matching**: an entry has the same content and the same predecessor in all logs.
//! - **Leader completeness**: a leader has all entries that were committed before its election.
//! - **State machine safety**: all replicas apply the same entry at an index, and have the same
//!   state after it.
//! - **Lease safety**: a read under a lease would see every entry that any replica has applied.
//! - A replica's vote never goes back, not even after a restart. Its commit index and its applied
//!   index never go back while its process runs.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use keyspace::event::KeyEvent;
use sagedb_protocol::command::Action;
use sagedb_protocol::log::{Entry, Payload};
use sagedb_types::codec;
use sagedb_types::ids::{Index, LogId, NodeId, StateHash, Term, Vote};
use sagedb_types::key::Key;
use sagedb_types::ring::ranges::intersection;
use sagedb_types::ring::topology::{Claim, Epoch, Topology};

use crate::raft::Inspection;
use crate::sim::net::HostAddr;
use crate::sim::node::SimNode;

/// The last observation of a replica.
struct Seen {
    incarnation: u64,
    inspection: Inspection,
    /// The last entry of its log that was checked.
    checked: Option<LogId>,
}

/// The id of an entry, ordered by term, leader and index.
type LogEntryKey = (Term, NodeId, Index);

/// All observations of one group.
#[derive(Default)]
pub(in crate::sim) struct Invariants {
    seen: BTreeMap<HostAddr, Seen>,
    /// The address and process of each leader.
    leaders: BTreeMap<(Term, NodeId), (HostAddr, u64)>,
    /// The content and the predecessor of each entry.
    entries: BTreeMap<LogEntryKey, (u64, Option<LogId>)>,
    /// The entry applied at each index, and the state after it.
    applied: BTreeMap<Index, (LogId, StateHash)>,
    /// The newest committed entry.
    committed: Option<LogId>,
    /// The last vote of each replica.
    votes: BTreeMap<NodeId, Vote>,
    /// The keys that new entries evict, until the run takes them.
    pub(in crate::sim) evicted: Vec<Key>,
    /// The number of compared states.
    pub(in crate::sim) compared: u64,
    /// The number of leaders.
    pub(in crate::sim) elected: u64,
    /// Whether a replica has stepped the group's time forward, until the run takes note.
    pub(in crate::sim) has_stepped: bool,
}

fn entry_id(id: &LogId) -> LogEntryKey {
    (id.term, id.leader, id.index)
}

impl Invariants {
    /// The claim of a replica's group in a ring, as it was last seen.
    pub(in crate::sim) fn claim(&self, addr: HostAddr) -> Option<&Arc<Claim>> {
        self.seen.get(&addr)?.inspection.claim.as_ref()
    }

    /// The replicas that led when they were last checked.
    pub(in crate::sim) fn leaders(&self) -> impl Iterator<Item = &Inspection> {
        self.seen.values().map(|seen| &seen.inspection).filter(|seen| seen.leads)
    }

    /// Whether a replica converted dates when it was last checked.
    pub(in crate::sim) fn converts_dates(&self) -> bool {
        self.seen.values().any(|seen| seen.inspection.time.dates.is_active())
    }

    /// Checks one replica. Returns the violated invariant.
    pub(in crate::sim) fn check(&mut self, node: &SimNode) -> Result<(), String> {
        let before = self.seen.remove(&node.addr);
        let before = before.filter(|before| before.incarnation == node.incarnation);
        let known = before.as_ref().map(|before| &before.inspection);
        let Some(now) = node.inspect(known) else { return Ok(()) };

        self.check_vote(before.as_ref(), &now)?;
        if let Some(before) = &before {
            goes_on("what is committed", before.inspection.committed, now.committed)?;
            goes_on("what is applied", before.inspection.applied, now.applied)?;
        }
        self.has_stepped |= now.time.stepped_ms > known.map_or(0, |known| known.time.stepped_ms);

        let unchanged = before.as_ref().is_some_and(|before| {
            before.inspection.last == now.last && before.inspection.cuts == now.cuts
        });
        let mut checked = before.as_ref().and_then(|before| before.checked);
        if !unchanged {
            let cut = before.as_ref().is_none_or(|before| before.inspection.cuts != now.cuts);
            checked = self.check_log(node, if cut { None } else { checked })?;
        }

        if before.as_ref().is_none_or(|before| before.inspection.applied != now.applied) {
            self.check_state(&now)?;
        }
        let led = before.as_ref().is_some_and(|before| before.inspection.leads);
        if now.leads {
            self.check_leader(node, &now, led)?;
        }
        self.check_lease(&now)?;

        let seen = Seen { incarnation: node.incarnation, inspection: now, checked };
        self.seen.insert(node.addr, seen);
        Ok(())
    }

    fn check_vote(&mut self, before: Option<&Seen>, now: &Inspection) -> Result<(), String> {
        let rank = |vote: &Vote| (vote.term, vote.node, vote.committed);
        let known = before.map(|before| before.inspection.vote);
        // A new process may not have read its vote yet.
        let started = before.is_some_and(|before| before.inspection.vote.term > 0);
        let kept = self.votes.get(&now.node).filter(|_| started || now.vote.term > 0);

        for earlier in known.iter().chain(kept) {
            if rank(&now.vote) < rank(earlier) {
                let node = now.node;
                return Err(format!("the vote of {node} goes back: {earlier:?}, {:?}", now.vote));
            }
        }

        if now.vote.term > 0 {
            // A crash may forget that the candidate has won, which is no promise.
            self.votes.insert(now.node, Vote { committed: false, ..now.vote });
        }
        Ok(())
    }

    /// Checks a log after the entry `checked`. Returns its last entry.
    fn check_log(
        &mut self,
        node: &SimNode,
        checked: Option<LogId>,
    ) -> Result<Option<LogId>, String> {
        let from = checked.map_or(0, |checked| checked.index + 1);
        let mut before = checked;
        for entry in node.entries_from(from) {
            let mut hasher = DefaultHasher::new();
            hasher.write(&codec::encode(&entry.payload));
            let content = hasher.finish();

            let known = self.entries.entry(entry_id(&entry.id)).or_insert_with(|| {
                self.evicted.extend(evicted_keys(&entry));
                (content, before)
            });
            if known.0 != content {
                return Err(format!("log matching: two entries are {}", entry.id));
            }

            // The predecessor of the first entry in a log is unknown.
            match (known.1, before) {
                (Some(one), Some(other)) if one != other => {
                    return Err(format!("log matching: {one} and {other} before {}", entry.id));
                }
                (None, Some(_)) => known.1 = before,
                (Some(_) | None, _) => {}
            }
            before = Some(entry.id);
        }
        Ok(before)
    }

    fn check_state(&mut self, now: &Inspection) -> Result<(), String> {
        let Some(applied) = now.applied else { return Ok(()) };
        self.compared += 1;
        let (id, hash) = *self.applied.entry(applied.index).or_insert((applied, now.hash));
        if id != applied {
            return Err(format!("state machine safety: {id} and {applied} are applied"));
        }

        if hash != now.hash {
            let node = now.node;
            return Err(format!(
                "state machine safety: {node} has state {} at {applied}, another {hash}",
                now.hash
            ));
        }

        self.committed = self.committed.max(Some(applied));
        Ok(())
    }

    /// Clients seldom notice a wrong lease: one must read the right key within milliseconds.
    fn check_lease(&self, now: &Inspection) -> Result<(), String> {
        if let (Some(index), Some(committed)) = (now.lease_index, self.committed)
            && index < committed.index
        {
            let node = now.node;
            return Err(format!("lease safety: {node} would read at {index}, before {committed}"));
        }
        Ok(())
    }

    fn check_leader(&mut self, node: &SimNode, now: &Inspection, led: bool) -> Result<(), String> {
        let leadership = (now.vote.term, now.vote.node);
        if now.vote.node != now.node || !now.vote.committed {
            return Ok(()); // It has just voted for another candidate.
        }

        let me = (node.addr, node.incarnation);
        let holder = *self.leaders.entry(leadership).or_insert_with(|| {
            self.elected += 1;
            me
        });
        if holder != me {
            return Err(format!("election safety: {holder:?} and {me:?} lead as {leadership:?}"));
        }

        let Some(committed) = self.committed else { return Ok(()) };
        if led || (committed.term, committed.leader) >= leadership {
            return Ok(());
        }

        let held = node.entries_from(committed.index).first().map(|entry| entry.id);
        let has = match held {
            Some(held) if held.index == committed.index => held == committed,
            Some(_) | None => now.applied.is_some_and(|applied| applied >= committed),
        };
        if !has {
            let last = now.last;
            return Err(format!(
                "leader completeness: {leadership:?} lacks {committed}, its log ends at {last:?}"
            ));
        }
        Ok(())
    }
}

fn evicted_keys(entry: &Entry) -> Vec<Key> {
    let Payload::Batch(batch) = &entry.payload else { return Vec::new() };
    let effects = batch.commands.iter().flat_map(|command| match &command.action {
        Action::Commit(commit) => &commit.effects[..],
        _ => &[],
    });
    effects.filter(|it| it.event == Some(KeyEvent::Evicted)).map(|it| it.key.clone()).collect()
}

fn goes_on(what: &str, before: Option<LogId>, now: Option<LogId>) -> Result<(), String> {
    if before.map(|id| id.index) > now.map(|id| id.index) {
        return Err(format!("{what} goes back from {before:?} to {now:?}"));
    }
    Ok(())
}

/// The newest ranges that each group has owned.
#[derive(Default)]
pub(in crate::sim) struct Owners {
    claims: BTreeMap<usize, Arc<Claim>>,
    /// How often the ranges of a group have changed.
    pub(in crate::sim) changes: u64,
}

impl Owners {
    /// Checks that no point of the ring has two owners.
    pub(in crate::sim) fn check(&mut self, group: usize, claim: &Arc<Claim>) -> Result<(), String> {
        let since = |claim: &Arc<Claim>| (claim.topology.cluster, claim.owner_since);
        let known = self.claims.get(&group);
        if known.is_some_and(|known| since(known) >= since(claim)) {
            return Ok(());
        }

        self.changes += u64::from(known.is_some());
        self.claims.insert(group, Arc::clone(claim));

        let others = self.claims.iter().filter(|(other, _)| **other != group);
        let mut others =
            others.filter(|(_, other)| other.topology.cluster == claim.topology.cluster);
        match others.find(|(_, other)| !intersection(&other.owned, &claim.owned).is_empty()) {
            Some((other, theirs)) => {
                Err(format!("owners: groups {other} and {group} share keys: {theirs:?}, {claim:?}"))
            }
            None => Ok(()),
        }
    }
}

/// The topologies of coordinators. An epoch has one topology, so all coordinators agree on the
/// group of a key.
#[derive(Default)]
pub(in crate::sim) struct Rings(BTreeMap<Epoch, Topology>);

impl Rings {
    /// Checks the topology of the coordinator at `addr`. Returns the violated invariant.
    pub(in crate::sim) fn check(
        &mut self,
        addr: HostAddr,
        topology: &Topology,
    ) -> Result<(), String> {
        match self.0.get(&topology.epoch) {
            Some(known) if known == topology => Ok(()),
            Some(known) => {
                Err(format!("one ring: {addr} serves by {topology:?}, another by {known:?}"))
            }
            None => {
                self.0.insert(topology.epoch, topology.clone());
                Ok(())
            }
        }
    }
}
