//! Checks that one sequential server explains the replies to all pipelines: each command is atomic,
//! follows the earlier ones of its pipeline, and respects real-time order.
//!
//! The keys are counters, so each reply says where its command lies among the increments of a key.
//! No order exists if these dependencies have a cycle. A command that has failed, or whose outcome
//! is unknown, is not in the history, and orders nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::anomaly::{Anomaly, Kind};
use crate::event::{Event, Stage};
use crate::value::{Command, Value};

/// Commands, and the instants that separate them. An edge leads from the earlier to the later node.
#[derive(Default)]
struct Graph {
    /// For each node, those right before it.
    earlier: Vec<Vec<usize>>,
    /// For each command's node, the event with its reply.
    events: BTreeMap<usize, usize>,
}

impl Graph {
    fn add_after(&mut self, earlier: impl IntoIterator<Item = usize>) -> usize {
        self.earlier.push(earlier.into_iter().collect());
        self.earlier.len() - 1
    }

    /// The nodes of a cycle, if there is one.
    fn cycle(&self) -> Option<Vec<usize>> {
        let mut is_done = vec![false; self.earlier.len()];
        let mut is_on_path = is_done.clone();
        for start in 0..self.earlier.len() {
            // Each node of the path has the edges that are left to follow.
            let mut path = vec![(start, self.earlier[start].iter())];
            while let Some((node, edges)) = path.last_mut() {
                is_on_path[*node] = true;
                match edges.find(|next| !is_done[**next]) {
                    Some(&next) if is_on_path[next] => {
                        let nodes = path.iter().map(|(node, _)| *node);
                        return Some(nodes.skip_while(|node| *node != next).collect());
                    }
                    Some(&next) => path.push((next, self.earlier[next].iter())),
                    None => {
                        is_done[*node] = true;
                        path.pop();
                    }
                }
            }
        }
        None
    }
}

pub(crate) fn check(history: &[Event]) -> Option<Anomaly> {
    let mut graph = Graph::default();
    let mut now = graph.add_after(None);
    let mut invoked = BTreeMap::new();
    // By key and count. The increment to a count precedes the reads of it.
    let mut accesses: BTreeMap<(u8, u64, bool), Vec<usize>> = BTreeMap::new();

    for (at, event) in history.iter().enumerate() {
        if event.stage == Stage::Invoke {
            invoked.insert(event.process, now);
        } else if let Value::Pipeline(commands) = &event.value {
            let mut previous = invoked[&event.process];
            for Command { increments, counts } in commands {
                previous = graph.add_after([previous]);
                graph.events.insert(previous, at);
                for (key, count) in counts {
                    accesses.entry((*key, *count, !increments)).or_default().push(previous);
                }
            }
            now = graph.add_after([now, previous]);
        }
    }

    let anomaly = |kind, detail, nodes: &[usize], graph: &Graph| {
        let mut events: Vec<usize> =
            nodes.iter().filter_map(|node| graph.events.get(node).copied()).collect();
        events.sort_unstable();
        events.dedup();
        Some(Anomaly { kind, key: Arc::clone(&history[events[0]].key), detail, events })
    };

    let mut last_of_key: BTreeMap<u8, usize> = BTreeMap::new();
    for ((key, count, is_read), nodes) in accesses {
        if !is_read && nodes.len() > 1 {
            let detail = format!("two increments of key {key} have returned {count}");
            return anomaly(Kind::LostWrite, detail, &nodes, &graph);
        }
        for node in &nodes {
            graph.earlier[*node].extend(last_of_key.get(&key));
        }
        last_of_key.insert(key, graph.add_after(nodes));
    }

    let detail = "no server that executes each pipeline in its order gives these replies";
    anomaly(Kind::NotSerializable, detail.into(), &graph.cycle()?, &graph)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Action;
    use crate::notation::event;

    /// Checks pipelines. `|` separates concurrent ones, and `;` waits for their replies. `+a1` is
    /// an increment of `a` to 1, and `a1b0` an atomic read of two keys.
    fn kind_of(text: &str) -> Option<Kind> {
        let command = |word: &str| {
            let pairs = word.trim_start_matches('+').as_bytes().chunks(2);
            let counts = pairs.map(|pair| (pair[0], u64::from(pair[1] - b'0'))).collect();
            Command { increments: word.starts_with('+'), counts }
        };

        let mut history = Vec::new();
        for round in text.split(';') {
            for stage in [Stage::Invoke, Stage::Ok] {
                for (process, words) in (0..).zip(round.split('|')) {
                    let value = Value::Pipeline(words.split_whitespace().map(command).collect());
                    history.push(event(0, process, stage, Action::Write, value));
                }
            }
        }
        check(&history).map(|anomaly| anomaly.kind)
    }

    #[test]
    fn only_replies_of_one_sequential_server_are_valid() {
        let unordered = Some(Kind::NotSerializable);
        for (text, expected) in [
            ("+a1 +b1 | a0 b1", None),
            ("+a1 +b1 | b1 a0", unordered),
            ("+a1 +b1 | a1b0", None),
            ("+a1 +b1 | a0b1", unordered),
            ("+a1b1 | a1b0", unordered),
            ("+a1 b0 | +b1 a0", unordered),
            ("+a1 +b2 | +b1 +a2", None),
            ("+a2 +b1 | +b2 +a1", unordered),
            ("+a1 | a0", None),
            ("+a1 ; a0", unordered),
            ("+a1 ; +a5 a7", None),
            ("+a1 | +a1", Some(Kind::LostWrite)),
        ] {
            assert_eq!(kind_of(text), expected, "{text}");
        }
    }
}
