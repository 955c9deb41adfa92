//! Which colocation rules a ring should get before its second shard.
//!
//! There are two kinds of evidence. The keys of a known queue library show that it needs its rule,
//! even if it is idle now. Samples of recent writes only suggest rules, which may do harm: an
//! occasional `RENAME cache:a cache:b` is no reason to put the whole cache into one shard.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use keyspace::redis::names;
use keyspace::slot::hash_part;
use sagedb_types::http::ring::ShardingAdvice;
use sagedb_types::kv::scan::Span;
use sagedb_types::ring::colocation::ColocationRule;
use sagedb_types::ring::partitioner::Partitioner;

use crate::executor::{Sample, WriteSamples};
use crate::store::map::Map;
use crate::store::state::State;

/// The most rules from samples that are checked against the data.
const SUGGESTIONS_MAX: usize = 8;
/// The size of a span is estimated from this many of its keys.
const MEASURED_KEYS_MAX: usize = 256;
/// The most hash tags and rules that are skipped in the search for a key without any.
const SKIPPED_PREFIXES_MAX: usize = 4096;

struct QueueLibrary {
    name: &'static str,
    /// The prefixes of keys by which the library is recognized.
    prefixes: &'static [&'static str],
    /// Two keys that it uses in one transaction.
    used_together: [&'static str; 2],
    rule: &'static str,
}

const QUEUE_LIBRARIES: [QueueLibrary; 3] = [
    QueueLibrary {
        name: "BullMQ",
        prefixes: &["bull:"],
        used_together: ["bull:any:wait", "bull:any:1"],
        rule: "bull:*:",
    },
    QueueLibrary {
        name: "Celery",
        prefixes: &["_kombu.binding.", "unacked_index"],
        used_together: ["unacked", "unacked_index"],
        rule: "unacked",
    },
    QueueLibrary {
        name: "RQ",
        prefixes: &["rq:"],
        used_together: ["rq:queue:any", "rq:job:1"],
        rule: "rq:",
    },
];

/// The advice for the ring of this state. It is empty unless the ring has one group.
pub(crate) fn advice(state: &State, samples: &WriteSamples) -> ShardingAdvice {
    let mut advice = ShardingAdvice::default();
    let topology = match &state.claim {
        Some(claim) if claim.topology.groups.len() == 1 => &claim.topology,
        _ => return advice,
    };

    for library in &QUEUE_LIBRARIES {
        if library.lacks_rule(&state.map, &topology.partitioner) {
            advice.queues.insert(library.name.into(), library.rule.into());
        }
    }

    let mut rules = BTreeMap::<ColocationRule, u32>::new();
    for sample in samples.of(topology.epoch) {
        advice.sampled += 1;
        let Sample::CrossShard(rule) = sample else { continue };
        advice.cross_shard += 1;
        if let Some(rule) = rule {
            *rules.entry(rule).or_default() += 1;
        }
    }

    let mut rules = Vec::from_iter(rules);
    rules.sort_by_key(|(_, writes)| Reverse(*writes));
    for (rule, writes) in rules.into_iter().take(SUGGESTIONS_MAX) {
        if pinned_bytes(&state.map, &rule) <= state.map.bytes() / 4 {
            advice.suggestions.insert(rule.to_string(), writes);
        }
    }
    advice
}

impl QueueLibrary {
    fn lacks_rule(&self, map: &Map, partitioner: &Partitioner) -> bool {
        let token = |name: &str| names::key(0, name.as_bytes()).map(|key| partitioner.token(&key));
        if token(self.used_together[0]) == token(self.used_together[1]) {
            return false;
        }

        let rules = partitioner.rules().unwrap_or_default();
        let mut spans = self.prefixes.iter().flat_map(|prefix| in_all_databases(prefix));
        spans.any(|span| has_key_without_tag(map, &span, rules))
    }
}

/// Whether a key of the span has neither a hash tag nor a rule.
fn has_key_without_tag(map: &Map, span: &Span, rules: &[ColocationRule]) -> bool {
    let mut ranks = map.ranks(span);
    for _ in 0..SKIPPED_PREFIXES_MAX {
        let Some(first) = map.range(ranks.clone()).next() else { return false };
        let (database, name) = names::split(&first.key);

        // For example, `bull:{mail}:1` stands for all keys that begin with `bull:{mail}`.
        let by_rule = || {
            let prefix = rules.iter().find_map(|rule| rule.prefix_of(&name))?;
            names::key(database, prefix).ok()
        };
        let Some(prefix) = Span::of_key(&first.key).tag().or_else(by_rule) else { return true };
        let skipped = map.ranks(&Span::of_prefix(prefix.as_bytes()));
        ranks.start = skipped.end.clamp(ranks.start + 1, ranks.end);
    }
    false
}

/// Estimates the most bytes to which a rule gives one hash tag. For `bull:*:`, that is the size of
/// the largest queue.
fn pinned_bytes(map: &Map, rule: &ColocationRule) -> u64 {
    let mut bytes_by_tag = BTreeMap::<Vec<u8>, u64>::new();
    for span in in_all_databases(rule.literal_prefix()) {
        let ranks = map.ranks(&span);
        let stride = ranks.len().div_ceil(MEASURED_KEYS_MAX).max(1);

        for stored in ranks.step_by(stride).flat_map(|rank| map.range(rank..rank + 1)) {
            let (_, name) = names::split(&stored.key);
            if let Some(tag) = rule.prefix_of(&name)
                && hash_part(&name).len() == name.len()
            {
                let bytes = stored.key.as_bytes().len() + stored.header.bytes;
                *bytes_by_tag.entry(tag.to_vec()).or_default() += (bytes * stride) as u64;
            }
        }
    }
    bytes_by_tag.into_values().max().unwrap_or_default()
}

/// The keys whose names begin with `prefix`.
fn in_all_databases(prefix: &str) -> impl Iterator<Item = Span> {
    (0..names::DATABASES).flat_map(|database| names::spans(database, prefix.as_bytes()))
}
