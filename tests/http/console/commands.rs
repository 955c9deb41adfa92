//! The views of the console that send Redis commands, in a real browser.

use serde_json::json;

use crate::common::browser::Browser;
use crate::common::node::url_of;
use crate::common::resp::connect;
use crate::common::world::{World, port_of, redis};
use crate::redis::execution::dev;

/// `WebDriver`'s codes of keys.
const TAB: char = '\u{e004}';
const ENTER: char = '\u{e007}';
const UP: char = '\u{e013}';

/// Opens a key of database 2.
pub(super) async fn open_key(browser: &Browser, url: &str, name: &str) {
    browser.open(&format!("{url}/#/data?db=2&prefix={name}")).await;
    browser.until_shows("#keys", name).await;
    browser.click("#keys a").await;
    browser.until_shows("#editor-title", &format!("[db 2] {name}")).await;
}

/// Opens the form for the row with this number, from 1.
pub(super) async fn edit(browser: &Browser, row: usize) {
    browser.click(&format!("#rows tr:nth-child({row}) button")).await;
}

pub(super) async fn save(browser: &Browser, value: &str) {
    browser.enter("#element-value", value).await;
    browser.click("#element-save").await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn an_element_of_each_type_is_edited_added_and_deleted_but_never_overwritten_unseen() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let dev = dev(&mut world, 3).await;
    let mut client = connect(&dev.url);
    client.call("SELECT 2");

    // For each type: its elements, a change of another element and of the edited one, and a read.
    for (key, create, unrelated, conflict, read, saved, added, deleted) in [
        (
            "hash",
            "HSETEX hash EX 1000 FIELDS 2 a 1 b 2",
            "HSET hash b 5",
            "HSETEX hash KEEPTTL FIELDS 1 a 6",
            "HGETALL hash",
            "[a 7 b 5]",
            "[a 6 b 5 c 9]",
            "[b 5 c 9]",
        ),
        (
            "list",
            "RPUSH list 1 2",
            "RPUSH list 5",
            "LPUSH list 7",
            "LRANGE list 0 -1",
            "[7 2 5]",
            "[7 7 2 5 9]",
            "[7 2 5 9]",
        ),
        ("set", "SADD set 1", "SADD set 8", "SREM set 7", "SMEMBERS set", "[7 8]", "[8 9]", "[9]"),
        (
            "zset",
            "ZADD zset 1.5 a inf b",
            "ZADD zset 99 b",
            "ZADD zset 66 a",
            "ZRANGE zset 0 -1 WITHSCORES",
            "[a 7 b 99]",
            "[c 9 a 66 b 99]",
            "[a 66 b 99]",
        ),
    ] {
        client.call(create);
        open_key(&browser, &dev.url, key).await;
        edit(&browser, 1).await;
        client.call(unrelated);
        save(&browser, "7").await;
        browser.until_shows("#editor-state", "Saved").await;
        assert_eq!(client.call(read), saved);

        edit(&browser, 1).await;
        client.call(conflict);
        save(&browser, "3").await;
        browser.until_shows("#element-state", "another client has changed, moved or deleted").await;
        browser.screenshot(&format!("element-{key}")).await;
        browser.click("#element-cancel").await;

        browser.click("#add-element").await;
        if ["hash", "zset"].contains(&key) {
            browser.enter("#element-name", "c").await;
        }
        save(&browser, "9").await;
        browser.until_shows("#editor-state", "Saved").await;
        assert_eq!(client.call(read), added);
        browser.screenshot(&format!("elements-{key}")).await;

        if key == "hash" {
            assert_ne!(client.call("HTTL hash FIELDS 1 a"), "[:-1]", "the field keeps its expiry");
        }
        edit(&browser, 1).await;
        browser.click("#element-remove").await;
        browser.click("#yes").await;
        browser.until_shows("#editor-state", "Deleted").await;
        assert_eq!(client.call(read), deleted);
    }
    assert_eq!(connect(&dev.url).call("DBSIZE"), ":0", "database 0 is unchanged");

    let mut binary = redis::pipe();
    binary.cmd("SELECT").arg(2).rpush("binary", b"\xff").rpush("binary", "<b>text</b>");
    binary.exec(&mut redis(&dev.url)).expect("pushed");
    open_key(&browser, &dev.url, "binary").await;
    browser.until_shows("#rows", "\\xff read-only\n1 <b>text</b> Edit").await;
}

