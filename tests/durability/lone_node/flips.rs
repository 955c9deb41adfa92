//! Flips one bit at a time in the files of a node, and follows what the node prints.
//!
//! The snapshot has several blocks. After it, the log changes keys of each block in every way.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::durability::lone_node::{Keys, Lone, PURGES};

const KEYS: usize = 160;
/// Every fifth key is changed after the snapshot.
const STEP: usize = 5;
/// This list has chunks in several blocks.
const LARGE: usize = 85;

/// The changes of the key `@`. They repeat in this order.
const CHANGES: [&str; 8] = [
    "APPEND @ more",
    "RPUSH @ more",
    "HSET @ more 1",
    "EXPIRE @ 100000",
    "COPY @ copy-of-@",
    "RENAME @ copy-of-@",
    "SET @ replaced",
    "DEL @",
];

fn name(number: usize) -> String {
    format!("key:{number:03}")
}

fn change(number: usize) -> &'static str {
    CHANGES[number / STEP % CHANGES.len()]
}

/// How a node has got over a flipped bit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Outcome {
    Unaffected,
    RepairedItself,
    Repaired,
    Salvaged,
}

/// A stopped node, whose intact data is in the directory `intact`.
struct Fixture {
    lone: Lone,
    /// The keys after each write since the snapshot, by the index at which they were read.
    history: BTreeMap<u64, Keys>,
    /// The offsets of each block's payload in the snapshot, and the keys that have a record in it.
    blocks: Vec<(Range<usize>, Vec<usize>)>,
}

impl Fixture {
    async fn new() -> Self {
        let mut random = StdRng::seed_from_u64(0);
        let mut text = || (0..4096).map(|_| random.random_range('a'..='z')).collect::<String>();
        let mut lone = Lone::new(PURGES).await;
        lone.call((0..KEYS).map(|number| match change(number) {
            "RPUSH @ more" => format!("RPUSH {} first {}", name(number), text()),
            "HSET @ more 1" => format!("HSET {} field {}", name(number), text()),
            _ => format!("SET {} {}", name(number), text()),
        }));
        lone.call((0..80).map(|_| format!("RPUSH {} {}", name(LARGE), text())));
        lone.snapshot().await;
        lone.fill_log("purged", Some(1)).await;

        // The new lists lie between the keys of each block.
        lone.start("").await.expect("intact data");
        let created = (0..KEYS).step_by(40).map(|number| format!("RPUSH {}+ new", name(number)));
        let changed = (0..KEYS).step_by(STEP).map(|key| change(key).replace('@', &name(key)));
        let mut history = BTreeMap::new();
        for command in ["PUBLISH no change".to_owned()].into_iter().chain(created).chain(changed) {
            lone.call([command]);
            history.insert(lone.index("applied").await.expect("an index"), lone.keys().await);
        }

        lone.node.kill();
        lone.shell("cp -R data intact").await.exited(0);
        let blocks = blocks(&fs::read(lone.snapshot_file()).expect("a snapshot"));
        assert!(blocks.iter().filter(|(_, keys)| keys.contains(&LARGE)).count() > 1, "{blocks:?}");
        Self { lone, history, blocks }
    }

    fn all_keys(&self) -> &Keys {
        self.history.values().next_back().expect("a write")
    }

    /// Flips a bit, starts the node, and checks what it serves or what its command recovers.
    async fn flip(&mut self, file: &Path, offset: usize, bit: u8) -> Outcome {
        let place = format!("bit {bit} of byte {offset} of {}", file.display());
        let mut bytes = fs::read(file).expect("the file exists");
        bytes[offset] ^= 1 << bit;
        fs::write(file, bytes).expect("the file can be written");

        let outcome = match self.lone.start("").await {
            Ok(()) => {
                assert!(self.lone.keys().await == *self.all_keys(), "{place}: other keys");
                let is_repaired = self.lone.shard().join("old-data").exists();
                if is_repaired { Outcome::RepairedItself } else { Outcome::Unaffected }
            }
            Err(error) if error.contains("sage repair") => {
                self.check_repair(&error, &place).await;
                Outcome::Repaired
            }
            Err(error) => {
                self.check_salvage(&error, offset, &place).await;
                Outcome::Salvaged
            }
        };

        self.lone.node.kill();
        self.lone.shell("rm -rf data saved.jsonl && cp -R intact data").await.exited(0);
        outcome
    }

    /// The node must have the keys as of the entry in the command, which follows the snapshot.
    async fn check_repair(&mut self, error: &str, place: &str) {
        let keep: u64 = error.rsplit(' ').next().and_then(|keep| keep.parse().ok()).expect(error);
        self.lone.follow(error).await;
        assert_eq!(self.lone.start("").await, Ok(()), "{place}");
        let keys = self.lone.keys().await;

        // Entries without a write follow some writes, so the next write may be included.
        let before = self.history.range(..=keep).next_back();
        let mut possible = before.into_iter().chain(self.history.range(keep..).next());
        assert!(possible.any(|(_, then)| *then == keys), "{place}: {error}");
    }

