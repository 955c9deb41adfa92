//! Units of random commands that add, read, move and remove elements of all types, in hot keys and
//! in new ones. At a limit, servers refuse some of these commands and accept others.
//!
//! Every element is unique, and only one request uses it at a time. So the final state shows for
//! each command whether it has taken effect:
//!
//! - An acknowledged unit has all its effects, once.
//! - A refused unit has none.
//! - A unit with an unknown outcome has all or none.
//! - A command finds every element whose write was acknowledged.

use keyspace::redis::reply::Reply;
use parking_lot::Mutex;

use crate::sim::config::Evictions;
use crate::sim::random::{below, percent};
use crate::sim::redis::client::SimClient;
use crate::sim::redis::request::{Method, SimOutcome, SimRequest, numbers};

/// The most commands of a unit, and units of a pipeline.
const COMMANDS_MAX: usize = 5;
const PIPELINE_MAX: usize = 3;
/// The percentage of pipelines that start a new [`UnitMix`].
const NEW_MIX_PERCENT: usize = 6;
/// The most bytes of a value.
const VALUE_BYTES_MAX: usize = 100;

/// The commands on one type. `$k` is the key, `$e` the element, `$v` any value and `$t` a new key.
struct DataType {
    name: &'static str,
    adds: &'static [&'static str],
    /// Replies how often the element was added.
    read: &'static str,
    remove: &'static str,
    /// Adds the element to another key, and whether that removes it here.
    transfer: Option<(&'static str, bool)>,
}

const STRING: DataType = DataType {
    name: "string",
    adds: &["SET $k $v"],
    read: "EXISTS $k",
    remove: "DEL $k",
    transfer: Some(("COPY $k $t", false)),
};
/// Its time to live is longer than any run.
const VOLATILE: DataType =
    DataType { name: "volatile", adds: &["SET $k $v EX 999999999"], ..STRING };
const STRINGS: &[DataType] = &[
    STRING,
    DataType { name: "text", adds: &["SETNX $k $v", "APPEND $k $v", "MSET $k $v"], ..STRING },
    VOLATILE,
    DataType { name: "counter", adds: &["INCR $k"], read: "GET $k", remove: "GETDEL $k", ..STRING },
];
const COLLECTIONS: &[DataType] = &[
    DataType {
        name: "hash",
        adds: &["HSET $k $e 1", "HMSET $k $e 1", "HINCRBY $k $e 1"],
        read: "HGET $k $e",
        remove: "HDEL $k $e",
        transfer: None,
    },
    DataType {
        name: "list",
        adds: &["LPUSH $k $e", "RPUSH $k $e"],
        read: "LPOS $k $e COUNT 0",
        remove: "LREM $k 0 $e",
        transfer: None,
    },
    DataType {
        name: "set",
        adds: &["SADD $k $e"],
        read: "SISMEMBER $k $e",
        remove: "SREM $k $e",
        transfer: Some(("SMOVE $k $t $e", true)),
    },
    DataType {
        name: "zset",
        adds: &["ZADD $k 1 $e", "ZINCRBY $k 1 $e"],
        read: "ZSCORE $k $e",
        remove: "ZREM $k $e",
        transfer: None,
    },
];

/// The features that all clients use for a while. Servers batch concurrent units, and a batch of
/// arbitrary ones nearly always has one that is refused or takes the slow path.
#[derive(Default)]
struct UnitMix {
    /// Most units start with the first type, a collection, and so contend for its hot key.
    types: Vec<&'static DataType>,
    /// With `None`, each unit draws its own method.
    script: Option<fn(usize) -> Method>,
    /// Whether units use existing elements before they add new ones.
    adds_last: bool,
    /// Scripts declare the keys of this many commands.
    declared_max: usize,
    pipeline_max: usize,
}

