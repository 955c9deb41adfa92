//! Searches on a state whose indexer is paused at every point, and whose map gets replaced.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::redis::budget::Budget;
use proptest::collection::vec;
use proptest::prelude::*;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_search::vectors::GraphPolicy;
use sagedb_search::{Catalog, Change, Definition, Outcome, Request};
use sagedb_types::host::{self, Entered, Host, ProcessLocals};
use sagedb_types::item::{Expiry, Item};
use sagedb_types::key::Key;
use sagedb_types::value::{Value, ValueKind};

use crate::raft::SharedState;
use crate::search::indexer::{Indexer, Update};
use crate::search::versions::{
    IndexVersion, Published, SearchView, UNINDEXED_BYTES_MAX, catalog_of,
};
use crate::store::map::indexing::{BACKLOG_BYTES_MAX, weight};
use crate::store::state::State;

#[derive(Clone, Debug)]
enum Event {
    /// Sets the color of a key, or deletes the key.
    Write(String, Option<String>),
    /// The same, on a clone that replaces the state after this many half steps of the indexer.
    WriteAside(String, Option<String>, usize),
    /// Creates the index of a prefix, or drops it if it exists.
    Toggle(String),
    /// The same as a write, as part of a snapshot.
    Snapshot(String, Option<String>),
    HalfStep,
    /// A step that ends after the first index, unless another step is half done.
    CancelledStep,
}

struct Fixture {
    shared: SharedState,
    indexer: Indexer,
    unpublished: Option<Update>,
    _process: Entered,
}

/// A process with its own memory accounting, in which the maps of other tests don't count.
#[derive(Default)]
struct OwnProcess(ProcessLocals);

impl Host for OwnProcess {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn locals(&self) -> Option<&ProcessLocals> {
        Some(&self.0)
    }
}

impl Fixture {
    fn new() -> Self {
        let process = host::enter(Rc::new(OwnProcess::default()));
        let indexer = Indexer::new(GraphPolicy::Disabled, u64::MAX);
        Self { shared: SharedState::default(), indexer, unpublished: None, _process: process }
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Write(key, color) => self.shared.change(|state| write(state, &key, color)),
            Event::WriteAside(key, color, half_steps) => {
                let mut next = self.shared.frozen();
                write(&mut next, &key, color);
                for _ in 0..half_steps {
                    self.apply(Event::HalfStep);
                }
                self.shared.change(|state| *state = next);
            }
            Event::Toggle(prefix) => self.shared.change(|state| toggle(state, &prefix)),
            Event::Snapshot(key, color) => self.shared.change(|state| {
                let items: Vec<_> = state.map.items().collect();
                state.map = items.into_iter().collect();
                write(state, &key, color);
            }),
            Event::CancelledStep => {
                if self.unpublished.is_none() {
                    self.unpublished =
                        self.indexer.prepare(self.shared.shared(), Duration::ZERO, &|| true);
                }
            }
            Event::HalfStep => {
                if let Some(update) = self.unpublished.take() {
                    update.publish(&self.shared);
                } else {
                    self.unpublished =
                        self.indexer.prepare(self.shared.shared(), Duration::ZERO, &|| false);
                }
            }
        }
    }

    fn catch_up(&mut self) {
        if let Some(update) = self.unpublished.take() {
            update.publish(&self.shared);
        }
        while self.indexer.step(&self.shared, &|| false) {}
    }

    /// Compares each index with a scan. Its unindexed keys may weigh at most `bytes_max`.
    fn check(&self, bytes_max: usize) {
        let state = self.shared.frozen();
        for definition in catalog_of(&state).unwrap().definitions() {
            let mut expected = Vec::new();
            for (key, item) in state.map.items() {
                if key.as_str().starts_with(definition.name()) && item.value == document("red") {
                    expected.push(key);
                }
            }
            assert_eq!(find_red(&state, definition, bytes_max), expected);
        }
    }
}

fn arguments(command: &str) -> Vec<Bytes> {
    command.split(' ').map(|argument| Bytes::from(argument.to_owned())).collect()
}

