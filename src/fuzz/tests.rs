//! Runs all fuzz targets with random bytes, and with the corpora, also modified. An allocator
//! measures the memory.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use sagedb_base::limits::{
    APPEND_ENTRIES_MAX, CHECKPOINTS_MAX, CONDITION_VERSIONS_MAX, FRAME_BYTES_MAX, GROUPS_MAX,
    MEMBERS_MAX, NODES_MAX, RANGES_MAX, SCAN_PART_KEYS_MAX, VOTER_SETS_MAX,
};
use sagedb_protocol::command::Action;
use sagedb_protocol::kv::KvRequest;
use sagedb_protocol::log::{Entry, Membership, Payload};
use sagedb_protocol::peer::{Append, Checkpoint, Checkpoints, Request, Response};
use sagedb_rpc::fuzz::frame_seeds;
use sagedb_types::codec;
use sagedb_types::deadline::WireDeadline;
use sagedb_types::ids::{ClusterId, GroupId, LogId, NodeId, StateHash, Vote};
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::scan::{Cursor, Found, GroupScan, Listed};
use sagedb_types::kv::write::{Condition, KeyWrite, Write};
use sagedb_types::ring::hash::{HashRange, Token};
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::{Claim, Group, Topology};
use serde::Serialize;

use super::*;
use crate::resp::fuzz::redis_seeds;
use crate::store::snapshot::fuzz::snapshot_seeds;
use crate::store::testing::entry;
use crate::store::wal::fuzz::wal_seeds;

/// Messages and log entries, one on each line: the name of the target, the bytes in base64, and the
/// value. The line of an entry never changes, because a log may have entries of all versions. That
/// of a message changes only if its version is no longer supported.
const MESSAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/fuzz/messages.txt");

/// All fuzz targets by their names in `fuzz/`.
const TARGETS: &[(&str, FuzzTarget)] = &[
    ("wal", wal),
    ("snapshot", snapshot),
    ("frame", frame),
    ("handshake", handshake),
    ("peer", peer),
    ("command", command),
    ("cursor", cursor),
    ("redis", redis),
    ("rdb", rdb),
    ("json", json),
];

/// Panics if `work` ever holds more than `allowed` bytes.
fn counting(allowed: usize, work: &mut dyn FnMut()) {
    let mut ended = Ok(());
    let memory = allocation_counter::measure(|| ended = catch_unwind(AssertUnwindSafe(work)));
    ended.unwrap_or_else(|panic| resume_unwind(panic));
    let held = memory.bytes_max;
    assert!(held <= allowed as u64, "{held} bytes of memory, {allowed} are justified");
}

/// The directory with the corpus of a target.
fn corpus(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target)
}

/// The valid inputs in the corpus of a target.
fn seeds(target: &str) -> Vec<Vec<u8>> {
    let files = fs::read_dir(corpus(target)).expect("there is a corpus");
    let files = files.map(|file| file.expect("a file").path());
    let files = files.filter(|path| path.to_string_lossy().contains("seed-"));
    files.map(|path| fs::read(path).expect("it can be read")).collect()
}

