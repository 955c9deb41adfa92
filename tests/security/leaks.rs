//! Under default settings, no data and no secret reaches a client, user or log that must not have
//! it.

use std::fs;

use crate::archive::start_node;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, sage};
use crate::security::peer_secret::upgrade;

const SECRET: &str = "hunter2";

/// A server with these arguments and a port, ready.
async fn start(world: &mut World, args: &str) -> Node {
    let port = world.port();
    let args = format!("{args} --port {port}");
    let mut node = world.server(port, &args.split(' ').collect::<Vec<_>>());
    world.start(&mut node).await;
    node
}

#[tokio::test]
#[ignore = "needs Linux: unshare and ip; and redis-cli and curl"]
async fn without_a_password_redis_server_refuses_other_machines() {
    // In a network of its own, the second address stands for another machine.
    let script = r#"
        ip link set lo up && ip address add 192.0.2.1/32 dev lo
        trap 'kill $server' EXIT
        start() {
            sage redis-server "$@" 2>> server.log & server=$!
            curl -sf --retry 60 --retry-delay 1 --retry-all-errors -o /dev/null 192.0.2.1:6379/ready
        }
        restart() { kill $server; wait $server; start "$@"; }
        remote() {
            echo "$(redis-cli -h 192.0.2.1 --no-auth-warning "$@" ping 2>&1 | head -1 | cut -d' ' -f1)" \
                "$(curl -so /dev/null -w '%{http_code}' 192.0.2.1:6379/kv?key=k)"
        }
        start; remote; redis-cli ping
        redis-cli config set requirepass secret; remote -a secret
        restart; remote -a secret
        redis-cli --no-auth-warning -a secret config set requirepass ''; remote
        redis-cli config set protected-mode no; remote
        SAGE_PROTECTED_MODE=no restart; remote
        SAGE_PROTECTED_MODE=no restart --protected-mode yes; remote"#;
    let world = World::new();
    fs::write(world.directory().join("script"), script).expect("written");
    let seen = world.shell("", "unshare -rn bash script").await.stdout;

    let expected = "DENIED 403, PONG, OK, PONG 401, PONG 401, OK, DENIED 403, OK, PONG 404, PONG 404, \
                    DENIED 403";
    assert_eq!(seen.lines().collect::<Vec<_>>().join(", "), expected);
}

#[tokio::test]
async fn a_directive_that_swallows_the_next_one_is_refused() {
    let world = World::new();
    for line in [
        "appendonly yes",
        "save 60 1",
        "hz 10",
        "loadmodule rejson.so",
        "tls-protocols TLSv1.3",
        "client-output-buffer-limit normal 0 0 0",
        "shutdown-on-sigterm save",
        "latency-tracking-info-percentiles 50 99",
        "# comment\r",
    ] {
        // A later directive of the same name must not hide it.
        let text = format!("{line} requirepass {SECRET}\n{line}\n");
        fs::write(world.directory().join("redis.conf"), text).expect("written");
        let ended = world.shell("", "sage redis-server redis.conf --dir /dev/null/none").await;
        assert!(ended.stderr.contains("expected") || ended.stderr.contains("line 1"), "{ended:?}");
        assert!(!ended.stderr.contains(SECRET), "{ended:?}");
    }
}

#[tokio::test]
async fn no_error_quotes_a_file_with_secrets() {
    let world = World::new();
    let files = format!(
        "sage cert new certs --hosts m1 && tr -d '\\n' < certs/m1.key > flat.key
         mkdir flat && cp certs/ca.pem flat/ && sed '2s/^/{SECRET}\\n\\n/' certs/ca.key > flat/ca.key
         echo 'user ann on >my {SECRET}' > users.acl
         echo '[\"{SECRET}\"]' > users.json
         printf 'requirepass\\nactive{SECRET}\\n' > redis.conf"
    );
    world.shell("", &files).await.exited(0);

    let tls = "node --tls-ca certs/ca.pem --tls-cert";
    for args in [
        &format!("{tls} certs/m1.pem --tls-key flat.key"),
        &format!("{tls} flat.key --tls-key certs/m1.key"),
        "count --url https://127.0.0.1:1 --tls-ca flat.key",
        "cert new flat --hosts m2",
        "node --users users.acl",
        "node --users users.json",
        "redis-server users.acl",
        "redis-server redis.conf",
    ] {
        let error = world.shell("", &format!("sage {args}")).await;
        assert_eq!(error.code, Some(2), "{error:?}");
        // The dashes of PEM, as decimal bytes.
        assert!(!error.stderr.contains("45, 45") && !error.stderr.contains(SECRET), "{error:?}");
    }
}

#[tokio::test]
async fn only_its_owner_can_read_a_directory_archive() {
    let mut world = World::new();
    let node = start_node(&mut world, "--archive archive").await;
    world.http.put(&node.url, "key", "archived").await.expect(200);

    let check = "sage restore archive --to - | grep -q archived && find archive/* -perm /077";
    until("the archive is private", async || {
        let ended = world.shell("", check).await;
        if ended.code == Some(0) && ended.stdout.is_empty() { Ok(()) } else { Err(ended.stdout) }
    })
    .await;
}

