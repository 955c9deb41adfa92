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

/// The most rules that are suggested from samples.
const SUGGESTIONS_MAX: usize = 8;
/// The size of a span is estimated from this many of its keys.
const MEASURED_KEYS_MAX: usize = 256;
/// The most prefixes that are skipped in the search for a key without a hash tag or a rule.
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
        let conflicts = library.conflicts(topology.partitioner.rules().unwrap_or_default());
        if library.lacks_rule(&state.map, &topology.partitioner, &conflicts) {
            advice.queues.insert(library.name.into(), library.rule.into());
            advice.conflicts.extend(conflicts.iter().map(ToString::to_string));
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
    let harmless =
        rules.iter().filter(|(rule, _)| pinned_bytes(&state.map, rule) <= state.map.bytes() / 4);
    for (rule, writes) in harmless.take(SUGGESTIONS_MAX) {
        advice.suggestions.insert(rule.to_string(), *writes);
    }
    advice
}

impl QueueLibrary {
    /// The rules that split the library's queues, as `rq:*:` and `bull:*:*:` do. The first matching
    /// rule wins, so adding the right one would not help.
    fn conflicts<'a>(&self, rules: &'a [ColocationRule]) -> Vec<&'a ColocationRule> {
        let mut conflicts = Vec::new();
        for rule in rules {
            let [first, second] = self.used_together.map(|name| rule.prefix_of(name.as_bytes()));
            if first.is_some() && first == second {
                break;
            }

            // A longer prefix than that of the library's own rule covers only a part of a queue.
            let example = rule.to_string().replace('*', "x");
            let needed = self.needed_prefix(example.as_bytes());
            if first != second || needed.is_some_and(|needed| needed.len() < example.len()) {
                conflicts.push(rule);
            }
        }
        conflicts
    }

    /// The prefix that the library's own rule gives a name.
    fn needed_prefix<'a>(&self, name: &'a [u8]) -> Option<&'a [u8]> {
        self.rule.parse::<ColocationRule>().ok()?.prefix_of(name)
    }

    fn lacks_rule(
        &self,
        map: &Map,
        partitioner: &Partitioner,
        conflicts: &[&ColocationRule],
    ) -> bool {
        let token = |name: &str| names::key(0, name.as_bytes()).map(|key| partitioner.token(&key));
        if conflicts.is_empty() && token(self.used_together[0]) == token(self.used_together[1]) {
            return false;
        }

        // Beside a conflicting rule, only hash tags are safe.
        let rules = partitioner.rules().filter(|_| conflicts.is_empty()).unwrap_or_default();
        let mut spans = self.prefixes.iter().flat_map(|prefix| in_all_databases(prefix));
        spans.any(|span| self.has_scattered_key(map, &span, rules))
    }

    /// Whether a key of the span has neither a hash tag nor a rule. If the search takes
    /// too long, it assumes so: a rule that wasn't needed does no harm.
    fn has_scattered_key(&self, map: &Map, span: &Span, rules: &[ColocationRule]) -> bool {
        let mut ranks = map.ranks(span);
        for _ in 0..SKIPPED_PREFIXES_MAX {
            let Some(first) = map.range(ranks.clone()).next() else { return false };
            let (database, name) = names::split(&first.key);
            let prefix = self.colocated_prefix(&name, rules);
            let Some(Ok(prefix)) = prefix.map(|prefix| names::key(database, prefix)) else {
                return true;
            };

            let skipped = map.ranks(&Span::of_prefix(prefix.as_bytes()));
            ranks.start = skipped.end.clamp(ranks.start + 1, ranks.end);
        }
        true
    }

    /// If a key is colocated with the rest of its queue, a prefix of keys that are, too.
    fn colocated_prefix<'a>(&self, name: &'a [u8], rules: &[ColocationRule]) -> Option<&'a [u8]> {
        // For example, `bull:{mail}:1` stands for all keys that begin with `bull:{`.
        if hash_part(name).len() < name.len() {
            return name.split_inclusive(|byte| *byte == b'{').next();
        }

        // A key such as `_kombu.binding.mail` only shows that the library is in use.
        self.needed_prefix(name)?;
        rules.iter().find_map(|rule| rule.prefix_of(name))
    }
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
