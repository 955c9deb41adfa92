//! Subscribers of one broker: memory, patterns and rights.

use std::sync::atomic::Ordering::Relaxed;

use futures::FutureExt;
use keyspace::redis::error::CommandError;
use keyspace::redis::glob::Pattern;
use keyspace::redis::reply::Reply;
use proptest::collection::{btree_set, vec};
use proptest::prelude::*;
use sagedb_users::channels::check_publish;
use sagedb_users::{Right, User, UserTable};

use super::inbox::{BYTES_MAX, LocalMessage};
use super::*;
use crate::backend::Pool;

fn message(channel: &str, data: &str) -> Message {
    Message { channel: channel.to_owned().into(), data: data.to_owned().into(), is_sharded: false }
}

fn user(prefix: &str, right: Right) -> User {
    let marker = if right == Right::Read { "%R" } else { "" };
    let table = UserTable::parse(&format!("user of{prefix} &* {marker}~{prefix}*")).expect("rules");
    User::clone(&table.get(&format!("of{prefix}")).expect("a user").user)
}

fn add(
    subscriber: &Subscriber,
    user: Option<&User>,
    kind: ChannelKind,
    name: &str,
) -> Result<bool, CommandError> {
    let name = name.to_owned().into();
    let watches = Pool::new("watches", 1);
    subscriber.add((kind, &name), (user, &watches), &mut Steps::default())
}

fn subscriber(broker: &Arc<Broker>, kind: ChannelKind, names: &[impl AsRef<str>]) -> Subscriber {
    let subscriber = Subscriber::new(broker);
    for name in names {
        add(&subscriber, None, kind, name.as_ref()).expect("a subscription");
    }
    subscriber
}

/// All pushes that wait, and how often the task has yielded for them.
fn drain(subscriber: &Subscriber) -> (Vec<Reply>, usize) {
    let mut pushes = Vec::new();
    let mut yields = 0;
    loop {
        // Cancels the call at each yield.
        match subscriber.take(subscriber.backlog(), None).now_or_never() {
            None => yields += 1,
            Some(Ok(more)) if more.is_empty() => return (pushes, yields),
            Some(more) => pushes.extend(more.expect("connected")),
        }
    }
}

#[test]
fn patterns_are_charged_the_memory_that_they_take() {
    let broker = Arc::new(Broker::default());
    let names: Vec<String> = (0..1000).map(|number| format!("news{number}.*")).collect();
    let mut kept = None;
    let memory = allocation_counter::measure(|| {
        kept = Some(subscriber(&broker, ChannelKind::Pattern, &names));
    });
    let charged = broker.memory.used_bytes.load(Relaxed) as u64;
    assert!(memory.bytes_max <= charged, "{} bytes, charged {charged}", memory.bytes_max);
    drop(kept);
    assert_eq!(broker.memory.used_bytes.load(Relaxed), 0);
}

#[tokio::test]
async fn a_slow_client_is_disconnected_and_leaves_the_memory_to_others() {
    let broker = Arc::new(Broker::default());
    let [slow, quick] = [(); 2].map(|()| subscriber(&broker, ChannelKind::Channel, &["news"]));
    let message = message("news", &"x".repeat(1024 * 1024));
    for _ in 0..BYTES_MAX / message.data.len() {
        broker.deliver(LocalMessage::published(message.clone()));
        assert_eq!(quick.next(None).await.expect("connected").len(), 1);
    }
    assert!(slow.next(None).await.is_err());
    drop((slow, quick));
    assert_eq!(broker.memory.used_bytes.load(Relaxed), 0);
}

#[test]
fn expensive_patterns_are_matched_by_their_own_client_in_slices() {
    let broker = Arc::new(Broker::default());
    let mut patterns: Vec<_> = (0..100).map(|at| format!("*{}b{at}*", "a?".repeat(400))).collect();
    patterns.extend(["*".into(), "a*".into()]);
    let channel = "a".repeat(4096);
    let expensive = subscriber(&broker, ChannelKind::Pattern, &patterns);
    add(&expensive, None, ChannelKind::Channel, &channel).expect("a subscription");
    let other = subscriber(&broker, ChannelKind::Pattern, &["a*"]);
    let message = message(&channel, "text");
    broker.deliver(LocalMessage::published(message.clone()));
    let (pushes, yields) = drain(&other);
    assert_eq!((pushes.len(), yields), (1, 0));
    let (pushes, yields) = drain(&expensive);
    assert!(pushes.len() == 3 && yields > 10, "{} pushes, {yields} yields", pushes.len());
}

