//! The users in the configuration of `sage redis-server` apply, also when they have changed.

use std::fs;

use super::redis_server::{log_of, start};
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;

const OPEN: &str = "user default on nopass ~* &* +@all";

/// Starts a node on the test's data, with these contents of `redis.conf` and `users.acl`.
async fn start_configured(world: &mut World, conf: &str, acl: &str) -> Node {
    fs::write(world.directory().join("redis.conf"), conf).expect("written");
    fs::write(world.directory().join("users.acl"), acl).expect("written");
    start(world, &["redis.conf"]).await
}

async fn until_logged(node: &Node, text: &str) {
    until("the warning is logged", async || match log_of(node) {
        log if log.contains(text) => Ok(()),
        log => Err(log),
    })
    .await;
}

/// Checks the replies to commands, which each row sends on a new connection.
#[track_caller]
fn expect(node: &Node, rows: &[(&str, &str)]) {
    for (commands, expected) in rows {
        let mut client = connect(&node.url);
        let replies: Vec<_> = commands.split("; ").map(|line| client.call(line)).collect();
        assert_eq!(replies.join(" "), *expected, "{commands}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_line_applies_beside_requirepass_and_follows_each_change() {
    const MAILCOW: &str = "user quota_notify on nopass ~QW_* -@all +get +hget +ping";
    let mut world = World::new();
    let conf = format!("requirepass first\n{MAILCOW}\nuser ann on \">a1\" ~* +@all\n");
    let mut node = start_configured(&mut world, &conf, "").await;
    expect(
        &node,
        &[
            ("GET QW_a", "NOAUTH"),
            ("AUTH first; SET QW_a v", "OK OK"),
            ("AUTH quota_notify any; GET QW_a; GET k; DEL QW_a", "OK v NOPERM NOPERM"),
            ("AUTH ann a1; GET QW_a", "OK v"),
        ],
    );

    node.kill();
    let conf = "requirepass second\nuser ann on >a2 ~* +get\n";
    let mut node = start_configured(&mut world, conf, "").await;
    expect(
        &node,
        &[
            ("AUTH first", "WRONGPASS"),
            ("AUTH second; GET QW_a", "OK v"),
            ("AUTH quota_notify any", "WRONGPASS"),
            ("AUTH ann a1", "WRONGPASS"),
            ("AUTH ann a2; GET QW_a; DEL QW_a", "OK v NOPERM"),
        ],
    );

    node.kill();
    let node = start_configured(&mut world, "requirepass second", "").await;
    expect(&node, &[("AUTH ann a2", "WRONGPASS"), ("AUTH second; ACL USERS", "OK [default]")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_of_the_acl_file_applies_and_leaves_the_runtime_changes_of_other_users() {
    const OTHERS: &str = "user ann on >a +@all\nuser bob on >b +@all\n";
    let mut world = World::new();
    let acl = format!("{OTHERS}user default on >first ~* +@all\nuser cy on >c +@all\n");
    let mut node = start_configured(&mut world, "aclfile users.acl", &acl).await;
    expect(
        &node,
        &[
            ("AUTH first; ACL SETUSER ann off; ACL DELUSER bob", "OK OK :1"),
            ("AUTH first; ACL SETUSER eve on >e; ACL SETUSER default nopass", "OK OK ERR"),
        ],
    );

    node.kill();
    let acl = format!("{OTHERS}user default on >second ~* +@all\n");
    let mut node =
        start_configured(&mut world, "aclfile users.acl\nrequirepass second", &acl).await;
    expect(
        &node,
        &[
            ("AUTH first", "WRONGPASS"),
            ("AUTH ann a", "WRONGPASS"),
            ("AUTH second; ACL USERS", "OK [ann default eve]"),
        ],
    );
    assert!(log_of(&node).contains(r#"["eve", "ann", "bob"]"#));

    // Without a line, the default user is off. It stays so without the file.
    node.kill();
    let mut node = start_configured(&mut world, "aclfile users.acl", "user cy on >c +@all").await;
    expect(&node, &[("AUTH second", "WRONGPASS"), ("AUTH cy c; ACL SETUSER eve off", "OK OK")]);
    node.kill();
    let mut node = start_configured(&mut world, "", "").await;
    expect(&node, &[("GET k", "NOAUTH"), ("AUTH cy c", "WRONGPASS")]);
    until_logged(&node, OPEN).await;

    node.kill();
    let node = start_configured(&mut world, OPEN, "").await;
    expect(&node, &[("ACL USERS", "[default eve]")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_the_line_of_the_default_user_keeps_its_password() {
    let mut world = World::new();
    let mut node = start_configured(&mut world, OPEN, "").await;
    expect(&node, &[("CONFIG SET requirepass secret", "OK")]);

    node.kill();
    let node = start_configured(&mut world, "", "").await;
    expect(&node, &[("GET k", "NOAUTH"), ("AUTH secret; SET k v", "OK OK")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configured_password_replaces_one_that_was_set_at_runtime() {
    let mut world = World::new();
    let mut node = start_configured(&mut world, "", "").await;
    expect(&node, &[("CONFIG SET requirepass old", "OK")]);

    node.kill();
    let node = start_configured(&mut world, "user default on >new ~* +@all -flushall", "").await;
    expect(&node, &[("AUTH old", "WRONGPASS"), ("AUTH new; FLUSHALL", "OK NOPERM")]);
    assert!(!log_of(&node).contains("no password"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acl_file_that_was_a_seed_brings_back_nothing_that_was_revoked() {
    const ACL: &str = "user default on >old ~* +@all\nuser ann on >a +@all\n";
    let mut world = World::new();
    fs::write(world.directory().join("users.acl"), ACL).expect("written");

    // `--users` stores what `--aclfile` did in 0.4.0.
    let port = world.port();
    let line = format!("node --data . --listen 127.0.0.1 --port {port} --users users.acl");
    let mut node = world.server(port, &line.split(' ').collect::<Vec<_>>());
    world.start(&mut node).await;
    expect(&node, &[("AUTH old; ACL DELUSER ann; ACL SETUSER default >new <old", "OK :1 OK")]);

    node.kill();
    let mut node = start_configured(&mut world, "aclfile users.acl", ACL).await;

    // Until the node has read its users, it may accept an old password, but serves no keys.
    let mut early = connect(&node.url);
    early.call("AUTH old");
    let reply = early.call("SET k v");
    assert!(reply == "NOAUTH" || reply == "closed", "{reply}");
    expect(&node, &[("AUTH new; ACL USERS", "OK [default]"), ("AUTH old", "WRONGPASS")]);
    until_logged(&node, r#"["ann", "default"]"#).await;
    until_logged(&node, "the given users are stored").await;

    // Later edits apply.
    node.kill();
    let acl = format!("{ACL}user bob on >b +@all");
    let node = start_configured(&mut world, "aclfile users.acl", &acl).await;
    expect(&node, &[("AUTH new; ACL USERS", "OK [bob default]")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_acl_file_applies_to_a_node_that_has_stored_users() {
    let mut world = World::new();
    let mut node = start_configured(&mut world, "", "").await;
    expect(&node, &[("CONFIG SET requirepass old", "OK")]);

    node.kill();
    let node = start_configured(&mut world, "aclfile users.acl", "user ann on >a +@all").await;
    expect(&node, &[("AUTH old", "WRONGPASS"), ("AUTH ann a", "OK")]);
}

#[tokio::test]
async fn definitions_that_contradict_each_other_are_refused() {
    let world = World::new();
    fs::write(world.directory().join("users.acl"), "user ann on >a").expect("written");
    for (line, named) in [
        ("--requirepass secret --user default on nopass", "--requirepass"),
        ("--requirepass secret --user default on '>other'", "--requirepass"),
        ("--requirepass secret --aclfile users.acl", "--requirepass"),
        ("--user bob on --aclfile users.acl", "only one of"),
        ("--user bob on '>secret' --user bob off", "twice"),
        ("--user bob on '>secret' +unknown", "+unknown"),
        ("--aclfile missing.acl", "missing.acl"),
    ] {
        let ended = world.shell("", &format!("sage redis-server --bind 127.0.0.1 {line}")).await;
        ended.refused(&[named]);
        assert!(!ended.stderr.contains("secret"), "{ended:?}");
    }
}
