//! Prepares a state from a corrupt snapshot for the replay of its log.
//!
//! `store::snapshot::salvage` reads the intact blocks, and `store::lost` keeps the replay from
//! inventing values. This module takes from the log what else the replay needs.

use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, ensure};
use keyspace::redis::names;
use rustc_hash::FxHashSet;
use sagedb_protocol::command::{Action, Batch, BatchId};
use sagedb_protocol::cross_shard::TxnStep;
use sagedb_protocol::log::Payload;
use sagedb_types::ids::{Index, LogId, NodeId};

use crate::store::datadir::check::CheckReport;
use crate::store::open_txns::OpenTxn;
use crate::store::snapshot::{position_in_name, salvage};
use crate::store::state::State;
use crate::store::wal::ReadLog;

/// The intact part of a replica's newest snapshot, with [`State::lost`]. Blocks.
///
/// # Errors
/// If the disk fails, or if the log can't be replayed without the snapshot's lost header.
pub(super) fn snapshot(report: &CheckReport, log: &ReadLog) -> anyhow::Result<State> {
    let path = &report.snapshots.last().context("it has no snapshot")?.file;
    let file = File::open(path)?;
    let mut state = salvage(&file, file.metadata()?.len())?;
    let mut lost = Arc::unwrap_or_clone(state.lost.take().unwrap_or_default());

    if lost.lacks_header() {
        // The name has no leader. The lowest id sorts before all later entries.
        let named = position_in_name(path).flatten();
        state.applied = named.map(|(index, term)| LogId { term, leader: NodeId(0), index });
        let group = report.group.context("its shard is unknown")?;
        state.group = Some((group, report.group_name().into()));
        state.head = find_head(log, state.next_index())?;
    } else if lost.txns > 0 {
        let known = state.open_txns.count();
        reopen_txns(&mut state, log)?;
        lost.txns = lost.txns.saturating_sub(state.open_txns.count() - known);
    }

    // A lost transaction may have written any key. An import may have kept any expired key.
    let may_retain = lost.ranges.iter().any(|range| range.contains(&names::retention("")));
    lost.suspects_all = lost.txns > 0 || (may_retain && has_import(log, state.next_index())?);
    Ok(State { lost: Some(Arc::new(lost)), ..state })
}

/// Visits the batches in these entries, except those that have got another index than they need.
fn for_each_batch(
    log: &ReadLog,
    entries: Range<Index>,
    mut visit: impl FnMut(Batch),
) -> anyhow::Result<()> {
    for entries in log.entries(entries) {
        for entry in entries? {
            if let Payload::Batch(batch) = entry.payload
                && batch.index == entry.id.index
            {
                visit(batch);
            }
        }
    }
    Ok(())
}

/// The [head](State::head) of the state before the entry `next`: the one parent that the later
/// batches name, but that is none of them.
fn find_head(log: &ReadLog, next: Index) -> anyhow::Result<BatchId> {
    let mut seen = FxHashSet::default();
    let mut heads = Vec::new();
    let mut has_moves = false;
    for_each_batch(log, next..log.run_at(next).end, |batch| {
        if seen.insert(batch.parent.0) {
            heads.push(batch.parent);
        }
        seen.insert(batch.id.0);
        has_moves |= batch.commands.iter().any(|command| matches!(command.action, Action::Move(_)));
    })?;

    ensure!(!has_moves, "its header is corrupt, and keys have moved between shards since");
    ensure!(heads.len() <= 1, "its header is corrupt, and the log doesn't say which writes count");
    Ok(heads.pop().unwrap_or_default())
}

/// Restores the transactions that were open at the snapshot, from the entries that the log has kept
/// before it.
fn reopen_txns(state: &mut State, log: &ReadLog) -> anyhow::Result<()> {
    let next = state.next_index();
    let mut batches = Vec::new();
    for_each_batch(log, log.run_at(next).start..next, |mut batch| {
        batch.commands.retain(|command| match &command.action {
            Action::Commit(commit) => commit.decided.is_some(),
            action => matches!(action, Action::Prepare(..)) || action.txn_step().is_some(),
        });
        batch.commands.shrink_to_fit();
        batches.push(batch);
    })?;

    // Follow the parents from the head, which skips rejected batches. So the end of a transaction
    // comes before its start.
    let mut head = state.head;
    let mut finished = FxHashSet::default();
    let mut forgotten = FxHashSet::default();
    for batch in batches.iter().rev() {
        if batch.id != head {
            continue;
        }
        head = batch.parent;

        for command in batch.commands.iter().rev() {
            let mut open = None;
            match (&command.action, command.action.txn_step()) {
                (_, Some(TxnStep::Finish { txn, .. })) => drop(finished.insert(*txn)),
                (_, Some(TxnStep::Forget { write })) => drop(forgotten.insert(*write)),
                (Action::Prepare(txn, prepared), _) if !finished.contains(txn) => {
                    open = Some(OpenTxn::Prepared(*txn, Arc::clone(prepared)));
                }
                (Action::Commit(commit), _) => {
                    if let (Some((write, _)), Some(decided)) = (&commit.session, &commit.decided)
                        && !forgotten.contains(write)
                    {
                        open = Some(OpenTxn::Decided(*write, decided.clone()));
                    }
                }
                _ => {}
            }

            // The state refuses a record that it has from an intact block.
            if let Some(open) = open {
                state.open_txns.restore(open).ok();
            }
        }
    }
    Ok(())
}

