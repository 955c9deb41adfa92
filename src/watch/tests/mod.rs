//! Watchers of groups in memory, which forget changes and stop answering.

mod interests;
mod moves;
mod targets;

use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use sagedb_base::knobs;
use sagedb_base::limits::{WATCH_LINGER, WATCH_PROGRESS_INTERVAL};
use sagedb_protocol::moves::Ranges;
use sagedb_protocol::watch::{Change, Event, Filter, HistoryEvent, KeysMoved};
use sagedb_types::ids::Index;
use sagedb_types::key::Key;
use sagedb_types::ring::hash::{HashRange, Token};
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::value::Value;
use tokio::time::{Instant, sleep};

use super::*;

/// The versions of group 1 start here, so that a version identifies its change.
const PER_GROUP: u64 = 1_000_000;

#[derive(Debug, Default)]
struct Groups {
    logs: Vec<Mutex<Log>>,
    /// The epoch of the ring, and its groups.
    ring: Mutex<(Epoch, Vec<usize>)>,
    /// How long the reply to a read of old changes takes.
    latency: Mutex<Option<Duration>>,
}

#[derive(Debug, Default)]
struct Log {
    events: Vec<(ChangePosition, HistoryEvent)>,
    /// The index of the last entry.
    last: Index,
    /// The first entry that the leader still has, and the first that any member has.
    oldest: (Index, Index),
    reads: usize,
    /// The entry since which the group owns its keys.
    owner_since: Index,
    /// The number of moves from the group that have not ended.
    pending: usize,
    /// The last entry that has settled a move.
    last_ended_move: Index,
    /// Whether it owns none.
    is_empty: bool,
}

impl Log {
    fn append(&mut self, events: impl IntoIterator<Item = HistoryEvent>) -> Index {
        self.last += 1;
        let index = self.last;
        self.events
            .extend((0..).zip(events).map(|(part, it)| (ChangePosition { index, part }, it)));
        index
    }
}

fn change(key: &str, version: u64) -> HistoryEvent {
    let change = Change::Put { value: Value::text("v"), expires: None };
    HistoryEvent::Change(Event {
        notice: None,
        after: None,
        key: Key::new(key).expect("a key"),
        change,
        ts: 0,
        version,
    })
}

impl Groups {
    fn new(count: usize) -> Arc<Self> {
        let logs = (0..count).map(|_| Mutex::default()).collect();
        Arc::new(Self { logs, ring: Mutex::new((1, (0..count).collect())), ..Self::default() })
    }

    fn hub(self: &Arc<Self>) -> Arc<Hub> {
        Hub::new(Arc::clone(self), None, CancellationToken::new())
    }

    /// Writes keys with one entry. Returns the version of the first.
    fn write(&self, group: usize, keys: &[&str]) -> u64 {
        let mut log = self.logs[group].lock();
        let first = group as u64 * PER_GROUP + (log.last + 1) * 100;
        log.append((first..).zip(keys).map(|(version, key)| change(key, version)));
        first
    }

    fn changes(&self, group: GroupId, ask: &WatchRequest, all: bool) -> Result<WatchBatch, Error> {
        let group = usize::try_from(group.0).expect("small");
        let mut log = self.logs[group].lock();
        log.reads += 1;
        let owner_since = log.owner_since;
        let is_settled = log.pending == 0;
        let is_over = is_settled && log.is_empty;
        let end = ChangePosition::behind(log.last);
        let batch =
            |events, next| WatchBatch { events, next, owner_since, ..WatchBatch::default() };
        let from = match ask.from {
            ChangePosition::END => {
                return Ok(WatchBatch { is_settled, is_over, ..batch(Vec::new(), end) });
            }
            from => from,
        };
        let oldest = if all { log.oldest.1 } else { log.oldest.0 };
        if from.index < oldest || from > end {
            return Err(Error::Compacted { oldest: format!("g{group}:{}", oldest.max(1) - 1) });
        }
        let seen = log.events.partition_point(|(position, _)| *position < from);
        let mut events = Vec::new();
        for (position, reported) in &log.events[seen..] {
            match reported {
                HistoryEvent::Moved(moved) if events.is_empty() => {
                    let moved = Some(moved.clone());
                    return Ok(WatchBatch { moved, ..batch(events, position.next()) });
                }
                HistoryEvent::Change(event) if events.len() < 7 => {
                    if ask.selection.values.may_match(event.key.as_bytes()) {
                        events.push((*position, event.clone()));
                    }
                }
                _ => return Ok(batch(events, *position)),
            }
        }
        let is_over = is_over && events.is_empty();
        Ok(WatchBatch { is_over, ..batch(events, end) })
    }
}

