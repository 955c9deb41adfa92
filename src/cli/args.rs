//! Checks and defaults for the flags of servers.

use anyhow::ensure;
use clap::Args;
use sagedb_base::limits::{VALUE_BYTES_DEFAULT, VALUE_BYTES_MAX};
use sagedb_cli::args::cpus;
pub(super) use sagedb_cli::args::{one_of, url, urls, with_scheme};
use sagedb_platform::usable_memory;
use sagedb_protocol::settings;
use sagedb_types::kv::eviction::MemoryPolicy;
use sagedb_types::url::path_of;

/// The smallest `--max-memory`, in bytes.
const MEMORY_BUDGET_BYTES_MIN: u64 = 1024 * 1024;

/// Which keyspace events subscribers get.
#[derive(Args, Debug)]
pub(super) struct KeyspaceEventArgs {
    /// The classes of keyspace events, such as `Egx`, until `sage config` sets them. By default all
    /// for subscriptions that begin with `__key`, and none for others
    #[arg(long, env = "SAGE_NOTIFY_KEYSPACE_EVENTS", value_name = "CLASSES", value_parser = event_classes)]
    pub(super) notify_keyspace_events: Option<String>,
}

fn event_classes(given: &str) -> Result<String, String> {
    settings::normalize(settings::KEYSPACE_EVENTS, given)
}

/// What happens at the memory limit.
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct MemoryPolicyArgs {
    /// What happens at the memory limit, until `sage config` sets it. By default `noeviction`
    #[arg(long, env = "SAGE_MAX_MEMORY_POLICY", value_name = "POLICY", value_parser = one_of(&[
        ("noeviction", MemoryPolicy::Noeviction, "Refuse writes that add data, and serve reads and deletes"),
        ("allkeys-lru", MemoryPolicy::AllkeysLru, "Evict the least recently used keys"),
        ("volatile-lru", MemoryPolicy::VolatileLru, "Evict the least recently used of the keys that expire"),
        ("volatile-ttl", MemoryPolicy::VolatileTtl, "Evict the keys that expire next"),
    ]))]
    max_memory_policy: Option<MemoryPolicy>,
}

impl MemoryPolicyArgs {
    /// The policy for a memory limit.
    pub(super) fn with(self, max_memory: Option<u64>) -> anyhow::Result<Option<MemoryPolicy>> {
        let policy = self.max_memory_policy.unwrap_or_default();
        ensure!(
            max_memory.is_some() || policy == MemoryPolicy::Noeviction,
            "--max-memory-policy {} needs a limit; set --max-memory",
            policy.name()
        );
        Ok(self.max_memory_policy)
    }
}

/// The HTTP proxy of a server. An empty environment variable means none.
pub(super) fn proxy(given: Option<&str>) -> anyhow::Result<Option<String>> {
    let given = given.filter(|given| !given.trim().is_empty());
    let proxy = given.map(|given| url("--proxy", given)).transpose()?;
    let path = proxy.as_deref().map_or("", path_of);
    ensure!(path.is_empty(), "--proxy: a proxy has no path; expected http://host:port");
    Ok(proxy)
}

/// The size of the largest value, in bytes. By default, a sixteenth of the memory limit: its copies
/// on the way to the log and the followers must fit into the margin, which is a quarter.
pub(super) fn max_value_bytes(
    given: Option<u64>,
    max_memory: Option<u64>,
) -> anyhow::Result<usize> {
    let Some(given) = given else {
        let share = max_memory.and_then(|max| usize::try_from(max / 16).ok());
        return Ok(share.unwrap_or(usize::MAX).clamp(VALUE_BYTES_DEFAULT, VALUE_BYTES_MAX));
    };

    let bytes = usize::try_from(given).unwrap_or(usize::MAX);
    ensure!(
        (1..=VALUE_BYTES_MAX).contains(&bytes),
        "--max-value-size must be from 1 byte to {} MiB, not {given} bytes",
        VALUE_BYTES_MAX >> 20
    );
    Ok(bytes)
}

/// The memory limit of this process, in bytes. 0 means none, as in Redis. By default, half of the
/// memory remains for the page cache, for what the allocator can't use, and for other processes.
pub(super) fn max_memory(given: Option<u64>) -> anyhow::Result<Option<u64>> {
    let Some(given) = given else { return Ok(usable_memory().map(|bytes| bytes / 2)) };
    ensure!(
        given == 0 || given >= MEMORY_BUDGET_BYTES_MIN,
        "--max-memory must be at least {} MiB, or 0 for no limit, not {given} bytes",
        MEMORY_BUDGET_BYTES_MIN >> 20
    );
    Ok((given > 0).then_some(given))
}

/// The most worker threads of a server.
pub(super) const THREADS_MAX: i64 = 1024;

/// The number of worker threads: by default half as many as there are CPUs. The kernel's network
/// stack, the log thread and other processes use the rest (`docs/decisions/load.md`).
pub(super) fn threads(given: Option<u16>) -> usize {
    given.map_or_else(|| (cpus() / 2).max(1), usize::from)
}

/// A name of a shard or zone, which must fit into headers, logs and tables.
pub(super) fn name(given: &str) -> anyhow::Result<String> {
    settings::check_name(given).map_err(anyhow::Error::msg)?;
    Ok(given.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_names_have_bounds() {
        assert_eq!(max_value_bytes(Some(9), None).expect("valid"), 9);
        assert!([0, 65 << 20].iter().all(|given| max_value_bytes(Some(*given), None).is_err()));
        for (memory, mib) in
            [(Some(64 << 20), 8), (Some(512 << 20), 32), (Some(1 << 40), 64), (None, 64)]
        {
            assert_eq!(max_value_bytes(None, memory).expect("valid"), mib << 20);
        }
        assert_eq!(name("eu-1_a.b").expect("valid"), "eu-1_a.b");
        for invalid in ["", "a b", "a:1", "a\n", "\u{e9}", &"x".repeat(129)] {
            assert!(name(invalid).is_err(), "{invalid:?}");
        }
        assert_eq!((threads(Some(3)), threads(None)), (3, (cpus() / 2).max(1)));
    }
}
