//! Messages between Redis clients of different nodes: none is lost, repeated or out of order.

use redis::{Commands, Msg};
use rustix::process::Signal;

use crate::common::resp::{connect, log_in, until_secure};
use crate::common::until::{TIMEOUT, until};
use crate::common::world::{World, redis};
use crate::security::tls::certificates;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_reach_other_nodes_in_order_while_leaders_are_killed() {
    let mut world = World::new();
    let ([mut group], one) = world.cluster([3]).await;
    let two = world.start_coordinator([&group]).await;
    let mut listening = redis(&one.url);
    let mut publisher = redis(&two.url);
    let mut subscriber = listening.as_pubsub();
    subscriber.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    subscriber.subscribe("news").expect("subscribed");
    let mut sent: Vec<u32> = Vec::new();
    for number in 0..60 {
        if number % 20 == 10 {
            let leader = group.leader().await;
            group.restart(leader);
        }
        // No client has subscribed at this node.
        if publisher.publish("news", number) == Ok(0) {
            sent.push(number);
        }
    }
    assert!(sent.len() > 30, "too many messages were refused: {sent:?}");
    let mut received: Vec<u32> = Vec::new();
    while received.last() != sent.last() {
        let message = subscriber.get_message().expect("a message");
        received.push(message.get_payload().expect("a number"));
    }
    assert!(received.is_sorted_by(|before, after| before < after), "{received:?}");
    assert!(sent.iter().all(|number| received.contains(number)), "{sent:?} {received:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_learn_which_keys_change_and_expire() {
    let mut world = World::new();
    let (groups, one) = world.cluster([1, 1]).await;
    let two = world.start_coordinator(&groups).await;
    let mut listening = redis(&one.url);
    let mut writer = redis(&two.url);
    let mut subscriber = listening.as_pubsub();
    subscriber.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    subscriber.psubscribe("__keyevent@0__:*").expect("subscribed");
    writer.set::<_, _, ()>("k", "v").expect("written");
    writer.del::<_, ()>("k").expect("deleted");
    writer.pset_ex::<_, _, ()>("k", "v", 50).expect("written");
    for event in ["set", "del", "set", "expire", "expired"] {
        let message: Msg = subscriber.get_message().expect("a message");
        assert_eq!(message.get_channel_name(), format!("__keyevent@0__:{event}"));
        assert_eq!(message.get_payload(), Ok("k".to_owned()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_gets_exactly_the_messages_between_its_start_and_its_end() {
    let mut world = World::new();
    let (groups, one) = world.cluster([1, 1]).await;
    let two = world.start_coordinator(&groups).await;
    // These keep the node's watches running.
    let mut other = connect(&one.url);
    assert_eq!(other.call("SUBSCRIBE __keyevent@0__:del"), "[subscribe __keyevent@0__:del :1]");
    let mut writer = connect(&two.url);
    // The keys of this transaction belong to both groups.
    let mset = "MSET a# 1 b# 1 c# 1 d# 1 e# 1 f# 1 g# 1 h# 1";
    let events: Vec<_> =
        ('a'..='h').map(|key| format!("message __keyevent@0__:set {key}#")).collect();
    for (kind, name, write, expected) in [
        ("", "news", "PUBLISH news #", vec!["message news #".to_owned()]),
        ("p", "n*", "PUBLISH news #", vec!["pmessage n* news #".into()]),
        ("s", "news", "SPUBLISH news #", vec!["smessage news #".into()]),
        ("", "__keyevent@0__:set", mset, events),
    ] {
        for round in 0..45 {
            let mut client = connect(&one.url);
            writer.call(&write.replace('#', "before"));
            let subscribe = format!("{kind}subscribe {name}");
            assert_eq!(client.call(&subscribe), format!("[{subscribe} :1]"));
            writer.call(&write.replace('#', "during"));
            let (end, reply) = match round % 3 {
                0 => (format!("{kind}unsubscribe"), format!("[{kind}unsubscribe {name} :0]")),
                1 => ("RESET".into(), "RESET".into()),
                _ => ("QUIT".into(), "OK".into()),
            };
            client.send(&end);
            let is_message = |line: &String| *line != reply && line != "closed";
            let mut got: Vec<_> =
                std::iter::repeat_with(|| client.next()).take_while(is_message).collect();
            got.sort();
            let expected: Vec<_> =
                expected.iter().map(|it| format!("[{it}]").replace('#', "during")).collect();
            assert_eq!(got, expected, "{subscribe}, {end}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_resp3_subscriber_gets_pushes_while_its_command_waits() {
    let mut world = World::new();
    let (mut groups, node) = world.cluster([1, 1]).await;
    let mut client = connect(&node.url);
    let mut other = connect(&node.url);
    client.call("HELLO 3");
    client.call("SUBSCRIBE news");
    other.call("XGROUP CREATE jobs all $ MKSTREAM");
    for (blocking, release) in [
        ("BLPOP list 0", "RPUSH list done"),
        ("BLMOVE list other LEFT LEFT 0", "RPUSH list done"),
        ("BZPOPMIN zset 0", "ZADD zset 1 done"),
        ("XREAD BLOCK 0 STREAMS stream 0", "XADD stream * is done"),
        ("XREADGROUP GROUP all me BLOCK 0 STREAMS jobs >", "XADD jobs * is done"),
    ] {
        client.send(blocking);
        until("the client is blocked", async || {
            let info = other.call("INFO clients");
            if info.contains("blocked_clients:1") { Ok(()) } else { Err(info) }
        })
        .await;
        assert_eq!(other.call("PUBLISH news hello"), ":1");
        assert_eq!(client.next(), "message news hello", "{blocking}");
        other.call(release);
        assert!(client.next().contains("done"), "{blocking}");
    }

    // `FLUSHALL` waits for a paused group. One of the two groups has the messages.
    let mut pushed = 0;
    for group in &mut groups {
        group.signal(0, Signal::STOP);
        client.send("FLUSHALL");
        let is_published = other.call("PUBLISH news hello") == ":1";
        if is_published {
            assert_eq!(client.next(), "message news hello");
            pushed += 1;
        }
        group.signal(0, Signal::CONT);
        while client.next().starts_with("message") {}
        // A message whose outcome was unknown may still come.
        client.send("UNSUBSCRIBE none");
        while client.next().starts_with("message") {}
    }
    assert_eq!(pushed, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_get_and_forge_only_the_events_of_their_own_keys() {
    let mut world = World::new();
    let mut tokens = Vec::new();
    for rights in
        [&["root", "--all"][..], &["shop", "--prefix", "shop:"], &["spy", "--prefix", "_"]]
    {
        let added = world
            .sage("", &[&["user", "add"], rights, &["--admin", "--users", "users.acl"]].concat())
            .await;
        tokens.push(added.exited(0).trim().to_owned());
    }
    certificates(&world, "certs", "a").await;
    let mut group = world.group("red", 1, &[]);
    let mut node = world.coordinator(group.urls());
    for server in [&mut group.nodes[0], &mut node] {
        server.secure("certs", "a", Some("users.acl"));
        server.start().expect("the server can be started");
    }
    until_secure(&world, &node.url).await;
    let log_in = |user: usize| log_in(&world, &node.url, &tokens[user]);
    let [mut root, mut shop, mut spy] = [0, 1, 2].map(log_in);

    assert_eq!(spy.call("PSUBSCRIBE __key*"), "psubscribe __key* :1");
    spy.call("SUBSCRIBE __keyspace@0__:secret");
    assert_eq!(spy.call("PUBLISH __keyspace@0__:shop:1 del"), "NOPERM");
    assert_eq!(spy.call("PUBLISH __keyevent@0__:del shop:1"), "NOPERM");
    shop.call("SUBSCRIBE __keyspace@0__:shop:1");
    shop.call("SUBSCRIBE __keyevent@0__:set");
    assert_eq!(spy.call("PUBSUB CHANNELS"), "[]");
    assert_eq!(spy.call("PUBSUB NUMPAT"), ":0");
    assert_eq!(spy.call("PUBSUB NUMSUB __keyevent@0__:set"), "[__keyevent@0__:set :0]");
    for key in ["secret", "shop:1", "_own"] {
        assert_eq!(root.call(&format!("SET {key} 1")), "OK");
    }
    assert_eq!(spy.next(), "pmessage __key* __keyspace@0__:_own set");
    assert_eq!(spy.next(), "pmessage __key* __keyevent@0__:set _own");
    assert_eq!(shop.next(), "message __keyspace@0__:shop:1 set");
    assert_eq!(shop.next(), "message __keyevent@0__:set shop:1");

    // Subscriptions don't keep the rights of the user who made them.
    assert_eq!(shop.call(&format!("AUTH {}", tokens[2])), "OK");
    assert_eq!(shop.next(), "closed");

    assert_eq!(root.call("ACL DELUSER spy"), ":1");
    assert_eq!(spy.next(), "closed");
}