impl UnitMix {
    fn draw() -> Self {
        let scripts: [fn(usize) -> Method; 2] = [Method::Script, Method::AllowOomScript];
        let families = [COLLECTIONS, STRINGS, STRINGS, COLLECTIONS];
        Self {
            types: families[..2 + below(3)]
                .iter()
                .map(|types| &types[below(types.len())])
                .collect(),
            script: percent(60).then(|| scripts[below(scripts.len())]),
            adds_last: percent(50),
            declared_max: 1 + below(3),
            pipeline_max: 1 + below(PIPELINE_MAX),
        }
    }

    fn method(&self, commands: usize) -> Method {
        match (self.script, Method::draw(commands)) {
            (Some(script), _) => script(commands.min(self.declared_max)),
            (None, Method::Script(keys)) if percent(20) => Method::FailingScript(keys),
            (None, method) => method,
        }
    }
}

/// An index into [`UnitHistory::elements`].
type ElementId = usize;

/// A string, or a member of a collection.
struct Element {
    data_type: &'static DataType,
    key: String,
    name: String,
    /// The element that it was copied or moved from.
    source: Option<ElementId>,
    /// The request that has or may have removed it.
    removed_by: Option<u32>,
}

impl Element {
    fn command(&self, template: &str) -> String {
        template.replace("$k", &self.key).replace("$e", &self.name)
    }
}

/// A command, and what it does with elements.
#[derive(Default)]
struct ElementOp {
    command: String,
    finds: Option<ElementId>,
    removes: Option<ElementId>,
    adds: Option<ElementId>,
}

struct CompletedUnit {
    id: u32,
    ops: Vec<ElementOp>,
    outcome: SimOutcome,
}

#[derive(Default)]
struct UnitHistory {
    mix: UnitMix,
    elements: Vec<Element>,
    /// The elements that must exist, and that no request in flight uses.
    idle: Vec<ElementId>,
    units: Vec<CompletedUnit>,
    /// How often each element exists in the end; empty before the final read.
    counts: Vec<u64>,
}

/// The workload and its history.
#[derive(Default)]
pub(super) struct Units(Mutex<UnitHistory>);

impl Units {
    /// Runs a pipeline of units, followed by `last`. Returns the outcome of its last request.
    pub(super) async fn act(
        &self,
        client: &mut SimClient<'_>,
        last: Option<SimRequest>,
    ) -> Option<SimOutcome> {
        let units = self.0.lock().draw_pipeline();
        let requests = units.iter().map(|ops| {
            let method = self.0.lock().mix.method(ops.len());
            client.request(method, ops.iter().map(|op| op.command.clone()).collect())
        });
        let requests: Vec<_> = requests.chain(last).collect();
        let outcomes = client.send(&requests).await;
        let last = outcomes.last().cloned();
        for ((ops, request), outcome) in units.into_iter().zip(requests).zip(outcomes) {
            self.0.lock().complete(CompletedUnit { id: request.id, ops, outcome });
        }
        last
    }

    /// Reads all elements atomically.
    pub(super) async fn read_all(&self, client: &mut SimClient<'_>) {
        let read = |element: &Element| element.command(element.data_type.read);
        let reads: Vec<String> = self.0.lock().elements.iter().map(read).collect();
        let replies = client.insist(Method::Multi, &reads).await;
        self.0.lock().counts = replies.iter().map(count).collect();
    }

    pub(super) fn violations(&self, evictions: &Evictions) -> Vec<String> {
        let history = self.0.lock();
        history.units.iter().filter_map(|unit| history.check(unit, evictions).err()).collect()
    }
}

/// How often a command has found its element.
fn count(reply: &Reply) -> u64 {
    match reply {
        Reply::Array(indexes) => indexes.len() as u64,
        reply => numbers(reply).iter().sum(),
    }
}

