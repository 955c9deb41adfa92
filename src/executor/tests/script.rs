//! Golden scripts for HTTP writes and actions: `src/executor/testscripts/*.txt`.
//!
//! A script consists of blocks: commands, a line `---`, and their output. With `UPDATE_GOLDEN=1`
//! the test writes the output instead of comparing it. Each command except `read`, `state` and
//! `later` is one entry, and prints its index and its outcome.
//!
//! ```text
//! blank / members 1,2,3
//! found 7 name              gives the group an identity
//! put KEY VALUE / delete KEY
//! put KEY VALUE for MS      with a time to live; also touch KEY MS, touch KEY ever
//! add KEY NUMBER / json KEY VALUE
//! add KEY NUMBER for MS     with a time to live for a new counter
//! delete-span PREFIX 2      deletes the first two keys with this prefix
//! batch OP ; OP             OP is get KEY, or a write
//! txn KEY COND ; KEY COND then OP ; OP else OP
//!                           COND is exists, absent, version=1, min=1, max=1 or a value
//! if COND put KEY VALUE     COND is absent, present, or versions such as 1,2; also delete
//! open 9                    opens session 9
//! once 9.3.1 WRITE          any write, as number 1 in slot 3 of session 9
//! once key=K WRITE          any write, with an idempotency key
//! expire                    removes expired keys
//! @5000 COMMAND             the leader's clock shows 5000 instead of 1000 plus the index
//! offset -70 COMMAND        the leader's clock is 70 ms ahead of the group's time
//! later 11                  eleven minutes pass before the next entry
//! claim 1 2 RANGE           by cluster 1 at epoch 2; RANGE is all, none, low or high: the whole
//!                           ring, nothing, tokens up to 2^63, tokens above
//! confirm 1 / release 1     the claim of cluster 1
//! read KEY                  prints what a reader gets
//! state                     prints the state
//! ```

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use sagedb_protocol::log::Membership;
use sagedb_protocol::output::Applied;
use sagedb_types::ids::ClusterId;
use sagedb_types::item::Item;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::txn::{Compare, Op, OpResult, Predicate, Txn, TxnOutcome};
use sagedb_types::kv::write::{Condition, KeyWrite, KeyWritten, Merge, Restored, Write};
use sagedb_types::ring::topology::Topology;
use sagedb_types::value::{Value, ValueKind};

use super::*;
use crate::store::testing::claim;

fn key_write(args: &[&str]) -> KeyWrite {
    let (condition, write) = match *args {
        ["if", condition, ref write @ ..] => (Some(condition), write),
        _ => (None, args),
    };
    let condition = condition.map(|condition| match condition {
        "absent" => Condition::Absent,
        "present" => Condition::Present,
        versions => {
            Condition::Version(versions.split(',').map(|text| text.parse().unwrap()).collect())
        }
    });
    let put = |value, ttl_ms: Option<u64>| Write::Put { value, lifetime: ttl_ms.into() };
    let (at, write) = match *write {
        ["put", at, value] => (at, put(Value::text(value), None)),
        ["put", at, value, "for", ttl] => (at, put(Value::text(value), ttl.parse().ok())),
        ["json", at, json] => {
            (at, put(Value::new(ValueKind::Json, json.to_owned().into()).unwrap(), None))
        }
        ["delete", at] => (at, Write::Delete),
        ["add", at, by] => (at, Write::Add { by: by.parse().unwrap(), ttl_ms: None }),
        ["add", at, by, "for", ttl] => {
            (at, Write::Add { by: by.parse().unwrap(), ttl_ms: Some(ttl.parse().unwrap()) })
        }
        ["restore", at, value, version, ts, merge] => {
            let merge = match merge {
                "cluster" => Merge::Cluster,
                "file" => Merge::File,
                "newest" => Merge::Newest,
                _ => panic!("no such winner: {merge}"),
            };
            let value = Value::text(value);
            let expires = None;
            let version = version.parse().ok();
            let ts = ts.parse().ok();
            (
                at,
                Write::Restore {
                    restored: Box::new(Restored {
                        value,
                        ts,
                        version,
                        expires,
                        ttl_ms: None,
                        page: None,
                    }),
                    merge,
                },
            )
        }
        ["touch", at, ttl] => (at, Write::Touch { lifetime: ttl.parse::<u64>().ok().into() }),
        _ => panic!("no such command: {args:?}"),
    };
    KeyWrite { key: Key::new(at).unwrap(), condition, write }
}

/// Operations, separated by `;`.
fn operations(args: &[&str]) -> Vec<Op> {
    let ops = args.split(|arg| *arg == ";").filter(|args| !args.is_empty());
    ops.map(|args| {
        if let ["get", at] = *args {
            return Op::Get { key: Key::new(at).unwrap() };
        }
        let KeyWrite { key, write, .. } = key_write(args);
        Op::write(key, write)
    })
    .collect()
}

