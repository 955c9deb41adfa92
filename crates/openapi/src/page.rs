//! `GET /docs`: the `OpenAPI` document as a web page, which also sends requests to this server.
//!
//! It needs no other file, so it works offline. As for the console, the page's policy allows only
//! its own script and style, by their hashes, and only connections to this server.

use maud::{DOCTYPE, Markup, PreEscaped, html};
use sagedb_types::ring::hash::sha256_base64;
use serde_json::Value as Json;

const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");

/// The page's `Content-Security-Policy`.
pub(super) fn policy() -> String {
    format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        sha256_base64(SCRIPT.as_bytes()),
        sha256_base64(STYLE.as_bytes())
    )
}

/// The page that shows `spec`.
pub(super) fn render(spec: &Json) -> String {
    let html = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "SageDB API" }
                style { (PreEscaped(STYLE)) }
            }
            body {
                h1 { "SageDB API " small { (prose(&spec["info"]["version"])) } }
                p { (prose(&spec["info"]["description"])) }
                p { "For programs: " a href="openapi.json" { "openapi.json" } }
                @for tag in items(&spec["tags"]) {
                    h2 { (prose(&tag["name"])) }
                    @for (path, methods) in fields(&spec["paths"]) {
                        @for (method, described) in fields(methods) {
                            @if described["tags"][0] == tag["name"] {
                                (operation(method, path, described))
                            }
                        }
                    }
                }
                h2 { "bodies" }
                @for (name, schema) in fields(&spec["components"]["schemas"]) {
                    details id=(name) { summary { code { (name) } } (properties(schema)) }
                }
                script { (PreEscaped(SCRIPT)) }
            }
        }
    };
    html.into_string()
}

/// The section of one operation: a form that sends a request, and the possible responses.
fn operation(method: &str, path: &str, described: &Json) -> Markup {
    let method = method.to_uppercase();
    let body = &described["requestBody"]["content"];
    html! {
        details id=[described["operationId"].as_str()] {
            summary { code { b { (method) } " " (path) } " " (prose(&described["summary"])) }
            p { (prose(&described["description"])) }
            form data-method=(method) data-path=(path) {
                table { @for described in items(&described["parameters"]) { (parameter(described)) } }
                @if body.is_object() {
                    p {
                        select aria-label="Content-Type" {
                            @for (name, _) in fields(body) { option { (name) } }
                        }
                        " " (schemas(body))
                    }
                    textarea rows="4" aria-label="Body" {}
                }
                button { "Send" }
                output {}
            }
            table {
                @for (status, response) in fields(&described["responses"]) {
                    tr {
                        th { (status) }
                        td { (prose(&response["description"])) }
                        td { (schemas(&response["content"])) }
                    }
                }
            }
        }
    }
}

fn parameter(described: &Json) -> Markup {
    let name = described["name"].as_str();
    let is_required = described["required"] == true;
    html! {
        tr {
            th { code { (prose(&described["name"])) } }
            td {
                input name=[name] aria-label=[name] data-in=[described["in"].as_str()]
                    required[is_required];
            }
            td { (prose(&described["description"])) " " small { (kind(&described["schema"])) } }
        }
    }
}

/// The fields of an object, or else its type.
fn properties(schema: &Json) -> Markup {
    html! {
        p { (prose(&schema["description"])) " " small { (kind(schema)) } }
        table {
            @for (name, field) in fields(&schema["properties"]) {
                tr {
                    th { code { (name) } }
                    td { (kind(field)) }
                    td { (prose(&field["description"])) }
                }
            }
        }
    }
}

/// The type of a schema in a few words, with links to the schemas that it names.
fn kind(schema: &Json) -> Markup {
    // The type is either a list of names or a single name.
    let types = items(&schema["type"]).chain([&schema["type"]]).filter_map(Json::as_str);
    let named = schema["$ref"].as_str().and_then(|path| path.rsplit('/').next());
    html! {
        (types.collect::<Vec<_>>().join(" or "))
        @if let Some(name) = named { a href={ "#" (name) } { (name) } }
        @if schema["items"].is_object() { " of " (kind(&schema["items"])) }
        @for (at, choice) in items(&schema["oneOf"]).enumerate() {
            @if at > 0 { " or " }
            (kind(choice))
        }
        @for rule in ["enum", "default", "minimum", "maximum", "maxLength", "maxItems"] {
            @if let Some(value) = schema.get(rule) { ", " (rule) " " (value.to_string()) }
        }
    }
}

/// Links to the schemas of the content types of a body.
fn schemas(content: &Json) -> Markup {
    let schemas = fields(content).map(|(_, described)| &described["schema"]);
    html! { @for schema in schemas.filter(|schema| schema.get("$ref").is_some()) { (kind(schema)) } }
}

/// A description, with its `code` marked.
fn prose(text: &Json) -> Markup {
    html! {
        @for (at, part) in text.as_str().unwrap_or_default().split('`').enumerate() {
            @if at % 2 == 0 { (part) } @else { code { (part) } }
        }
    }
}

fn fields(object: &Json) -> impl Iterator<Item = (&String, &Json)> {
    object.as_object().into_iter().flatten()
}

fn items(array: &Json) -> impl Iterator<Item = &Json> {
    array.as_array().into_iter().flatten()
}
