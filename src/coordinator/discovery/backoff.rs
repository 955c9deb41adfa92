//! Slows discovery down when a large cluster is overloaded.
//!
//! While keys move, every node polls all others. A poll that times out makes its group suspect, and
//! suspect groups are polled more often. So overload would cause more polls, until all of them time
//! out (congestion collapse). Instead, the pause after a round grows with the nodes' response
//! times, and with the number of nodes that it polled.

use std::collections::BTreeSet;
use std::time::Duration;

use sagedb_base::small::{self, SmallMap};
use sagedb_types::url::node_of;

/// Polls of this many nodes cause no overload. If they are slow, a fault must be noticed soon.
const NODES_WITHOUT_BACKOFF: usize = 8;
/// Beyond those, the pause is one response time for this many nodes.
const NODES_PER_RESPONSE_TIME: u32 = 4;
/// The longest pause, so that a node that was cut off catches up.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// How long the last poll of each node took.
#[derive(Default)]
pub(super) struct ResponseTimes(SmallMap<String, Duration>);

impl ResponseTimes {
    /// Records the time until the poll of a member was answered, or failed.
    pub(super) fn record(&mut self, url: &str, took: Duration) {
        self.0.insert(node_of(url).to_owned(), took);
    }

    /// Forgets all other nodes.
    pub(super) fn keep(&mut self, nodes: &BTreeSet<&str>) {
        self.0.retain(|node, _| nodes.contains(node.as_str()));
    }

    /// The least pause after a round that has polled these members.
    ///
    /// The pause follows the median response time of all nodes, which a dead minority doesn't
    /// change. Among the polled nodes, dead ones can be the majority. For example, after polling 20
    /// nodes, the pause is (20 - 8) / 4 = 3 medians.
    pub(super) fn backoff(&self, asked: &BTreeSet<String>) -> Duration {
        let mut times: Vec<Duration> = self.0.values().copied().collect();
        small::sort_by(&mut times, Ord::cmp);
        let median = times.get(times.len() / 2).copied().unwrap_or_default();

        let nodes: BTreeSet<&str> = asked.iter().map(|url| node_of(url)).collect();
        let excess = nodes.len().saturating_sub(NODES_WITHOUT_BACKOFF);
        let excess = u32::try_from(excess).unwrap_or(u32::MAX);
        (median.saturating_mul(excess) / NODES_PER_RESPONSE_TIME).min(BACKOFF_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The backoff in ms after a round that has polled the first nodes. Each pair is a number of
    /// nodes with 16 shards each, and their response time in ms.
    fn backoff(polled: usize, nodes: &[(usize, u64)]) -> u128 {
        let mut times = ResponseTimes::default();
        let mut asked = BTreeSet::new();
        let nodes = nodes.iter().flat_map(|&(count, ms)| std::iter::repeat_n(ms, count));
        for (node, ms) in nodes.enumerate() {
            for shard in 0..16 {
                let url = format!("http://n{node}/shards/{shard}");
                times.record(&url, Duration::from_millis(ms));
                asked.extend((node < polled).then_some(url));
            }
        }
        times.backoff(&asked).as_millis()
    }

    #[test]
    fn only_many_slow_nodes_cause_a_backoff() {
        assert_eq!(backoff(0, &[]), 0);
        assert_eq!(backoff(7, &[(7, 1000)]), 0, "cut off from a small cluster");
        assert_eq!(backoff(48, &[(48, 2)]), 20);
        assert_eq!(backoff(28, &[(16, 1000), (32, 2)]), 10, "a zone is down");
        assert_eq!(backoff(48, &[(48, 200)]), 2000);
        assert_eq!(backoff(500, &[(500, 1000)]), BACKOFF_MAX.as_millis());
    }
}
