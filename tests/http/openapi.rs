//! Responses to generated requests match the `OpenAPI` document and arrive in time.
//!
//! The requests are generated from the documents of a replica and a coordinator: valid ones, ones
//! at a bound, and invalid ones. The document must declare the status, the content type, the
//! headers and every field of each response. It never declares `500`. One seed determines all
//! requests, and a failure prints it. `SAGE_OPENAPI_SEED` and `SAGE_OPENAPI_REQUESTS` choose
//! others.

mod generator;
mod schema;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use reqwest::{Client, Method};
use serde_json::Value as Json;

use crate::common::group::Group;
use crate::common::http::Response;
use crate::common::node::Node;
use crate::common::world::World;
use generator::{Generator, Wanted};
use schema::Schemas;

/// The default of `SAGE_OPENAPI_REQUESTS`.
const REQUESTS: u64 = 6000;
/// The number of clients. Each sends its requests one after the other.
const CLIENTS: u64 = 24;
/// `--max-value-size`: small, so that larger values are cheap.
const VALUE_BYTES: &str = "2000";
/// A response may be this much later than its timeout, because other tests use the machine too.
const MARGIN: Duration = Duration::from_secs(5);
/// The default timeout of a request.
const DEADLINE: Duration = Duration::from_secs(5);

/// A server and its document.
pub(crate) struct Subject {
    base: String,
    document: Json,
}

/// The number of responses for each operation and status.
type Seen = BTreeMap<(String, u16), u64>;

