//! A migration copies search indexes. The source is a real Redis with the module in `search.c`,
//! which imitates the replies and the replication of Redis's search module.

use redis::{Commands, Value};
use serde_json::{Value as Json, json};

use super::{Redis, call, finish, migrate, start_redis, until_logged};
use crate::archive::start_node;
use crate::common::resp::connect;
use crate::common::world::{World, redis};

async fn start_source(world: &mut World) -> Redis {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/redis/migration/search.c");
    world.shell("", &format!("cc -shared -fPIC -o search.so '{source}'")).await.exited(0);
    start_redis(world, &["--loadmodule", "./search.so"]).await
}

/// Makes the source list an index on the prefix `<name>:`. Each field is `<name> <type> <options>`.
fn describe(source: &Redis, name: &str, fields: &[&str]) {
    let mut attributes = Vec::new();
    for field in fields {
        let (field, options) = field.split_once(' ').expect("a type");
        let text = format!("identifier {field} attribute {field} type {options}");
        let typed = |part: &str| part.parse::<u32>().map_or_else(|_| json!(part), Json::from);
        attributes.push(text.split(' ').map(typed).collect::<Vec<_>>());
    }

    let prefixes = [format!("{name}:")];
    let definition = json!(["key_type", "HASH", "prefixes", prefixes, "default_score", "1"]);
    let info = json!([
        "index_name",
        name,
        "index_options",
        [],
        "index_definition",
        definition,
        "attributes",
        attributes
    ]);
    redis(&source.url).hset::<_, _, _, ()>("infos", name, info.to_string()).expect("written");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_migration_copies_indexes_and_follows_their_changes_across_a_crash() {
    let mut world = World::new();
    let old = start_source(&mut world).await;
    let new = start_node(&mut world, "--shards 2").await;
    let mut source = redis(&old.url);
    let vector = "face VECTOR algorithm HNSW data_type FLOAT32 dim 2 distance_metric L2 M 16 \
                  ef_construction 200";
    describe(&old, "user", &["city TAG SEPARATOR ; CASESENSITIVE", vector]);
    describe(&old, "cart", &["total NUMERIC SORTABLE UNF"]);
    for line in [
        "HSET user:1 city Oslo;Rome team red face AAAAAAAA",
        "HSET user:2 city oslo team blue face BBBBBBBB",
        "HSET cart:1 total 5",
        "HSET cart:2 total 7",
    ] {
        call(&mut source, line);
    }

    let (launch, mut first) = migrate(&world, "first", &old.url, &new.url);
    until_logged(&launch, "aliases").await;
    until_logged(&launch, "safe to switch").await;
    let mut target = connect(&new.url);
    assert_eq!(target.call("FT.SEARCH user @city:{Oslo} NOCONTENT"), "[:1 user:1]");
    assert_eq!(target.call("FT.SEARCH cart * LIMIT 0 0"), "[:2]");
    let nearest = "FT.SEARCH user '*=>[KNN 1 @face $v]' NOCONTENT PARAMS 2 v BBBBBBBB DIALECT 2";
    target.send_pipeline(&[nearest]).expect("sent");
    assert_eq!(target.next(), "[:1 user:2]");

    for line in [
        "MULTI",
        "INCR counter",
        "DEL cart:1",
        "_FT._DROPINDEXIFX cart _FORCEKEEPDOCS",
        "HDEL infos cart",
        "INCR counter",
        "EXEC",
    ] {
        call(&mut source, line);
    }
    assert_eq!(call(&mut source, "WAIT 1 60000"), Value::Int(1));
    first.kill();

    // The stream can repeat what the copy has, and can name an index that is gone.
    describe(&old, "note", &["text TEXT"]);
    for line in [
        "FT._CREATEIFNX note PREFIX 1 note: SCHEMA text TEXT",
        "FT._ALTERIFNX user SCHEMA ADD team TAG",
        "FT._ALIASADDIFNX people user",
        "FT._ALTERIFNX cart SCHEMA ADD owner TAG",
        "HSET note:1 text hello",
    ] {
        call(&mut source, line);
        call(&mut source, line);
    }
    finish(migrate(&world, "second", &old.url, &new.url)).await;
    assert_eq!(target.call("FT.SEARCH people @team:{blue} NOCONTENT"), "[:1 user:2]");
    assert_eq!(target.call("FT.SEARCH note hello NOCONTENT"), "[:1 note:1]");
    assert_eq!([target.call("GET counter"), target.call("KEYS cart:*")], ["2", "[cart:2]"]);

    assert_eq!(target.call("FT.DROPINDEX note"), "OK");
    assert_eq!(target.call("FT._LIST"), "[user]");
    let said = world.sage(&new.url, &["migrate", &old.url, "--compare"]).await.exited(1);
    assert!(said.contains("index \"note\" is missing in SageDB"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn an_index_that_cannot_be_copied_stops_a_migration_before_any_effect() {
    let mut world = World::new();
    let old = start_source(&mut world).await;
    let new = start_node(&mut world, "").await;
    let mut source = redis(&old.url);
    let mut target = connect(&new.url);
    call(&mut source, "HSET user:1 city Oslo");
    call(&mut source, "ACL SETUSER scan on >pass ~* +@all -psync -ft._list");
    let url = old.url.replace("//", "//scan:pass@");
    describe(&old, "user", &["city TAG SEPARATOR ,"]);

    assert_eq!(target.call("FT.CREATE user SCHEMA other TAG"), "OK");
    world.sage(&new.url, &["migrate", &old.url]).await.refused(&["already has search indexes"]);

    assert_eq!(target.call("SET kept 1"), "OK");
    describe(&old, "zone", &["area GEOSHAPE coord_system FLAT"]);
    let restart = ["migrate", &url, "--restart"];
    world.sage(&new.url, &restart).await.refused(&["NOPERM", "--without-indexes"]);
    call(&mut source, "ACL SETUSER scan +ft._list");
    world.sage(&new.url, &restart).await.refused(&["index \"zone\"", "GEOSHAPE"]);
    assert_eq!(target.call("KEYS *"), "[kept]");

    // The target's own indexes are never dropped silently.
    let only_keys = ["migrate", &url, "--restart", "--without-indexes"];
    world.sage(&new.url, &only_keys).await.refused(&["would drop its search indexes"]);
    assert_eq!([target.call("FT._LIST"), target.call("KEYS *")], ["[user]", "[kept]"]);
    assert_eq!(target.call("FT.DROPINDEX user"), "OK");

    world.sage(&new.url, &only_keys).await.exited(0);
    assert_eq!([target.call("FT._LIST"), target.call("HGET user:1 city")], ["[]", "Oslo"]);

    // Without `PSYNC`, indexes are copied, too.
    call(&mut source, "HDEL infos zone");
    world.sage(&new.url, &restart).await.exited(0);
    assert_eq!(target.call("FT.SEARCH user @city:{Oslo} NOCONTENT"), "[:1 user:1]");
}
