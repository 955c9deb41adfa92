//! Checks strict serializability: one order of all operations explains every result and respects
//! real-time order. A transaction is several concurrent operations of one process.
//!
//! Versions order the writes of a key, so the responses name all dependencies (after Elle:
//! Kingsbury and Alvaro, "Elle: inferring isolation anomalies from experimental observations",
//! 2020):
//!
//! - a write comes after the one with the version before it (ww);
//! - a read comes after the write that it has seen, and before the next one (wr, rw);
//! - everything comes after what had completed before it was invoked (real time).
//!
//! No order exists if these dependencies have a cycle. A key without a value has no version, so
//! reads of it don't count. The other checkers compare them with the key's own history.

use std::collections::{BTreeMap, HashMap, VecDeque};

use crate::anomaly::{Anomaly, Kind};
use crate::event::{Action, Event, Stage};
use crate::value::Value;

/// The transactions that must come after each one.
type Graph = Vec<Vec<usize>>;

#[derive(Default)]
struct Transaction {
    /// The positions of its events in the history.
    events: Vec<usize>,
    /// The number of its operations that have not completed.
    open: usize,
}

/// What happened to a key at one version.
#[derive(Default)]
struct Version {
    writer: Option<usize>,
    readers: Vec<usize>,
}

pub(super) fn check(history: &[Event]) -> Option<Anomaly> {
    let (transactions, mut later) = in_real_time(history);
    // A writer follows the previous writer and its readers. A reader follows its writer.
    for versions in versions(history, &transactions).values() {
        let mut writer = None::<usize>;
        let mut readers = Vec::new();
        for version in versions.values() {
            if let Some(next) = version.writer {
                for before in readers.drain(..).chain(writer).filter(|before| *before != next) {
                    later[before].push(next);
                }
                writer = Some(next);
            }
            for reader in &version.readers {
                if let Some(writer) = writer.filter(|writer| writer != reader) {
                    later[writer].push(*reader);
                }
                readers.push(*reader);
            }
        }
    }

    let cycle = shortest_cycle(&later)?;
    // Some of its members are only moments.
    let cycle: Vec<&Transaction> = cycle.iter().filter_map(|at| transactions.get(*at)).collect();
    let shown: Vec<String> = cycle.iter().map(|it| it.show(history)).collect();
    let events = cycle.iter().flat_map(|transaction| transaction.events.clone());
    let detail = format!("no order explains: {}", shown.join("; "));
    let key = &history[cycle.first()?.events[0]].key;
    Some(Anomaly::new(Kind::NotSerializable, key, detail, events))
}

impl Transaction {
    fn show(&self, history: &[Event]) -> String {
        let events = self.events.iter().map(|at| &history[*at]);
        let shown = events.filter(|event| event.stage != Stage::Invoke).map(|event| {
            let did = if event.action.is_write() { "wrote" } else { "read" };
            let version = event.version.map(|version| format!(" v{version}")).unwrap_or_default();
            format!("{did} {} {}{version}", event.key, event.value)
        });
        let process = history[self.events[0]].process;
        format!("{process} {}", shown.collect::<Vec<_>>().join(", "))
    }
}

/// All transactions, and their order in real time. The graph has further members after them: the
/// moments at which transactions completed. So it needs few edges.
fn in_real_time(history: &[Event]) -> (Vec<Transaction>, Graph) {
    let mut transactions: Vec<Transaction> = Vec::new();
    let mut current: HashMap<u32, usize> = HashMap::new();
    // The transactions before each moment, and those after it.
    let mut moments: Vec<(usize, Vec<usize>)> = Vec::new();
    for (at, event) in history.iter().enumerate() {
        let known = current.get(&event.process).copied();
        let number = known.filter(|number| transactions[*number].open > 0).unwrap_or_else(|| {
            transactions.push(Transaction::default());
            let number = transactions.len() - 1;
            if let Some((_, later)) = moments.last_mut() {
                later.push(number);
            }
            current.insert(event.process, number);
            number
        });

        let transaction = &mut transactions[number];
        transaction.events.push(at);
        if event.stage == Stage::Invoke {
            transaction.open += 1;
            continue;
        }

        transaction.open = transaction.open.saturating_sub(1);
        if event.stage == Stage::Ok && transaction.open == 0 {
            moments.push((number, Vec::new()));
        }
    }

    // The moments form a chain, so real time needs no edge for each pair of transactions.
    let mut graph = vec![Vec::new(); transactions.len()];
    for (before, mut later) in moments {
        let moment = graph.len();
        graph[before].push(moment);
        later.push(moment + 1);
        graph.push(later);
    }
    graph.push(Vec::new());
    (transactions, graph)
}

/// The versions of each key, with the transactions that wrote and read them.
fn versions<'a>(
    history: &'a [Event],
    transactions: &[Transaction],
) -> HashMap<&'a str, BTreeMap<u64, Version>> {
    let events = || {
        let all = transactions.iter().enumerate();
        all.flat_map(|(number, it)| it.events.iter().map(move |at| (number, &history[*at])))
    };

    let invocations = events().filter(|(_, event)| event.stage == Stage::Invoke);
    let writer_of: HashMap<(&str, u64), usize> = invocations
        .filter(|(_, event)| event.action.writes_its_key())
        .map(|(number, event)| ((&*event.key, event.value.number()), number))
        .collect();

    let mut keys: HashMap<&str, BTreeMap<u64, Version>> = HashMap::new();
    for (number, event) in events().filter(|(_, event)| event.stage == Stage::Ok) {
        let (Some(version), Value::Number(_) | Value::Cas { .. } | Value::List(_)) =
            (event.version, &event.value)
        else {
            continue;
        };
        let is_write = match event.action {
            // A delete of nothing has the version of another write.
            Action::Delete if event.existed != Some(true) => continue,
            Action::Read | Action::FinalRead => false,
            action if action.writes_its_key() => true,
            _ => continue,
        };

        let version = keys.entry(&event.key).or_default().entry(version).or_default();
        if is_write {
            version.writer = Some(number);
        } else {
            version.readers.push(number);
            // The writer may have got no response.
            let writer = writer_of.get(&(&*event.key, event.value.number()));
            version.writer = version.writer.or(writer.copied());
        }
    }
    keys
}

/// The shortest cycle, if there is one.
fn shortest_cycle(later: &Graph) -> Option<Vec<usize>> {
    let mut earlier = vec![0_usize; later.len()];
    later.iter().flatten().for_each(|next| earlier[*next] += 1);

    // What has nothing before it is in no cycle.
    let mut first: Vec<usize> = (0..later.len()).filter(|at| earlier[*at] == 0).collect();
    while let Some(at) = first.pop() {
        for next in &later[at] {
            earlier[*next] -= 1;
            if earlier[*next] == 0 {
                first.push(*next);
            }
        }
    }

    let left = (0..later.len()).filter(|at| earlier[*at] > 0);
    left.filter_map(|at| cycle_through(at, later)).min_by_key(Vec::len)
}

fn cycle_through(start: usize, later: &Graph) -> Option<Vec<usize>> {
    let mut came_from: HashMap<usize, usize> = HashMap::new();
    let mut queue = VecDeque::from([start]);
    while let Some(at) = queue.pop_front() {
        for next in &later[at] {
            if *next == start {
                let mut cycle = vec![at];
                while let Some(before) = cycle.last().filter(|last| **last != start) {
                    cycle.push(came_from[before]);
                }
                cycle.reverse();
                return Some(cycle);
            }

            if !came_from.contains_key(next) {
                came_from.insert(*next, at);
                queue.push_back(*next);
            }
        }
    }
    None
}
