//! Cluster metadata: small texts that belong to the whole cluster, such as its users and its
//! settings.
//!
//! Each group's state has a versioned copy of each kind. A change is a compare-and-set in the
//! home group, and is then copied to the others. `docs/decisions/redis.md` has the reasons.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The kinds of cluster metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MetadataKind {
    /// A Redis ACL file.
    Users,
    /// A JSON object with the stored settings.
    Settings,
    /// The definitions and aliases of the search indexes.
    Catalog,
}

/// One kind of cluster metadata, as a group stores it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMetadata {
    /// The number of changes so far.
    pub version: u64,
    /// Empty before the first change.
    pub text: Arc<str>,
}

impl ClusterMetadata {
    /// Whether it has never been changed.
    pub fn is_initial(&self) -> bool {
        self.version == 0
    }
}

impl fmt::Debug for ClusterMetadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterMetadata").field("version", &self.version).finish_non_exhaustive()
    }
}