#[test]
fn the_corpora_are_decoded() {
    for (name, target) in TARGETS {
        for file in fs::read_dir(corpus(name)).expect("there is a corpus") {
            let path = file.expect("a file").path();
            let decoded = target(&fs::read(&path).expect("it can be read"), &counting);
            let is_valid = path.to_string_lossy().contains("seed-");
            assert!(decoded.is_some() || !is_valid, "{}: run write_the_corpora", path.display());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn no_decoder_breaks_a_rule_for_random_bytes(bytes in vec(any::<u8>(), 0..300)) {
        for (_, target) in TARGETS {
            target(&bytes, &counting);
        }
    }

    /// Replaces some bytes, and then a piece by a piece of another input.
    #[test]
    fn no_decoder_breaks_a_rule_for_modified_inputs(
        [one, other] in any::<[Index; 2]>(),
        bytes in vec((any::<Index>(), any::<u8>()), 0..4),
        piece in any::<[Index; 4]>(),
        is_spliced: bool,
    ) {
        for (name, target) in TARGETS {
            let seeds = seeds(name);
            let mut input = one.get(&seeds).clone();
            let other = other.get(&seeds);
            for (at, byte) in &bytes {
                let at = at.index(input.len());
                input[at] = *byte;
            }
            if is_spliced {
                let [a, b] = [piece[0], piece[1]].map(|at| at.index(input.len() + 1));
                let [c, d] = [piece[2], piece[3]].map(|at| at.index(other.len() + 1));
                input.splice(a.min(b)..a.max(b), other[c.min(d)..c.max(d)].iter().copied());
            }
            target(&input, &counting);
        }
    }
}

const NOWHERE: LogId = LogId { term: 0, leader: NodeId(0), index: 0 };

fn append(payloads: Vec<Payload>) -> Vec<u8> {
    let entries = payloads.into_iter().map(|payload| Entry { id: NOWHERE, payload }).collect();
    let vote = Vote { term: 0, node: NodeId(0), committed: false };
    message(
        2,
        &Append {
            vote,
            prev: None,
            entries,
            committed: None,
            as_of: None,
            group_ms: 0,
            archived: None,
        },
    )
}

/// `sets` sets of `voters` voters, and `members` members with empty URLs.
fn membership(sets: usize, voters: usize, members: usize) -> Payload {
    let nodes = |count: usize| (0..count as u64).map(NodeId);
    Payload::Membership(Membership {
        voters: vec![nodes(voters).collect(); sets],
        urls: nodes(members).map(|node| (node, String::new())).collect(),
    })
}

/// `groups` groups with `urls` empty URLs each, and `ranges` ranges.
fn claim(groups: usize, urls: usize, ranges: usize) -> Payload {
    let id = GroupId(0);
    let urls = vec![String::new(); urls];
    let groups = vec![Group { id, name: String::new(), urls, leaving: false }; groups];
    let topology = Topology {
        cluster: ClusterId(0),
        epoch: 0,
        partitioner: Partitioner::Sha256 { vnodes: 1 },
        home: id,
        groups,
    };
    let owned = vec![HashRange { after: Token(0), upto: Token(0) }; ranges];
    action(Action::Claim(Box::new(Claim { topology, owned, owner_since: 0 })))
}

fn action(action: Action) -> Payload {
    entry(NOWHERE, 0, action).payload
}

/// A request that deletes a key if it has one of this many versions.
fn versions(count: usize) -> Vec<u8> {
    let key = Key::new("k").unwrap();
    let condition = Some(Condition::Version(vec![0; count]));
    let request = KvRequest::Write(KeyWrite { key, condition, write: Write::Delete }.into());
    message(
        0,
        &Request::Kv {
            request,
            deadline: WireDeadline { left_ms: 0, slides: false },
            id: None,
            is_first_attempt: false,
        },
    )
}

fn checkpoints(count: usize) -> Vec<u8> {
    let taken = vec![Checkpoint { id: NOWHERE, hash: StateHash(0) }; count];
    message(0, &Request::Compare(Checkpoints { digest: 0, taken }))
}

/// A reply to a scan with this many keys without values.
fn part(keys: usize) -> Vec<u8> {
    let listed = Listed {
        key: Key::new("k").unwrap(),
        value: None,
        ts: 0,
        version: 0,
        expires: None,
        page: None,
    };
    let at = GroupIndex { group: "g".into(), index: 0 };
    let found = Found::Page { items: vec![listed; keys], more: true };
    message(1, &Response::Scanned(Ok(GroupScan { at, owner_since: 0, lag_ms: None, found })))
}

/// An input of the target `peer`. `selector` is the number of the type there.
fn message<T: Serialize>(selector: u8, value: &T) -> Vec<u8> {
    [&[selector], &codec::encode(value)[..]].concat()
}

/// Lists with as many small elements as possible take the most memory.
#[test]
fn lists_are_accepted_up_to_their_limit_and_take_limited_memory() {
    for (more, is_accepted) in [(0, true), (1, false)] {
        let mut messages = vec![
            append(vec![Payload::Blank; APPEND_ENTRIES_MAX + more]),
            checkpoints(CHECKPOINTS_MAX + more),
            part(SCAN_PART_KEYS_MAX + more),
            versions(CONDITION_VERSIONS_MAX + more),
        ];
        for payload in [
            membership(VOTER_SETS_MAX + more, 1, 1),
            membership(1, NODES_MAX + more, 1),
            membership(1, 1, NODES_MAX + more),
            claim(GROUPS_MAX + more, 1, 1),
            claim(1, MEMBERS_MAX + more, 1),
            claim(1, 1, RANGES_MAX + more),
        ] {
            let bytes = codec::encode(&payload).len();
            messages.push(append(vec![payload; APPEND_ENTRIES_MAX.min(1 + (1 << 20) / bytes)]));
        }
        for (at, message) in messages.iter().enumerate() {
            assert_eq!(peer(message, &counting).is_some(), is_accepted, "{more} more, number {at}");
        }
    }
}

/// The largest frame, full of entries of four bytes, with a true or a false announced length.
#[test]
fn a_frame_full_of_tiny_entries_is_refused_before_memory_is_reserved() {
    let capacity = FRAME_BYTES_MAX - 16;
    for announced in [capacity / 4, capacity + 1, usize::MAX] {
        let mut forged = vec![0; 4]; // A vote, and no entry before these.
        codec::encode_into(&announced, &mut forged);
        forged.resize(forged.len() + capacity, 0);
        counting(3 * APPEND_ENTRIES_MAX * size_of::<Entry>(), &mut || {
            let refused = codec::decode::<Append>(&forged, FRAME_BYTES_MAX).expect_err("too long");
            assert_eq!(refused, codec::DecodeError::Refused);
        });
    }
}

/// Samples of new messages. `write_the_corpora` adds those that are missing to [`MESSAGES`]. After
/// that, only one is needed here, as an example.
fn new_messages() -> Vec<String> {
    let example = Request::ListShards;
    vec![format!("peer {} {example:?}", BASE64_STANDARD.encode(message(0, &example)))]
}

/// The lines of [`MESSAGES`]: the name of the target, the input, and the value.
fn messages() -> Vec<(String, Vec<u8>, String)> {
    let text = fs::read_to_string(MESSAGES).expect("the messages are in the tree");
    let parse = |line: &str| {
        let [target, bytes, value] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else {
            panic!("{line} has three parts");
        };
        (target.into(), BASE64_STANDARD.decode(bytes).expect("base64"), value.into())
    };
    text.lines().map(parse).collect()
}

#[test]
fn messages_of_all_versions_keep_their_encoding() {
    // `Response::Identity` and `Response::Status` are JSON, which may get new fields.
    let may_grow: [&[u8]; 2] = [&[1, 0], &[1, 5]];
    for (target, bytes, value) in messages() {
        let decode = if target == "peer" { peer } else { command };
        let (now, encoding) = decode(&bytes, &counting).expect(&value);
        if target == "command" || !may_grow.contains(&&bytes[..2]) {
            assert_eq!(format!("{now:?}"), value);
            assert_eq!(encoding, bytes[1..], "{value} has another encoding now");
        }
    }
}

#[test]
#[ignore = "writes to the tree: run it when a format or a message has changed"]
fn write_the_corpora() {
    let mut text = fs::read_to_string(MESSAGES).unwrap();
    for new in new_messages() {
        if !text.lines().any(|line| line == new) {
            text += &(new + "\n");
        }
    }
    fs::write(MESSAGES, text).unwrap();
    let samples = |of: &str| -> Vec<Vec<u8>> {
        let samples = messages().into_iter().filter(|(target, ..)| target == of);
        samples.map(|(_, bytes, _)| bytes).collect()
    };
    let cursor = |key: &str| {
        let text = Cursor::new(7, Key::new(key).unwrap()).text();
        base64::prelude::BASE64_URL_SAFE_NO_PAD.decode(text).unwrap()
    };
    let cursors = ["k", "{user:1}/größe", &"long".repeat(40)].map(cursor);
    let servers = ["redis-6.2", "redis-7.2", "redis-8.8", "valkey-9.1"];
    let rdb_file =
        |server| fs::read(format!("crates/keyspace/src/rdb/fixtures/{server}.rdb")).unwrap();
    // A hello and a welcome are messages, too.
    let handshakes = samples("peer").into_iter().filter(|bytes| matches!(bytes[0], 6 | 9));
    let handshakes = handshakes.map(|mut bytes| {
        bytes[0] = u8::from(bytes[0] == 9);
        bytes
    });
    // The hellos of old versions are refused.
    let handshakes = handshakes.filter(|bytes| handshake(bytes, &counting).is_some());
    for (target, seeds) in [
        ("wal", wal_seeds()),
        ("snapshot", snapshot_seeds()),
        ("frame", frame_seeds()),
        ("handshake", handshakes.collect()),
        ("peer", samples("peer")),
        ("command", samples("command")),
        ("cursor", cursors.into()),
        ("redis", redis_seeds()),
        ("rdb", servers.map(rdb_file).into()),
    ] {
        let dir = corpus(target);
        fs::create_dir_all(&dir).unwrap();
        for (number, seed) in seeds.iter().enumerate() {
            fs::write(dir.join(format!("seed-{number:02}")), seed).unwrap();
        }
    }
}
