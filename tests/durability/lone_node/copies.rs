//! Copies of a node's volume, and the backup that `docs/container.md` advises instead.

use crate::common::resp::connect;
use crate::durability::lone_node::{Lone, sets};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_error_for_a_copy_of_a_running_node_names_that_cause() {
    let mut lone = Lone::new("").await;
    lone.call(sets("before", 3));

    // As `tar --sort=name` does, copy the sync marker last. Clients write meanwhile.
    lone.shell("cp -R data copy").await.exited(0);
    lone.call(sets("meanwhile", 3));
    lone.node.kill();
    let replace = "cp data/shard-1/wal/synced copy/shard-1/wal && rm -r data && mv copy data";
    lone.shell(replace).await.exited(0);

    let error = lone.start("").await.expect_err("acknowledged writes are missing");
    let report = lone.shell("sage check data/shard-1").await.exited(1);
    for text in [&error, &report] {
        assert!(text.contains("a copy that was made while the server ran"), "{text}");
        assert!(text.contains("sage backup"), "{text}");
    }

    lone.follow(&error).await;
    assert_eq!(lone.start("").await, Ok(()));
    assert_eq!(lone.keys().await.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backup_of_a_container_works_as_documented() {
    let page = include_str!("../../../docs/container.md");
    let (_, section) = page.split_once("\n## Back up\n").expect("a section");
    let mut blocks = section.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let (backup, restore) = blocks.next().zip(blocks.next()).expect("two blocks");

    let mut lone = Lone::new("--requirepass secret").await;
    lone.call(["AUTH secret", "SET greeting hello"]);
    // `docker compose exec -T redis` passes on only the standard streams.
    let docker = r#"set -e; mkdir -p container; docker() { shift 4; (cd container; "$@"); }"#;
    let port = lone.port.to_string();
    let script = |block: &str| format!("{docker}\n{}", block.replace("6379", &port));
    let verified = lone.world.shell("", &script(backup)).await.exited(0);
    assert!(verified.starts_with("1 key, all intact"), "{verified}");

    lone.node.kill();
    lone.shell("rm -r data").await.exited(0);
    lone.start("--requirepass secret").await.expect("a new node starts");
    lone.world.shell("", &script(restore)).await.exited(0);
    let mut client = connect(&lone.node.url);
    assert_eq!([client.call("AUTH secret"), client.call("GET greeting")], ["OK", "hello"]);
}
