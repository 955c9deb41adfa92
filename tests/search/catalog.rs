//! The lifetime of indexes and aliases.

use crate::archive::start_node;
use crate::common::until::until;
use crate::common::world::World;
use crate::search::client::{Client, IN_SCRIPT, NOTHING, command, sorted};

#[tokio::test]
async fn dropping_an_index_deletes_only_its_documents_and_only_on_request() {
    const KEYS: usize = 2500;
    const CREATE: &str = "FT.CREATE docs PREFIX 1 doc: FILTER @size>=0 SCHEMA size NUMERIC";
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 3").await;
    let mut client = Client::new(&node.url);
    client.run_all((0..KEYS).map(|number| format!("HSET doc:{number} size {number}")));
    client.run("HSET doc:filtered size -1");
    client.run(r#"JSON.SET doc:json $ {"size":1}"#);
    client.run("SET doc:string 1");
    client.run("HSET other size 1");
    client.run("COPY doc:1 doc:1 DB 1");
    client.run("FT.CREATE all SCHEMA size NUMERIC");

    client.run(CREATE);
    client.run("FT.DROPINDEX docs");
    assert_eq!(client.call::<usize>("DBSIZE"), KEYS + 4);

    // This index has had no time to be built.
    client.run(CREATE);
    client.run("FT.DROPINDEX docs DD");
    client.assert_no_index("docs");
    assert_eq!(sorted(client.call("KEYS *")), ["doc:filtered", "doc:json", "doc:string", "other"]);
    assert_eq!(client.keys("all", "*"), ["doc:filtered", "other"]);
    client.run("SELECT 1");
    assert_eq!(sorted(client.call("KEYS *")), ["doc:1"]);
}

#[tokio::test]
async fn an_index_belongs_to_one_database_and_is_flushed_with_it() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 3").await;
    let mut zero = Client::new(&node.url);
    let mut one = Client::new(&node.url);
    one.run("SELECT 1");
    zero.run("HSET a color red");
    zero.run("HSET b color red");
    one.run("HSET c color red");

    zero.run("FT.CREATE docs SCHEMA color TAG");
    one.assert_no_index("docs");
    one.run("FT.CREATE docs SCHEMA color TAG");
    one.run("FT.ALIASADD alias docs");
    zero.assert_no_index("alias");
    zero.run("MOVE b 1");
    assert_eq!(zero.keys("docs", "@color:{red}"), ["a"]);
    assert_eq!(one.keys("docs", "@color:{red}"), ["b", "c"]);

    // Transactions and scripts never change the definitions.
    one.multi(&["FT.DROPINDEX docs"]).expect_err("refused");
    one.assert_refused(&format!("{IN_SCRIPT} FT.DROPINDEX docs"), "not allowed");
    one.multi(&["FLUSHDB"]).expect("flushed");
    assert_eq!(one.keys("docs", "*"), NOTHING);

    one.run("FLUSHDB");
    one.assert_no_index("docs");
    one.assert_no_index("alias");
    assert_eq!(zero.keys("docs", "*"), ["a"]);

    one.run("FLUSHALL");
    assert_eq!(zero.indexes(), NOTHING);
}

#[tokio::test]
async fn a_change_of_an_alias_holds_at_once_at_every_node() {
    let mut world = World::new();
    let (groups, first) = world.cluster([1, 1]).await;
    let second = world.start_coordinator(&groups).await;
    let mut writer = Client::new(&first.url);
    let mut reader = Client::new(&second.url);
    for name in ["old", "new"] {
        writer.run(&format!("FT.CREATE {name} PREFIX 1 {name}: SCHEMA color TAG"));
        writer.run(&format!("HSET {name}:1 color red size 1"));
    }

    writer.run("FT.ALIASADD live old");
    writer.assert_refused("FT.ALIASADD live new", "exists");
    assert_eq!(reader.keys("live", "*"), ["old:1"]);

    // Both indexes still exist, so the old target of the alias would get no error from a shard.
    writer.run("FT.ALIASUPDATE live new");
    assert_eq!(reader.keys("live", "*"), ["new:1"]);
    writer.run("FT.ALTER new SCHEMA ADD size NUMERIC");
    assert_eq!(reader.keys("live", "@size:[1 1]"), ["new:1"]);
    writer.run("FT.ALIASDEL live");
    reader.assert_no_index("live");

    // An alias ends with its index.
    writer.run("FT.ALIASADD live old");
    writer.run("FT.DROPINDEX old");
    writer.run("FT.CREATE old SCHEMA color TAG");
    reader.assert_no_index("live");
}

#[tokio::test]
async fn a_search_stops_waiting_for_a_build_at_its_timeout() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1").await;
    let mut client = Client::new(&node.url);
    client.run_all((0..40_000).map(|number| format!("HSET doc:{number} size {number}")));

    until("a search arrives during a build", async || {
        client.run("FT.CREATE docs SCHEMA size NUMERIC");
        let reply = client.send(&command("FT.SEARCH docs * LIMIT 0 0 TIMEOUT 1"));
        client.run("FT.DROPINDEX docs");
        match reply {
            Err(error) if error.contains("being built") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[tokio::test]
async fn an_alias_that_moves_while_documents_are_dropped_keeps_its_new_index() {
    const KEYS: usize = 10_000;
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1").await;
    let mut client = Client::new(&node.url);
    for name in ["old", "new"] {
        client.run(&format!("FT.CREATE {name} PREFIX 1 {name}: SCHEMA size NUMERIC"));
    }
    client.run("FT.ALIASADD live old");
    client.run_all((0..KEYS).map(|number| format!("HSET old:{number} size 1")));

    let mut other = Client::new(&node.url);
    let dropping = tokio::task::spawn_blocking(move || other.run("FT.DROPINDEX live DD"));
    until("the deletion has begun", async || {
        let keys: usize = client.call("DBSIZE");
        if keys < KEYS { Ok(()) } else { Err(keys.to_string()) }
    })
    .await;
    client.run("FT.ALIASUPDATE live new");

    dropping.await.expect("dropped");
    assert_eq!(client.indexes(), ["new"]);
}

/// The texts are those of Redis Stack 7.4.
#[tokio::test]
async fn errors_begin_with_the_texts_that_libraries_compare() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1").await;
    let mut client = Client::new(&node.url);
    client.run("FT.CREATE docs SCHEMA title TEXT");

    let in_script = format!("{IN_SCRIPT} FT.SEARCH nope *");
    let mut differences = Vec::new();
    for (line, expected) in [
        ("FT.SEARCH nope *", "nope: no such index"),
        (in_script.as_str(), "nope: no such index"),
        ("FT.AGGREGATE nope *", "nope: no such index"),
        ("FT.DROPINDEX nope", "Unknown Index name"),
        ("FT.DROPINDEX nope DD", "Unknown Index name"),
        ("FT.TAGVALS nope color", "Unknown Index name"),
        ("FT.INFO nope", "Unknown index name"),
        ("FT.ALTER nope SCHEMA ADD color TAG", "Unknown index name"),
        ("FT.ALIASADD alias nope", "Unknown index name (or name is an alias itself)"),
        ("FT.ALTER docs SCHEMA ADD title TAG", "Duplicate field in schema - title"),
        ("FT.SEARCH docs (open", "Syntax error at offset"),
        ("FT.CURSOR READ docs 1", "Cursor not found"),
        ("FT.CURSOR DEL docs 1", "Cursor does not exist"),
    ] {
        let error = client.send(&command(line)).expect_err(line);
        if !error.starts_with(expected) {
            differences.push(format!("{line}: {error}"));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}
