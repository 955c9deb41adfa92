//! Measures unavailability: the longest gap in which a group acknowledged no write. Responses name
//! the group of a key, so the writes of one group do not hide the gap of another. Cross-shard
//! transactions count as the writes of one more group.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use checker::anomaly::{Anomaly, Kind};
use checker::event::{Action, Event, NS_PER_MS, Stage};

use crate::model::fault::{Effect, Fault, LARGE_PACKETS_GAP_MAX, Span};
use crate::model::setup::Nemesis;

/// Without a fault, a group must acknowledge a write within this time, in nanoseconds. Elections
/// and recoveries are much faster.
const STALL: u64 = 10_000 * NS_PER_MS;
/// A gap counts only if clients tried this many writes in it.
const TRIES_MIN: usize = 20;

#[derive(Debug)]
pub(super) struct Gaps(BTreeMap<String, Group>);

#[derive(Debug, Default)]
struct Group {
    /// The stretches between acknowledged writes.
    gaps: Vec<Span>,
    /// When writes were invoked.
    tries: Vec<u64>,
}

/// The name that stands for all groups.
const ALL: &str = "all groups";

/// The group of each key that was ever answered.
pub(super) fn groups_of_keys(events: &[Event]) -> HashMap<&str, &str> {
    events.iter().filter_map(|event| Some((&*event.key, &**event.group.as_ref()?))).collect()
}

impl Gaps {
    /// The gaps until `end`.
    pub(super) fn new(events: &[Event], end: u64) -> Self {
        let owners = groups_of_keys(events);
        let mut groups: BTreeMap<String, Group> = BTreeMap::new();
        let writes = events.iter().filter(|event| event.action.is_write());
        for event in writes.filter(|event| event.action != Action::SendAndClose) {
            let owner = owners.get(&*event.key).copied().unwrap_or(ALL);
            let group = groups.entry(owner.into()).or_default();
            match event.stage {
                Stage::Invoke => group.tries.push(event.time),
                Stage::Ok => group.acknowledge(event.time.min(end)),
                Stage::Fail | Stage::Info => {}
            }
        }

        groups.retain(|_, group| !group.gaps.is_empty());
        for group in groups.values_mut() {
            group.acknowledge(end);
        }
        Self(groups)
    }

    pub(super) fn longest_ms(&self) -> u64 {
        longest_ms(self.0.values().flat_map(|group| &group.gaps))
    }

    /// The longest gap that overlaps a fault, in the groups that it struck, in milliseconds.
    pub(super) fn longest_during(&self, fault: &Fault) -> u64 {
        let is_struck =
            |name: &str| name == ALL || fault.group.as_ref().is_none_or(|group| group == name);
        let struck = self.0.iter().filter(|(name, _)| is_struck(name));
        longest_ms(struck.flat_map(|(_, group)| {
            let first = group.gaps.partition_point(|(_, to)| *to < fault.begin);
            group.gaps[first..].iter().take_while(|(from, _)| *from <= fault.end)
        }))
    }

    /// Groups that acknowledged nothing for long although nothing was broken. A condition of the
    /// network is no excuse, but a leader may take longer to notice that large packets are lost.
    pub(super) fn stalls(&self, faults: &[Fault]) -> Vec<Anomaly> {
        let mut stalls = Vec::new();
        for (name, group) in &self.0 {
            for gap in group.gaps.iter().filter(|(from, to)| to - from > STALL) {
                let broken = faults.iter().filter(|fault| fault.effect != Effect::Skipped);
                let broken = broken.filter(|fault| !fault.nemesis.is_condition());
                let mut broken: Vec<Span> = broken.map(|fault| (fault.begin, fault.end)).collect();
                broken.sort_unstable();
                let (from, to) = longest_free(*gap, &broken);
                let count = |time: u64| group.tries.partition_point(|tried| *tried < time);
                let tries = count(to) - count(from);

                let drops = |fault: &Fault| {
                    fault.nemesis == Nemesis::LargePackets && fault.begin < to && from < fault.end
                };
                let is_allowed = faults.iter().any(drops)
                    && Duration::from_nanos(to - from) <= LARGE_PACKETS_GAP_MAX;

                if to - from > STALL && tries >= TRIES_MIN && !is_allowed {
                    let from = from / NS_PER_MS;
                    let to = to / NS_PER_MS;
                    let detail = format!(
                        "none of {tries} writes was acknowledged from {from} to {to} ms, although \
                         the group could serve"
                    );
                    stalls.push(Anomaly::new(Kind::NotRecovered, name, detail, []));
                }
            }
        }
        stalls
    }
}

impl Group {
    fn acknowledge(&mut self, time: u64) {
        let last = self.gaps.last().map_or(0, |(_, to)| *to);
        self.gaps.push((last, time));
    }
}

fn longest_ms<'a>(gaps: impl Iterator<Item = &'a Span>) -> u64 {
    gaps.map(|(from, to)| to - from).max().unwrap_or(0) / NS_PER_MS
}

/// The longest part of a span that no other span overlaps. The others are sorted.
pub(super) fn longest_free((from, to): Span, others: &[Span]) -> Span {
    let mut longest = (from, from);
    let mut free_since = from;
    for (begin, end) in others.iter().copied().chain([(to, to)]) {
        let free_until = begin.min(to);
        if free_until.saturating_sub(free_since) > longest.1 - longest.0 {
            longest = (free_since, free_until);
        }
        free_since = free_since.max(end);
    }
    longest
}