impl ChangeSource for Arc<Groups> {
    fn read(&self, group: GroupId, request: WatchRequest, _: Deadline) -> ChangesFuture<'_> {
        Box::pin(async move {
            let batch = self.changes(group, &request, false);
            if batch.as_ref().is_ok_and(WatchBatch::is_empty) {
                sleep(Duration::from_millis(u64::from(request.wait_ms) / 10)).await;
                return self.changes(group, &request, false);
            }
            batch
        })
    }

    fn read_old(&self, group: GroupId, request: WatchRequest, _: Deadline) -> ChangesFuture<'_> {
        Box::pin(async move {
            let batch = self.changes(group, &request, true);
            let latency = *self.latency.lock();
            if let Some(latency) = latency {
                sleep(latency).await;
            }
            batch
        })
    }

    fn name(&self, group: GroupId) -> Arc<str> {
        format!("g{}", group.0).into()
    }

    fn epoch(&self) -> Epoch {
        self.ring.lock().0
    }

    fn groups(&self) -> Option<Vec<WatchedGroup>> {
        let group = |at: &usize| {
            let log = self.logs[*at].lock();
            WatchedGroup {
                id: GroupId(*at as u64),
                name: format!("g{at}").into(),
                owner_since: log.owner_since,
                last_ended_move: (log.pending == 0)
                    .then_some(log.last_ended_move.max(log.owner_since)),
            }
        };
        Some(self.ring.lock().1.iter().map(group).collect())
    }
}

async fn try_watch(
    hub: &Arc<Hub>,
    prefixes: &[String],
    since: Option<Since>,
) -> Result<Watcher, Error> {
    let filters = prefixes.iter().cloned().map(Filter::Prefix).collect();
    let watch = Watch { filters, interest: Interest::Values, since };
    let groups = hub.source.groups().expect("a ring");
    let followed = Followed { scope: Scope::Ring, groups };
    hub.watch(watch, followed, Deadline::after(Duration::from_secs(1))).await
}

fn all() -> [String; 1] {
    [String::new()]
}

async fn watch(hub: &Arc<Hub>, prefixes: &[String], since: Option<Since>) -> Watcher {
    try_watch(hub, prefixes, since).await.expect("watched")
}

/// The versions of the next changes, at most `max`, until there are none for a while.
async fn changes(watcher: &mut Watcher, max: usize) -> Vec<u64> {
    let mut versions = Vec::new();
    let mut quiet_since = Instant::now();
    while versions.len() < max {
        match watcher.next().await.expect("the watch goes on") {
            Notification::Change { event, .. } => {
                versions.push(event.version);
                quiet_since = Instant::now();
            }
            Notification::Progress(_) if quiet_since.elapsed() >= WATCH_PROGRESS_INTERVAL => break,
            // Progress may have been due already, or a group has left the ring.
            Notification::Progress(_) => {}
        }
    }
    versions
}

