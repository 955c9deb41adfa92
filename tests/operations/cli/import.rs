//! `sage import`, and exports with `sage scan`.

use std::fs;

use serde_json::Value as Json;

use crate::common::command::Ended;
use crate::common::resp::connect;
use crate::common::world::{World, redis};
use crate::redis::execution::dev;

const CLEAN: &str = "sku,name,price\n007,\"Tea, \"\"green\"\"\",4.50\n8,Käse,\n";
const VALUES: &str = concat!(
    r#"[{"sku":"007","name":"Tea, \"green\"","price":4.50} "#,
    r#"{"sku":"8","name":"Käse","price":null}]"#
);

async fn import(world: &World, url: &str, content: &[u8], flags: &[&str]) -> Ended {
    let file = world.directory().join("products");
    fs::write(&file, content).expect("the file is written");
    let args = ["import", file.to_str().expect("a path"), "--key", "p:{sku}"];
    world.sage(url, &[&args, flags].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn records_load_alike_however_their_file_was_saved() {
    let mut world = World::new();
    let dev = dev(&mut world, 3).await;
    let mut client = connect(&dev.url);

    let semicolons = "sku;name;price\n007;\"Tea, \"\"green\"\"\";4,50\n8;Käse;\n";
    let json_lines = VALUES.trim_matches(['[', ']']).replace("} {", "}\r\n\r\n{");
    let utf16 = format!("\u{feff}{CLEAN}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let price = &["--number", "price"][..];
    for (content, flags) in [
        (CLEAN.into(), price),
        (CLEAN.trim_end().into(), price),
        (format!("\u{feff}{}", CLEAN.replace('\n', "\r\n")).into_bytes(), price),
        (CLEAN.replace('\n', ",\n\n,,,\n").into(), price),
        (format!("Products,,\n\n{CLEAN}").into(), price),
        (utf16, price),
        (semicolons.into(), &["--number", "price", "--decimal", "comma"]),
        (format!("\u{feff}{json_lines}").into(), &[]),
    ] {
        let shown = String::from_utf8_lossy(&content);
        assert_eq!(
            import(&world, &dev.url, &content, flags).await.exited(0),
            "2 keys\n",
            "{shown}"
        );
        assert_eq!(client.call("MGET p:007 p:8"), VALUES, "{shown}");
        assert_eq!(client.call("DEL p:007 p:8"), ":2");
    }

    // Only keys that begin like the template need a winner.
    client.call("SET other 1");
    import(&world, &dev.url, b"sku\n8", &["--ttl", "1h"]).await.exited(0);
    assert_ne!(client.call("TTL p:8"), ":-1");
    import(&world, &dev.url, CLEAN.as_bytes(), price).await.refused(&["--merge"]);
    import(&world, &dev.url, b"sku\n007", &["--merge", "file", "--number", "sku"]).await.exited(0);
    assert_eq!(client.call("JSON.NUMINCRBY p:007 .sku 1"), "8");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_file_writes_nothing_and_names_the_line() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;

    let tables: [(&[u8], &str); 12] = [
        (b"sku,n\r\n1,1\r\n\r\n2,2\r\n1,3\r\n", "line 5 repeats the key \"p:1\" of line 2"),
        (b"sku,n,text\n1,1,\"a\nb\"\n\n,2,c\n", "line 5: its \"sku\" is empty"),
        (b"sku,n\n1,1\n2\n", "line 3: it has 1 of 2 cells"),
        (b"sku,n\n1,1\n2,2,3\n", "line 3: column 3 has no name"),
        (b"sku,n,text\n1,1,a\n2,2,\"b\n3,3,c\n", "line 3 has a quote that is not closed"),
        (b"sku,n,text\n1,1,\"12 inch\n2,2,\"b\"\n", "line 2 has a quote that doesn't end"),
        (b"sku;n\n1;4,5\n", "--decimal"),
        (b"sku;n\n1;1.234\n", "--decimal"),
        (b"sku,n\n1,1\n2,NaN\n", "line 3: its \"n\" is \"NaN\""),
        (b"sku,n\n1,1\n\xe4,2\n", "line 3 is not UTF-8"),
        (b"SKU,n\n1,1\n", "line 1 is \"SKU,n\""),
        (b"sku,n,n\n1,1,1\n", "two columns named \"n\""),
    ];
    for (content, cause) in tables {
        import(&world, &dev.url, content, &["--number", "n"]).await.refused(&[cause]);
    }
    for (content, cause) in [
        ("{\"sku\":1}\n{\"id\":2}", "line 2: it has no \"sku\""),
        ("{\"sku\":1}\n{\"sku\":", "line 2: expected one whole JSON object"),
        ("[{\"sku\":1}]", "JSON array"),
    ] {
        import(&world, &dev.url, content.as_bytes(), &[]).await.refused(&[cause]);
    }
    assert_eq!(connect(&dev.url).call("DBSIZE"), ":0");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_has_whole_collections_and_loads_again() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let jobs: Vec<String> = (0..60_000).map(|number| format!("job-{number}")).collect();
    let mut client = redis(&dev.url);
    redis::cmd("RPUSH").arg("jobs").arg(&jobs).exec(&mut client).expect("a push");
    redis::cmd("SET").arg(("k", b"\xff")).exec(&mut client).expect("a write");

    let export = world.sage(&dev.url, &["scan", "-o", "json"]).await.exited(0);
    let first: Json = serde_json::from_str(export.lines().next().expect("a line")).expect("JSON");
    assert_eq!(first["value"].as_array().map(Vec::len), Some(jobs.len()));

    let script =
        "sage scan -o json > all.jsonl && sage del jobs && sage del k && sage restore all.jsonl";
    world
        .shell(&dev.url, &format!("cd {} && {script}", world.directory().display()))
        .await
        .exited(0);
    assert_eq!(redis::cmd("LRANGE").arg(("jobs", 0, -1)).query(&mut client).ok(), Some(jobs));
    assert_eq!(redis::cmd("GET").arg("k").query(&mut client).ok(), Some(vec![0xff_u8]));
}