impl UnitHistory {
    fn draw_pipeline(&mut self) -> Vec<Vec<ElementOp>> {
        if self.mix.types.is_empty() || percent(NEW_MIX_PERCENT) {
            self.mix = UnitMix::draw();
        }

        let units = (0..=below(self.mix.pipeline_max)).map(|_| {
            let ops = (0..=below(COMMANDS_MAX)).map(|at| {
                let index =
                    if at == 0 && percent(80) { 0 } else { 1 + below(self.mix.types.len() - 1) };
                self.draw(self.mix.types[index])
            });
            let mut ops: Vec<_> = ops.collect();
            ops.sort_by_key(|op| self.mix.adds_last && op.adds.is_some());
            ops
        });
        units.collect()
    }

    fn draw(&mut self, data_type: &'static DataType) -> ElementOp {
        let has_type = |id: &ElementId| self.elements[*id].data_type.name == data_type.name;
        let Some(oldest) = self.idle.iter().position(has_type).filter(|_| percent(50)) else {
            return self.draw_add(data_type);
        };

        let id = self.idle.remove(oldest);
        let element = &self.elements[id];
        let finds = Some(id);
        match (below(100), data_type.transfer) {
            (0..20, _) => ElementOp {
                command: element.command(data_type.read),
                finds,
                ..ElementOp::default()
            },
            (20..40, Some((template, removes))) => {
                let key = self.new_key(data_type);
                let name = element.name.clone();
                let command = element.command(template).replace("$t", &key);
                let adds = Some(self.elements.len());
                self.elements.push(Element {
                    data_type,
                    key,
                    name,
                    source: finds,
                    removed_by: None,
                });
                ElementOp { command, finds, removes: removes.then_some(id), adds }
            }
            _ => ElementOp {
                command: element.command(data_type.remove),
                finds,
                removes: finds,
                adds: None,
            },
        }
    }

    fn draw_add(&mut self, data_type: &'static DataType) -> ElementOp {
        let id = self.elements.len();
        let template = data_type.adds[below(data_type.adds.len())];
        let key = if template.contains("$e") && percent(80) {
            format!("hot-{}", data_type.name)
        } else {
            self.new_key(data_type)
        };
        let element =
            Element { data_type, key, name: format!("e{id}"), source: None, removed_by: None };
        let command =
            element.command(template).replace("$v", &"v".repeat(1 + below(VALUE_BYTES_MAX)));
        self.elements.push(element);
        ElementOp { command, adds: Some(id), ..ElementOp::default() }
    }

    /// A key for the next element alone.
    fn new_key(&self, data_type: &DataType) -> String {
        format!("unit-{}-{}", data_type.name, self.elements.len())
    }

    fn complete(&mut self, unit: CompletedUnit) {
        for op in &unit.ops {
            match op.removes.filter(|_| unit.outcome != SimOutcome::Failed) {
                Some(removed) => self.elements[removed].removed_by = Some(unit.id),
                // A transfer that is still in flight needs its source.
                None if unit.outcome == SimOutcome::Unknown => {}
                None => self.idle.extend(op.finds),
            }
            self.idle.extend(op.adds.filter(|_| matches!(unit.outcome, SimOutcome::Done(_))));
        }
        self.units.push(unit);
    }

