//! What web pages of other origins may do.

use axum::Router;
use axum::response::Html;
use serde_json::{Value as Json, json};
use tokio::net::TcpListener;

use crate::common::browser::Browser;
use crate::common::http::{Response, fetch};
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;

const ALLOWED: &str = "http://app.test";

/// Sends `INCR n` as a page of this origin does.
async fn increment(world: &World, url: &str, origin: &str, authorization: &str) -> Response {
    let request = world.http.client.post(url).header("origin", origin).body(r#"["INCR","n"]"#);
    fetch(request.header("authorization", authorization)).await.expect("a response")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unlisted_origin_needs_a_password_and_no_origin_can_use_the_login_of_the_browser() {
    let mut world = World::new();
    let mut dev = world.dev(&["--nodes=1", &format!("--allow-origin={ALLOWED},*")]);
    world.start(&mut dev).await;
    let url = &dev.url;
    let mut root = connect(url);
    assert_eq!(root.call("ACL SETUSER ann on >pass ~* +@all"), "OK");
    assert_eq!(root.call("ACL SETUSER open on nopass ~* +@all"), "OK");
    let basic = "Basic YW5uOnBhc3M="; // ann:pass
    let other = "http://other.test";

    for (origin, authorization, status) in [
        (ALLOWED, "", 200),
        (other, "Bearer ann:pass", 200),
        (other, "", 401),
        (other, "Bearer anything", 401),
        (other, "Bearer open:anything", 401),
        (other, "Bearer unknown:anything", 401),
        (other, basic, 401),
        ("null", "Bearer ann:pass", 403),
    ] {
        let response = increment(&world, url, origin, authorization).await.expect(status);
        let readable_by = Some(origin).filter(|origin| *origin != "null");
        assert_eq!(response.header("access-control-allow-origin"), readable_by);
        assert_eq!(response.header("access-control-allow-credentials"), None);
        assert_eq!(response.header("www-authenticate"), None);
    }
    assert_eq!(root.call("GET n"), "2");
    for path in ["/kv?key=n", "/watch?key=n", "/health", "/shards/shard-1/kv?key=n"] {
        let read = world.http.client.get(format!("{url}{path}")).header("origin", other);
        fetch(read).await.expect("a response").expect(401);
    }

    assert_eq!(root.call("AUTH ann pass"), "OK");
    assert_eq!(root.call("ACL SETUSER default off"), "OK");
    increment(&world, url, ALLOWED, basic).await.expect(401);
    increment(&world, url, ALLOWED, "Bearer ann:pass").await.expect(200);
    increment(&world, url, url, basic).await.expect(200);

    // An image has no `Origin`. A link to the console keeps its login.
    for (destination, status) in [("image", 401), ("iframe", 401), ("document", 200)] {
        let read = world.http.client.get(format!("{url}/kv?key=n")).header("authorization", basic);
        let read =
            read.header("sec-fetch-site", "cross-site").header("sec-fetch-dest", destination);
        fetch(read).await.expect("a response").expect(status);
    }
}

/// Tries to write in each way, and to read and watch. `outcomes` gets what the page has learned.
const PAGE_SCRIPT: &str = r#"
    const [url, name] = arguments;
    const body = (key) => JSON.stringify(["SET", `${name}-${key}`, "x"]);
    const attempt = (request) => request.catch(() => "hidden");
    window.outcomes = (async () => {
        const changes = new EventSource(`${url}/watch?prefix=${name}`);
        await new Promise((resolve) => { changes.onopen = changes.onerror = resolve; });
        const watched = new Promise((resolve) => {
            changes.addEventListener("put", ({ data }) => resolve(JSON.parse(data).key));
            if (changes.readyState !== EventSource.OPEN) resolve("hidden");
        });

        const headers = { "Content-Type": "application/json", Authorization: "Bearer any" };
        const text = (response) => response.text();
        const command = await attempt(fetch(url, { method: "POST", headers, body: body("a") }).then(text));
        await attempt(fetch(url, { method: "POST", mode: "no-cors", body: body("b") }));
        const put = fetch(`${url}/kv?key=${name}-c`, { method: "PUT", body: "x" });
        const index = await attempt(put.then((response) => response.headers.has("x-sage-index")));
        window.learned = [command, index, await watched];
    })();
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_page_of_an_allowed_origin_writes_and_watches_and_another_changes_nothing() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let port = world.port();
    let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("a port");
    let site = Router::new().fallback(async || Html("<!doctype html><title>A page</title>"));
    tokio::spawn(async { axum::serve(listener, site).await });

    let mut dev = world.dev(&["--nodes=1", &format!("--allow-origin=http://localhost:{port}")]);
    world.start(&mut dev).await;

    let works = json!([r#"{"result":"OK"}"#, true, "allowed-a"]);
    let is_hidden = json!(["hidden", "hidden", "hidden"]);
    for (host, name, expected) in
        [("localhost", "allowed", works), ("127.0.0.1", "other", is_hidden)]
    {
        browser.open(&format!("http://{host}:{port}")).await;
        browser.run(PAGE_SCRIPT, json!([dev.url, name])).await;
        let learned = until("the page is done", async || {
            let learned = browser.run("return window.learned", json!([])).await;
            if learned == Json::Null { Err(String::new()) } else { Ok(learned) }
        })
        .await;
        assert_eq!(learned, expected, "{name}");
    }
    assert_eq!(connect(&dev.url).call("KEYS *"), "[allowed-a allowed-b allowed-c]");
}
