//! What a server does at its memory limit.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Which keys a leader deletes to stay within `--max-memory`. The names are Redis's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MemoryPolicy {
    /// Refuse writes that add data, and serve reads and deletes.
    #[default]
    Noeviction,
    /// Evict the least recently used keys.
    AllkeysLru,
    /// Evict the least recently used of the keys that expire.
    VolatileLru,
    /// Evict the keys that expire next.
    VolatileTtl,
}

impl MemoryPolicy {
    /// All policies, in the order in which Redis lists them.
    pub const ALL: [Self; 4] =
        [Self::VolatileLru, Self::VolatileTtl, Self::AllkeysLru, Self::Noeviction];

    /// The policy with this name, in any case.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|policy| policy.name().eq_ignore_ascii_case(name))
    }

    /// The value of Redis's `maxmemory-policy`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Noeviction => "noeviction",
            Self::AllkeysLru => "allkeys-lru",
            Self::VolatileLru => "volatile-lru",
            Self::VolatileTtl => "volatile-ttl",
        }
    }
}

/// What Redis clients learn about the memory limit of a group or a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MemoryReport {
    /// `--max-memory`, in bytes; 0 without a limit.
    pub max: u64,
    /// The evictions that the reporting replicas have applied since they started.
    pub evicted_keys: u64,
}

impl MemoryReport {
    /// The report of two groups: the lower limit, and all evictions.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        let limits = [self.max, other.max].into_iter().filter(|max| *max > 0);
        let evicted_keys = self.evicted_keys.saturating_add(other.evicted_keys);
        Self { max: limits.min().unwrap_or(0), evicted_keys }
    }
}
