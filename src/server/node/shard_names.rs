//! The names of a node's shards, and how an empty node learns them.
//!
//! The shards of a node are `<prefix>-1` to `<prefix>-N`. The prefix is `shard`, or for nodes that
//! were added with `--into`, the lowest address among their founders. That machine may be gone.
//!
//! So an empty node only guesses the names from its flags, and then asks the nodes in `--join`. For
//! example, m10 replaces m4, and starts with `m10-1`. m5 answers that it has `m4-1` and `m4-2`. m10
//! records these names in its directory, and restarts.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs, io};

use anyhow::Context;
use sagedb_base::limits::{DIAL_TIMEOUT, GROUPS_MAX};
use sagedb_base::runtime::join_all;
use sagedb_protocol::peer::{NodeShard, Request, Response};
use sagedb_rpc::{Caller, Dialer, RpcTarget};
use sagedb_types::deadline::Deadline;
use tokio::time::sleep;

use crate::coordinator::LocalReplica;
use crate::raft::PATH_PEERS;
use crate::store::datadir::marker;
use crate::store::threads::on_thread;

/// The prefix of the shards with which a cluster is founded.
const FIRST_PREFIX: &str = "shard";
/// The pause between two rounds of questions.
const ASK_PAUSE: Duration = Duration::from_millis(250);

/// The names `<prefix>-1` to `<prefix>-<count>`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ShardNames {
    prefix: String,
    count: u32,
}

impl ShardNames {
    /// The shards of a new cluster.
    pub(crate) fn first(count: u32) -> Self {
        Self { prefix: FIRST_PREFIX.into(), count }
    }

    /// The shards that the node at `url` starts with: at least `count`, and all that it has learned.
    /// If it `joins_ring` of other nodes, its names must differ from theirs.
    pub(crate) fn of_node(
        data: &Path,
        url: &str,
        peers: &[String],
        count: u32,
        joins_ring: bool,
    ) -> Self {
        let learned = marker::learned(data);
        match learned.iter().filter_map(|name| Self::up_to(name)).max_by_key(|names| names.count) {
            Some(learned) => Self { count: count.max(learned.count), ..learned },
            None if joins_ring => {
                let prefix = stored_prefix(data).unwrap_or_else(|| lowest_address(url, peers));
                Self { prefix, count }
            }
            None => Self::first(count),
        }
    }

    /// The names up to `last`; `None` unless that is a valid name for a shard and its directory.
    fn up_to(last: &str) -> Option<Self> {
        let (prefix, number) = last.rsplit_once('-')?;
        let count = number.parse().ok().filter(|count| (1..=GROUPS_MAX).contains(count))?;
        let names = Self { prefix: prefix.into(), count: u32::try_from(count).ok()? };
        (!prefix.is_empty() && prefix.chars().all(is_valid)).then_some(names)
    }

    pub(crate) fn count(&self) -> u32 {
        self.count
    }

    /// The names, from the first to the last.
    pub(crate) fn all(&self) -> impl DoubleEndedIterator<Item = String> {
        (1..=self.count).map(|number| format!("{}-{number}", self.prefix))
    }
}

impl fmt::Display for ShardNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { prefix, count } = self;
        if *count == 1 {
            write!(f, "{prefix}-1")
        } else {
            write!(f, "{prefix}-1 to {prefix}-{count}")
        }
    }
}

/// The prefix of the replicas in this directory, such as `m4` for `m4-1`.
fn stored_prefix(data: &Path) -> Option<String> {
    let mut replicas =
        fs::read_dir(data).ok()?.flatten().filter(|entry| entry.path().join("wal").exists());
    replicas.find_map(|entry| Some(entry.file_name().to_str()?.strip_suffix("-1")?.to_owned()))
}

/// A prefix that is the same on all founders: the host of the lowest URL, and its port unless that
/// is 4000. For example, `http://m4:4001` gives `m4-4001`.
fn lowest_address(url: &str, peers: &[String]) -> String {
    let first = peers.iter().map(String::as_str).fold(url, Ord::min);
    let address = first.split_once("://").map_or(first, |(_, address)| address);
    let address = address.strip_suffix(":4000").unwrap_or(address);
    address.chars().map(|letter| if is_valid(letter) { letter } else { '-' }).collect()
}

fn is_valid(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || ".-_".contains(letter)
}

/// What a node needs to compare its shards with those of its peers.
#[derive(Clone, Debug)]
pub(crate) struct ShardLearner {
    /// The shards that it has started with.
    pub(super) names: ShardNames,
    pub(super) data: PathBuf,
    /// The URLs of the other nodes in `--join`.
    pub(super) peers: Vec<String>,
    /// Whether it has `--into`.
    pub(super) joins_ring: bool,
    /// Whether none of its replicas had a directory when it started.
    pub(super) was_empty: bool,
}

