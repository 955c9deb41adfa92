//! Watchers that advance to the end of the log on request.

use super::*;

/// The versions of all changes up to the end of the logs.
async fn up_to_the_end(world: &Moving, filters: &[Filter], watcher: &mut Watcher) -> Vec<u64> {
    watcher.set_target(&world.watch(filters, Some(Since::Acknowledged)).await);
    let mut versions = Vec::new();
    let start = Instant::now();
    while !watcher.has_reached_target() {
        if let Notification::Change { event, .. } = watcher.next().await.expect("no error") {
            versions.push(event.version);
        }
        assert!(start.elapsed() < Duration::from_secs(10), "{watcher:?}");
    }
    versions
}

#[tokio::test(start_paused = true)]
async fn a_watcher_reaches_its_target_without_waiting_for_a_long_poll() {
    let mut world = Moving::new();
    let filters = [Filter::Key(key(0))];
    let mut watcher = world.watch(&filters, None).await;
    assert!(changes(&mut watcher, 1).await.is_empty());
    let start = Instant::now();
    world.write(0);
    world.groups.logs[0].lock().append([]);
    assert_eq!(up_to_the_end(&world, &filters, &mut watcher).await, [1]);
    assert_eq!(start.elapsed(), Duration::ZERO);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_watcher_at_its_target_has_returned_every_change_while_keys_move(
        steps in vec((0..KEYS.len(), 0..8_usize, any::<bool>()), 1..60),
        is_one_key in any::<bool>(),
    ) {
        let builder = &mut tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().expect("a runtime");
        runtime.block_on(async {
            let mut world = Moving::new();
            let filters = [if is_one_key { Filter::Key(key(0)) } else { Filter::Prefix(String::new()) }];
            let mut watcher = world.watch(&filters, Some(Since::Acknowledged)).await;
            let mut seen = Vec::new();
            for (number, action, reads) in steps {
                match action {
                    0..3 => world.move_key(number, action),
                    3 => world.shrink(),
                    // A group joins the ring, and has no keys yet.
                    4 if !world.groups.ring.lock().1.contains(&number) => {
                        world.groups.ring.lock().1.push(number);
                    }
                    _ => world.write(number),
                }
                if reads {
                    seen.extend(up_to_the_end(&world, &filters, &mut watcher).await);
                    let mut written = world.written[..if is_one_key { 1 } else { 3 }].concat();
                    written.sort_unstable();
                    seen.sort_unstable();
                    assert_eq!(seen, written);
                }
            }
        });
    }
}
