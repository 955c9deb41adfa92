//! Properties of every command in the table. A new command is covered by its line in
//! `resp/reference.txt`; the first test fails if no call that is generated from it works.

mod generator;
mod syntax;

use std::collections::BTreeMap;

use allocation_counter::measure;
use keyspace::chunk::Chunks;
use keyspace::command::Access;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use sagedb_types::codec;
use sagedb_types::error::Space;

use self::generator::{Generator, element};
use self::syntax::Syntax;
use super::*;
use crate::executor::headroom::Headroom;
use crate::store::snapshot::tests::{decoded, encoded};

const KIB: usize = 1024;
/// The groups of commands that have a type of their own. The other groups are tried on each type.
const TYPES: [&str; 10] = [
    "string",
    "bitmap",
    "hyperloglog",
    "hash",
    "list",
    "set",
    "sorted-set",
    "geo",
    "stream",
    "json",
];
/// The commands that compute their result from whole values, as in Redis, by their prefixes.
const AGGREGATES: [&str; 9] =
    ["sdiff", "sinter", "zdiff", "lcs", "sort", "georadius", "geosearch", "zunion", "zinter"];

/// A leader whose key `a` has `len` elements of `width` bytes. `b` is a small value of that type.
fn fixture(kind: &str, len: usize, width: usize) -> Leader {
    let mut leader = Leader::new();
    for (key, len) in [("a", len), ("b", 2)] {
        let all = |before: &str, after: &str| {
            (0..len)
                .map(|number| [before, &element(number, width), after].concat())
                .collect::<String>()
        };
        let commands = match kind {
            "string" | "bitmap" if key == "b" => vec!["SET b 1 EX 9000".into()],
            "string" => vec![format!("SET a {}", all("", ""))],
            "bitmap" => vec![format!("SETRANGE a 1 {}", all("", ""))],
            "hyperloglog" => vec![format!("PFADD {key}{}", all(" ", ""))],
            "hash" => vec![
                format!("HSET {key}{}", all(" ", " 1")),
                format!("HEXPIRE {key} 9000 FIELDS 1 {}", element(1, width)),
            ],
            "json" => vec![
                format!(r#"JSON.SET {key} $ {{"a":[],"n":1,"s":"x","t":true}}"#),
                format!("JSON.ARRAPPEND {key} .a{}", all(" \"", "\"")),
            ],
            "list" => vec![format!("RPUSH {key}{}", all(" ", ""))],
            "set" => vec![format!("SADD {key}{}", all(" ", ""))],
            "sorted-set" => vec![format!("ZADD {key}{}", all(" 1 ", ""))],
            "geo" => vec![format!("GEOADD {key}{}", all(" 1 1 ", ""))],
            _ => (1..=len)
                .map(|id| format!("XADD {key} {id} f {}", element(id, width)))
                .chain([
                    format!("XGROUP CREATE {key} first 0"),
                    format!("XREADGROUP GROUP first first COUNT {} STREAMS {key} >", len / 2),
                ])
                .collect(),
        };
        run(&mut leader, vec![exec(commands.iter().map(|command| call(command)).collect())]);
    }
    assert_eq!(leader.state.keys(), 2, "{kind}");
    leader
}

fn generator(width: usize, repetitions: &[usize]) -> Generator {
    Generator { random: SmallRng::seed_from_u64(1), width, repetitions: repetitions.into() }
}

fn is_for(syntax: &Syntax, kind: &str) -> bool {
    syntax.group == kind || !TYPES.contains(&syntax.group)
}

/// What a request has done.
struct Observed {
    /// The first reply, or the reason of an abort.
    reply: Reply,
    effect_bytes: usize,
}

/// Executes a pipeline, and applies its batch as a follower decodes it.
fn run(leader: &mut Leader, units: Vec<Unit>) -> Observed {
    let ClientWrite::Redis(mut pipeline) = pipeline_of(units) else { unreachable!() };
    Arc::make_mut(&mut Arc::make_mut(&mut pipeline).client).value_bytes_max = 8 << 20;
    let reply = match result(leader.execute(&Job::Write(ClientWrite::Redis(pipeline), None))) {
        Ok(Output::Replies(replies)) => Arc::unwrap_or_clone(replies).remove(0),
        Ok(Output::Aborted(abort)) => Reply::Error(abort.to_string()),
        other => panic!("{other:?}"),
    };
    assert!(!matches!(&reply, Reply::Error(text) if text.contains("internal error")));
    let batches = leader.executor.take_batches();
    let mut effect_bytes = 0;
    for command in batches.iter().flat_map(|batch| &batch.commands) {
        if let Action::Commit(commit) = &command.action {
            effect_bytes += commit.effects.iter().map(keyspace::Effect::bytes).sum::<usize>();
        }
    }
    leader.state.changes.get_or_insert_default();
    apply_all(&mut leader.state, postcard::from_bytes(&codec::encode(&batches)).unwrap());
    leader.state.changes = None;
    leader.executor.rebase(leader.state.clone());
    Observed { reply, effect_bytes }
}

fn show(call: &Invocation) -> String {
    let args = call.args.iter().take(10).map(|arg| arg.slice(arg.len().saturating_sub(20)..));
    format!("{:?} ({} arguments)", args.collect::<Vec<_>>(), call.args.len())
}

/// The state in a snapshot of this one, and the memory that it takes, in bytes.
fn reload(state: &State) -> (State, u64) {
    let file = encoded(state);
    let mut loaded = State::default();
    let memory = measure(|| loaded = decoded(&file).expect("a valid snapshot"));
    (loaded, memory.bytes_current.try_into().unwrap_or(0))
}

/// Up to `count` calls that succeed on a state. Those of a command that can write have effects.
fn working_calls(
    leader: &Leader,
    syntax: &Syntax,
    mut generator: Generator,
    count: usize,
) -> Vec<Invocation> {
    let works = |call: &Invocation| {
        let Observed { reply, effect_bytes } =
            run(&mut leader.clone(), vec![Unit::Call(call.clone())]);
        // These write only with `STORE`, a deprecated option that their syntax omits.
        let only_reads = syntax.name.starts_with("georadius")
            || syntax.command.access_of(&call.args) == Access::Read;
        !matches!(reply, Reply::Error(_)) && (only_reads || effect_bytes > 0)
    };
    (0..200).map(|_| generator.call(syntax)).filter(works).take(count).collect()
}

#[test]
fn every_command_has_generated_calls_that_work() {
    let mut missing = syntax::all();
    for kind in TYPES {
        let leader = fixture(kind, 8, 8);
        missing.retain(|syntax| {
            !is_for(syntax, kind)
                || working_calls(&leader, syntax, generator(8, &[1, 2]), 1).is_empty()
        });
    }
    let missing: Vec<_> = missing.iter().map(|syntax| syntax.name).collect();
    assert!(missing.is_empty(), "`Generator::argument` lacks arguments for {missing:?}");
}

#[test]
fn a_refused_request_changes_nothing() {
    let all = syntax::all();
    let mut generator = generator(8, &[1, 2, 3]);
    let aborting = call(&format!("EVALSHA {} 0", "0".repeat(40)));
    for kind in TYPES {
        let mut before = fixture(kind, 8, 8);
        // A target of another type.
        before.run(&redis(if kind == "set" { "SET new 1" } else { "SADD new 1" }));
        for (syntax, round) in
            all.iter().flat_map(|syntax| (0..6).map(move |round| (syntax, round)))
        {
            before.inputs.full = (round == 0).then_some(Space::Memory { max: 1 });
            let call = generator.call(syntax);
            let mut alone = before.clone();
            let observed = run(&mut alone, vec![Unit::Call(call.clone())]);
            if let Reply::Error(error) = observed.reply {
                let is_same = observed.effect_bytes == 0 && alone.state.map == before.state.map;
                assert!(is_same, "{} on a {kind}: {error}", show(&call));
                continue;
            }
            let next = generator.call(syntax);
            let mut followed = before.clone();
            let aborted = exec(vec![next.clone(), aborting.clone()]);
            run(&mut followed, vec![Unit::Call(call), aborted]);
            assert!(followed.state == alone.state, "{} on a {kind} was aborted", show(&next));
        }
    }
}

/// Encodings change at powers of two, so the histories start slightly above those.
#[test]
fn snapshots_and_moves_restore_the_same_state() {
    let mut all = syntax::all();
    all.retain(|syntax| syntax.command.access != Access::Read);
    let shapes = [(4, 256), (4, 16 * KIB), (128, 8), (128, 64), (512, 128), (512, 256)];
    for (kind, (len, width)) in TYPES.iter().flat_map(|kind| shapes.map(|shape| (*kind, shape))) {
        let len = len + len / 64;
        let start = fixture(kind, len, width);
        let own: Vec<_> = all.iter().filter(|syntax| syntax.group == kind).collect();
        let any: Vec<_> = all.iter().filter(|syntax| is_for(syntax, kind)).collect();
        let step = |(leader, history): &mut (Leader, Vec<String>), call: &Invocation| {
            let old = leader.state.clone();
            leader.inputs.group_ms += 1;
            if run(leader, vec![Unit::Call(call.clone())]).effect_bytes > 0 {
                history.push(show(call));
                let checked = check_copies(&old, &leader.state);
                assert_eq!(checked, Ok(()), "{kind} of {len} x {width} bytes: {history:#?}");
            }
        };
        // All pairs of calls that resize the value in different ways, and then random histories.
        let resizing = resizing_calls(&start, &own, len, width);
        for first in &resizing {
            let mut history = (start.clone(), Vec::new());
            step(&mut history, first);
            for second in &resizing {
                step(&mut history.clone(), second);
            }
        }
        let mut generator = generator(width, &[1, len / 16 + 1, len]);
        generator.random = SmallRng::seed_from_u64((len + width) as u64);
        for _ in 0..own.len().div_ceil(3) {
            let mut history = (start.clone(), Vec::new());
            for _ in 0..16 {
                let choices = if generator.random.random_ratio(1, 8) { &any } else { &own };
                let syntax = choices.choose(&mut generator.random).unwrap();
                step(&mut history, &generator.call(syntax));
            }
        }
    }
}

/// Calls on some or all elements of `a`: one for each size that they give it, in steps of 3 %.
fn resizing_calls(start: &Leader, all: &[&Syntax], len: usize, width: usize) -> Vec<Invocation> {
    let size =
        |leader: &Leader| leader.state.map.header(&key("a")).map_or(0, |header| header.bytes);
    let mut calls = BTreeMap::new();
    let mut generator = generator(width, &[len / 16 + 1, len]);
    for syntax in all.iter().flat_map(|syntax| [syntax; 8]) {
        let call = generator.call(syntax);
        let mut leader = start.clone();
        if run(&mut leader, vec![Unit::Call(call.clone())]).effect_bytes > 0 {
            calls.insert(32 * size(&leader) / size(start), call);
        }
    }
    calls.into_values().collect()
}

/// Copies a state to a snapshot, and to a group that has received `old` before.
fn check_copies(old: &State, state: &State) -> Result<(), String> {
    let (loaded, memory) = reload(state);
    if loaded.hash() != state.hash() || loaded != *state {
        return Err("the snapshot has another state".into());
    }
    if memory > state.map.memory() * 3 / 2 + 32 * KIB as u64 {
        return Err(format!("{memory} bytes were loaded, {} accounted", state.map.memory()));
    }
    let moved = state.map.items().map(|(key, item)| {
        let held = old.map.get(&key);
        let mut chunks = Chunks::new(held.as_ref(), Some(item));
        (key, chunks.try_fold(held, |held, chunk| chunk.apply(held)).unwrap().unwrap())
    });
    let is_same = State::of_items(moved).map == state.map;
    is_same.then_some(()).ok_or("the move has other items".into())
}

#[test]
fn what_was_accepted_loads_within_the_memory_limit() {
    const LIMIT: u64 = 2 << 20;
    let all = syntax::all();
    let mut faults = Vec::new();
    for kind in TYPES {
        let mut start = fixture(kind, 64, 4 * KIB);
        start.inputs.headroom = Headroom::new(LIMIT, LIMIT - start.state.map.memory());
        for syntax in all
            .iter()
            .filter(|syntax| is_for(syntax, kind) && syntax.command.access != Access::Read)
        {
            let calls = working_calls(&start, syntax, generator(4 * KIB, &[1, 2]), 24);
            for call in calls.iter().filter(|call| call.args.contains(&"new".into())).take(4) {
                let with_another_key = |number| {
                    let rename = |arg: &Bytes| {
                        if arg == "new" { format!("new{number}").into() } else { arg.clone() }
                    };
                    Invocation::new(0, call.args.iter().map(rename).collect())
                };
                let mut leader = start.clone();
                let observed =
                    run(&mut leader, vec![exec((0..24).map(with_another_key).collect())]);
                // As in Redis, the last request may exceed the limit by what it writes.
                if reload(&leader.state).1 > 2 * LIMIT + 4 * observed.effect_bytes as u64 {
                    faults.push(format!("{} on a {kind}", show(call)));
                }
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
fn copies_in_flight_count_against_the_memory_limit() {
    let mut leader = fixture("list", 4, 256 * KIB);
    leader.inputs.headroom = Headroom::new(1, 2 << 20);
    let mut copy = |target| result(leader.execute(&redis(&format!("COPY a {target}"))));
    let is_refused = ["c", "d", "e"].map(|target| matches!(copy(target), Ok(Output::Aborted(_))));
    assert_eq!(is_refused, [false, false, true]);
    assert_eq!(reply(leader.run(&redis("RENAME a f"))), Reply::OK);
    assert_eq!(reply(leader.run(&redis("COPY f e"))), Reply::Integer(1), "still reserved");
}

#[test]
fn a_command_allocates_in_proportion_to_its_change_and_its_reply() {
    /// For the paths through the trees. The values have 1 MiB.
    const FIXED_BYTES: usize = 128 * KIB;
    let mut all = syntax::all();
    let mut faults = Vec::new();
    all.retain(|syntax| !AGGREGATES.iter().any(|prefix| syntax.name.starts_with(prefix)));
    for kind in TYPES {
        let small = fixture(kind, 8, 128);
        let large = [fixture(kind, 8 * KIB, 128), fixture(kind, 2, 512 * KIB)];
        for syntax in all.iter().filter(|syntax| is_for(syntax, kind)) {
            let calls = working_calls(&small, syntax, generator(128, &[1, 2]), 8);
            let fault = calls.iter().flat_map(|call| large.iter().zip([call; 2])).find_map(
                |(before, call)| {
                    let mut leader = before.clone();
                    let mut bytes = 0;
                    let memory = measure(|| {
                        let observed = run(&mut leader, vec![Unit::Call(call.clone())]);
                        bytes = observed.effect_bytes + observed.reply.held_bytes();
                    });
                    let removed = before.state.map.bytes().saturating_sub(leader.state.map.bytes());
                    let allowed = FIXED_BYTES as u64 + 64 * (bytes as u64 + removed);
                    let total = memory.bytes_total;
                    (total > allowed).then(|| format!("{} on a {kind}: {total} bytes", show(call)))
                },
            );
            faults.extend(fault);
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

/// Allocations stand for the work. Removing one member builds a new leaf twice: when the command
/// executes, and when its effect is applied.
#[test]
fn removing_a_large_range_takes_no_work_for_each_member() {
    const LEN: usize = 40_000;
    let before = fixture("sorted-set", LEN, 8);
    for removed in [LEN / 4, LEN / 2] {
        let mut leader = before.clone();
        let command = call(&format!("ZREMRANGEBYRANK a 1 {removed}"));
        let memory = measure(|| {
            assert_eq!(run(&mut leader, vec![Unit::Call(command)]).reply, Reply::count(removed));
        });
        assert!(memory.count_total < 2 * removed as u64, "{removed} members: {memory:?}");
    }
}