#[test]
fn the_patterns_of_a_user_are_bounded_and_leave_capacity_to_others() {
    let broker = Arc::new(Broker::default());
    let [greedy, other] = [(); 2].map(|()| Subscriber::new(&broker));
    let [ann, bob] = ["a", "b"].map(|prefix| user(prefix, Right::Read));
    let pattern = |at: usize| format!("*{}{at}*", "a?".repeat(400));
    let refused =
        (0..1000).find(|at| add(&greedy, Some(&ann), ChannelKind::Pattern, &pattern(*at)).is_err());
    let refused = refused.expect("a limit");
    assert_eq!(add(&other, Some(&bob), ChannelKind::Pattern, &pattern(refused + 1)), Ok(true));
    greedy.remove(ChannelKind::Pattern, &pattern(0).into());
    assert_eq!(add(&greedy, Some(&ann), ChannelKind::Pattern, &pattern(refused)), Ok(true));
    drop((greedy, other));
    assert_eq!(broker.memory.used_bytes.load(Relaxed), 0);
}

#[test]
fn an_event_needs_the_right_on_the_key_that_it_is_about() {
    for (prefix, channel, data, is_allowed) in [
        ("shop:", "__keyspace@0__:shop:1", "set", true),
        ("shop:", "__keyevent@0__:set", "shop:1", true),
        ("shop:", "__keyevent@0__:set", "secret", false),
        ("shop:", "__keyevent@1__:set", "shop:1", true),
        ("_", "__keyspace@0__:secret", "set", false),
        ("_", "__keyevent@0__:set", "secret", false),
        ("_", "__keyspace@x__:secret", "set", false),
        ("", "__keyspace@x__:secret", "set", true),
    ] {
        let message = message(channel, data);
        let reader = user(prefix, Right::Read);
        let writer = user(prefix, Right::Write);
        assert!(check_publish(Some(&reader), &message).is_err());
        assert_eq!(check_publish(Some(&writer), &message).is_ok(), is_allowed, "{message:?}");
        let delivery = LocalMessage::published(message);
        assert_eq!(rights::may_receive(Some(&reader), &delivery), is_allowed, "{delivery:?}");
    }
}

proptest! {
    #[test]
    fn each_matching_pattern_gets_a_message_once(
        clients in vec(btree_set(r"[abc]{0,3}[ab*?]{0,3}", 0..8), 1..4),
        channel in "[abc]{0,4}",
        common in prop_oneof![Just(0), 126..130_usize],
    ) {
        let broker = Arc::new(Broker::default());
        let common = "a".repeat(common);
        let message = message(&(common.clone() + &channel), "text");
        let subscribe = |patterns: &std::collections::BTreeSet<String>| {
            let patterns: Vec<_> = patterns.iter().map(|pattern| common.clone() + pattern).collect();
            (subscriber(&broker, ChannelKind::Pattern, &patterns), patterns)
        };
        let clients: Vec<_> = clients.iter().map(subscribe).collect();
        broker.deliver(LocalMessage::published(message.clone()));
        let mut all = 0;
        let steps = &mut Steps::default();
        for (subscriber, patterns) in &clients {
            let matching = patterns.iter().filter(|pattern| {
                let pattern = Pattern::new(pattern.as_bytes(), steps).expect("a short pattern");
                pattern.matches(&message.channel, steps)
            });
            let count = matching.count();
            prop_assert_eq!(drain(subscriber).0.len(), count);
            all += count;
        }
        prop_assert_eq!(broker.receivers(&message), all);
        drop(clients);
        prop_assert!(broker.names(ChannelKind::Pattern).is_empty());
        prop_assert_eq!(broker.index.lock().all().count(), 0);
    }
}

#[test]
fn a_copy_converges_although_updates_are_lost_repeated_and_reordered() {
    let name = |number: u32| Bytes::from(format!("{number:0100}"));
    let mut summary = Summary::new(7);
    let copies = SummaryCopies::within(None);
    let mut delayed = Vec::new();
    let mut acknowledged = 0;
    for round in 0..10 {
        for number in round * 1000..(round + 1) * 1000 {
            summary.add(ChannelKind::Channel, &name(number));
            summary.remove(ChannelKind::Channel, &name(number / 2));
        }
        delayed.push(summary.update(acknowledged));
        if round % 3 == 0 {
            acknowledged = copies.apply("node", summary.update(acknowledged));
        }
    }

    while acknowledged < summary.version() || !delayed.is_empty() {
        if let Some(update) = delayed.pop() {
            copies.apply("node", update);
        }
        acknowledged = copies.apply("node", summary.update(acknowledged));
    }
    let mut names = copies.all()["node"].names(ChannelKind::Channel);
    names.sort();
    assert_eq!(names, (5000..10_000).map(name).collect::<Vec<_>>());

    // A heartbeat is empty, and a change costs one bucket.
    assert!(summary.update(acknowledged).buckets.is_empty());
    summary.add(ChannelKind::Pattern, &"*".into());
    assert_eq!(summary.update(acknowledged).buckets.len(), 1);
}