/// A replica and a coordinator, and the servers that they need.
struct Servers {
    subjects: Vec<Arc<Subject>>,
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
    let mut subjects = Vec::new();
    for base in [red.url(0).to_owned(), coordinator.url.clone()] {
        let document = world.http.json(&format!("{base}/openapi.json")).await;
        subjects.push(Arc::new(Subject { base, document }));
    }
    Servers { subjects, _groups: [red, green], _coordinator: coordinator }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_response_to_a_generated_request_is_documented() {
    let mut world = World::new();
    let servers = servers(&mut world).await;
    let subjects = &servers.subjects;
    let number = |name: &str, default| {
        std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
    };
    let seed = number("SAGE_OPENAPI_SEED", 1);
    let requests = number("SAGE_OPENAPI_REQUESTS", REQUESTS);
    let clients: Vec<_> = (0..CLIENTS)
        .map(|number| {
            let subject = Arc::clone(&subjects[usize::try_from(number).expect("small") % 2]);
            let client = world.http.client.clone();
            tokio::spawn(async move {
                send_all(&subject, &client, (seed, number), requests / CLIENTS).await
            })
        })
        .collect();
    let mut counts = Seen::new();
    for client in clients {
        let counted = client.await.expect("no panic").unwrap_or_else(|fault| {
            panic!("{fault}\nSAGE_OPENAPI_SEED={seed} SAGE_OPENAPI_REQUESTS={requests} repeats it")
        });
        for (key, times) in counted {
            *counts.entry(key).or_default() += times;
        }
    }
    assert_covered(subjects, &counts, requests);
}

/// Sends requests one after the other.
async fn send_all(
    subject: &Subject,
    client: &Client,
    (seed, number): (u64, u64),
    requests: u64,
) -> Result<Seen, String> {
    let mut generator =
        Generator::new(&subject.document, StdRng::seed_from_u64(seed << 8 | number));
    let mut counts = Seen::new();
    for count in 0..requests {
        let wanted = generator.request();
        let fault =
            |text: String| format!("request {count} of client {number}: {wanted:?}: {text}");
        let begun = Instant::now();
        let response = send(client, &subject.base, &wanted).await.map_err(&fault)?;
        let took = begun.elapsed();
        if took > wanted.timeout.unwrap_or(DEADLINE) + MARGIN {
            return Err(fault(format!("answered after {took:?}")));
        }
        check(&subject.document, &wanted, &response)
            .map_err(|text| fault(format!("{text}: {} {}", response.status, response.text())))?;
        *counts.entry((wanted.operation.clone(), response.status)).or_default() += 1;
    }
    Ok(counts)
}

async fn send(client: &Client, base: &str, wanted: &Wanted) -> Result<Response, String> {
    let method = Method::from_bytes(wanted.method.as_bytes()).expect("a method");
    let mut request = client.request(method, format!("{base}{}", wanted.target));
    for (name, value) in &wanted.headers {
        request = request.header(name, &value[..]);
    }
    if let Some(body) = &wanted.body {
        request = request.body(body.clone());
    }
    let mut response = request.send().await.map_err(|error| format!("no response: {error:?}"))?;
    let (status, headers) = (response.status().as_u16(), response.headers().clone());
    let broken = |error| format!("no whole response: {error:?}");
    let endless = headers.get("content-type").is_some_and(|kind| kind == "text/event-stream");
    let body = if endless && wanted.method == "GET" {
        response.chunk().await.map_err(broken)?.ok_or("an empty watch")?
    } else {
        response.bytes().await.map_err(broken)?
    };
    Ok(Response { status, headers, body: body.to_vec() })
}

/// Checks that the document declares this response.
fn check(document: &Json, wanted: &Wanted, response: &Response) -> Result<(), String> {
    let status = response.status.to_string();
    let all = operations(document);
    let is_it =
        |one: &&Operation<'_>| one.described["operationId"].as_str() == wanted.id.as_deref();
    let declared = match all.iter().find(is_it) {
        Some(operation) => &operation.described["responses"][&status],
        None => match response.status {
            404 => &document["components"]["responses"]["NotFound"],
            405 => &document["components"]["responses"]["MethodNotAllowed"],
            _ => &Json::Null,
        },
    };
    if !declared.is_object() {
        return Err(format!("{status} is not declared"));
    }
    if wanted.wrong && response.status != 400 {
        return Err("a request that must be refused was not".into());
    }
    for name in response.headers.keys().map(reqwest::header::HeaderName::as_str) {
        let ours = name.starts_with("x-sage")
            || ["etag", "retry-after", "upgrade", "allow", "content-security-policy"]
                .contains(&name);
        let mut names = declared["headers"].as_object().into_iter().flat_map(|all| all.keys());
        if ours && !names.any(|declared| declared.eq_ignore_ascii_case(name)) {
            return Err(format!("header {name} is not declared"));
        }
        if ours && response.header(name).is_none_or(str::is_empty) {
            return Err(format!("header {name} is empty"));
        }
    }
    let Some(contents) = declared["content"].as_object() else {
        let empty = response.body.is_empty();
        return if empty { Ok(()) } else { Err("a body that is not declared".into()) };
    };
    let kind = response.header("content-type").unwrap_or_default();
    let Some(content) = contents.get(kind) else {
        return Err(format!("content type {kind} is not declared"));
    };
    if wanted.method == "HEAD" {
        return if response.body.is_empty() { Ok(()) } else { Err("HEAD with a body".into()) };
    }
    if kind != "application/json" {
        return Ok(());
    }
    let body = readable(&response.text());
    let body: Json = serde_json::from_str(&body).map_err(|error| error.to_string())?;
    let schemas = Schemas::of(document);
    if let Some(code) = body["code"].as_str().filter(|_| response.status >= 400) {
        let codes = declared["description"].as_str().expect("a description");
        if !codes.contains(&format!("`{code}`: ")) {
            return Err(format!("code {code} is not declared"));
        }
    }
    // With `raw=true`, the body is the value.
    if wanted.operation == "getValue" && response.status == 200 && wanted.target.contains("raw=") {
        return Ok(());
    }
    schemas.check(&content["schema"], &body)
}

/// Replaces valid JSON that this parser can't represent: unpaired surrogates (RFC 8259 §8.2) and
/// numbers beyond the range of a double.
fn readable(text: &str) -> String {
    let mut readable = String::new();
    let (mut chars, mut digits) = (text.chars(), 0);
    while let Some(char) = chars.next() {
        digits = if char.is_ascii_digit() { digits + 1 } else { 0 };
        if char == '\\' {
            if let Some(rest) = chars.as_str().strip_prefix("ud800") {
                readable.push('?');
                chars = rest.chars();
            } else {
                // The next character is escaped, even if it is a backslash.
                readable.push(char);
                readable.extend(chars.next());
            }
        } else if digits < 100 {
            readable.push(char);
        }
    }
    readable
}

/// Fails unless each operation succeeded at least once, and the most important errors occurred.
fn assert_covered(subjects: &[Arc<Subject>], seen: &Seen, requests: u64) {
    if requests < REQUESTS {
        return;
    }
    let worked: BTreeSet<&str> = seen
        .keys()
        .filter(|(_, status)| (200..300).contains(status))
        .map(|(operation, _)| operation.as_str())
        .collect();
    for operation in subjects.iter().flat_map(|subject| operations(&subject.document)) {
        let id = operation.described["operationId"].as_str().expect("an id");
        assert!(worked.contains(id) || id == "rpc", "{id} never worked: {seen:#?}");
    }
    let statuses: BTreeSet<u16> = seen.keys().map(|(_, status)| *status).collect();
    for status in [400, 404, 405, 409, 412, 413, 421, 422] {
        assert!(statuses.contains(&status), "no response {status}: {seen:#?}");
    }
}

/// An operation of a document.
pub(crate) struct Operation<'a> {
    pub(crate) path: &'a str,
    pub(crate) method: &'a str,
    pub(crate) described: &'a Json,
}

pub(crate) fn operations(document: &Json) -> Vec<Operation<'_>> {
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