/// Why a node stops in order to start again: it has recorded other shards than it runs.
#[derive(Debug, thiserror::Error)]
#[error("the nodes in --join have {0}")]
pub(crate) struct LearnedShards(pub(crate) ShardNames);

impl ShardLearner {
    /// Asks the peers until one of them has a shard, unless this node has data. Returns `Ok` if the
    /// node runs the right replicas already.
    ///
    /// # Errors
    /// [`LearnedShards`], or the error of the disk if these can't be recorded.
    pub(in crate::server) async fn run(
        self,
        dialer: Dialer,
        slots: Vec<LocalReplica>,
    ) -> anyhow::Result<()> {
        if self.peers.is_empty() {
            return Ok(());
        }

        // A replica that is still opening would create files after its guessed name is removed.
        let are_fresh = join_all(slots.iter().map(is_fresh)).await;
        if !self.was_empty && are_fresh.contains(&false) {
            return Ok(());
        }

        let target = |url| RpcTarget { url: format!("{url}{PATH_PEERS}"), node: None, group: None };
        let callers: Vec<_> =
            self.peers.iter().map(|url| Caller::new(dialer.clone(), target(url))).collect();
        let learned = loop {
            let answers = join_all(callers.iter().map(list_shards)).await;
            match self.choose(answers.into_iter().flatten()) {
                Some(learned) => break learned,
                None => sleep(ASK_PAUSE).await,
            }
        };
        if learned.prefix == self.names.prefix && learned.count <= self.names.count {
            return Ok(());
        }

        let names = learned.clone();
        let recorded = on_thread(move || record(&self.data, &names)).await?;
        recorded.with_context(|| format!("can't record that this node has {learned}"))?;
        tracing::info!(shards = %learned, "restarting with the shards that the nodes in --join have");
        Err(LearnedShards(learned).into())
    }

    /// The names that the peers' shards imply. If the peers differ, those with this node's prefix
    /// come first.
    fn choose(&self, shards: impl Iterator<Item = NodeShard>) -> Option<ShardNames> {
        let shards: Vec<_> =
            shards.filter_map(|shard| Some((ShardNames::up_to(&shard.name)?, shard))).collect();

        // Without `--into`, a node would found a new ring of shards that wait to join another one.
        let is_safe = |prefix: &str| {
            self.joins_ring
                || prefix == FIRST_PREFIX
                || shards.iter().any(|(names, shard)| names.prefix == prefix && shard.has_ring)
        };
        let safe = shards.iter().map(|(names, _)| names).filter(|names| is_safe(&names.prefix));
        safe.max_by_key(|names| (names.prefix == self.names.prefix, names.count)).cloned()
    }
}

/// Waits until a replica is open, and returns whether it has no data.
async fn is_fresh(slot: &LocalReplica) -> bool {
    loop {
        if let Ok(replica) = &*slot.lock() {
            return replica.is_fresh();
        }
        sleep(ASK_PAUSE).await;
    }
}

/// The shards of a node. There are none if it doesn't answer, which its replicas log.
async fn list_shards(caller: &Caller) -> Vec<NodeShard> {
    match caller.call(&Request::ListShards, Deadline::after(DIAL_TIMEOUT)).await {
        Ok(Response::Shards(shards)) => shards,
        _ => Vec::new(),
    }
}

/// The last name is recorded first, because it implies the others after a crash.
fn record(data: &Path, names: &ShardNames) -> io::Result<()> {
    fs::create_dir_all(data)?;
    marker::forget_learned(data)?;
    names.all().rev().try_for_each(|name| marker::record_learned(data, &name))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a node with `m10-1` learns from shards of which those with `*` have no ring.
    fn learned(joins_ring: bool, shards: &str) -> Option<String> {
        let learner = ShardLearner {
            names: ShardNames { prefix: "m10".into(), count: 1 },
            data: PathBuf::new(),
            peers: Vec::new(),
            joins_ring,
            was_empty: true,
        };
        let shard = |name: &str| NodeShard {
            name: name.trim_end_matches('*').into(),
            has_ring: !name.ends_with('*'),
        };
        learner.choose(shards.split_whitespace().map(shard)).map(|names| names.to_string())
    }

    #[test]
    fn a_node_takes_the_names_of_its_peers() {
        assert_eq!(learned(true, ""), None);
        assert_eq!(learned(true, "m4-1 m4-3* m4-2").as_deref(), Some("m4-1 to m4-3"));
        assert_eq!(learned(true, "shard-1 shard-2 m10-1").as_deref(), Some("m10-1"));
        assert_eq!(learned(false, "m4-1 m4-2*").as_deref(), Some("m4-1 to m4-2"));
        assert_eq!(learned(false, "shard-1*").as_deref(), Some("shard-1"));
        assert_eq!(learned(false, "m4-1*"), None, "it would found a second ring");
    }

    #[test]
    fn names_that_are_no_shards_are_ignored() {
        assert_eq!(learned(true, "../etc-1 m4-0 m4-99999 m4 -1 m4-x"), None);
    }
}
