//! Watchers that lag and reconnect while keys move, and while groups leave the ring and return.

use tokio::time::timeout;

use super::*;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Writes a key this many times.
    Write(usize, usize),
    /// Moves a key to a group, and writes it there. The source reports the move later.
    HandOver(usize, usize),
    /// Ends the moves from a group.
    EndMoves(usize),
    Shrink,
    /// Waits for a notification for at most this many milliseconds.
    Read(u64),
    Reconnect,
    /// The next connection is to another process.
    ChangeHub,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (0..KEYS.len(), 1..20_usize).prop_map(|(key, times)| Step::Write(key, times)),
        6 => (0..KEYS.len(), 0..GROUPS).prop_map(|(key, to)| Step::HandOver(key, to)),
        4 => (0..GROUPS).prop_map(Step::EndMoves),
        1 => Just(Step::Shrink),
        5 => prop_oneof![0..10_u64, 0..150_u64].prop_map(Step::Read),
        2 => Just(Step::Reconnect),
        1 => Just(Step::ChangeHub),
    ]
}

impl Moving {
    /// Executes a step of the cluster, and ignores those of the client.
    fn apply(&mut self, step: Step) {
        match step {
            Step::Write(number, times) => (0..times).for_each(|_| self.write(number)),
            Step::HandOver(number, to) => {
                self.hand_over(number, to);
                self.write(number);
            }
            Step::EndMoves(group) => self.end_moves(|pending| pending.from == group),
            Step::Shrink => self.shrink(),
            Step::ChangeHub => self.hub = self.groups.hub(),
            Step::Read(_) | Step::Reconnect => {}
        }
    }

    /// Resumes a watch. Only a position in a group that is out of the ring may be refused.
    async fn reconnect(&self, filters: &[Filter], watcher: &mut Watcher) {
        let resume = watcher.resume();
        let ring = self.groups.group_ids();
        let has_left = resume.places.iter().any(|(group, _)| !ring.contains(group));
        match self.try_watch(filters, Some(Since::Resume(resume))).await {
            Ok(resumed) => *watcher = resumed,
            Err(error) => assert!(has_left && matches!(error, Error::Compacted { .. }), "{error}"),
        }
    }
}

proptest! {
    #[test]
    fn a_watch_resumes_exactly_at_any_point_while_keys_move(
        before in vec(step(), 0..15),
        steps in vec(step(), 1..60),
        watched in prop::sample::subsequence(vec![0, 1, 2], 1..=3),
        since in prop::option::of(Just(Since::Acknowledged)),
        changes_per_connection in 1..30_usize,
    ) {
        let builder = &mut tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().expect("a runtime");
        runtime.block_on(async {
            let mut world = Moving::new();
            *world.groups.latency.lock() = Some(Duration::from_millis(1));
            for step in before {
                world.apply(step);
            }
            world.written = Default::default();

            let filters: Vec<_> = watched.iter().map(|number| Filter::Key(key(*number))).collect();
            let mut watcher = world.watch(&filters, since).await;
            let mut seen = Vec::new();
            for step in steps {
                match step {
                    Step::Read(ms) => {
                        if let Ok(next) = timeout(Duration::from_millis(ms), watcher.next()).await
                            && let Notification::Change { event, .. } = next.expect("no error")
                        {
                            seen.push(event.version);
                        }
                    }
                    Step::Reconnect => world.reconnect(&filters, &mut watcher).await,
                    _ => world.apply(step),
                }
            }

            world.end_moves(|_| true);
            let count: usize = watched.iter().map(|number| world.written[*number].len()).sum();
            let deadline = Instant::now() + Duration::from_secs(20);
            loop {
                let more = changes(&mut watcher, changes_per_connection).await;
                if more.is_empty() && (seen.len() >= count || Instant::now() > deadline) {
                    break;
                }
                seen.extend(more);
                world.reconnect(&filters, &mut watcher).await;
            }

            for written in watched.iter().map(|number| &world.written[*number]) {
                let of_key = seen.extract_if(.., |version| written.contains(version));
                assert_eq!(of_key.collect::<Vec<_>>(), *written);
            }
            assert!(seen.is_empty(), "{seen:?} are of other keys, or older than the watch");
        });
    }
}

/// A watcher that learns of the second move to group 2 first. The first one came through group 1.
async fn lagging_watcher(world: &mut Moving) -> Watcher {
    let watcher = watch(&world.hub, &all(), None).await;
    for (number, to) in [(0, 1), (0, 2), (0, 1), (1, 2)] {
        world.apply(Step::HandOver(number, to));
    }
    world.end_moves(|pending| pending.to == 2);
    watcher
}

#[tokio::test(start_paused = true)]
async fn a_watcher_waits_for_a_pending_move_before_it_follows_another_group() {
    let mut world = Moving::new();
    let mut watcher = lagging_watcher(&mut world).await;
    assert!(changes(&mut watcher, 9).await.is_empty());

    world.end_moves(|_| true);
    let mut seen = changes(&mut watcher, 9).await;
    seen.sort_unstable();
    assert_eq!(seen, [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn a_watch_cannot_resume_if_the_moves_ahead_of_it_are_no_longer_kept() {
    let mut world = Moving::new();
    let mut watcher = lagging_watcher(&mut world).await;
    world.end_moves(|_| true);
    world.groups.logs[1].lock().oldest = (3, 3);

    watcher.next().await.expect_err("the watch ends");
    let resumed = try_watch(&world.hub, &all(), Some(Since::Resume(watcher.resume()))).await;
    assert!(matches!(resumed, Err(Error::Compacted { .. })), "{resumed:?}");
}
