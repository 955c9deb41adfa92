//! `GET /search` and `GET /indexes`.

use serde_json::{Value as Json, json};

use crate::archive::start_node;
use crate::common::http::{Response, fetch};
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;

const CREATE: &str = "FT.CREATE users ON JSON PREFIX 1 user: SCHEMA $.city AS city TAG \
    $.age AS age NUMERIC $.face AS face VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2";

/// A node with two shards, an index, two objects of `PUT /kv`, and a document of `JSON.SET`.
async fn start(world: &mut World) -> Node {
    let node = start_node(world, "--shards 2").await;
    let mut client = connect(&node.url);
    put(world, &node, "user:1", json!({"city": "Oslo", "age": 30, "face": [1, 0]})).await;
    assert_eq!(client.call(CREATE), "OK");
    put(world, &node, "user:2", json!({"city": "Rome", "age": 40, "face": [0, 1]})).await;
    assert_eq!(client.call(r#"JSON.SET user:3 $ {"city":"Oslo","age":50,"face":[5,5]}"#), "OK");
    node
}

async fn put(world: &World, node: &Node, key: &str, value: Json) {
    let request = world.http.client.put(format!("{}/kv?key={key}", node.url));
    let request = request.header("content-type", "application/json").body(format!("{value:#}"));
    fetch(request).await.expect("a response").expect(200);
}

async fn search(world: &World, node: &Node, parameters: &str) -> Response {
    let pairs: Vec<_> = parameters.split('&').filter_map(|pair| pair.split_once('=')).collect();
    let request = world.http.client.get(format!("{}/search", node.url)).query(&pairs);
    fetch(request).await.expect("a response")
}

/// The total and the keys, such as `2: user:1 user:3`.
async fn found(world: &World, node: &Node, parameters: &str) -> String {
    let body = search(world, node, &format!("index=users&{parameters}")).await.expect(200).json();
    let hits = body["hits"].as_array().expect("hits");
    let keys: Vec<_> = hits.iter().map(|hit| hit["key"].as_str().expect("a key")).collect();
    format!("{}: {}", body["total"], keys.join(" "))
}

#[tokio::test]
async fn an_index_on_json_covers_the_objects_of_http_clients_at_once() {
    let mut world = World::new();
    let node = start(&mut world).await;
    let in_oslo = "query=@city:{Oslo}&sort_by=age";
    assert_eq!(found(&world, &node, in_oslo).await, "2: user:1 user:3");

    let moved = json!({"city": "Oslo", "age": 41});
    put(&world, &node, "user:2", moved.clone()).await;
    world.http.delete(&node.url, "user:1").await.expect(200);
    // Text is not a document, even if it looks like one.
    world.http.put(&node.url, "user:3", &moved.to_string()).await.expect(200);
    assert_eq!(found(&world, &node, in_oslo).await, "1: user:2");
    assert_eq!(search(&world, &node, "index=users").await.json()["hits"][0]["value"], moved);
    assert_eq!(connect(&node.url).call("FT.SEARCH users @city:{Oslo} NOCONTENT"), "[:1 user:2]");
}

#[tokio::test]
async fn a_search_over_http_takes_parameters_and_vectors_and_refuses_bad_ones() {
    let mut world = World::new();
    let node = start(&mut world).await;
    for (parameters, expected) in [
        ("limit=0", "3: "),
        ("sort_by=age&reverse=true&offset=1&limit=2", "3: user:2 user:1"),
        ("query=@age:[$min 99] @city:{$city}&param=min:35&param=city:Oslo", "1: user:3"),
        ("query=*=>[KNN 2 @face $v AS far]&vector=v:[0.1, 0.9]&sort_by=far", "2: user:2 user:1"),
        ("query=*=>[KNN 1 @face $v]&blob=v:AACgQAAAoEA=", "1: user:3"),
    ] {
        assert_eq!(found(&world, &node, parameters).await, expected, "{parameters}");
    }

    let mut client = connect(&node.url);
    for command in ["SELECT 1", "FT.CREATE users SCHEMA city TAG", "HSET h city Rome"] {
        client.call(command);
    }
    for (parameters, fields) in [
        ("field=city&field=age", json!({"city": "Rome", "age": "40"})),
        ("keys_only=true", json!({})),
        ("db=1", json!({"city": "Rome"})),
    ] {
        let parameters = format!("index=users&query=@city:{{Rome}}&{parameters}");
        let body = search(&world, &node, &parameters).await.expect(200).json();
        let hit = &body["hits"][0];
        assert_eq!((&hit["fields"], hit.get("value")), (&fields, None), "{parameters}");
    }

    for (parameters, code) in [
        ("query=*", "invalid_parameter"),
        ("index=missing", "invalid_parameter"),
        ("index=users&limit=10001", "invalid_parameter"),
        ("index=users&reverse=true", "invalid_parameter"),
        ("index=users&param=nameless", "invalid_parameter"),
        ("index=users&vector=v:1,2", "invalid_parameter"),
        ("index=users&blob=v:!", "invalid_parameter"),
        ("index=users&query=@city:{", "bad_request"),
        ("index=users&query=*=>[KNN 1 @face $v]&vector=v:[1,2,3]", "bad_request"),
    ] {
        let refused = search(&world, &node, parameters).await.expect(400).json();
        assert_eq!(refused["code"], code, "{parameters}");
    }
}

#[tokio::test]
async fn a_search_over_http_needs_the_command_the_database_and_all_prefixes() {
    let mut world = World::new();
    let node = start(&mut world).await;
    let mut client = connect(&node.url);
    assert_eq!([client.call("SELECT 1"), client.call(CREATE)], ["OK"; 2]);

    for (rules, database, status) in [
        ("%R~user:* +ft.search", 0, 200),
        ("%R~user:* +ft.search", 1, 403),
        ("%R~user:* +ft.search +select", 1, 200),
        ("~user:1* +@read", 0, 403),
        ("~* +@read -ft.search", 0, 403),
    ] {
        assert_eq!(client.call(&format!("ACL SETUSER ann reset on >pass {rules}")), "OK");
        let url = format!("{}/search?index=users&db={database}", node.url);
        let response = fetch(world.http.client.get(url).basic_auth("ann", Some("pass"))).await;
        assert_eq!(response.expect("a response").status, status, "{rules}");
    }
}

#[tokio::test]
async fn the_list_of_indexes_describes_those_that_the_user_may_read() {
    let mut world = World::new();
    let node = start(&mut world).await;
    let mut client = connect(&node.url);
    assert_eq!(client.call("FT.CREATE all FILTER @age>1 SCHEMA age NUMERIC SORTABLE"), "OK");
    put(&world, &node, "user:4", json!({"age": "old"})).await;

    let url = format!("{}/indexes", node.url);
    let indexes = until("the index is built", async || {
        let indexes = world.http.call("GET", &url, "").await.expect(200).json()["indexes"].take();
        if indexes[1]["info"]["progress"] == 1.0 { Ok(indexes) } else { Err(indexes.to_string()) }
    })
    .await;
    for (pointer, expected) in [
        ("/0/name", json!("all")),
        ("/0/info/filter", json!("@age>1")),
        ("/0/info/prefixes", json!([""])),
        ("/0/info/fields/0/flags/0", json!("SORTABLE")),
        ("/1/info/on", json!("JSON")),
        ("/1/info/documents", json!(3)),
        ("/1/info/fields/2/identifier", json!("$.face")),
        ("/1/info/fields/2/options/dim", json!("2")),
        ("/1/info/failures", json!(1)),
        ("/1/info/last_failure/key", json!("user:4")),
    ] {
        assert_eq!(indexes.pointer(pointer), Some(&expected), "{pointer} of {indexes}");
    }
    assert!(indexes[1]["info"]["memory"].as_u64() > Some(0), "{indexes}");
    assert_eq!(indexes[0]["info"].get("last_failure"), None);
    assert_eq!(world.http.json(&format!("{url}?db=1")).await, json!({"indexes": []}));

    assert_eq!(client.call("ACL SETUSER ann on >pass %R~user:* +@read"), "OK");
    let response = fetch(world.http.client.get(url).basic_auth("ann", Some("pass"))).await;
    let readable = response.expect("a response").expect(200).json()["indexes"].take();
    assert_eq!((&readable[0]["name"], readable.get(1)), (&json!("users"), None));
}
