//! Signing in to the console, and what it shows to users with few rights.

use std::fs;

use serde_json::json;

use super::commands::run;
use crate::cluster::nodes::nodes;
use crate::common::browser::Browser;
use crate::common::http::fetch;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;
use crate::redis::execution::dev;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium"]
async fn a_user_signs_in_outlasts_a_rotated_token_and_signs_out() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let dev = dev(&mut world, 1).await;
    let url = &dev.url;
    let mut root = connect(url);
    root.call("SET k secret-value");
    root.call("SETBIT binary 0 1");
    assert_eq!(root.call("ACL SETUSER ann on >first-token ~* +@all"), "OK");
    assert_eq!(root.call("ACL SETUSER default >root"), "OK");

    // Only the page needs no credentials, and only the console gets no challenge.
    let get = async |name, value| {
        fetch(world.http.client.get(url).header(name, value)).await.expect("a response")
    };
    get("accept", "text/html").await.expect(200);
    assert!(get("accept", "*/*").await.expect(401).header("www-authenticate").is_some());
    assert_eq!(get("x-sage-console", "1").await.expect(401).header("www-authenticate"), None);

    browser.open(&format!("{}/#/data?key=k", url.replace("//", "//ann:first-token@"))).await;
    browser.send_login("ann", "wrong").await;
    browser.until_shows("#login-state", "password is wrong").await;
    browser.screenshot("sign-in").await;
    browser.sign_in("ann", "first-token").await;
    browser.until_has("#value", "secret-value").await;

    // The text that is being edited survives the rotation, and so does the watch.
    browser.click("#to-live").await;
    browser.until_shows("#watch-state", "Waiting for changes").await;
    browser.click("#to-data").await;
    browser.enter("#value", "edited").await;
    assert_eq!(root.call("ACL SETUSER ann resetpass >second-token"), "OK");
    browser.until_shows("#login-state", "no longer valid").await;
    browser.enter("#login-token", "second-token").await;
    browser.click("#login-submit").await;
    browser.click("#save").await;
    browser.until_shows("#editor-state", "Saved").await;
    browser.click("#to-live").await;
    browser.until_shows("#changes", "edited").await;

    browser.save_downloads_in(world.directory()).await;
    browser.open(&format!("{url}/#/data?key=binary")).await;
    browser.click("#download").await;
    let read =
        async || fs::read(world.directory().join("value")).map_err(|error| error.to_string());
    assert_eq!(until("the value is downloaded", read).await, [0x80]);

    browser.click("#to-commands").await;
    run(&browser, "get k", "edited").await;
    let traces =
        "return JSON.stringify([document.URL, document.cookie, sessionStorage, localStorage])";
    assert!(!browser.run(traces, json!([])).await.to_string().contains("-token"));

    browser.emulate_dark_phone().await;
    browser.assert_fits("html").await;
    browser.screenshot("signed-in-phone").await;
    browser.click("#sign-out").await;
    browser.until_shows("#login", "Sign in").await;
    browser.screenshot("sign-in-phone").await;
    let left = "return [byId('views').textContent.includes('edited'), sessionStorage.length]";
    assert_eq!(browser.run(left, json!([])).await, json!([false, 0]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium"]
async fn signing_in_needs_no_quorum() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let mut nodes = nodes(&mut world, 3, &[]).await;
    let mut root = connect(&nodes[0].url);
    assert_eq!(root.call("ACL SETUSER ann on >pass ~* +@all"), "OK");
    assert_eq!(root.call("ACL SETUSER default >root"), "OK");
    nodes[1].kill();
    nodes[2].kill();

    browser.open(&nodes[0].url).await;
    browser.sign_in("ann", "pass").await;
    browser.until_shows("#health", "Unavailable").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium"]
async fn a_user_is_told_what_it_may_not_see() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let dev = dev(&mut world, 1).await;
    let rules =
        "ACL SETUSER ann on >pass ~own:* +@read +subscribe +slowlog|get +client|list +client|id";
    assert_eq!(connect(&dev.url).call(rules), "OK");

    // A cluster without a password ignores an unknown user.
    browser.open(&dev.url).await;
    browser.send_login("bob", "pass").await;
    browser.until_shows("#login-state", "wrong").await;
    browser.sign_in("ann", "pass").await;
    browser.until_shows("#slow", "You may not see the commands of other users").await;
    browser.click("#to-clients").await;
    browser.until_shows("#clients-state", "You may not see those of other users").await;

    browser.click("#to-live").await;
    let state = browser.until_shows("#watch-state.error", "ann").await;
    assert!(!state.contains("Trying again"), "{state}");
    browser.screenshot("live-forbidden").await;
    browser.enter("#watch-prefix", "own:").await;
    browser.until_shows("#watch-state", "Waiting for changes").await;
}
