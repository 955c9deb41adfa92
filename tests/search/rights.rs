//! Each use of an index needs rights on all its prefixes.

use redis::Value;

use crate::archive::start_node;
use crate::common::world::World;
use crate::search::client::{Client, IN_SCRIPT, all_keys, command};

/// The indexes and the alias that reach beyond `own:*`.
const DENIED: [&str; 5] = ["secret", "both", "shorter", "all", "secret-alias"];

#[tokio::test]
async fn a_user_finds_and_changes_nothing_beyond_the_users_prefixes() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1").await;
    let mut root = Client::new(&node.url);
    for key in ["own:1", "own:2", "owner", "secret:1"] {
        root.run(&format!("HSET {key} color red"));
    }
    root.run("FT.CREATE own PREFIX 1 own: SCHEMA color TAG");
    root.run("FT.CREATE secret PREFIX 1 secret: SCHEMA color TAG");
    root.run("FT.CREATE both PREFIX 2 own: secret: SCHEMA color TAG");
    root.run("FT.CREATE shorter PREFIX 1 own SCHEMA color TAG");
    root.run("FT.CREATE all SCHEMA color TAG");
    root.run("FT.ALIASADD own-alias own");
    root.run("FT.ALIASADD secret-alias secret");

    root.run("ACL SETUSER ann on >pass ~own:* +@all");
    let mut ann = Client::new(&node.url);
    ann.run("AUTH ann pass");
    check_reads(&mut ann);
    check_changes(&mut ann);
    check_cursors(&mut root, &mut ann);

    // Reading and writing are separate rights.
    root.run("ACL SETUSER ann resetkeys %R~own:* %W~secret:*");
    check_reads(&mut ann);
    ann.assert_refused("FT.DROPINDEX own DD", "NOPERM");
    ann.assert_refused("FT.CREATE new PREFIX 1 own: SCHEMA color TAG", "NOPERM");
    root.run("ACL SETUSER ann -@search");
    ann.assert_refused("FT.SEARCH own *", "NOPERM");

    assert_eq!(root.indexes(), ["all", "both", "own", "secret", "shorter"]);
    assert_eq!(root.keys("all", "*"), ["own:1", "own:2", "owner", "secret:1"]);
    assert_eq!(root.keys("secret-alias", "*"), ["secret:1"]);
}

fn check_reads(ann: &mut Client) {
    assert_eq!(ann.indexes(), ["own"]);
    assert_eq!(ann.keys("own-alias", "*"), ["own:1", "own:2"]);
    assert_eq!(ann.info::<usize>("own", "num_docs"), 2);
    let reply = ann.call(&format!("{IN_SCRIPT} FT.SEARCH own * NOCONTENT"));
    assert_eq!(all_keys(reply), ["own:1", "own:2"]);

    for index in DENIED {
        ann.assert_refused(&format!("FT.INFO {index}"), "NOPERM");
        ann.assert_refused(&format!("FT.TAGVALS {index} color"), "NOPERM");
        // An error about the query would reveal the schema.
        ann.assert_refused(&format!("FT.SEARCH {index} @unknown:{{a}} DIALECT 2"), "NOPERM");

        // These only count, so they load no key that could be denied.
        let hybrid = ("FT.HYBRID", "SEARCH * VSIM @unknown a");
        for (name, query) in [("FT.SEARCH", "*"), ("FT.AGGREGATE", "*"), hybrid] {
            let line = format!("{name} {index} {query} LIMIT 0 0");
            ann.assert_refused(&line, "NOPERM");
            let error = ann.multi(&[&line]).expect_err(&line);
            assert!(error.contains("NOPERM"), "{line}: {error}");
            let error = ann.send(&command(&format!("{IN_SCRIPT} {line}"))).expect_err(&line);
            assert!(error.contains("NOPERM") || error.contains("ACL failure"), "{line}: {error}");
        }
    }
}

fn check_changes(ann: &mut Client) {
    ann.run("FT.CREATE new PREFIX 1 own:new: SCHEMA color TAG");
    ann.run("FT.DROPINDEX new DD");

    for index in DENIED {
        ann.assert_refused(&format!("FT.ALTER {index} SCHEMA ADD size NUMERIC"), "NOPERM");
        ann.assert_refused(&format!("FT.DROPINDEX {index}"), "NOPERM");
        ann.assert_refused(&format!("FT.DROPINDEX {index} DD"), "NOPERM");
    }
    for line in [
        "FT.CREATE new SCHEMA color TAG",
        "FT.CREATE new PREFIX 2 own: secret: SCHEMA color TAG",
        "FT.ALIASADD new secret",
        "FT.ALIASUPDATE own-alias secret",
        "FT.ALIASUPDATE secret-alias own",
        "FT.ALIASDEL secret-alias",
        "FLUSHDB",
    ] {
        ann.assert_refused(line, "NOPERM");
    }
}

fn check_cursors(root: &mut Client, ann: &mut Client) {
    // The cursor of another user is hidden, also under the name of a readable index.
    for index in ["own", "all"] {
        let cursor = open_cursor(root, index);
        ann.assert_refused(&format!("FT.CURSOR READ own {cursor}"), "Cursor not found");
        ann.assert_refused(&format!("FT.CURSOR DEL own {cursor}"), "Cursor");
        root.run(&format!("FT.CURSOR READ {index} {cursor}"));
    }

    // A cursor does not outlast the right.
    let cursor = open_cursor(ann, "own");
    root.run("ACL SETUSER ann resetkeys ~other:*");
    ann.assert_refused(&format!("FT.CURSOR READ own {cursor}"), "NOPERM");
}

fn open_cursor(client: &mut Client, index: &str) -> u64 {
    let line = format!("FT.AGGREGATE {index} * LOAD 1 __key WITHCURSOR COUNT 1");
    client.call::<(Value, u64)>(&line).1
}
