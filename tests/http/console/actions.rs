//! Each action of the console does what its screen says.

use serde_json::json;

use super::commands::{edit, open_key, run, save};
use crate::common::browser::Browser;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;
use crate::redis::execution::dev;

pub(super) async fn start(world: &mut World) -> (Browser, Node) {
    (Browser::start(world).await, dev(world, 1).await)
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_editor_and_the_list_show_the_same_database_and_current_values() {
    let mut world = World::new();
    let (browser, dev) = start(&mut world).await;
    let mut client = connect(&dev.url);
    for line in ["SET cfg:mode zero", "SELECT 3", "SET cfg:mode three", "SET form:items[0] x"] {
        client.call(line);
    }

    browser.open(&format!("{}/#/data?key=cfg:mode", dev.url)).await;
    browser.until_has("#value", "zero").await;
    browser.click("#database [value='3']").await;
    browser.until_shows("#keys", "three").await;
    browser.click("#keys a").await;
    browser.until_has("#value", "three").await;

    // The user's own command.
    browser.click("#to-commands").await;
    run(&browser, "select 3", "OK").await;
    run(&browser, "set cfg:mode new ex 100", "OK").await;
    browser.click("#to-data").await;
    browser.until_has("#value", "new").await;
    for time_left in ["#keys .left", "#facts div:nth-child(4)"] {
        let first = browser.until_shows(time_left, " s").await;
        until("the time to live counts down", async || {
            let now = browser.until_shows(time_left, " s").await;
            if now == first { Err(now) } else { Ok(()) }
        })
        .await;
    }

    browser.click("#delete").await;
    browser.until_shows("#question", "cfg:mode from database 3").await;
    browser.click("#yes").await;
    browser.until_shows("#keys-state", "1 key.").await;
    assert_eq!(connect(&dev.url).call("GET cfg:mode"), "zero");

    client.call("SET form:items0 x");
    client.call("SET other x");
    browser.enter("#prefix", "form:items[0]").await;
    browser.until_shows("#keys-state", "2 keys.").await;
    browser.until_shows("#keys li:first-child", "form:items[0]").await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn pasted_lines_are_separate_commands_and_a_drop_of_documents_asks_first() {
    let mut world = World::new();
    let (browser, dev) = start(&mut world).await;
    let mut client = connect(&dev.url);
    client.call("MSET old 1 keep kept");
    browser.open(&format!("{}/#/commands", dev.url)).await;

    let paste = "const clipboardData = new DataTransfer();
        clipboardData.setData('text/plain', arguments[0]);
        byId('command').dispatchEvent(new ClipboardEvent('paste', { clipboardData, cancelable: true }))";
    browser.run(paste, json!(["DEL old\r\nGET keep\n"])).await;
    browser.until_shows("#question", "Run these 2 commands").await;
    browser.screenshot("paste").await;
    browser.click("#yes").await;
    browser.until_shows("#transcript li:last-child", "kept").await;
    assert_eq!(client.call("MGET old keep"), "[nil kept]");

    browser.run(paste, json!(["MULTI\nDEL keep\nDISCARD"])).await;
    browser.click("#yes").await;
    browser.until_shows("#transcript li:nth-child(5)", "not executed").await;
    assert_eq!(client.call("GET keep"), "kept");

    client.call("HSET doc:1 color red");
    assert_eq!(client.call("FT.CREATE docs PREFIX 1 doc: SCHEMA color TAG"), "OK");
    for line in ["ft.dropindex docs dd", "FT.DROP docs"] {
        run(&browser, line, "").await;
        browser.until_shows("#question", "the index docs and all keys").await;
        browser.click("#no").await;
        browser.until_shows("#transcript li:last-child", "cancelled").await;
    }
    run(&browser, "ft.dropindex docs", "OK").await;
    assert_eq!(client.call("EXISTS doc:1"), ":1");
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn an_edit_neither_drops_an_expiry_nor_is_refused_for_the_form_of_a_value() {
    let mut world = World::new();
    let (browser, dev) = start(&mut world).await;
    let mut client = connect(&dev.url);
    for line in ["SELECT 2", "HSET hash a 1", "SET zip 10115 EX 40000000", "SET brief old EX 1000"]
    {
        client.call(line);
    }

    open_key(&browser, &dev.url, "hash").await;
    browser.enter("#ttl", "1h").await;
    edit(&browser, 1).await;
    save(&browser, "2").await;
    browser.until_shows("#editor-state", "Saved.").await;
    client.call("HSET hash b 1");
    browser.click("#save").await;
    browser.until_shows("#facts", "min").await;
    assert_ne!(client.call("TTL hash"), ":-1");

    let expires = client.call("PEXPIRETIME zip");
    open_key(&browser, &dev.url, "zip").await;
    browser.until_has("#value", "10115").await;
    browser.enter("#value", "01067").await;
    browser.click("#save").await;
    browser.until_shows("#editor-state", "Saved").await;
    assert_eq!([client.call("GET zip"), client.call("PEXPIRETIME zip")], ["01067".into(), expires]);

    open_key(&browser, &dev.url, "brief").await;
    browser.until_has("#value", "old").await;
    browser.enter("#value", "mine").await;
    client.call("PEXPIREAT brief 1");
    browser.click("#save").await;
    browser.until_shows("#conflict", "has expired").await;
    browser.click("#keep-mine").await;
    browser.until_shows("#editor-state", "Enter a time to live").await;
    assert_eq!(client.call("EXISTS brief"), ":0");
    browser.enter("#ttl", "1h").await;
    browser.click("#keep-mine").await;
    browser.until_shows("#editor-state", "Saved").await;
    assert_ne!(client.call("TTL brief"), ":-1");
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_user_can_go_on_after_a_conflict() {
    let mut world = World::new();
    let (browser, dev) = start(&mut world).await;
    let mut client = connect(&dev.url);
    for line in ["SELECT 2", "HSET hash a 1 b 1", "RPUSH busy 1"] {
        client.call(line);
    }

    open_key(&browser, &dev.url, "hash").await;
    edit(&browser, 1).await;
    client.call("HSET hash a theirs");
    save(&browser, "mine").await;
    browser.until_shows("#element-theirs", "theirs").await;
    browser.screenshot("element-conflict").await;
    client.call("HDEL hash a");
    browser.click("#element-save").await;
    browser.until_shows("#element-save", "Add mine").await;
    browser.click("#element-save").await;
    browser.until_shows("#editor-state", "Saved.").await;
    assert_eq!(client.call("HGET hash a"), "mine");

    open_key(&browser, &dev.url, "busy").await;
    browser.click("#delete").await;
    client.call("RPUSH busy 2");
    browser.click("#yes").await;
    browser.until_shows("#question", "Delete it anyway?").await;
    client.call("RPUSH busy 3");
    browser.click("#yes").await;
    until("the list is deleted", async || match &*client.call("EXISTS busy") {
        ":0" => Ok(()),
        other => Err(other.to_owned()),
    })
    .await;
}
