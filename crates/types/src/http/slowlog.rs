//! The slow Redis commands of a node.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The path of the slow log.
pub const PATH_SLOWLOG: &str = "/slowlog";

/// What `SLOWLOG GET` returns.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct SlowLogBody {
    /// The newest ten, the newest first.
    pub entries: Vec<SlowEntryBody>,
}

/// A slow command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct SlowEntryBody {
    /// When it ended, in milliseconds since the epoch.
    pub ts: u64,
    /// How long it took, in microseconds.
    pub micros: u64,
    /// Its name and its arguments, shortened, with bytes other than ASCII as `\xff`.
    pub args: Vec<String>,
}