    fn check(&self, unit: &CompletedUnit, evictions: &Evictions) -> Result<(), String> {
        let CompletedUnit { id, ops, outcome } = unit;
        // Whether an element exists; `None` if its absence proves nothing.
        let exists = |element: ElementId, count: u64| match count {
            0 if self.may_be_evicted(element, evictions) => Ok(None),
            0 | 1 => Ok(Some(count == 1)),
            _ => Err(format!("applied-twice: {} of r{id}", self.elements[element].name)),
        };

        let replies = if let SimOutcome::Done(replies) = outcome { &replies[..] } else { &[] };
        for (op, reply) in ops.iter().zip(replies) {
            if let Some(element) = op.finds
                && exists(element, count(reply))? == Some(false)
            {
                return Err(format!("lost-write: r{id} finds nothing with {}", op.command));
            }
        }

        let mut applied = Vec::new();
        let mut missing = Vec::new();
        for op in ops {
            for (element, is_added) in [(op.adds, true), (op.removes, false)] {
                let is_last_write = |element: &ElementId| {
                    self.elements[*element].removed_by.is_none_or(|remover| remover == *id)
                };
                if let Some(element) = element.filter(is_last_write)
                    && let Some(count) = self.counts.get(element)
                    && let Some(exists) = exists(element, *count)?
                {
                    if exists == is_added { &mut applied } else { &mut missing }.push(&op.command);
                }
            }
        }

        match outcome {
            SimOutcome::Done(_) if !missing.is_empty() => {
                Err(format!("lost-write: r{id} was acknowledged without {missing:?}"))
            }
            SimOutcome::Failed if !applied.is_empty() => {
                Err(format!("failed-write-seen: r{id} was refused after {applied:?}"))
            }
            SimOutcome::Unknown if !applied.is_empty() && !missing.is_empty() => {
                Err(format!("not-atomic: r{id} has applied {applied:?} without {missing:?}"))
            }
            SimOutcome::Done(_) | SimOutcome::Failed | SimOutcome::Unknown => Ok(()),
        }
    }

    fn may_be_evicted(&self, element: ElementId, evictions: &Evictions) -> bool {
        let Element { data_type, key, source, .. } = &self.elements[element];
        evictions.first_since(key, data_type.name == VOLATILE.name, 0).is_some()
            || source.is_some_and(|source| self.may_be_evicted(source, evictions))
    }
}

#[cfg(test)]
mod tests {
    use sagedb_types::key::Key;
    use sagedb_types::kv::eviction::MemoryPolicy;

    use super::*;

    /// The verdict on a unit that removes one string and adds another, which a leader then evicts.
    fn verdict(outcome: SimOutcome, counts: [u64; 2], policy: MemoryPolicy) -> String {
        let element = |key: &str| Element {
            data_type: &STRING,
            key: key.into(),
            name: key.into(),
            source: None,
            removed_by: None,
        };
        let elements = vec![element("old"), element("new")];
        let mut history = UnitHistory { elements, counts: counts.into(), ..UnitHistory::default() };
        let op =
            ElementOp { command: String::new(), finds: Some(0), removes: Some(0), adds: Some(1) };
        history.complete(CompletedUnit { id: 1, ops: vec![op], outcome });
        let mut evictions = Evictions::new(policy);
        evictions.record(&Key::new("new").unwrap(), 1);
        let violation = history.check(&history.units[0], &evictions).err();
        violation.map_or("valid".into(), |text| text.split_once(':').unwrap().0.into())
    }

    #[test]
    fn a_unit_has_all_effects_or_none_as_its_client_was_told() {
        let done = |found| SimOutcome::Done(vec![Reply::Integer(found)]);
        for (outcome, counts, expected) in [
            (done(1), [0, 1], "valid"),
            (done(0), [0, 1], "lost-write"),
            (done(1), [0, 0], "lost-write"),
            (done(1), [1, 1], "lost-write"),
            (done(1), [0, 2], "applied-twice"),
            (SimOutcome::Failed, [1, 0], "valid"),
            (SimOutcome::Failed, [0, 0], "failed-write-seen"),
            (SimOutcome::Failed, [1, 1], "failed-write-seen"),
            (SimOutcome::Unknown, [1, 0], "valid"),
            (SimOutcome::Unknown, [0, 1], "valid"),
            (SimOutcome::Unknown, [0, 0], "not-atomic"),
        ] {
            assert_eq!(verdict(outcome, counts, MemoryPolicy::Noeviction), expected, "{counts:?}");
        }
        assert_eq!(verdict(done(1), [0, 0], MemoryPolicy::AllkeysLru), "valid");
        assert_eq!(verdict(done(1), [0, 0], MemoryPolicy::VolatileLru), "lost-write");
    }
}
