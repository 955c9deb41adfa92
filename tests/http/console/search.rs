//! The Search view of the console, in a real browser.

use redis::cmd;
use serde_json::json;

use crate::archive::start_node;
use crate::common::browser::Browser;
use crate::common::resp::connect;
use crate::common::world::{World, redis};

const INDEXES: [&str; 3] = [
    "FT.CREATE articles PREFIX 1 article: SCHEMA title TEXT",
    "FT.CREATE customers ON JSON PREFIX 1 customer: SCHEMA $.address.city AS city TAG",
    "FT.CREATE products ON JSON PREFIX 1 product: SCHEMA $.name AS name TEXT \
     $.tags[*] AS tags TAG $.price AS price NUMERIC SORTABLE \
     $.embedding AS embedding VECTOR FLAT 6 TYPE FLOAT32 DIM 384 DISTANCE_METRIC COSINE",
];
const FIRST_HIT: &str = "#hits tbody tr:first-child";

/// Creates the indexes, a customer, 30 products with rising prices, and an invalid product.
fn fill_shop(url: &str) {
    let mut client = connect(url);
    for command in INDEXES {
        assert_eq!(client.call(command), "OK");
    }
    let customer = r#"{"id":9007199254740993,"address":{"city":"Oslo"}}"#;
    assert_eq!(client.call(&format!("JSON.SET customer:1 $ {customer}")), "OK");
    assert_eq!(client.call(r#"JSON.SET product:99 $ {"price":"free"}"#), "OK");

    let styles = ["Light", "Classic", "Waterproof", "Trail running", "Road running", "Winter"];
    let articles = ["shoes", "jacket", "socks", "cap", "gloves"];
    let mut writes = redis::pipe();
    for number in 0..30 {
        let name = format!("{} {}", styles[number / 5], articles[number % 5]);
        let product = json!({
            "name": name,
            "tags": ["sport", if number % 2 == 0 { "sale" } else { "new" }],
            "price": 19 + 5 * number,
            "embedding": vec![0.125; 384],
            "description": format!("{name} for long days outside. ").repeat(20) + "Washable.",
        });
        writes.cmd("JSON.SET").arg((format!("product:{number}"), "$", product.to_string()));
    }
    writes.exec(&mut redis(url)).expect("written");
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_console_lists_the_indexes_that_the_user_may_read() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let node = start_node(&mut world, "--shards 2").await;
    fill_shop(&node.url);
    let mut client = connect(&node.url);
    assert_eq!(client.call("ACL SETUSER ann on >pass ~product:* ~article:* +@read"), "OK");

    browser.open(&format!("{}/#/query", node.url)).await;
    browser.sign_in("ann", "pass").await;
    let list = browser.until_shows("#indexes", "iB 100% 1").await;
    assert!(list.contains("JSON 30") && list.contains("articles"), "{list}");
    assert!(!list.contains("customers"), "{list}");

    browser.click("#indexes [href$=products]").await;
    for text in ["product:*", "price NUMERIC $.price SORTABLE", "dim=384", "error, in product:99"] {
        browser.until_shows("#schema", text).await;
    }

    // A build is too short to wait for, and disabling an index takes too long.
    let other_states = "catalog.indexes[0].info.progress = 0.426;
        catalog.indexes.push({ name: 'disabled', error: 'OOM' });
        showIndexes();
        return byId('indexes').innerText";
    let list = browser.run(other_states, json!([])).await.to_string();
    assert!(list.contains("42%") && list.contains("unavailable"), "{list}");
    browser.screenshot("indexes").await;

    browser.click("#schema .error a").await;
    browser.until_shows("#editor-title", "product:99").await;

    // Without the right to list indexes, the user can still search one by its name.
    assert_eq!(client.call("ACL SETUSER ann -ft._list"), "OK");
    browser.open(&node.url).await;
    browser.sign_in("ann", "pass").await;
    browser.click("#to-query").await;
    browser.until_shows("#indexes-state", "can't be listed").await;
    for (index, result) in
        [("missing", "no such index"), ("customers", "ann"), ("products", "30 hits")]
    {
        browser.enter("#index", index).await;
        browser.click("#run-query").await;
        browser.until_shows("#hits-state", result).await;
    }
    browser.until_shows(FIRST_HIT, "384 numbers").await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn hits_are_a_sorted_table_in_which_long_values_are_folded() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let node = start_node(&mut world, "--shards 2").await;
    fill_shop(&node.url);

    // A nested path has a column, and a big number is exact.
    browser.open(&format!("{}/#/query", node.url)).await;
    browser.enter("#index", "customers").await;
    browser.click("#run-query").await;
    browser.until_shows("#hits thead", "Key\nScore\ncity\nid\naddress").await;
    browser.until_shows(FIRST_HIT, "Oslo\n9007199254740993").await;

    // The order is that of all hits, not of one page.
    browser.click("#indexes [href$=products]").await;
    browser.click("#hits th [title=price]").await;
    browser.click("#hits [aria-sort=ascending] [title=price]").await;
    browser.until_shows(FIRST_HIT, "product:29").await;
    browser.click("#next-hits").await;
    browser.until_shows("#hits-state", "26 to 30 of 30 hits.").await;
    browser.until_shows(FIRST_HIT, "product:4").await;

    // An array is sorted by its first element, but is shown whole.
    browser.click("#hits th [title=tags]").await;
    browser.until_shows("#hits [aria-sort]", "tags").await;
    browser.until_shows(FIRST_HIT, "sale").await;

    browser.click("#hits th [title=Score]").await;
    browser.until_shows("#hits [aria-sort]", "Score").await;
    browser.enter("#query-text", "(running | shoes) @tags:{sale}").await;
    browser.click("#run-query").await;
    browser.until_shows("#hits-state", "7 hits.").await;
    let best = browser.until_shows(FIRST_HIT, "Road running shoes").await;
    let score = best.lines().nth(1).and_then(|score| score.parse::<f64>().ok());
    assert!(score > Some(0.0) && best.contains("vector (384)"), "{best}");
    assert!(!best.contains("0.125") && !best.contains("Washable"), "{best}");
    browser.screenshot("search").await;
    browser.assert_fits("html, #indexes, #schema, #hits").await;

    for content in ["[0.125, 0.125", "Washable."] {
        browser.click("#hits details:not([open]) summary").await;
        browser.until_shows(FIRST_HIT, content).await;
    }
    browser.screenshot("search-unfolded").await;

    browser.emulate_dark_phone().await;
    browser.screenshot("search-phone").await;
    browser.assert_fits("html").await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn indexes_keys_and_fields_are_never_taken_for_html() {
    const HOSTILE: &str = "\"'></script><img src=x onerror=window.hurt=1>&db=2#%";
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let node = start_node(&mut world, "").await;

    let vector = [0.5_f32, -1.25].map(f32::to_le_bytes).concat();
    let schema = "__proto__ NUMERIC face VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2";
    let schema: Vec<_> = schema.split(' ').collect();
    let invalid_key = format!("{HOSTILE}{}", "x".repeat(300));
    let mut connection = redis(&node.url);
    for command in [
        cmd("SELECT").arg(1),
        cmd("FT.CREATE").arg((HOSTILE, "PREFIX", 1, HOSTILE, "SCHEMA", HOSTILE, "TEXT", schema)),
        cmd("HSET").arg((HOSTILE, HOSTILE, HOSTILE, "__proto__", 4711, "face", vector)),
        cmd("HSET").arg((HOSTILE, "constructor", HOSTILE.repeat(1000))),
        cmd("HSET").arg((&invalid_key, "__proto__", HOSTILE)),
    ] {
        command.exec(&mut connection).expect("it succeeds");
    }

    browser.open(&format!("{}/#/query", node.url)).await;
    browser.until_shows("#indexes-state", "no index").await;
    browser.click("#index-database [value='1']").await;
    browser.click("#indexes a").await;
    browser.click("#hits th:nth-child(3) a").await;
    for place in ["#indexes a", "#schema td", "#hits [aria-sort]", "#hits td a", "#hits td span"] {
        browser.until_shows(place, HOSTILE).await;
    }
    browser.until_shows(FIRST_HIT, "4711").await;
    for content in ["[0.5, -1.25]", "Open the key for the rest."] {
        browser.click("#hits details:not([open]) summary").await;
        browser.until_shows("#hits pre", content).await;
    }
    browser.screenshot("search-hostile").await;
    browser.assert_fits("html, #indexes, #schema").await;

    // Links lead to the right key in the right database.
    browser.click("#hits td a").await;
    browser.until_shows("#rows", "4711").await;
    browser.click("#to-query").await;
    browser.click("#schema .error a").await;
    browser.until_shows("#editor-title", &format!("[db 1] {invalid_key}")).await;

    let found = "return [window.hurt ?? 0, document.querySelectorAll('img').length]";
    assert_eq!(browser.run(found, json!([])).await, json!([0, 0]));
}