#[tokio::test]
async fn a_restore_does_not_serve_protected_data_without_a_password_unless_it_is_told_to() {
    let mut world = World::new();
    let token = [("SAGE_TOKEN", SECRET)];
    let by_flag = start(&mut world, &format!("node --data flag --requirepass {SECRET}")).await;
    world.sage_with(&by_flag.url, &["user", "add", "ann", "--all"], &token).await.exited(0);
    world.sage_with(&by_flag.url, &["backup", "flag.jsonl"], &token).await.exited(0);

    let source = start_node(&mut world, "").await;
    world.http.put(&source.url, "key", "value").await.expect(200);
    assert_eq!(connect(&source.url).call(&format!("CONFIG SET requirepass {SECRET}")), "OK");
    world.sage_with(&source.url, &["backup", "stored.jsonl"], &token).await.exited(0);

    for (choice, reply) in [("--with-users", "NOAUTH"), ("--without-users", "value")] {
        let target = start_node(&mut world, "").await;
        for args in ["flag.jsonl", "flag.jsonl --with-users", "stored.jsonl"] {
            let refused = world.shell(&target.url, &format!("sage restore {args}")).await;
            refused.refused(&["--without-users", "nothing was written"]);
        }
        world.sage(&target.url, &["restore", "stored.jsonl", choice]).await.exited(0);
        assert_eq!(connect(&target.url).call("GET key"), reply);
    }

    // A cluster with a password needs no choice.
    world.sage_with(&by_flag.url, &["restore", "stored.jsonl"], &token).await.exited(0);
}

#[tokio::test]
async fn a_password_that_is_set_at_runtime_closes_a_cluster_of_one_process_to_peers() {
    let mut world = World::new();
    let lone = start_node(&mut world, "--shards 2").await;
    for mut node in [lone, world.start_dev(1).await] {
        let url = node.url.clone();
        let admits = async |status| {
            for path in ["/peers", "/shards/shard-1"] {
                assert_eq!(upgrade(&world, &format!("{url}{path}"), "").await.status(), status);
            }
        };
        admits(101).await;
        assert_eq!(connect(&url).call(&format!("CONFIG SET requirepass {SECRET}")), "OK");
        admits(403).await;

        node.kill();
        world.start(&mut node).await;
        admits(403).await;

        // For a backup, the node connects to itself.
        let token = [("SAGE_TOKEN", SECRET)];
        world.sage_with(&url, &["backup", "-"], &token).await.exited(0);
        assert!(!world.sage_with(&url, &["status"], &token).await.stdout.contains("posing"));
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
async fn the_process_list_shows_no_password() {
    let mut world = World::new();
    let port = world.port();
    let from_stdin = format!(
        "exec {} redis-server - --bind 127.0.0.1 --user default on '>{SECRET}' '~*' +@all \
         <<< 'port {port}'",
        sage().display()
    );
    let mut configured = world.server(port, &["-c", &from_stdin]);
    configured.launch.program = "bash".into();
    world.start(&mut configured).await;

    let node = start(&mut world, &format!("node --data node --requirepass {SECRET}")).await;
    for (server, command) in [(configured, "redis-server"), (node, "node")] {
        let pid = server.process.as_ref().expect("it runs").child.id();
        let read = |name| fs::read_to_string(format!("/proc/{pid}/{name}")).expect("readable");
        assert!(!read("cmdline").contains(SECRET));

        // The health check of the image looks for these.
        assert_eq!(read("comm"), "sage\n");
        assert_eq!(read("cmdline").split('\0').nth(1), Some(command));

        let mut client = connect(&server.url);
        assert_eq!(client.call("GET key"), "NOAUTH");
        assert_eq!(client.call(&format!("AUTH {SECRET}")), "OK");
    }
}

#[tokio::test]
async fn the_default_log_names_no_key() {
    let mut world = World::new();
    let node = start_node(&mut world, "--slow-request 1ms").await;
    let mut client = connect(&node.url);
    client.eval("for i = 1, 3000000 do end", &[&format!("session:{SECRET}")]);
    world.http.put(&node.url, &format!("session:{SECRET}"), &"x".repeat(4 << 20)).await.expect(200);

    assert_eq!(client.call("ACL SETUSER default resetkeys"), "OK");
    assert_eq!(connect(&node.url).call(&format!("GET session:{SECRET}")), "NOPERM");
    world.http.get(&node.url, &format!("session:{SECRET}")).await.expect(403);

    let log = until("all are logged", async || {
        let log = fs::read_to_string(node.launch.log()).expect("readable");
        let is_complete =
            log.matches("refused a request").count() == 2 && log.contains("slow request");
        if is_complete { Ok(log) } else { Err(log) }
    })
    .await;
    assert!(!log.contains(SECRET), "{log}");
}