pub(super) async fn run(browser: &Browser, line: &str, reply: &str) {
    browser.enter("#command", &format!("{line}{ENTER}")).await;
    browser.until_shows("#transcript li:last-child", reply).await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_command_line_completes_and_recalls_and_asks_before_a_flush() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let dev = dev(&mut world, 1).await;
    let mut client = connect(&dev.url);
    browser.open(&format!("{}/#/commands?db=3", dev.url)).await;

    run(&browser, r#"set "a key" '<img src=x> "quoted"'"#, "OK").await;
    run(&browser, r#"mget "a\x20key" none"#, "1) \"<img src=x> \"quoted\"\"\n2) (nil)").await;
    run(&browser, "incrby big 9007199254740993", "(integer) 9007199254740993").await;
    run(&browser, r#"eval "return '\\255a'" 0"#, r#""\xffa""#).await;
    run(&browser, "lpop big", "(error) WRONGTYPE").await;
    assert_eq!(["DBSIZE", "SELECT 3", "DBSIZE"].map(|line| client.call(line)), [":0", "OK", ":2"]);
    assert_eq!(browser.run("return document.images.length", json!([])).await, 0);

    browser.enter("#command", "hsete").await;
    browser.until_shows("#suggestions", "HSETEX key").await;
    browser.screenshot("commands").await;
    browser.enter("#command", &format!("config ge{TAB}")).await;
    browser.until_has("#command", "CONFIG GET ").await;

    run(&browser, "flushdb", "").await;
    browser.until_shows("#question", "all keys of database 3").await;
    browser.click("#no").await;
    browser.until_shows("#transcript li:last-child", "cancelled").await;
    assert_eq!(client.call("DBSIZE"), ":2");
    run(&browser, "FlushDB async", "").await;
    browser.click("#yes").await;
    browser.until_shows("#transcript li:last-child", "OK").await;
    assert_eq!(client.call("DBSIZE"), ":0");

    run(&browser, r#""ACL"  setuser ann on >hunter2"#, "OK").await;
    run(&browser, "auth ann hunter2", "not available over HTTP").await;
    run(&browser, "auht hunter2", "unknown command").await;
    run(&browser, "auth 'hunter2", "not closed").await;
    let stored =
        browser.run("return JSON.stringify([sessionStorage, localStorage])", json!([])).await;
    assert!(!stored.to_string().contains("hunter2"), "{stored}");

    browser.run("location.reload()", json!([])).await;
    browser.enter("#command", &format!("{UP}{UP}{UP}")).await;
    browser.until_has("#command", "lpop big").await;

    // A line that waits keeps the database in which it was typed.
    assert_eq!(client.call("CLIENT PAUSE 60000 WRITE"), "OK");
    for line in ["set first 1", "set second 1", "select 4"] {
        browser.enter("#command", &format!("{line}{ENTER}")).await;
    }
    assert_eq!(client.call("CLIENT UNPAUSE"), "OK");
    run(&browser, "exists first second", "(integer) 0").await;
    assert_eq!(client.call("EXISTS first second"), ":2");
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_clients_of_all_nodes_are_listed() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let dev = world.start_dev(1).await;
    let mut worker = connect(&url_of(port_of(&dev.url) + 1));
    worker.call("CLIENT SETNAME <i>worker</i>");
    worker.send("BLPOP jobs 0");
    let mut subscriber = connect(&dev.url);
    subscriber.call("CLIENT SETINFO LIB-NAME redis-py");
    subscriber.call("SUBSCRIBE news");

    browser.open(&format!("{}/#/clients", dev.url)).await;
    browser.until_shows("#clients-state", "2 Redis clients.").await;
    browser.until_shows("#client-rows", "blocked blpop").await;
    browser.screenshot("clients").await;
    browser.enter("#client-filter", "WORKER").await;
    browser.until_shows("#clients-state", "1 of 2").await;
    browser.until_shows("#client-rows", "<i>worker</i>").await;

    browser.emulate_dark_phone().await;
    browser.assert_fits("body").await;
    browser.screenshot("clients-phone").await;
}
