//! The fields that client libraries, exporters and alert rules read.

use redis::{InfoDict, cmd};

use super::until_reply;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
use crate::redis::migration::start_redis;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn client_list_has_the_fields_and_the_values_of_redis() {
    const COMPARED: &str = "name flags db sub psub ssub multi watch events user redir resp";
    const ONLY_PARSED: &str =
        "id fd age idle qbuf qbuf-free argv-mem multi-mem obl oll omem tot-mem";
    let mut world = World::new();
    let oracle = start_redis(&mut world, &[]).await;
    let dev = world.start_dev(1).await;

    for commands in [
        &["CLIENT SETNAME plain", "SELECT 2"][..],
        &["WATCH a b c", "MULTI", "SET a 1", "GET b"],
        &["WATCH a", "MULTI", "SET d 1", "EXEC"],
        &["SUBSCRIBE a", "SUBSCRIBE b", "PSUBSCRIBE c*", "SSUBSCRIBE d"],
        &["HELLO 3", "CLIENT TRACKING ON"],
        &["MONITOR"],
    ] {
        let [ours, theirs] = [&dev.url, &oracle.url].map(|url| {
            let mut client = connect(url);
            let id = client.call("CLIENT ID");
            for command in commands {
                client.call(command);
            }

            let line = connect(url).call(&format!("CLIENT LIST ID {}", &id[1..]));
            let value = |name: &str| {
                let value = line.split_whitespace().find_map(|field| {
                    field.strip_prefix(name).and_then(|rest| rest.strip_prefix('='))
                });
                value.unwrap_or_else(|| panic!("{name} is missing: {line}")).to_owned()
            };
            for name in ONLY_PARSED.split(' ') {
                assert!(value(name).parse::<u64>().is_ok(), "{name}: {line}");
            }
            COMPARED.split(' ').map(|name| format!("{name}={}", value(name))).collect::<Vec<_>>()
        });
        assert_eq!(ours, theirs, "{commands:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn info_reports_the_port_the_limit_of_clients_and_the_state_of_the_log() {
    let mut world = World::new();
    let dev = world.start_dev(2).await;
    let field = |name: &str| {
        let info: InfoDict = cmd("INFO").query(&mut redis(&dev.url)).expect("INFO replies");
        info.get::<String>(name).unwrap_or_else(|| panic!("{name} is missing"))
    };

    let mut client = connect(&dev.url);
    assert_eq!(field("tcp_port"), port_of(&dev.url).to_string());
    assert_eq!(
        client.call("CONFIG GET maxclients"),
        format!("[maxclients {}]", field("maxclients"))
    );
    assert_eq!(field("rejected_connections"), "0");
    assert_eq!([field("aof_last_write_status"), field("aof_last_bgrewrite_status")], ["ok", "ok"]);

    let traffic = || {
        ["total_net_input_bytes", "total_net_output_bytes"]
            .map(|name| field(name).parse::<u64>().expect("a number"))
    };
    let before = traffic();
    client.call(&format!("ECHO {}", "x".repeat(50_000)));
    for (before, after) in before.into_iter().zip(traffic()) {
        assert!(after >= before + 50_000, "{before} bytes, and then {after}");
    }

    // A job waits for the end of a rewrite as it does with Redis.
    assert_eq!(field("aof_base_size"), "0");
    client.call("MSET a 1 b 2 c 3 d 4");
    client.call("BGREWRITEAOF");
    until("a snapshot is written", async || match field("aof_base_size") {
        size if size == "0" => Err(size),
        _ => Ok(()),
    })
    .await;
    until_reply(&dev.url, "INFO persistence", "aof_rewrite_in_progress:0\r").await;
}

/// Clients such as coredis refuse to send a command that is newer than the reported version.
#[tokio::test(flavor = "multi_thread")]
async fn each_report_of_the_version_admits_the_commands_of_redis_8_4() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let mut client = connect(&dev.url);

    assert!(client.call("INFO server").contains("redis_version:8.4.0\r"));
    assert!(client.call("HELLO 2").contains(" version 8.4.0 "));
    let script = "return {redis.REDIS_VERSION, string.format('%06x', redis.REDIS_VERSION_NUM)}";
    assert_eq!(client.eval(script, &[]), "[8.4.0 080400]");
}