/// Whether `sage migrate` has written to the group from the entry `next` on.
fn has_import(log: &ReadLog, next: Index) -> anyhow::Result<bool> {
    let prefix = names::migration();
    let mut found = false;
    for_each_batch(log, next..log.run_at(next).end, |batch| {
        for command in &batch.commands {
            if let Action::Commit(commit) = &command.action {
                let mut keys = commit.effects.iter().map(|effect| effect.key.as_str());
                found |= keys.any(|key| key.starts_with(prefix.as_str()));
            }
        }
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use keyspace::Effect;
    use keyspace::chunk::Chunk;
    use keyspace::collections::list::End;
    use keyspace::collections::{List, ListMutation};
    use keyspace::effect::EffectOp;
    use keyspace::event::KeyEvent;
    use sagedb_base::limits::{SNAPSHOT_BLOCK_BYTES, WAL_SEGMENT_BYTES_DEFAULT};
    use sagedb_protocol::cross_shard::{Decision, Prepared, TxnId};
    use sagedb_protocol::moves::{Copied, LastPart, MoveStep, Ranges};
    use sagedb_types::ids::{GroupId, SessionId};
    use sagedb_types::item::Expiry;
    use sagedb_types::key::Key;
    use sagedb_types::kv::write_id::SessionWriteId;
    use sagedb_types::value::Value;

    use super::*;
    use crate::offline::{RecoveryOptions, directories, recover};
    use crate::store::apply::apply;
    use crate::store::disk::Real;
    use crate::store::snapshot::Snapshots;
    use crate::store::testing::{claim, commit, entry, put};
    use crate::store::wal::{Wal, WalOptions};

    const TXN: TxnId = TxnId {
        decides: GroupId(2),
        write: SessionWriteId { session: SessionId(1), slot: 0, seq: 1 },
    };

    /// The corrupt block: that of the keys before `m`, or the last one.
    #[derive(Clone, Copy)]
    enum Block {
        First,
        Last,
    }

    fn key(name: &str) -> Key {
        Key::new(name).unwrap()
    }

    fn list(elements: &[&str]) -> Value {
        Value::collection(elements.iter().map(|text| text.as_bytes()).collect::<List>().into())
    }

    fn push(name: &str, version: u64) -> Effect {
        let push = ListMutation::Push(End::Right, vec![b"more"[..].into()]);
        Effect { key: key(name), op: EffectOp::Mutate(push.into()), version, event: None }
    }

    fn prepare(effect: Effect) -> Action {
        let prepared = Prepared { effects: vec![effect], read: [].into(), ts: 1, timeout_at: 1 };
        Action::Prepare(TXN, Arc::new(prepared))
    }

    fn finish() -> Action {
        Action::EndTxn(TxnStep::Finish { txn: TXN, decision: Decision::Commit })
    }

    /// Salvages a replica whose snapshot has the list `a` and the actions `before`, and whose log
    /// has `kept` entries before the actions `after`. Returns the length of the list `a`.
    async fn salvaged(
        block: Block,
        before: &[Action],
        kept: usize,
        after: &[Action],
    ) -> Option<usize> {
        let large = Value::bytes(vec![0; SNAPSHOT_BLOCK_BYTES]);
        let setup = [
            Action::CreateGroup { group: GroupId(1), name: "shard".into() },
            Action::Claim(Box::new(claim(1, 1, "low"))),
            commit(vec![put(key("a"), list(&["first"]), 1), put(key("m"), large, 1)]),
        ];
        let id = |index| LogId { term: 1, leader: NodeId(1), index };
        let actions = (0..).zip([&setup, before, after].concat());
        let entries: Vec<_> = actions.map(|(index, action)| entry(id(index), 10, action)).collect();
        let covered = &entries[..entries.len() - after.len()];

        let dir = tempfile::tempdir().unwrap();
        let mut state = State::default();
        for entry in covered {
            apply(&mut state, entry);
        }
        let snapshots = Snapshots::open(Arc::new(Real), &dir.path().join("snapshot")).unwrap();
        let path = snapshots.write(&state).unwrap().path;
        let mut file = std::fs::read(&path).unwrap();
        let offset = match block {
            Block::First => 16 + u32::from_le_bytes(file[12..16].try_into().unwrap()) as usize + 14,
            Block::Last => file.len() - 18,
        };
        file[offset] ^= 1;
        std::fs::write(path, file).unwrap();

        let (disk, segment_bytes) = (Arc::new(Real), WAL_SEGMENT_BYTES_DEFAULT);
        let options =
            WalOptions { disk, dir: dir.path().join("wal"), node: NodeId(1), segment_bytes };
        let wal = Wal::open(options).unwrap();
        wal.append(entries.clone(), Box::new(drop)).unwrap();
        wal.purge(covered[covered.len() - 1 - kept].id).await.unwrap();
        wal.close().await.unwrap();

        let replicas = directories::open(&[dir.path().to_owned()], true).unwrap();
        let progress = &|_: std::fmt::Arguments<'_>| ();
        let options =
            RecoveryOptions { until: None, allows_partial: true, memory_max: 0, progress };
        let state = recover(&replicas, options).unwrap().states().next().unwrap().unwrap();
        assert!(state.map.get(&key("m")).is_some(), "an intact key is lost");
        state.map.get(&key("a")).map(|item| item.value.as_collection().unwrap().records())
    }

    #[tokio::test]
    async fn a_cross_shard_transaction_does_not_build_on_a_lost_key() {
        let prepared = [prepare(push("a", 2))];
        assert_eq!(salvaged(Block::First, &prepared, 0, &[finish()]).await, None);
        assert_eq!(salvaged(Block::First, &[], 0, &[prepare(push("a", 2)), finish()]).await, None);

        let replaces = [prepare(put(key("a"), list(&["new"]), 2))];
        assert_eq!(salvaged(Block::First, &replaces, 0, &[finish()]).await, Some(1));
    }

    #[tokio::test]
    async fn a_lost_transaction_comes_from_the_log_or_nothing_builds_on_its_keys() {
        let prepared = [prepare(push("a", 2))];
        let after = [finish(), commit(vec![push("a", 3)])];
        assert_eq!(salvaged(Block::Last, &prepared, 1, &after).await, Some(3));
        assert_eq!(salvaged(Block::Last, &prepared, 0, &after).await, None);
    }

    #[tokio::test]
    async fn a_kept_pop_does_not_return_to_a_lost_list() {
        let kept = [commit(vec![put(names::kept(1, 1, 1), list(&["a", "left", "job"]), 0)])];
        assert_eq!(salvaged(Block::First, &kept, 0, &[]).await, None);
        assert_eq!(salvaged(Block::Last, &kept, 0, &[]).await, Some(1));
    }

    #[tokio::test]
    async fn a_value_that_an_import_has_retained_is_not_created_anew() {
        let expiry = |expires: Expiry, version| {
            let op = EffectOp::SetExpiry(expires);
            Effect { key: key("a"), op, version, event: Some(KeyEvent::Expire) }
        };
        let retention = put(names::retention("1"), Value::text(""), 1);
        let before = [commit(vec![retention, expiry(Some(5).into(), 2)])];
        let checkpoint = put(names::checkpoint(b"redis"), Value::text(""), 1);
        let after = [Action::Expire, commit(vec![push("a", 3), checkpoint])];
        assert_eq!(salvaged(Block::Last, &before, 0, &after).await, None);
    }

    #[tokio::test]
    async fn a_move_completes_without_the_lost_keys_that_it_patches() {
        let source = GroupId(2);
        let begin =
            [Action::Move(MoveStep::Begin { source, ranges: Ranges(claim(1, 1, "high").owned) })];
        let part = |number, chunks, last| {
            let copied = Copied { chunks, named: Vec::new(), clock: 10, handed_over: None, last };
            Action::Move(MoveStep::Copy { started: 3, number, copied: copied.into() })
        };
        let patch = part(0, vec![(key("a"), Chunk::Mutate(Vec::new()))], None);
        assert_eq!(salvaged(Block::First, &begin, 0, std::slice::from_ref(&patch)).await, None);

        let item = put(key("a"), list(&["x", "y"]), 2).apply(None, 1).unwrap();
        let last = Some(LastPart { version_floor: 0, keys_since: 0 });
        let replace = part(1, vec![(key("a"), Chunk::Put(item))], last);
        assert_eq!(salvaged(Block::First, &begin, 0, &[patch, replace]).await, Some(2));
    }
}