#[tokio::test(start_paused = true)]
async fn a_watch_starts_only_where_a_member_has_all_changes() {
    let groups = Groups::new(2);
    let since = async |since| try_watch(&groups.hub(), &all(), Some(since)).await;
    let resume = watch(&groups.hub(), &all(), None).await.resume();
    for _ in 0..10 {
        groups.write(0, &["a"]);
    }
    groups.logs[0].lock().oldest = (5, 5);
    let error = since(Since::Resume(resume.clone())).await.expect_err("forgotten");
    let Error::Compacted { oldest } = error else { panic!("{error:?}") };
    assert_eq!(oldest, "g0:4, g1:0");
    let oldest = oldest.split(", ").map(|at| at.parse().expect("a position")).collect();
    let mut watcher = since(Since::Indexes(oldest)).await.expect("the oldest position");
    assert_eq!(changes(&mut watcher, 9).await, [500, 600, 700, 800, 900, 1000]);
    // Another member than the leader has all changes.
    groups.logs[0].lock().oldest = (9, 0);
    let mut watcher = since(Since::Resume(resume)).await.expect("another member has them");
    assert_eq!(changes(&mut watcher, 20).await.len(), 10);
    let resume = watch(&groups.hub(), &all(), None).await.resume();
    let at = |change: fn(ChangePosition) -> ChangePosition| {
        let places = resume.places.iter().map(|(group, place)| (*group, change(*place)));
        Resume::new(resume.scope, resume.epoch, places.collect())
    };
    let unknown_group = vec![(GroupId(7), resume.places[0].1)];
    let twice = vec![resume.places[0]; 2];
    for resume in [
        at(ChangePosition::next),
        at(|_| ChangePosition::END),
        Resume::new(Scope::Group, 0, resume.places.clone()),
        Resume::new(resume.scope, resume.epoch, unknown_group),
        Resume::new(resume.scope, resume.epoch, twice),
    ] {
        let error = since(Since::Resume(resume)).await.expect_err("unknown");
        assert!(matches!(error, Error::Compacted { .. }), "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_change_is_lost_if_a_new_leader_has_fewer() {
    let groups = Groups::new(1);
    let mut watcher = watch(&groups.hub(), &all(), None).await;
    groups.write(0, &["a"]);
    assert_eq!(changes(&mut watcher, 1).await, [100]);
    // All of this happens between two reads.
    for _ in 0..30 {
        groups.write(0, &["a"]);
    }
    groups.logs[0].lock().oldest = (25, 0);
    assert_eq!(changes(&mut watcher, 99).await.len(), 30);
}

#[tokio::test(start_paused = true)]
async fn a_slow_client_catches_up_with_more_than_the_tail_holds() {
    let groups = Groups::new(1);
    let mut slow = watch(&groups.hub(), &all(), None).await;
    let large = "k".repeat(4000);
    let written: Vec<u64> =
        (0..knobs::WATCH_TAIL_BYTES_MAX.get() / 2000).map(|_| groups.write(0, &[&large])).collect();
    sleep(Duration::from_secs(600)).await;
    assert_eq!(changes(&mut slow, usize::MAX).await, written);
}

#[tokio::test(start_paused = true)]
async fn the_tails_of_all_groups_share_one_size_limit() {
    let groups = Groups::new(3);
    let hub = groups.hub();
    let mut slow = watch(&hub, &all(), None).await;
    sleep(Duration::from_secs(1)).await;

    let limit = knobs::WATCH_TAIL_BYTES_MAX.get();
    let large = "k".repeat(4000);
    let writes = 2 * limit / large.len();
    for group in (0..3).cycle().take(writes) {
        groups.write(group, &[&large]);
    }
    sleep(Duration::from_secs(600)).await;

    let held: usize = hub.feeds.lock().values().map(|feed| feed.tail.bytes()).sum();
    assert!((limit / 2..=limit).contains(&held), "{held} bytes");
    assert_eq!(changes(&mut slow, usize::MAX).await.len(), writes);
}

#[tokio::test(start_paused = true)]
async fn a_quiet_watch_reports_progress_long_before_clients_time_out() {
    /// Some HTTP clients time out after a silence of this length.
    const TIMEOUT: Duration = Duration::from_secs(5);
    let hub = Groups::new(1).hub();
    let mut watcher = watch(&hub, &all(), None).await;
    for _ in 0..5 {
        let start = Instant::now();
        let next = watcher.next().await.expect("the watch goes on");
        assert!(matches!(next, Notification::Progress(_)), "{next:?}");
        assert!(start.elapsed() <= TIMEOUT / 2, "after {:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_is_followed_once_and_only_while_it_has_watchers() {
    let groups = Groups::new(1);
    let hub = groups.hub();
    let mut watchers = Vec::new();
    for _ in 0..100 {
        watchers.push(watch(&hub, &["x".into()], None).await);
    }
    let reads = async |time| {
        let before = groups.logs[0].lock().reads;
        sleep(time).await;
        groups.logs[0].lock().reads - before
    };
    let rate = reads(Duration::from_secs(1)).await;
    assert!((10..=100).contains(&rate), "{rate} reads in a second");
    drop(watchers);
    sleep(WATCH_LINGER * 2).await;
    assert_eq!(reads(WATCH_LINGER).await, 0);
    let mut again = watch(&hub, &["x".into()], None).await;
    let version = groups.write(0, &["x"]);
    assert_eq!(changes(&mut again, 1).await, [version]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    #[ignore = "slow"]
    fn every_change_is_reported_once_and_in_the_order_of_its_group(
        steps in vec((0..2_usize, vec("[ab][ab]?", 1..4), 0..40_usize, any::<bool>()), 1..40),
        prefixes in vec("[ab]?[ab]?", 1..4),
        entries in 1..90,
    ) {
        let builder = &mut tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().expect("a runtime");
        let (seen, written) = runtime.block_on(async {
            let groups = Groups::new(2);
            let mut watcher = watch(&groups.hub(), &prefixes, None).await;
            let mut seen = Vec::new();
            let mut written = Vec::new();
            for (group, keys, max, reconnects) in &steps {
                let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
                for _ in 0..entries {
                    let versions = (groups.write(*group, &keys)..).zip(&keys);
                    let is_watched = |key: &str| prefixes.iter().any(|it| key.starts_with(&**it));
                    let watched = versions.filter(|(_, key)| is_watched(key));
                    written.extend(watched.map(|(version, _)| version));
                }
                seen.extend(changes(&mut watcher, *max).await);
                if *reconnects {
                    let since = Since::Resume(watcher.resume());
                    watcher = watch(&groups.hub(), &prefixes, Some(since)).await;
                }
            }
            seen.extend(changes(&mut watcher, usize::MAX).await);
            (seen, written)
        });
        for group in [0, 1] {
            let of_group = |all: &[u64]| -> Vec<u64> {
                all.iter().filter(|version| **version / PER_GROUP == group).copied().collect()
            };
            prop_assert_eq!(of_group(&seen), of_group(&written));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_position_soon_names_only_groups_of_the_ring() {
    let mut world = Moving::new();
    let all = [Filter::Prefix(String::new())];
    let mut watcher = world.watch(&all, None).await;
    (0..KEYS.len()).for_each(|number| world.move_key(number, 1));
    world.shrink();
    let start = Instant::now();
    while watcher.resume().places.len() > 1 || start.elapsed().is_zero() {
        watcher.next().await.expect("the watch goes on");
    }
    assert!(start.elapsed() < Duration::from_secs(3), "after {:?}", start.elapsed());
    world.watch(&all, Some(Since::Resume(watcher.resume()))).await;
}

const GROUPS: usize = 4;
const KEYS: [&str; 3] = ["a", "b", "c"];

fn key(number: usize) -> Key {
    Key::new(KEYS[number]).expect("a key")
}

/// Keys that move between groups.
struct Moving {
    groups: Arc<Groups>,
    hub: Arc<Hub>,
    owners: [usize; KEYS.len()],
    /// The versions of each key.
    written: [Vec<u64>; KEYS.len()],
    version: u64,
    pending: Vec<PendingMove>,
}

/// A complete move that its source has not reported yet.
struct PendingMove {
    key: usize,
    from: usize,
    to: usize,
    completed: Index,
}

impl Moving {
    fn new() -> Self {
        let groups = Groups::new(GROUPS);
        for (at, log) in groups.logs.iter().enumerate() {
            log.lock().is_empty = at > 0;
        }
        groups.ring.lock().1.truncate(1);
        let hub = groups.hub();
        let owners = [0; KEYS.len()];
        let written = Default::default();
        Self { groups, hub, owners, written, version: 0, pending: Vec::new() }
    }

    async fn watch(&self, filters: &[Filter], since: Option<Since>) -> Watcher {
        self.try_watch(filters, since).await.expect("watched")
    }

    async fn try_watch(&self, filters: &[Filter], since: Option<Since>) -> Result<Watcher, Error> {
        let mut groups = self.groups.groups().expect("a ring");
        let mut scope = Scope::Ring;
        if let [Filter::Key(watched)] = filters {
            let number = KEYS.iter().position(|key| *key == watched.as_str()).expect("a key");
            scope = Scope::Token(Token::sha256(watched.hash_part()));
            groups.retain(|group| group.id.0 == self.owners[number] as u64);
        }
        let followed = Followed { scope, groups };
        let watch = Watch { filters: filters.to_vec(), interest: Interest::Values, since };
        let deadline = Deadline::after(Duration::from_secs(1));
        self.hub.watch(watch, followed, deadline).await
    }

    fn write(&mut self, number: usize) {
        self.version += 1;
        self.written[number].push(self.version);
        let log = &self.groups.logs[self.owners[number]];
        log.lock().append([change(KEYS[number], self.version)]);
    }

    fn move_key(&mut self, number: usize, to: usize) {
        self.hand_over(number, to);
        self.end_moves(|_| true);
    }

    /// Moves a key, but leaves the move pending in the source.
    fn hand_over(&mut self, number: usize, to: usize) {
        let from = self.owners[number];
        if from == to {
            return;
        }

        // Real groups refuse the move until these have ended.
        self.end_moves(|pending| pending.from == from && pending.to == to);
        self.end_moves(|pending| pending.from == to && pending.key == number);

        let mut source = self.groups.logs[from].lock();
        let mut target = self.groups.logs[to].lock();
        let mut ring = self.groups.ring.lock();
        if !ring.1.contains(&to) {
            ring.0 += 1;
            ring.1.push(to);
        }
        let handed_over = source.append([]);
        source.owner_since = handed_over;
        let last = handed_over;
        let arrived = KeysMoved::Arrived { source: GroupId(from as u64), last };
        let completed = target.append([HistoryEvent::Moved(arrived)]);
        target.owner_since = completed;
        target.is_empty = false;
        source.pending += 1;
        self.pending.push(PendingMove { key: number, from, to, completed });
        self.owners[number] = to;
        source.is_empty = !self.owners.contains(&from);
    }

    fn end_moves(&mut self, is_selected: impl FnMut(&mut PendingMove) -> bool) {
        for pending in self.pending.extract_if(.., is_selected) {
            let token = Token::sha256(key(pending.key).hash_part());
            let departed = KeysMoved::Departed {
                target: GroupId(pending.to as u64),
                completed: pending.completed,
                ranges: Ranges(vec![HashRange { after: Token(token.0 - 1), upto: token }]),
                partitioner: Partitioner::Sha256 { vnodes: 1 },
            };
            let mut source = self.groups.logs[pending.from].lock();
            source.last_ended_move = source.append([HistoryEvent::Moved(departed)]);
            source.pending -= 1;
        }
    }

    /// Takes groups without a key out of the ring.
    fn shrink(&mut self) {
        self.end_moves(|_| true);
        let mut ring = self.groups.ring.lock();
        ring.0 += 1;
        ring.1.retain(|group| self.owners.contains(group));
    }
}
