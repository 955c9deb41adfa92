//! A command does what its arguments say, or refuses before it changes anything.

use crate::common::command::run;
use crate::common::world::World;

#[tokio::test]
async fn one_shard_never_passes_for_the_whole_ring() {
    let mut world = World::new();
    let ([red, green], coordinator) = world.cluster([1, 1]).await;
    for key in 0..40 {
        world.http.put(&coordinator.url, &format!("k{key}"), "v").await.expect(200);
    }
    world.sage(&coordinator.url, &["backup", "all.jsonl"]).await.exited(0);

    let shards = format!("{},{}", red.url(0), green.url(0));
    for command in [
        "sage backup some.jsonl",
        "sage count",
        "sage scan",
        "sage watch --prefix k",
        "sage del --prefix k",
        "sage del --all --yes",
        "sage restore all.jsonl --merge file",
    ] {
        world.shell(&shards, command).await.refused(&["coordinator", "--shard red"]);
    }
    assert!(!world.directory().join("some.jsonl").exists());

    let delete_green = "sage del --all --yes --shard green";
    world.shell(red.url(0), delete_green).await.refused(&["of red, not of green"]);
    world.shell(&coordinator.url, delete_green).await.refused(&["a replica of green"]);
    assert_eq!(world.sage(&coordinator.url, &["count"]).await.exited(0), "40\n");

    let saved = world.shell(red.url(0), "sage backup red.jsonl --shard red -o json").await.json(0);
    world.shell(green.url(0), delete_green).await.exited(0);
    let left = world.sage(&coordinator.url, &["count"]).await.json(0);
    assert!(left == saved["keys"] && left != 40, "{left} keys are left; {saved}");
}

#[tokio::test]
async fn the_only_shard_of_a_ring_has_all_keys() {
    let mut world = World::new();
    let ([red], coordinator) = world.cluster([1]).await;
    world.http.put(&coordinator.url, "k", "v").await.expect(200);
    assert_eq!(world.sage(red.url(0), &["count"]).await.exited(0), "1\n");
}

#[tokio::test]
async fn a_backup_or_restore_that_selects_no_key_is_refused() {
    let mut world = World::new();
    let mut dev = world.dev(&["--nodes", "1"]);
    world.start(&mut dev).await;
    let prepare = "sage put user:1 old && sage backup saved && sage put user:1 new";
    world.shell(&dev.url, prepare).await.exited(0);

    for (command, reason) in [
        ("sage restore saved --prefix typo", "no key matches"),
        ("sage restore saved --db 3", "no key matches"),
        ("sage restore saved --merge file --prefix ''", "--prefix is empty"),
        ("sage restore saved --merge file --allow-partial", "need an archive"),
        ("sage backup saved --prefix 'user:*'", "no key matches"),
    ] {
        world.shell(&dev.url, command).await.refused(&[reason]);
    }
    assert_eq!(world.sage(&dev.url, &["get", "user:1"]).await.exited(0), "new\n");

    dev.kill();
    let offline = "sage backup saved --data dev-data/node-1 --prefix typo";
    world.shell("", offline).await.refused(&["no key matches"]);
    assert_eq!(world.shell("", "sage backup verify saved -o json").await.json(0)["keys"], 1);
}

#[tokio::test]
async fn a_query_parameter_without_effect_is_refused() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    for (method, target) in [
        ("GET", "/kv?key=k&raw"),
        ("GET", "/keys?reverse"),
        ("GET", "/keys?keys_only="),
        ("POST", "/members?finalize=true&force=true"),
    ] {
        let refused = world.http.call(method, &format!("{}{target}", group.url(0)), "").await;
        assert_eq!(refused.expect(400).json()["code"], "invalid_parameter", "{target}");
    }
}

#[tokio::test]
async fn a_mistake_in_the_log_filter_never_turns_logging_off() {
    let world = World::new();
    for filter in ["warning", "raft=debug", "warn,"] {
        let command = format!("SAGE_QUORM=1 sage shard --quorum 0 --log {filter}");
        let ended = world.shell("", &command).await;
        assert!(ended.stderr.contains("SAGE_QUORM is not a setting"), "{filter}: {ended:?}");
    }
    world.shell("", "sage completions bash --log verbose").await.refused(&["--log", "debug"]);
}

#[tokio::test]
async fn a_server_warns_of_settings_without_effect_and_starts() {
    let mut world = World::new();
    let mut group = world.group("group", 1, &["--tls-ca", "ca.pem", "--archive-retention", "1d"]);
    group.nodes[0].launch.env.push(("SAGE_JOIN".into(), "m1:4000,m2:4000".into()));
    group.start_all();
    group.until_ready().await;

    let log = group.log(0);
    for setting in ["SAGE_JOIN", "--tls-ca", "--archive-retention"] {
        assert!(log.contains(&format!("{setting} has no effect")), "{setting}: {log}");
    }
}

#[tokio::test]
async fn certificates_are_made_for_all_hosts_or_for_none() {
    let world = World::new();
    world.shell("", "sage cert new certs --hosts m1").await.exited(0);
    world.shell("", "sage cert new certs --hosts m2,m1").await.refused(&["m1.key"]);
    world.shell("", "sage cert new certs --hosts m3,m3").await.refused(&["m3"]);
    world.shell("", "rm certs/ca.key; sage cert new certs --hosts m4").await.refused(&["ca.pem"]);
    assert_eq!(world.shell("", "ls certs").await.exited(0), "ca.pem\nm1.key\nm1.pem\n");
}

#[tokio::test]
async fn a_server_does_not_start_empty_on_the_data_of_another_command() {
    const COMMANDS: [&str; 3] = ["shard", "node", "dev"];
    let mut world = World::new();
    let [port, ..] = [world.port(), world.port(), world.port()];
    let port_flag = format!("--port={port}");
    for owner in COMMANDS {
        let mut server = world.server(port, &[owner, &port_flag, "--data", owner]);
        world.start(&mut server).await;
        world.http.put(&server.url, "owner", owner).await.expect(200);
        server.kill();

        let list = format!("find {owner} | sort");
        let files = world.shell("", &list).await.exited(0);
        for other in COMMANDS.into_iter().filter(|other| *other != owner) {
            let ended = world.sage("", &[other, &port_flag, "--data", owner]).await;
            ended.refused(&[&format!("the data of `sage {owner}`")]);
        }
        assert_eq!(world.shell("", &list).await.exited(0), files);
    }

    // Earlier versions let two commands share a directory. Each still finds its own keys.
    world.shell("", "mv shard/* node").await.exited(0);
    for owner in ["shard", "node"] {
        let mut server = world.server(port, &[owner, &port_flag, "--data", "node"]);
        world.start(&mut server).await;
        assert_eq!(world.http.get(&server.url, "owner").await.expect(200).json()["value"], owner);
    }
    let warnings = world.shell("", "grep -c 'which this server does not use' server-*.log").await;
    assert_eq!(warnings.exited(0), "2\n");
}

#[tokio::test]
async fn dev_refuses_more_shards_than_its_data_has_and_then_starts_as_before() {
    let mut world = World::new();
    let mut dev = world.start_dev(1).await;
    dev.kill();

    let larger = world.dev(&["--shards", "3"]);
    run(&larger.launch).await.refused(&["start with --shards 1"]);
    world.start(&mut dev).await;
}

#[tokio::test]
async fn a_variable_does_not_silently_replace_the_user_of_a_url() {
    let command = "SAGE_TOKEN=admin:secret sage del k --url redis://ann:pass@127.0.0.1:1";
    World::new().shell("", command).await.refused(&["--url has a password", "SAGE_TOKEN"]);
}