fn compare_of(args: &[&str]) -> Compare {
    let [at, what] = *args else { panic!("no condition: {args:?}") };
    let predicate = match what {
        "exists" => Predicate::Exists(true),
        "absent" => Predicate::Exists(false),
        _ => match what.split_once('=') {
            Some(("version", version)) => Predicate::Version(version.parse().unwrap()),
            Some(("min", min)) => Predicate::Min(min.parse().unwrap()),
            Some(("max", max)) => Predicate::Max(max.parse().unwrap()),
            _ => Predicate::Value(Value::text(what)),
        },
    };
    Compare { key: Key::new(at).unwrap(), predicate }
}

/// `<session>.<slot>.<number>`
fn parse_id(name: &str) -> SessionWriteId {
    let ids: Vec<u64> = name.split('.').map(|text| text.parse().unwrap()).collect();
    SessionWriteId { session: SessionId(ids[0]), slot: u32::try_from(ids[1]).unwrap(), seq: ids[2] }
}

fn client_write(args: &[&str]) -> ClientWrite {
    match *args {
        ["delete-span", prefix, limit] => {
            let span = Span::of_prefix(prefix.as_bytes());
            ClientWrite::DeleteSpan { span, limit: limit.parse().unwrap(), owner_since: None }
        }
        ["raise-versions", version] => ClientWrite::RaiseVersions(version.parse().unwrap()),
        ["batch", ref ops @ ..] => ClientWrite::Txn(Txn::Batch { ops: operations(ops).into() }),
        ["txn", ref rest @ ..] => {
            let mut parts = rest.split(|arg| *arg == "then" || *arg == "else");
            let compare = parts.next().unwrap().split(|arg| *arg == ";");
            let compare = compare.filter(|args| !args.is_empty()).map(compare_of).collect();
            let [then, otherwise] = [(); 2].map(|()| operations(parts.next().unwrap_or_default()));
            ClientWrite::Txn(Txn::Atomic { compare, then, otherwise })
        }
        _ => ClientWrite::Key(key_write(args)),
    }
}

/// Makes the next entry of a command, at the leader's time `ts`.
fn run_entry(state: &mut State, args: &[&str], ts: u64) -> Outcome {
    let mut inputs = Inputs { wall_ms: ts, group_ms: ts, ..Inputs::default() };
    let payload = match *args {
        ["blank"] => Payload::Blank,
        ["members", list] => {
            let voters = list.split(',').map(|id| NodeId(id.parse().unwrap())).collect();
            Payload::Membership(Membership { voters: vec![voters], urls: [].into() })
        }
        ["offset", offset_ms, ref rest @ ..] => {
            inputs.group_ms = ts.saturating_add_signed(offset_ms.parse().unwrap());
            return submit(state, &job(rest), &inputs).1;
        }
        _ => return submit(state, &job(args), &inputs).1,
    };
    append(state, payload);
    Outcome::Done
}

fn job(args: &[&str]) -> Job {
    let number = |text: &str| text.parse().unwrap();
    let action = match *args {
        ["expire"] => Action::Expire,
        ["found", id, name] => {
            Action::CreateGroup { group: GroupId(number(id)), name: name.into() }
        }
        ["level", level] => Action::RaiseLevel(level.parse().unwrap()),
        ["open", session] => Action::OpenSession { session: SessionId(number(session)) },
        ["claim", cluster, epoch, range] => {
            Action::Claim(Box::new(claim(number(cluster), number(epoch), range)))
        }
        ["confirm", cluster] => Action::Confirm { cluster: ClusterId(number(cluster)) },
        ["release", cluster] => Action::Release { cluster: ClusterId(number(cluster)) },
        ["once", name, ref write @ ..] => {
            let write_id = match name.strip_prefix("key=") {
                Some(key) => WriteId::Key(IdempotencyKey::new(key).unwrap()),
                None => WriteId::Session(parse_id(name)),
            };
            return Job::Write(client_write(write), Some(write_id));
        }
        _ => return Job::Write(client_write(args), None),
    };
    Job::Action(action)
}

/// The outcome of entry `index`.
fn show(outcome: &Outcome, index: u64) -> String {
    match outcome {
        Outcome::Done => "done".into(),
        Outcome::Applied(applied) if applied.index == index => show_applied(&applied.result),
        Outcome::Applied(Applied { index, ts, result }) => {
            format!("again, as at {index} (ts={ts}): {}", show_applied(result))
        }
        Outcome::Refused(refusal) => format!("refused: {refusal}"),
        Outcome::Decided(decided) => format!("decided: {:?}", decided.groups),
        Outcome::NoSession => "no session".into(),
        Outcome::Superseded => "superseded".into(),
        Outcome::Declined(why) => show_decline(why),
        Outcome::KeysFull => "keys full".into(),
    }
}

