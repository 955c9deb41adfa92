//! The fields that client libraries, exporters and alert rules read.

use crate::common::resp::connect;
use crate::common::world::World;
use crate::redis::migration::start_redis;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn client_list_has_the_fields_and_the_values_of_redis() {
    const COMPARED: &str = "name flags db sub psub ssub multi watch events user redir resp";
    const ONLY_PARSED: &str =
        "id fd age idle qbuf qbuf-free argv-mem multi-mem obl oll omem tot-mem";
    let mut world = World::new();
    let redis = start_redis(&mut world, &[]).await;
    let dev = world.start_dev(1).await;

    for commands in [
        &["CLIENT SETNAME plain", "SELECT 2"][..],
        &["WATCH a b c", "MULTI", "SET a 1", "GET b"],
        &["WATCH a", "MULTI", "SET d 1", "EXEC"],
        &["SUBSCRIBE a", "SUBSCRIBE b", "PSUBSCRIBE c*", "SSUBSCRIBE d"],
        &["HELLO 3", "CLIENT TRACKING ON"],
        &["MONITOR"],
    ] {
        let [ours, theirs] = [&dev.url, &redis.url].map(|url| {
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
