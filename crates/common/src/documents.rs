//! Documents: small texts that belong to the whole cluster, such as its users.
//!
//! Each group's state has a versioned copy of each document. A change is a compare-and-set in the
//! home group, and is then copied to the others. `docs/decisions/users.md` has the reasons.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// A document, as a group stores it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    /// The number of changes so far.
    pub version: u64,
    /// Empty before the first change.
    pub text: Arc<str>,
}

impl fmt::Debug for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Document").field("version", &self.version).finish_non_exhaustive()
    }
}
