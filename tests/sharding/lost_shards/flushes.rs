//! Flushes and listings while a shard is lost, or its keys have no owner.

use rustix::process::Signal;

use super::unfinished::hand_over;
use super::{KEYS, cluster, cluster_with, fence, lose, replace};
use crate::common::group::Group;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;
use crate::redis::connections::Raw;
use crate::sharding::key_in;

/// Loses the deciding shard of a flush whose decision only its leader has logged, and replaces it
/// from the directory of its leader or of a follower. Returns the reply of `DBSIZE`.
async fn lose_decision(has_decision: bool) -> String {
    let mut world = World::new();
    // A flush first reads the catalog, which a leader without followers serves only under a lease.
    let ([mut red, mut green], coordinator) =
        cluster_with(&mut world, [3, 3], &["--lease-reads"]).await;
    let url = &coordinator.url;

    // The shard with the lower id decides.
    let id = async |group: &Group| group.status(0).await.expect("a status").group;
    let (name, other, lost) = if id(&red).await < id(&green).await {
        ("red", "green", &mut red)
    } else {
        ("green", "red", &mut green)
    };
    let key = key_in(&world, url, other).await;
    let leader = lost.leader().await;
    lost.until_settled().await;
    let followers = lost.others(leader);
    for follower in &followers {
        lost.signal(*follower, Signal::STOP);
    }

    let _client = Raw::sending(url, "FLUSHDB\r\n");
    let dump = format!("sage dump wal {}/wal/*.seg", lost.data(leader).display());
    until("the decision is on the leader's disk", async || {
        let entries = world.shell("", &dump).await.stdout;
        if entries.contains("Flush") { Ok(()) } else { Err(entries) }
    })
    .await;
    lose(lost);

    let finding = format!("A flush waits for shard {name}");
    until("the status explains the wait", async || {
        let status = world.sage(url, &["status"]).await;
        if status.stdout.contains(&finding) { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    let mut client = connect(url);
    for command in ["SELECT 1", &format!("SET {{{key}}} served"), "SELECT 0"] {
        assert_eq!(client.call(command), "OK");
    }

    let source = lost.data(if has_decision { leader } else { followers[0] }).with_extension("old");
    replace(&world, url, &format!("{name} --data {} --yes", source.display())).await.exited(0);
    client.call("DBSIZE")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_open_flush_deletes_all_keys_if_the_source_has_its_decision() {
    assert_eq!(lose_decision(true).await, ":0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_open_flush_without_a_decision_deletes_no_key() {
    assert_eq!(lose_decision(false).await, format!(":{KEYS}"));
}

/// Sends a command in a transaction while a new shard waits for its keys, and then restores those.
/// Returns the reply, and that of a later `DBSIZE`.
async fn during_replacement(command: &str) -> [String; 2] {
    let mut world = World::new();
    let ([mut red, _green], coordinator) = cluster(&mut world, [1, 1]).await;
    let url = &coordinator.url;
    world.sage(url, &["backup", "all.jsonl"]).await.exited(0);

    // Green decides transactions without keys.
    lose(&mut red);
    fence(&world, url, "red", None).await;
    until("the new shard waits for its keys", async || {
        let said = world.sage(url, &["status"]).await.stdout;
        if said.contains("If `sage ring replace red` is not") { Ok(()) } else { Err(said) }
    })
    .await;

    let mut client = connect(url);
    client.send_pipeline(&["MULTI", command, "EXEC"]).expect("sent");
    replace(&world, url, "red --from all.jsonl --yes").await.exited(0);
    let [.., reply] = [(); 3].map(|()| client.next());
    [reply, client.call("DBSIZE")]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_count_in_a_transaction_has_the_keys_that_a_new_shard_awaits() {
    assert_eq!(during_replacement("DBSIZE").await, [format!("[:{KEYS}]"), format!(":{KEYS}")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn keys_that_a_transaction_has_flushed_do_not_come_back_with_a_restore() {
    assert_eq!(during_replacement("FLUSHDB").await, ["[OK]", ":0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_flush_in_a_transaction_waits_for_keys_that_no_shard_serves() {
    let mut world = World::new();
    let ([red, green], coordinator) = cluster(&mut world, [1, 1]).await;
    let target = green.status(0).await.expect("a status").group.expect("a shard");
    let mut client = connect(&coordinator.url);
    assert_eq!([client.call("MULTI"), client.call("FLUSHDB")], ["OK", "QUEUED"]);

    // Green has begun no move in that entry, so red takes them back a little later.
    hand_over(&red, target, 1).await;
    assert_eq!([client.call("EXEC"), client.call("DBSIZE")], ["[OK]", ":0"]);
}