fn show_applied(result: &Result<Output, Decline>) -> String {
    let output = match result {
        Ok(output) => output,
        Err(why) => return show_decline(why),
    };
    match output {
        Output::Written(written) => show_written(written),
        Output::Txn(outcome) => {
            let TxnOutcome { succeeded, results, .. } = &**outcome;
            let results: Vec<_> = results.iter().map(show_result).collect();
            format!("txn succeeded={succeeded} [{}]", results.join(", "))
        }
        Output::Replies(_)
        | Output::RepliesLost(_)
        | Output::Aborted(_)
        | Output::Done
        | Output::Acknowledged => {
            format!("{output:?}")
        }
        Output::DeletedUpTo { keys, next } => format!("deleted {keys} keys, up to {next:?}"),
        Output::Deleted { keys, more } => format!("deleted {keys} keys more={more}"),
    }
}

fn show_decline(why: &Decline) -> String {
    match why {
        Decline::VersionMismatch { version: Some(version) } => {
            format!("mismatch version={version}")
        }
        Decline::VersionMismatch { version: None } => "mismatch absent".into(),
        Decline::WrongShard(wrong) => format!("wrong shard epoch={}", wrong.epoch),
        Decline::Impossible(failure) => format!("failed: {failure}"),
        Decline::AnswerNotKept => "forgotten".into(),
        Decline::Abandoned => "abandoned".into(),
        Decline::IdempotencyKeyReused => "key reused".into(),
        Decline::Regrouped => "regrouped".into(),
    }
}

fn show_written(KeyWritten { version, existed, expires, value, .. }: &KeyWritten) -> String {
    let until = expires.map(|expires| format!(" until {expires}")).unwrap_or_default();
    let value = value.map(|value| format!(" value={value}")).unwrap_or_default();
    format!("written version={version} existed={existed}{until}{value}")
}

fn show_result(result: &OpResult) -> String {
    match result {
        OpResult::Read(None) => "not found".into(),
        OpResult::Read(Some(item)) => show_item(item),
        OpResult::Written(written) => show_written(written),
        OpResult::Failed(error) => format!("failed: {error}"),
    }
}

fn show_item(item: &Item) -> String {
    let bytes = item.value.data.bytes();
    let text = String::from_utf8_lossy(&bytes);
    let until = item.expires.at().map(|expires| format!(" until {expires}")).unwrap_or_default();
    format!("{text:?} ts={} version={}{until}", item.ts, item.version)
}

fn show_state(state: &State, out: &mut String) {
    let State { applied, membership, group, level, claim, confirmed, version_floor, map, .. } =
        state;
    let bytes = map.bytes();
    let applied = applied.map_or("none".into(), |id| id.to_string());
    writeln!(out, "applied={applied} floor={version_floor} bytes={bytes}").unwrap();
    if let Some(id) = membership.id {
        writeln!(out, "members={:?} since {}", membership.membership.voters, id.index).unwrap();
    }
    if *level > 0 {
        writeln!(out, "level={level}").unwrap();
    }
    if let Some((id, name)) = group {
        writeln!(out, "group={id} name={name}").unwrap();
    }
    if let Some(claim) = claim {
        let Topology { cluster, epoch, .. } = claim.topology;
        writeln!(out, "claim={cluster} epoch={epoch} confirmed={confirmed}").unwrap();
    }
    for (key, item) in map.items() {
        writeln!(out, "{key}: {}", show_item(&item)).unwrap();
    }
}

fn run_command(state: &mut State, line: &str, out: &mut String) {
    let args: Vec<_> = line.split_whitespace().collect();
    match args[..] {
        ["state"] => show_state(state, out),
        ["later", minutes] => state.clock += minutes.parse::<u64>().unwrap() * 60_000,
        ["read", key] => {
            let read = match state.read(&Key::new(key).unwrap()) {
                Ok(Some(item)) => show_item(&item),
                Ok(None) => "not found".into(),
                Err(wrong_shard) => wrong_shard.to_string(),
            };
            writeln!(out, "{read}").unwrap();
        }
        _ => {
            let index = state.next_index();
            let (ts, args) = match args[0].strip_prefix('@') {
                Some(ts) => (ts.parse().unwrap(), &args[1..]),
                None => ((1000 + index).max(state.clock), &args[..]),
            };
            writeln!(out, "{index}: {}", show(&run_entry(state, args, ts), index)).unwrap();
        }
    }
}

/// The script with the output of each block replaced by what its commands print now.
fn replay(script: &str) -> String {
    let mut state = State::default();
    let mut seen = String::new();
    for block in script.split("\n\n") {
        let commands = block.split("\n---").next().unwrap_or_default().trim_matches('\n');
        let mut out = String::new();
        for line in commands.lines().filter(|line| !line.starts_with('#')) {
            run_command(&mut state, line, &mut out);
        }
        write!(seen, "{commands}\n---\n{out}\n").unwrap();
    }
    seen.truncate(seen.trim_end().len());
    seen + "\n"
}

#[test]
fn scripts_replay_as_written() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/executor/testscripts");
    let mut scripts: Vec<_> =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    scripts.sort();
    assert!(!scripts.is_empty());
    for path in scripts {
        let script = fs::read_to_string(&path).unwrap();
        let seen = replay(&script);
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            fs::write(&path, seen).unwrap();
        } else {
            assert_eq!(seen, script, "{} differs: left is what happened", path.display());
        }
    }
}
