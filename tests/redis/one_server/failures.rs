//! The clients of nodes that are frozen, dead or restarted, or that have old data.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::{NUMSUB, nodes, start_nodes, subscriber, until_reply};
use crate::common::resp::connect;
use crate::common::world::{World, port_of};

/// The promised second, and time for a busy machine.
const DELAY_MAX: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_down_has_no_clients_and_kill_claims_nothing_about_it() {
    let mut world = World::new();
    let [own, other, mut failing] = start_nodes(&mut world, &[]).await;
    world.sage(&own.url, &["member", "lead", &own.url]).await.exited(0);
    let (_healthy, healthy_id) = subscriber(&other.url);
    let (_frozen, frozen_id) = subscriber(&failing.url);
    let mut client = connect(&own.url);
    until_reply(&mut client, "PUBLISH news x", ":2").await;

    // Only the first command waits for a frozen node.
    failing.process.as_mut().expect("it runs").signal(Signal::STOP);
    let frozen_at = Instant::now();
    assert_eq!(client.call(&format!("CLIENT KILL ID {frozen_id}")), "ERR");
    for _ in 0..5 {
        assert_eq!(client.call("PUBSUB NUMSUB news"), "[news :1]");
        assert_eq!(client.call("CLIENT LIST").lines().count(), 2);
    }
    assert!(frozen_at.elapsed() < DELAY_MAX, "{:?}", frozen_at.elapsed());
    until_reply(&mut client, "PUBLISH news x", ":1").await;
    assert_eq!(client.eval(NUMSUB, &[]), "[news :1]");
    assert_eq!(client.call(&format!("CLIENT KILL ID {healthy_id}")), ":1");
    assert_eq!(client.call("CLIENT KILL TYPE pubsub"), "ERR");

    // The failed commands don't take effect when the node wakes up.
    failing.process.as_mut().expect("it runs").signal(Signal::CONT);
    until_reply(&mut client, "PUBSUB NUMSUB news", "[news :1]").await;
    until_reply(&mut client, "PUBLISH news x", ":1").await;

    // A process that has ended is known to have no clients.
    failing.kill();
    assert_eq!(client.call("PUBSUB NUMSUB news"), "[news :0]");
    until_reply(&mut client, "CLIENT KILL TYPE pubsub", ":0").await;
    until_reply(&mut client, "PUBLISH news x", ":0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_learns_all_subscriptions_and_its_old_ones_are_forgotten() {
    let mut world = World::new();
    let [own, _other, mut restarted] = start_nodes(&mut world, &[]).await;
    let mut client = connect(&own.url);
    let _old = subscriber(&restarted.url);
    until_reply(&mut client, "PUBLISH news x", ":1").await;

    // These need several updates.
    let channels: Vec<String> = (0..2000).map(|number| format!("{number:0200}")).collect();
    let mut many = connect(&own.url);
    many.send(&format!("SUBSCRIBE {}", channels.join(" ")));
    for _ in &channels {
        many.next();
    }

    restarted.kill();
    world.start(&mut restarted).await;
    let mut new = connect(&restarted.url);
    for channel in channels.iter().step_by(100) {
        until_reply(&mut new, &format!("PUBLISH {channel} x"), ":1").await;
    }
    assert_eq!(new.call("PUBSUB CHANNELS"), format!("[{}]", channels.join(" ")));

    new.call("SUBSCRIBE weather");
    until_reply(&mut client, "PUBLISH weather x", ":1").await;
    assert_eq!(client.call("PUBLISH news x"), ":0");
}

/// The archive has the directory of a `sage node --data node` of 0.3.0 that has had no request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn main_ports_are_one_server_on_the_data_of_an_old_release() {
    let mut world = World::new();
    let [mut first, mut second] = nodes(&mut world, &[]);
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/releases/0.3.0/empty-node.tar.gz");
    let unpack = format!("tar xzf '{file}' && mv node {}", port_of(&first.url));
    world.shell("", &unpack).await.exited(0);
    first.launch.args.push("--moved".into());
    second.start().expect("the node can be started");
    world.start(&mut first).await;
    world.sage(&first.url, &["member", "add", &second.url]).await.exited(0);
    world.until_ready(&second.url).await;

    let _subscribers = [subscriber(&first.url), subscriber(&second.url)];
    let mut client = connect(&second.url);
    until_reply(&mut client, "PUBSUB NUMSUB news", "[news :2]").await;
    until_reply(&mut client, "PUBLISH news x", ":2").await;
}
