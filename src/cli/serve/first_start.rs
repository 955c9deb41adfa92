//! Refuses a first start that would hide existing data, or that could accept no write.
//!
//! A server that already has its own data always passes, at most with a warning.

use std::fs;
use std::path::{self, Path, PathBuf};

use anyhow::ensure;
use sagedb_base::limits::WAL_SEGMENT_BYTES_DEFAULT;
use sagedb_cli::output::show_bytes;

use crate::server::ReplicaOptions;
use crate::store::datadir::marker;
use crate::store::disk::{Disk, Real};

/// The disk space that a new replica needs at once, in bytes: a log segment, and its metadata.
const EMPTY_REPLICA_BYTES: u64 = WAL_SEGMENT_BYTES_DEFAULT + 1024 * 1024;

/// Where a command keeps its replicas in the directory of `--data`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DataLayout {
    /// In the directory itself.
    Shard,
    /// In `shard-1` and so on.
    Node,
    /// In `node-1/shard-1` and so on.
    Dev,
}

/// Checks that `replicas` may start in `dir`.
pub(super) fn check(
    dir: &Path,
    layout: DataLayout,
    replicas: &[ReplicaOptions],
) -> anyhow::Result<()> {
    let has_own_data = replicas.iter().any(has_existed);
    for other in [DataLayout::Shard, DataLayout::Node, DataLayout::Dev] {
        if other != layout && other.is_in(dir) {
            let found = format!("{} has the data of `{}`", dir.display(), other.command());
            ensure!(
                has_own_data,
                "{found}, and this server would start empty; use that command, or another --data"
            );
            tracing::warn!("{found}, which this server does not use");
        }
    }

    if has_own_data { Ok(()) } else { check_space(dir, replicas) }
}

/// Whether an earlier start has created this replica.
pub(super) fn has_existed(replica: &ReplicaOptions) -> bool {
    is_replica(&replica.data) || replica.marker.as_deref().is_some_and(Path::exists)
}

/// Checks that the disk will have more than its reserve free once the replicas exist.
fn check_space(dir: &Path, replicas: &[ReplicaOptions]) -> anyhow::Result<()> {
    // The directory may not exist yet.
    let free = path::absolute(dir)?.ancestors().find_map(|dir| Real.free_bytes(dir).ok());
    let (Some(free), Some(replica)) = (free, replicas.first()) else { return Ok(()) };

    let files = EMPTY_REPLICA_BYTES * replicas.len() as u64;
    ensure!(
        free >= replica.min_free_disk.saturating_add(files),
        "this server would refuse every write: {} has {} free, but the first files take {}, and \
         --min-free-disk reserves {}; use a larger volume, or lower the reserve \
         (SAGE_MIN_FREE_DISK, except for `sage dev`)",
        dir.display(),
        show_bytes(free),
        show_bytes(files),
        show_bytes(replica.min_free_disk)
    );
    Ok(())
}

impl DataLayout {
    fn command(self) -> &'static str {
        match self {
            Self::Shard => "sage shard",
            Self::Node => "sage node",
            Self::Dev => "sage dev",
        }
    }

    /// Whether `dir` has a replica in this layout.
    fn is_in(self, dir: &Path) -> bool {
        match self {
            Self::Shard => is_replica(dir),
            // Shards that have joined with `--into` have other names.
            Self::Node => {
                is_replica(&dir.join("shard-1"))
                    || entries(dir).any(|entry| marker::node_of(&entry).is_some())
            }
            Self::Dev => is_replica(&dir.join("node-1/shard-1")),
        }
    }
}

fn is_replica(dir: &Path) -> bool {
    dir.join("wal").exists()
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
