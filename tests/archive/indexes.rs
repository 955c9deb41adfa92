//! Backups, archives and data directories have the search indexes of their point in time.

use rustix::process::Signal;
use serde_json::{Value as Json, json};

use crate::archive::{moment, start_node, until_archived};
use crate::common::command::stop;
use crate::common::http::fetch;
use crate::common::resp::connect;
use crate::common::world::{World, port_of};

const FIND_USER: &str = "FT.SEARCH people @city:{Oslo} NOCONTENT";

/// Creates an index on `user:`, one that covers more, and one in database 1.
fn fill(url: &str) {
    let mut client = connect(url);
    for (command, reply) in [
        ("FT.CREATE users PREFIX 1 user: SCHEMA city TAG", "OK"),
        ("FT.ALIASADD people users", "OK"),
        ("FT.CREATE secrets PREFIX 2 user: secret: SCHEMA code TAG", "OK"),
        ("FT.ALIASADD secret-alias secrets", "OK"),
        ("HSET user:1 city Oslo", ":1"),
        ("SELECT 1", "OK"),
        ("FT.CREATE secret-notes ON JSON SCHEMA $.text AS text TEXT", "OK"),
        (r#"JSON.SET note $ {"text":"hello"}"#, "OK"),
    ] {
        assert_eq!(client.call(command), reply, "{command}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_kind_of_restore_brings_back_the_indexes_of_its_point_in_time() {
    let mut world = World::new();
    let mut old = start_node(&mut world, "--shards 2 --archive archive").await;
    fill(&old.url);
    world.sage(&old.url, &["backup", "online.jsonl"]).await.exited(0);
    let before = moment().await;
    let exported = world.sage(&old.url, &["backup", "out.rdb"]).await;
    assert!(exported.stderr.contains("search indexes are left out"), "{exported:?}");

    assert_eq!(connect(&old.url).call("FT.DROPINDEX secrets"), "OK");
    until_archived(&world, "archive").await;
    stop(&mut old, Signal::TERM).await;
    let data = format!("data-{}", port_of(&old.url));
    world.shell("", &format!("sage backup offline.jsonl --data {data}")).await.exited(0);

    let new = start_node(&mut world, "").await;
    let earlier = format!("archive --at {before}");
    for (source, has_secrets) in [
        ("online.jsonl", true),
        (earlier.as_str(), true),
        ("archive", false),
        ("offline.jsonl", false),
    ] {
        let mut client = connect(&new.url);
        assert_eq!([client.call("FLUSHALL"), client.call("FT._LIST")], ["OK", "[]"]);
        world.shell(&new.url, &format!("sage restore {source}")).await.exited(0);

        assert_eq!(client.call(FIND_USER), "[:1 user:1]", "{source}");
        assert_eq!(client.call("FT._LIST").contains("secrets"), has_secrets, "{source}");
        assert_eq!(client.call("SELECT 1"), "OK");
        assert_eq!(client.call("FT.SEARCH secret-notes hello NOCONTENT"), "[:1 note]", "{source}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_different_index_of_the_same_name_stops_a_restore_before_any_effect() {
    let mut world = World::new();
    let node = start_node(&mut world, "").await;
    let url = &node.url;
    let mut client = connect(url);
    fill(url);
    world.sage(url, &["backup", "all.jsonl"]).await.exited(0);
    world.shell(url, "sage restore all.jsonl --merge cluster").await.exited(0);

    assert_eq!(client.call("FLUSHALL"), "OK");
    assert_eq!(client.call("FT.CREATE secrets SCHEMA other TAG"), "OK");
    world.shell(url, "sage restore all.jsonl").await.refused(&["secrets", "--without-indexes"]);
    let file = std::fs::read(world.directory().join("all.jsonl")).expect("a file");
    world.http.call("POST", &format!("{url}/restore"), file).await.expect(400);
    assert_eq!([client.call("DBSIZE"), client.call("FT._LIST")], [":0", "[secrets]"]);

    world.shell(url, "sage restore all.jsonl --without-indexes").await.exited(0);
    assert_eq!([client.call("DBSIZE"), client.call("FT._LIST")], [":1", "[secrets]"]);

    // This prefix doesn't select the conflicting index.
    world.shell(url, "sage restore all.jsonl --prefix user: --merge file").await.exited(0);
    assert_eq!(client.call(FIND_USER), "[:1 user:1]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_saves_and_restores_no_index_beyond_the_users_rights() {
    let mut world = World::new();
    let node = start_node(&mut world, "").await;
    let url = &node.url;
    let mut client = connect(url);
    fill(url);
    for (user, rules) in [
        ("admin", "~* &* +@all"),
        ("writer", "~user:* +@read +@write"),
        ("reader", "%R~user:* +@read +@write"),
        ("plain", "~user:* +@read +@write -@search"),
    ] {
        assert_eq!(client.call(&format!("ACL SETUSER {user} on >pass {rules}")), "OK");
    }

    let save = async |user: &str, prefix: &str| {
        let request = world.http.client.get(format!("{url}/backup?prefix={prefix}"));
        let response = fetch(request.basic_auth(user, Some("pass"))).await.expect("a response");
        let file = response.expect(200).text();
        let header = file.lines().next().expect("a header");
        let header: Json = serde_json::from_str(header).expect("JSON");
        header["catalog"].as_str().unwrap_or_default().to_owned()
    };
    let all = save("admin", "").await;
    let own = save("reader", "user:").await;
    assert!(all.contains("secret-alias") && !own.contains("secret"), "{all} {own}");
    assert_eq!(save("plain", "user:").await, "");

    assert_eq!(client.call("FLUSHALL"), "OK");
    for (user, catalog, status, names) in [
        ("reader", &own, 403, "[]"),
        ("plain", &own, 403, "[]"),
        ("writer", &all, 403, "[]"),
        ("writer", &own, 200, "[users]"),
    ] {
        let line = json!({"catalog": catalog}).to_string();
        let request = world.http.client.post(format!("{url}/restore")).body(line);
        fetch(request.basic_auth(user, Some("pass"))).await.expect("a response").expect(status);
        assert_eq!(client.call("FT._LIST"), names, "{user}");
    }
}
