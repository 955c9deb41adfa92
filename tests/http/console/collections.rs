//! Large collections in the console.

use super::actions::start;
use super::commands::{edit, open_key, save};
use crate::common::resp::connect;
use crate::common::world::World;

/// Adds 500 elements to each collection. More could exceed a script's time on a busy machine.
const GROW: &str = "
    redis.call('select', 2)
    local length = redis.call('llen', 'list')
    for at = length + 1, length + 500 do
        local text = 'job-' .. at .. '-' .. ('x'):rep(100)
        redis.call('rpush', 'list', text)
        redis.call('hset', 'hash', 'field-' .. at, text)
        redis.call('xadd', 'stream', at, 'job', text)
    end";

#[tokio::test]
#[ignore = "needs Chromium"]
async fn any_element_of_a_large_collection_is_a_few_clicks_away() {
    let mut world = World::new();
    let (browser, dev) = start(&mut world).await;
    let mut client = connect(&dev.url);
    for _ in 0..10 {
        assert_eq!(client.eval(GROW, &[]), "nil");
    }
    client.call("SELECT 2");
    client.call(&format!("XADD stream 5001 long {} later visible", "y".repeat(5000)));

    open_key(&browser, &dev.url, "list").await;
    browser.click("#last").await;
    browser.until_shows("#rows-state", "4,951 to 5,000 of 5,000").await;
    browser.enter("#row-filter", "JOB-4321-").await;
    browser.until_shows("#rows-state", "1 found").await;
    browser.screenshot("filter").await;
    edit(&browser, 1).await;
    save(&browser, "changed").await;
    browser.until_shows("#editor-state", "Saved.").await;
    assert_eq!(client.call("LINDEX list 4320"), "changed");

    for (key, name) in [("list", None), ("hash", Some("zebra"))] {
        open_key(&browser, &dev.url, key).await;
        browser.click("#add-element").await;
        if let Some(name) = name {
            browser.enter("#element-name", name).await;
        }
        save(&browser, "added").await;
        browser.until_shows("#rows tr:has([aria-current])", "added").await;
    }
    browser.screenshot("added").await;

    client.call("XGROUP CREATE stream workers 0");
    client.call("XREADGROUP GROUP workers ann COUNT 70 STREAMS stream >");
    open_key(&browser, &dev.url, "stream").await;
    browser.until_shows("#keys .size", "5,001 items").await;
    browser.until_shows("#facts", "5,001 items").await;
    browser.until_shows("#value-note", "1 consumer, 70 pending").await;
    browser.click("#last").await;
    browser.until_shows("#rows-state", "5,001 to 5,001 of 5,001").await;
    browser.until_shows("#rows", "(904 more characters)\nlater: visible").await;

    browser.emulate_dark_phone().await;
    browser.assert_fits("html").await;
    browser.screenshot("stream-phone").await;
}