    /// Each key must be right, or missing and listed.
    async fn check_salvage(&self, error: &str, offset: usize, place: &str) {
        let report = self.lone.follow(error).await.stderr;
        self.lone.shell("sage backup verify saved.jsonl").await.exited(0);
        let saved = self.lone.saved();
        for (key, lines) in &saved {
            assert!(self.all_keys().get(key) == Some(lines), "{place}: {key} is wrong");
        }

        let missing = self.all_keys().keys().filter(|key| !saved.contains_key(*key));
        let missing: BTreeSet<String> = missing.cloned().collect();
        for key in &missing {
            assert!(is_listed(key, &report), "{place}: {key} is not in: {report}");
        }

        // A bit outside of all payloads costs at most the next block, whose lengths precede it.
        let block = self.blocks.iter().find(|(payload, _)| offset < payload.end);
        let lost = block.map(|(_, keys)| lost_with(keys)).unwrap_or_default();
        if block.is_some_and(|(payload, _)| payload.contains(&offset)) {
            assert_eq!(missing, lost, "{place}");
        } else {
            assert!(missing.is_subset(&lost), "{place}: {missing:?}");
        }
    }
}

/// The keys that are missing in the end, if these are lost in the snapshot.
fn lost_with(numbers: &[usize]) -> BTreeSet<String> {
    let mut lost = BTreeSet::new();
    for number in numbers {
        let key = name(*number);
        let copy = format!("copy-of-{key}");
        match if number.is_multiple_of(STEP) { change(*number) } else { "" } {
            "COPY @ copy-of-@" => lost.extend([key, copy]),
            "RENAME @ copy-of-@" => lost.extend([copy]),
            "SET @ replaced" | "DEL @" => {}
            _ => lost.extend([key]),
        }
    }
    lost
}

/// Whether the output of `sage backup` lists a key as lost, by its name or in a range.
fn is_listed(key: &str, report: &str) -> bool {
    let mut ranges = report.lines().filter_map(|line| {
        let (_, limits) = line.split_once("the keys between ")?;
        limits.split_once(" and ")
    });
    let is_within = |(after, before): (&str, &str)| {
        (after == "the start" || after.trim_matches('"') < key)
            && (before == "the end" || key < before.trim_matches('"'))
    };
    report.contains(&format!("lost: \"{key}\"")) || ranges.any(is_within)
}

/// The blocks of a snapshot, as `docs/formats.md` describes them.
fn blocks(file: &[u8]) -> Vec<(Range<usize>, Vec<usize>)> {
    let number = |at: usize| u32::from_le_bytes(file[at..at + 4].try_into().expect("4 bytes"));
    let mut blocks = Vec::new();
    let mut at = 16 + number(12) as usize + 4;
    while number(at) > 0 {
        let payload = at + 8..at + 8 + number(at + 4) as usize;
        let raw = lz4_flex::block::decompress(&file[payload.clone()], number(at) as usize);
        let raw = raw.expect("an intact block");
        let raw = String::from_utf8_lossy(&raw);

        at = payload.end + 4;
        blocks.push((payload, (0..KEYS).filter(|key| raw.contains(&name(*key))).collect()));
    }
    blocks
}

/// All files below a directory that are not empty.
fn all_files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("the directory exists") {
        let path = entry.expect("the entry is readable").path();
        if path.is_dir() {
            found.extend(all_files(&path));
        } else if fs::read(&path).expect("the file exists").iter().any(|byte| *byte != 0) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// A random byte that is in use. Headers and the end of the log are small, so they are preferred.
fn random_place(lone: &Lone, random: &mut StdRng) -> (PathBuf, usize) {
    let file = match random.random_range(0..5) {
        0 | 1 => lone.snapshot_file(),
        2 | 3 => lone.current_segment(),
        _ => {
            let mut all = all_files(&lone.world.directory().join("data"));
            all.swap_remove(random.random_range(0..all.len()))
        }
    };

    let bytes = fs::read(&file).expect("the file exists");
    let used = bytes.iter().rposition(|byte| *byte != 0).expect("it is not empty") + 1;
    let offsets = match random.random_range(0..6) {
        0 => 0..used.min(64),
        1 => used.saturating_sub(8192)..used,
        _ => 0..used,
    };
    (file, random.random_range(offsets))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_corrupt_block_costs_only_its_keys_and_their_copies() {
    let mut fixture = Fixture::new().await;
    let file = fixture.lone.snapshot_file();
    for (payload, _) in fixture.blocks.clone() {
        let middle = payload.start.midpoint(payload.end);
        assert_eq!(fixture.flip(&file, middle, 0).await, Outcome::Salvaged);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes"]
async fn long_run_each_of_200_flipped_bits_costs_only_what_the_node_says() {
    let mut fixture = Fixture::new().await;
    let mut random = StdRng::seed_from_u64(1);
    let mut outcomes = BTreeMap::<Outcome, usize>::new();
    for _ in 0..200 {
        let (file, offset) = random_place(&fixture.lone, &mut random);
        let outcome = fixture.flip(&file, offset, random.random_range(0..8)).await;
        *outcomes.entry(outcome).or_default() += 1;
    }

    eprintln!("{outcomes:?}");
    assert_eq!(outcomes.len(), 4, "an outcome has not occurred: {outcomes:?}");
}
