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
use sagedb_protocol::peer::{Request, Response};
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

    /// The shards that the node at `url` starts with: at least `count`, and all learned ones.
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

    /// The names that the shards of the peers imply, unless these names include them. If the peers
    /// have several prefixes, this one comes first.
    fn corrected_by(&self, shards: &[String]) -> Option<Self> {
        let implied = shards.iter().filter_map(|name| Self::up_to(name));
        let best = implied.max_by_key(|names| (names.prefix == self.prefix, names.count))?;
        (best.prefix != self.prefix || best.count > self.count).then_some(best)
    }

    /// Whether these are the names with which a cluster is founded.
    pub(super) fn are_first(&self) -> bool {
        self.prefix == FIRST_PREFIX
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
    /// Whether none of its replicas had a directory when it started.
    pub(super) was_empty: bool,
}

/// Why a node stops in order to start again: it has recorded other shards than it runs.
#[derive(Debug, thiserror::Error)]
#[error("the nodes in --join have {0}")]
pub(crate) struct LearnedShards(pub(crate) ShardNames);

impl ShardLearner {
    /// Asks the peers for as long as this node has no data. After that, its groups count on it, so
    /// it must not restart by itself.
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

        // This also waits until the replicas are open, and have created all their files.
        let is_empty = async || !join_all(slots.iter().map(is_fresh)).await.contains(&false);
        let target = |url| RpcTarget { url: format!("{url}{PATH_PEERS}"), node: None, group: None };
        let callers: Vec<_> =
            self.peers.iter().map(|url| Caller::new(dialer.clone(), target(url))).collect();

        // A replica at a member's URL gets entries at once, so an empty node asks at least once.
        let mut must_ask = self.was_empty;
        while is_empty().await || must_ask {
            let answers = join_all(callers.iter().map(list_shards)).await;
            if let Some(learned) = self.names.corrected_by(&answers.concat()) {
                return Err(self.restart_with(learned).await?.into());
            }

            must_ask = false;
            sleep(ASK_PAUSE).await;
        }
        Ok(())
    }

    /// Records the names for the next start.
    async fn restart_with(self, learned: ShardNames) -> anyhow::Result<LearnedShards> {
        let names = learned.clone();
        let recorded = on_thread(move || record(&self.data, &names)).await?;
        recorded.with_context(|| format!("can't record that this node has {learned}"))?;

        tracing::info!(shards = %learned, "restarting with the shards that the nodes in --join have");
        Ok(LearnedShards(learned))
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
async fn list_shards(caller: &Caller) -> Vec<String> {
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

    /// What a node with `m10-1` and `m10-2` learns from these shards.
    fn learned(shards: &str) -> Option<String> {
        let shards: Vec<_> = shards.split_whitespace().map(String::from).collect();
        let own = ShardNames { prefix: "m10".into(), count: 2 };
        own.corrected_by(&shards).map(|names| names.to_string())
    }

    #[test]
    fn a_node_takes_the_names_of_its_peers() {
        assert_eq!(learned(""), None);
        assert_eq!(learned("m4-1").as_deref(), Some("m4-1"));
        assert_eq!(learned("m4-1 m4-3 m4-2").as_deref(), Some("m4-1 to m4-3"));
        assert_eq!(learned("m10-3").as_deref(), Some("m10-1 to m10-3"));
        assert_eq!(learned("m10-1"), None, "--shards is being raised");
        assert_eq!(learned("shard-1 shard-3 m10-2"), None);
    }

    #[test]
    fn names_that_are_no_shards_are_ignored() {
        assert_eq!(learned("../etc-1 m4-0 m4-99999 m4 -1 m4-x"), None);
    }
}