fn document(color: &str) -> Value {
    Value { kind: ValueKind::Json, data: Bytes::from(format!(r#"{{"color":"{color}"}}"#)).into() }
}

fn write(state: &mut State, key: &str, color: Option<String>) {
    let key = Key::new(key).unwrap();
    let Some(color) = color else { return state.map.remove(&key) };
    let item = Item { value: document(&color), ts: 0, version: 1, expires: Expiry::NEVER };
    state.map.insert(&key, item);
}

fn toggle(state: &mut State, prefix: &str) {
    let mut catalog = Catalog::decode(&state.catalog.text).unwrap();
    let command = if catalog.resolve(0, prefix.as_bytes()).is_ok() {
        format!("FT.DROPINDEX {prefix}")
    } else {
        format!(
            "FT.CREATE {prefix} ON JSON PREFIX 1 {prefix} SCHEMA $.color AS color TAG SEPARATOR ,"
        )
    };

    catalog.apply(&Change::parse(&arguments(&command), 0).unwrap()).unwrap();
    state.catalog =
        ClusterMetadata { version: state.catalog.version + 1, text: catalog.encode().into() };
}

fn find_red(state: &State, definition: &Arc<Definition>, bytes_max: usize) -> Vec<Key> {
    let version = IndexVersion::of(&state.map, definition).unwrap();
    let unindexed = version.unindexed(&state.map, bytes_max).expect("the indexer has caught up");
    let view = SearchView::new(state, unindexed);

    let command = arguments("FT.SEARCH index @color:{red} NOCONTENT LIMIT 0 100");
    let request = Request::parse(definition, &command, 0).unwrap();
    let budget = Budget::until(None);
    let result = request.run(&version.index, &view, &budget).unwrap();
    let Ok(Outcome::Hits(found)) = request.merge(&[result], &budget) else { panic!("no hits") };

    let mut keys: Vec<Key> = found.hits.into_iter().map(|hit| hit.key).collect();
    keys.sort();
    keys
}

fn event() -> impl Strategy<Value = Event> {
    let change = || ("[ac]{1,2}", proptest::option::weighted(0.8, "red|blue"));
    prop_oneof![
        8 => change().prop_map(|(key, color)| Event::Write(key, color)),
        3 => (change(), 0..8_usize)
            .prop_map(|((key, color), half_steps)| Event::WriteAside(key, color, half_steps)),
        2 => "a|ac|c".prop_map(Event::Toggle),
        1 => change().prop_map(|(key, color)| Event::Snapshot(key, color)),
        16 => Just(Event::HalfStep),
        2 => Just(Event::CancelledStep),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_search_equals_a_scan_wherever_the_indexer_is(events in vec(event(), 0..100)) {
        let mut fixture = Fixture::new();
        for event in events {
            fixture.apply(event);
            fixture.check(UNINDEXED_BYTES_MAX);
        }

        fixture.catch_up();
        fixture.check(0);
    }
}

#[test]
fn only_a_backlog_of_covered_writes_delays_writes() {
    let mut fixture = Fixture::new();
    let shared = fixture.shared.clone();
    let flood = |prefix: &str| {
        shared.change(|state| {
            for number in 0..BACKLOG_BYTES_MAX / weight(None) {
                write(state, &format!("{prefix}{number}"), Some("red".into()));
            }
        });
    };

    // Neither the first scan nor other keys count.
    flood("a");
    for event in [Event::Toggle("a".into()), Event::HalfStep, Event::HalfStep] {
        fixture.apply(event);
    }
    flood("c");
    assert!(shared.indexer().backlog_bytes() <= BACKLOG_BYTES_MAX);

    flood("a");
    assert!(shared.indexer().backlog_bytes() > BACKLOG_BYTES_MAX);

    // Without an index, nothing is left to do or to mark.
    fixture.apply(Event::Toggle("a".into()));
    fixture.catch_up();
    assert!(shared.indexer().backlog_bytes() <= BACKLOG_BYTES_MAX);
    assert!(shared.read(|state| state.map.indexing().is_none()));
}

#[test]
fn large_values_that_are_no_documents_delay_neither_writes_nor_searches() {
    let mut fixture = Fixture::new();
    fixture.apply(Event::Toggle("a".into()));
    fixture.catch_up();

    let value = Value::bytes(vec![0; BACKLOG_BYTES_MAX / 16]);
    let item = Item { value, ts: 0, version: 1, expires: Expiry::NEVER };
    for number in 0..40 {
        let key = Key::new(format!("a{number}")).unwrap();
        fixture.shared.change(|state| state.map.insert(&key, item.clone()));
    }

    assert!(fixture.shared.indexer().backlog_bytes() <= BACKLOG_BYTES_MAX);
    fixture.check(UNINDEXED_BYTES_MAX);
}

#[test]
fn an_index_that_was_disabled_fails_its_searches_until_there_is_space() {
    const USED_BYTES: u64 = 1 << 30;
    let mut fixture = Fixture::new();
    fixture.apply(Event::Toggle("a".into()));
    fixture.apply(Event::Toggle("c".into()));
    for number in 0..100 {
        fixture.apply(Event::Write(format!("a{number}"), Some("red".into())));
    }
    fixture.catch_up();

    fixture.indexer.disable_largest(USED_BYTES);
    fixture.apply(Event::Write("a0".into(), None));
    fixture.indexer.retry_disabled(USED_BYTES / 10 * 9);
    fixture.catch_up();

    let state = fixture.shared.frozen();
    let catalog = catalog_of(&state).unwrap();
    let error = |name: &[u8]| IndexVersion::of(&state.map, catalog.resolve(0, name).unwrap()).err();
    assert!(error(b"a").unwrap().into_text().starts_with("OOM"));
    assert!(error(b"c").is_none());

    fixture.indexer.retry_disabled(USED_BYTES / 2);
    fixture.catch_up();
    fixture.check(0);
}

#[test]
fn one_document_in_many_indexes_cannot_exhaust_the_memory_within_a_step() {
    const INDEXES: usize = 16;
    let memory_after_a_step = |hard_limit: u64| {
        let mut fixture = Fixture::new();
        fixture.indexer = Indexer::new(GraphPolicy::Disabled, hard_limit);
        for length in 1..=INDEXES {
            fixture.apply(Event::Toggle("a".repeat(length)));
        }
        fixture.catch_up();

        fixture.apply(Event::Write("a".repeat(INDEXES), Some("x".repeat(4000))));
        fixture.apply(Event::HalfStep);
        fixture.apply(Event::HalfStep);
        Published::of(&fixture.shared.frozen().map).unwrap().memory
    };

    let unlimited = memory_after_a_step(u64::MAX);
    let limited = memory_after_a_step(unlimited / 4);
    assert!((unlimited / 8..unlimited / 2).contains(&limited), "{limited} of {unlimited} bytes");
}

/// The number of documents in each published index.
fn documents(fixture: &Fixture) -> Vec<usize> {
    let published = Published::of(&fixture.shared.frozen().map).unwrap();
    published.versions.iter().map(|version| version.index.stats().documents).collect()
}

#[test]
fn scans_and_dirty_keys_of_several_indexes_are_served_round_robin() {
    let mut fixture = Fixture::new();
    let write_all = |fixture: &mut Fixture, color: Option<&str>| {
        for number in 0..30 {
            let prefix = if number < 10 { "a" } else { "c" };
            fixture.apply(Event::Write(format!("{prefix}{number}"), color.map(String::from)));
        }
    };
    // Each document uses up the time of a step.
    let take_steps = |fixture: &mut Fixture, steps: usize| {
        for _ in 0..2 * steps {
            fixture.apply(Event::HalfStep);
        }
    };

    write_all(&mut fixture, Some("red"));
    fixture.apply(Event::Toggle("a".into()));
    fixture.apply(Event::Toggle("c".into()));
    take_steps(&mut fixture, 1 + 6);
    assert_eq!(documents(&fixture), [3, 3]);

    fixture.catch_up();
    write_all(&mut fixture, None);
    take_steps(&mut fixture, 6);
    assert_eq!(documents(&fixture), [10 - 3, 20 - 3]);
}

#[test]
fn a_cancelled_step_does_not_finish_a_document_in_further_indexes() {
    let mut fixture = Fixture::new();
    fixture.apply(Event::Toggle("a".into()));
    fixture.apply(Event::Toggle("ac".into()));
    fixture.catch_up();

    fixture.apply(Event::Write("ac".into(), Some("red".into())));
    fixture.apply(Event::CancelledStep);
    fixture.apply(Event::HalfStep);
    assert_eq!(documents(&fixture), [1, 0]);

    fixture.catch_up();
    assert_eq!(documents(&fixture), [1, 1]);
}

#[test]
fn a_small_memory_limit_ends_a_step_only_for_new_terms() {
    for (shift, expected) in [(0, 10), (100, 2)] {
        let mut fixture = Fixture::new();
        fixture.indexer = Indexer::new(GraphPolicy::Disabled, 1024 * 1024);
        fixture.apply(Event::Toggle("a".into()));
        fixture.catch_up();

        for number in 0..10 {
            let tags: Vec<_> = (0..100).map(|tag| (number * shift + tag).to_string()).collect();
            fixture.apply(Event::Write(format!("a{number}"), Some(tags.join(","))));
        }
        let update = fixture.indexer.prepare(fixture.shared.shared(), Duration::MAX, &|| false);
        update.unwrap().publish(&fixture.shared);
        assert_eq!(documents(&fixture), [expected]);
    }
}
