//! Decides whether the parts of a data directory are complete and belong to one replica. A start
//! and `sage check` use the same rules.

use sagedb_types::ids::{GroupId, Index, LogId, NodeId};

use crate::store::datadir::meta::StoredIdentity;
use crate::store::wal::ReadLog;

/// Why a replica can't start, although each part can be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum PartsError {
    /// A replica with the vote of another one could elect a second leader.
    #[error(
        "the metadata belongs to {meta} and the log to {log}; were two data directories mixed?"
    )]
    Mixed {
        /// The node in the metadata.
        meta: NodeId,
        log: NodeId,
    },
    /// The replica could vote twice in a term, and lacks entries that it has acknowledged.
    #[error("the log is missing, and with it the vote")]
    LogMissing,
    /// The entries before the log are lost.
    #[error("the log begins after entry {purged}, but no snapshot covers the entries before")]
    SnapshotMissing {
        /// The last purged entry.
        purged: Index,
    },
    /// The replica has voted or has entries, but nothing says in which group.
    #[error("the replica has a vote, but its shard is unknown")]
    GroupUnknown,
}

/// The readable parts of a data directory.
#[derive(Debug)]
pub(crate) struct DataDirParts<'a> {
    /// The metadata.
    pub(crate) identity: StoredIdentity,
    pub(crate) log: &'a ReadLog,
    /// Whether there is a snapshot.
    pub(crate) has_snapshot: bool,
    /// The last entry in the newest snapshot.
    pub(crate) applied: Option<LogId>,
    /// The group in the newest snapshot.
    pub(crate) group: Option<GroupId>,
}

impl DataDirParts<'_> {
    /// The group that the replica belongs to.
    pub(crate) fn group(&self) -> Option<GroupId> {
        let in_log = self.log.group().map(|(group, _)| *group);
        self.group.or(self.identity.group).or(in_log)
    }

    /// Checks that a replica can start on these parts.
    pub(crate) fn check(&self) -> Result<(), PartsError> {
        let log = self.log;
        let view = self.log.view();
        if let (Some(meta), Some(log)) = (self.identity.node, log.node())
            && meta != log
        {
            return Err(PartsError::Mixed { meta, log });
        }

        // A replica creates its log before it joins a group or applies anything. So if it has a
        // group or a snapshot but no log, the log was lost.
        let used = self.identity.group.is_some() || self.has_snapshot;
        if log.segments == 0 && used {
            return Err(PartsError::LogMissing);
        }

        // The snapshot must cover every entry that the log has purged.
        if let Some(LogId { index: purged, .. }) = view.purged()
            && self.applied.is_none_or(|applied| applied.index < purged)
        {
            return Err(PartsError::SnapshotMissing { purged });
        }

        if self.group().is_none() && (view.last().is_some() || view.vote.is_some()) {
            return Err(PartsError::GroupUnknown);
        }
        Ok(())
    }
}
