//! `sage redis-server` ignores no volume or variable of another image silently.

use std::fs;

use super::redis_server::{log_of, start, start_with};
use crate::common::resp::connect;
use crate::common::tools::with_mounts;
use crate::common::world::World;

#[tokio::test(flavor = "multi_thread")]
async fn an_ignored_variable_refuses_a_first_start_and_is_a_warning_later() {
    let mut world = World::new();
    let port = world.port().to_string();
    let args = ["redis-server", "--bind", "127.0.0.1", "--port", &port];
    for (name, value, advice) in [
        ("REDIS_PASSWORD", "secret", "--requirepass"),
        ("REDIS_PASSWORD_FILE", "/run/password", "--requirepass"),
        ("VALKEY_PASSWORD", "secret", "--requirepass"),
        ("DFLY_requirepass", "secret", "--requirepass"),
        ("ALLOW_EMPTY_PASSWORD", "no", "--requirepass"),
        ("REDIS_ACLFILE", "/users.acl", "--aclfile"),
        ("REDIS_OVERRIDES_FILE", "/more.conf", "--include"),
        ("REDIS_EXTRA_FLAGS", "--dir /srv --requirepass secret", "in the command"),
        ("REDIS_DISABLE_COMMANDS", "FLUSHDB,FLUSHALL", "--user"),
        ("VALKEY_TLS_ENABLED", "yes", "SAGE_TLS_CERT"),
        ("REDIS_REPLICATION_MODE", "slave", "sage node"),
        ("REDIS_PORT_NUMBER", "1", "--port"),
        ("REDIS_DATA_DIR", "/srv/redis", "--dir"),
    ] {
        let ended = world.sage_with("", &args, &[(name, value)]).await;
        ended.refused(&[name, advice, "remove the variable"]);
        assert!(!ended.stderr.contains("secret"), "{ended:?}");
    }

    let harmless = [
        ("REDIS_PASSWORD", "secret"),
        ("REDIS_ACLFILE", ""),
        ("VALKEY_EXTRA_FLAGS", "--hz 20"),
        ("REDIS_TLS_ENABLED", "no"),
        ("REDIS_REPLICATION_MODE", "master"),
        ("REDIS_ALLOW_REMOTE_CONNECTIONS", "no"),
        ("REDIS_DATA_DIR", "./on/the/host"),
    ];
    let mut node = start_with(&mut world, &["--requirepass", "secret"], &harmless).await;
    assert!(!log_of(&node).contains("has no effect here"));

    node.kill();
    let node = start_with(&mut world, &[], &harmless).await;
    let log = log_of(&node);
    assert!(log.contains("REDIS_PASSWORD has no effect here") && !log.contains("secret"), "{log}");
}

#[test]
#[ignore = "needs mount namespaces"]
fn an_unused_volume_refuses_a_first_start_and_never_changes_the_directory() {
    with_mounts(async || {
        // A mount of the system's, and a directory that is no volume.
        let mut world = World::new();
        let script = "mount -t tmpfs none /var/lib && mkdir /var/lib/redis old new";
        world.shell("", script).await.exited(0);
        let mut node = start(&mut world, &["--dir", "old"]).await;
        assert_eq!(connect(&node.url).call("SET k v"), "OK");
        node.kill();

        // Harbor's volume; then sclorg's, whose data is one level down.
        let port = world.port().to_string();
        let args = ["redis-server", "--bind", "127.0.0.1", "--port", &port, "--dir", "new"];
        for (script, advice) in [
            ("mount -t tmpfs none /var/lib/redis", "`--dir /var/lib/redis`"),
            ("mkdir /var/lib/redis/data", "`--dir /var/lib/redis/data`"),
        ] {
            world.shell("", script).await.exited(0);
            world.sage("", &args).await.refused(&["the volume at /var/lib/redis", advice]);
        }

        let mut node = start(&mut world, &["--dir", "old"]).await;
        assert_eq!(connect(&node.url).call("GET k"), "v");
        assert!(log_of(&node).contains("the volume at /var/lib/redis is not used"));
        assert_eq!(fs::read_dir("/var/lib/redis/data").expect("a directory").count(), 0);
        node.kill();

        // The warning's advice keeps the data.
        world.shell("", "cp -a old/. /var/lib/redis/data").await.exited(0);
        let node = start(&mut world, &["--dir", "/var/lib/redis/data"]).await;
        assert_eq!(connect(&node.url).call("GET k"), "v");
        assert!(!log_of(&node).contains("is not used"));
    });
}

#[test]
#[ignore = "needs mount namespaces"]
fn a_mounted_directory_with_an_unread_configuration_refuses_a_first_start() {
    with_mounts(async || {
        // A file in a mount of the system's, and a volume without a configuration.
        let mut world = World::new();
        let script = "mount -t tmpfs none /etc && mkdir /etc/redis old new \
            && touch /etc/redis.conf && mount -t tmpfs none /etc/redis";
        world.shell("", script).await.exited(0);
        start(&mut world, &["--dir", "old"]).await.kill();

        world.shell("", "echo requirepass secret >/etc/redis/redis.conf").await.exited(0);
        let port = world.port().to_string();
        let args = ["redis-server", "--bind", "127.0.0.1", "--port", &port, "--dir", "new"];
        world.sage("", &args).await.refused(&["/etc/redis/redis.conf is not read"]);

        let node = start(&mut world, &["/etc/redis/redis.conf", "--dir", "new"]).await;
        assert_eq!(connect(&node.url).call("GET k"), "NOAUTH");
    });
}
