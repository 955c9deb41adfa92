//! Servers do what their `OpenAPI` documents say.
//!
//! [Schemathesis](https://schemathesis.readthedocs.io) generates valid and invalid requests from a
//! document, and checks the status, the headers and the body of each response against it.

use std::collections::BTreeSet;

use serde_json::Value as Json;
use tokio::process::Command;

use crate::common::group::Group;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::world::World;

const CONFIG: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/http/schemathesis.toml");
/// `--max-value-size`: small, so that larger values are cheap.
const VALUE_BYTES: &str = "2000";

/// A server and its document.
struct Subject {
    base: String,
    document: Json,
}

/// A replica and a coordinator, and the servers that they need.
struct Servers {
    subjects: Vec<Subject>,
    _groups: [Group; 2],
    _coordinator: Node,
}

async fn servers(world: &mut World) -> Servers {
    let flags = ["--max-value-size", VALUE_BYTES];
    let red = world.start_group("red", 1, &[&flags[..], &["--id", "red"]].concat()).await;
    let green = world.start_group("green", 1, &[&flags[..], &["--id", "green"]].concat()).await;
    let mut coordinator = world.coordinator([red.url(0), green.url(0)]);
    coordinator.launch.args.extend(flags.map(String::from));
    world.start(&mut coordinator).await;

    let mut client = connect(&coordinator.url);
    assert_eq!(client.call("FT.CREATE notes ON JSON SCHEMA $.text AS text TEXT"), "OK");
    assert_eq!(client.call(r#"JSON.SET note $ {"text":"hello"}"#), "OK");

    let mut subjects = Vec::new();
    for base in [red.url(0).to_owned(), coordinator.url.clone()] {
        let document = world.http.json(&format!("{base}/openapi.json")).await;
        subjects.push(Subject { base, document });
    }
    Servers { subjects, _groups: [red, green], _coordinator: coordinator }
}

#[tokio::test]
#[ignore = "needs schemathesis"]
async fn every_response_to_a_generated_request_is_documented() {
    let mut world = World::new();
    let servers = servers(&mut world).await;
    for Subject { base, .. } in &servers.subjects {
        let url = format!("{base}/openapi.json");
        let args = ["--config-file", CONFIG, "run", &url];
        let mut command = Command::from(world.launch("api", "schemathesis", &args).command());
        let output = command.kill_on_drop(true).output().await.expect("schemathesis starts");
        let text = [output.stdout, output.stderr].concat();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
    }
}

/// An operation of a document.
struct Operation<'a> {
    path: &'a str,
    method: &'a str,
    described: &'a Json,
}

fn operations(document: &Json) -> Vec<Operation<'_>> {
    let paths = document["paths"].as_object().expect("paths");
    let all = paths.iter().flat_map(|(path, methods)| {
        let methods = methods.as_object().expect("methods");
        methods.iter().map(move |(method, described)| Operation { path, method, described })
    });
    all.collect()
}

#[tokio::test]
async fn exactly_the_documented_parameters_are_accepted() {
    let mut world = World::new();
    let servers = servers(&mut world).await;
    for subject in &servers.subjects {
        for operation in operations(&subject.document) {
            let id = operation.described["operationId"].as_str().expect("an id");
            let parameters = operation.described["parameters"].as_array();
            let of_query = parameters.into_iter().flatten().filter(|one| one["in"] == "query");
            let told: Vec<_> = of_query.map(|one| one["name"].as_str().expect("a name")).collect();
            let url = format!("{}{}?surely-unknown=1", subject.base, operation.path);
            let method = operation.method.to_uppercase();
            let refused = world.http.call(&method, &url, "").await.expect(400).json();
            let sentence = refused["error"].as_str().expect("a sentence");
            let (_, accepted) = sentence.split_once("accepted here: ").expect(sentence);
            assert_eq!(accepted, told.join(", "), "{id}");
        }
    }
}

#[tokio::test]
async fn a_key_in_the_path_is_answered_with_the_right_url() {
    let mut world = World::new();
    let servers = servers(&mut world).await;
    for Subject { base, .. } in &servers.subjects {
        for (method, path, right) in [
            ("GET", "/kv/foo", "/kv?key=foo"),
            ("PUT", "/keys/a/b%20c", "/kv?key=a/b%20c"),
            ("DELETE", "/kv/a&b+c", "/kv?key=a%26b%2Bc"),
        ] {
            let body =
                world.http.call(method, &format!("{base}{path}"), "").await.expect(404).json();
            assert_eq!(body["code"], "not_found");
            assert!(body["error"].as_str().expect("a message").ends_with(right), "{body}");
        }
    }
}

/// `.ci/long openapi` runs the generators themselves.
#[tokio::test]
async fn the_document_avoids_the_pitfalls_of_client_generators() {
    let mut world = World::new();
    let ([_group], coordinator) = world.cluster([1]).await;
    let document = world.http.json(&format!("{}/openapi.json", coordinator.url)).await;
    let schemas = &document["components"]["schemas"];

    // Go has one namespace for the values of all enums.
    let mut constants = BTreeSet::new();
    for schema in schemas.as_object().expect("schemas").values() {
        let names = schema.get("x-enum-varnames").unwrap_or(&schema["enum"]);
        for name in names.as_array().into_iter().flatten() {
            assert!(constants.insert(name.to_string().to_uppercase()), "{name} is declared twice");
        }
    }

    // An integer without a format has 32 bits.
    assert_eq!(schemas["TxnAnswer"]["properties"]["version"]["format"], "int64");

    // Clients would send a default timeout, which is then a fixed deadline.
    let parameters =
        document["paths"]["/restore"]["post"]["parameters"].as_array().expect("a list");
    let timeout = parameters.iter().find(|parameter| parameter["name"] == "timeout");
    assert_eq!(timeout.expect("a timeout")["schema"].get("default"), None);
}
