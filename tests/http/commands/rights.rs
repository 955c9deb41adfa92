//! A request has the rights of its user, as a Redis connection does.

use serde_json::{Value as Json, json};

use super::assert_error;
use crate::common::http::{Response, fetch};
use crate::common::resp::connect;
use crate::common::world::World;
use crate::redis::execution::dev;

async fn post_as(world: &World, token: &str, url: &str, body: Json) -> Response {
    fetch(world.http.client.post(url).bearer_auth(token).json(&body)).await.expect("a response")
}

#[tokio::test(flavor = "multi_thread")]
async fn no_endpoint_for_commands_bypasses_the_rights_of_its_user() {
    let mut world = World::new();
    let dev = dev(&mut world, 3).await;
    let [one, pipeline, transaction] =
        ["/", "/pipeline", "/multi-exec"].map(|path| format!("{}{path}", dev.url));
    let mut root = connect(&dev.url);
    for line in [
        "ACL SETUSER ann on >pass ~own* +@all -@admin -del",
        "ACL SETUSER root on >secret ~* &* +@all",
        "AUTH root secret",
        "ACL SETUSER default off",
    ] {
        assert_eq!(root.call(line), "OK");
    }

    world.http.call("POST", &one, r#"["PING"]"#).await.expect(401);
    post_as(&world, "ann:wrong", &one, json!(["PING"])).await.expect(401);
    let whoami = post_as(&world, "ann:pass", &one, json!(["ACL", "WHOAMI"])).await;
    assert_eq!(whoami.json(), json!({"result": "ann"}));

    let script = "return redis.call('set', 'secret', 1)";
    for denied in [
        json!(["SET", "secret", 1]),
        json!(["DEL", "own"]),
        json!(["PUBLISH", "news", "x"]),
        json!(["ACL", "SETUSER", "ann", "~*"]),
        json!(["EVAL", script, 1, "secret"]),
    ] {
        assert_error(&post_as(&world, "ann:pass", &one, denied.clone()).await.json(), "NOPERM");
        let commands = json!([["INCR", "own-queued"], denied]);
        assert_error(&post_as(&world, "ann:pass", &transaction, commands).await.json(), "NOPERM");

        let commands = json!([denied, ["INCR", "own"]]);
        let results = post_as(&world, "ann:pass", &pipeline, commands).await.json();
        assert_error(&results[0], "NOPERM");
        assert!(results[1]["result"].is_i64(), "{results}");
    }
    post_as(&world, "ann:pass", &one, json!(["EVAL", script, 0])).await.expect(400);
    assert!(root.call("ACL LOG").contains("secret"));

    // Without the context of a request, none of its commands executes.
    let write = json!([["SET", "own-late", 1]]);
    assert_eq!(root.call("ACL SETUSER ann -select -multi"), "OK");
    for url in [format!("{pipeline}?db=1"), transaction] {
        let refused = post_as(&world, "ann:pass", &url, write.clone()).await.expect(400);
        assert_error(&refused.json(), "NOPERM");
    }
    assert_eq!(root.call("EXISTS secret own-queued own-late"), ":0");

    // A user who is deleted loses the rest of the pipeline.
    let commands = json!([["ACL", "DELUSER", "bob"], ["SET", "after", 1]]);
    assert_eq!(root.call("ACL SETUSER bob on >pass ~* +@all"), "OK");
    let results = post_as(&world, "bob:pass", &pipeline, commands).await.json();
    assert_eq!(results[0], json!({"result": 1}));
    assert_error(&results[1], "command not executed");
    assert_eq!(root.call("EXISTS after"), ":0");
}
