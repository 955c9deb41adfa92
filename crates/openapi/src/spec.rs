//! The `OpenAPI` document of the operations that a process serves.
//!
//! The schemas of bodies come from the types that are sent and received. Only the responses of
//! transactions and batches, which have no type, are described here.

use std::collections::BTreeMap;

use sagedb_base::limits::VERSION_MAX;
use sagedb_types::code::Code;
use sagedb_types::http::members::{ChangeBody, MembersBody};
use sagedb_types::http::replace::{ReplaceBody, ReplaceRequest};
use sagedb_types::http::ring::RingBody;
use sagedb_types::http::search::{IndexesBody, PATH_INDEXES, PATH_SEARCH, SearchBody};
use sagedb_types::http::settings::{SettingChanges, SettingsBody};
use sagedb_types::http::slowlog::SlowLogBody;
use sagedb_types::http::telemetry::TelemetryBody;
use sagedb_types::http::txn::{BatchBody, TxnBody};
use sagedb_types::http::users::{UserChangesBody, UsersBody};
use sagedb_types::http::{
    CONTENT_BYTES, CONTENT_EVENTS, CONTENT_HTML, CONTENT_JSON, CONTENT_TEXT, ClusterBody,
    CountBody, DeletedBody, ErrorBody, GetBody, HealthBody, IndexBody, PATH_CLUSTER, PageBody,
    ReadyBody, ReplicaStatus, RestoredBody, RouteBody, TargetsBody, WriteBody,
};
use serde_json::{Value as Json, json};
use utoipa::OpenApi;

use crate::operations::{ApiOperation, Content};
use crate::parameters;

const DESCRIPTION: &str = "The HTTP API of a sharded, Raft-replicated database that also speaks \
    Redis. Paths with `GET` also have `HEAD`. Unknown parameters, and headers that an operation \
    does not support, are refused with `400`. Unknown paths return `404 not_found`, unknown \
    methods `405 method_not_allowed`. If the response to a write is neither `2xx` nor `504`, the \
    write has not been and will not be applied. Only a Redis command may have executed before \
    `command_failed`, and has executed before `reply_dropped`.";

/// The ways to authenticate. None is needed if the cluster has no users.
const SECURITY: &[&str] = &["token", "name-and-token"];

/// Describes `served`, whose paths are below `base`.
pub(super) fn spec(served: &[&ApiOperation], base: &str) -> Json {
    // A coordinator finds the right group itself. Only a replica returns `wrong_shard`.
    let is_replica = served.iter().all(|operation| operation.path != PATH_CLUSTER);
    let mut paths = json!({});
    for operation in served {
        paths[operation.path][operation.method] = describe(operation, is_replica);
    }

    let spec = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "SageDB",
            "version": env!("CARGO_PKG_VERSION"),
            "description": DESCRIPTION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "tags": [
            {"name": "one key"},
            {"name": "many keys"},
            {"name": "Redis commands"},
            {"name": "the process"},
        ],
        "servers": [{"url": if base.is_empty() { "/" } else { base }}],
        "paths": paths,
        "components": {
            "securitySchemes": {
                SECURITY[0]: {"type": "http", "scheme": "bearer"},
                SECURITY[1]: {"type": "http", "scheme": "basic"},
            },
            "schemas": schemas(),
            "responses": {
                "NotFound": error(&[Code::NotFound]),
                "MethodNotAllowed": error(&[Code::MethodNotAllowed]),
            },
        },
    });

    // utoipa refers to an alias of `u64`, such as `Version`, as a schema of its own. Inline it.
    let number = r#""type":"integer","format":"int64","minimum":0"#;
    let text = spec.to_string().replace(r##""$ref":"#/components/schemas/u64""##, number);
    serde_json::from_str(&text).expect("the document is still JSON")
}

fn describe(operation: &ApiOperation, is_replica: bool) -> Json {
    let mut responses = json!({});
    for (status, description, body, headers) in operation.responses {
        let mut headers = headers.to_vec();
        let is_search = [PATH_SEARCH, PATH_INDEXES].contains(&operation.path);
        if operation.is_on_keys() && !is_search && !operation.has_commands() {
            headers.push("X-Sage-Index");
        }
        if operation.query.contains(&"consistency") {
            headers.push("X-Sage-Lag");
        }
        responses[status.to_string()] = response(description, content(*body), &headers);
    }

    // The spec has one response for each status, so errors are grouped by status.
    let mut errors = BTreeMap::<u16, Vec<Code>>::new();
    for code in operation.errors().filter(|code| is_replica || *code != Code::WrongShard) {
        errors.entry(code.status()).or_default().push(code);
    }
    for (status, codes) in errors {
        responses[status.to_string()] = error(&codes);
    }

    let query = operation.query.iter().map(|name| parameters::query(name, operation.path));
    let headers = operation.headers.iter().map(|name| parameters::header(name, operation.method));
    let mut described = json!({
        "operationId": operation.id,
        "tags": [operation.tag],
        "summary": operation.summary,
        "description": operation.description,
        "parameters": query.chain(headers).collect::<Vec<_>>(),
        "responses": responses,
    });

    // The empty requirement makes authentication optional, for clusters without users.
    if operation.needs_user() {
        let ways = SECURITY.iter().map(|name| json!({*name: []}));
        described["security"] = ways.chain([json!({})]).collect();
    }

    if operation.body == Content::Value {
        let description = "The value. Any other content type means UTF-8 text.";
        let content = content(operation.body);
        described["requestBody"] = json!({"description": description, "content": content});
    } else if operation.body != Content::None {
        described["requestBody"] = json!({"required": true, "content": content(operation.body)});
    }
    described
}

fn content(content: Content) -> Option<Json> {
    let text = json!({"schema": {"type": "string"}});
    Some(match content {
        Content::None => return None,
        Content::Json(name) => json!({CONTENT_JSON: {"schema": reference(name)}}),
        Content::JsonOrPage(name) => {
            json!({CONTENT_JSON: {"schema": reference(name)}, CONTENT_HTML: text})
        }
        Content::Object => json!({CONTENT_JSON: {"schema": {"type": "object"}}}),
        // OpenAPI 3.2 calls this `itemSchema`.
        Content::Text(CONTENT_EVENTS) => json!({CONTENT_EVENTS: {"schema": text["schema"],
            "x-itemSchema": reference("WatchEvent")}}),
        Content::Text(content_type) => json!({content_type: text}),
        // Most clients don't use `raw`, and need a type. With it, any JSON can come.
        Content::Read => {
            json!({CONTENT_JSON: {"schema": reference("GetBody")}, CONTENT_TEXT: text,
                CONTENT_BYTES: {}})
        }
        Content::Value => {
            json!({CONTENT_JSON: {"schema": {}}, CONTENT_TEXT: text, CONTENT_BYTES: {}})
        }
    })
}

/// The response for errors that share a status. The description lists their codes. With a schema
/// for each response, generated clients would have hundreds of types of errors.
fn error(codes: &[Code]) -> Json {
    let lines = codes.iter().map(|code| format!("`{}`: {}", code.as_str(), code.meaning()));
    let headers: &[&str] = match codes[0].status() {
        _ if codes.iter().any(|code| code.is_from_state()) => &["X-Sage-Index"],
        503 => &["Retry-After"],
        401 => &["WWW-Authenticate"],
        426 => &["Upgrade"],
        405 => &["Allow"],
        _ => &[],
    };
    response(&lines.collect::<Vec<_>>().join("; "), content(Content::Json("ErrorBody")), headers)
}

fn response(description: &str, content: Option<Json>, headers: &[&str]) -> Json {
    let mut response = json!({"description": description});
    for name in headers {
        response["headers"][name] = parameters::response_header(name);
    }
    if let Some(content) = content {
        response["content"] = content;
    }
    response
}

/// The schemas of request and response bodies, and of the types of their fields.
#[derive(OpenApi)]
#[openapi(components(schemas(
    GetBody,
    WriteBody,
    PageBody,
    CountBody,
    SearchBody,
    IndexesBody,
    DeletedBody,
    RestoredBody,
    ErrorBody,
    TxnBody,
    BatchBody,
    IndexBody,
    RouteBody,
    ClusterBody,
    ReplicaStatus,
    TargetsBody,
    SlowLogBody,
    TelemetryBody,
    UsersBody,
    UserChangesBody,
    SettingsBody,
    SettingChanges,
    HealthBody,
    ReadyBody,
    MembersBody,
    ChangeBody,
    RingBody,
    ReplaceRequest,
    ReplaceBody
)))]
struct Derived;

fn schemas() -> Json {
    let mut schemas = json!(Derived::openapi())["components"]["schemas"].take();

    let results = json!({"type": "array", "items": reference("Result")});
    let version = json!({"type": "integer", "format": "int64", "minimum": 0, "maximum": VERSION_MAX,
        "description": "the position of the transaction in the log of one of its shards"});
    let succeeded = json!({"type": "boolean", "description": "whether all conditions held"});
    let status =
        json!({"type": "integer", "description": "the status of the same request on its own"});

    // A result is described as one object, because generated clients can't read a union.
    let mut fields = json!({"status": status});
    for body in ["WriteBody", "GetBody", "ErrorBody"] {
        for (name, field) in schemas[body]["properties"].as_object().into_iter().flatten() {
            fields[name] = field.clone();
        }
    }
    fields["value"] = json!({"description": "the value that was read, or the sum of a counter"});
    schemas["Result"] = json!({"type": "object", "properties": fields, "required": ["status"],
        "description": "The fields of `WriteBody`, `GetBody` or `ErrorBody`, as `status` says."});

    schemas["TxnAnswer"] = json!({
        "type": "object",
        "properties": {"results": results, "succeeded": succeeded, "version": version},
        "required": ["results", "succeeded", "version"],
    });
    schemas["BatchAnswer"] =
        json!({"type": "object", "properties": {"results": results}, "required": ["results"]});

    schemas["WatchedItem"] = schemas["ItemBody"].clone();
    schemas["WatchedItem"]["description"] =
        "A changed key. It has no `value` after a deletion, or \
        if it holds a collection, a large document, or a value that the server no longer has."
            .into();
    schemas["WatchedItem"]["properties"]["cause"] = json!({"type": "string",
        "description": "the Redis keyspace event, such as `lpush`, unless `event` implies it"});
    schemas["WatchEvent"] = json!({
        "type": "object",
        "description": "The fields of one server-sent event of a watch.",
        "properties": {
            "event": {"type": "string", "enum": ["put", "delete", "expire", "position"]},
            "id": {"type": "string", "description": "resume after this with `Last-Event-ID`"},
            "data": {"type": "string", "description": "`{}` for `position`",
                "contentMediaType": CONTENT_JSON, "contentSchema": reference("WatchedItem")},
        },
        "required": ["event", "id", "data"],
    });

    schemas["Command"] = json!({
        "type": "array",
        "minItems": 1,
        "items": {"description": "a string, a number or a boolean"},
        "description": "The name of a Redis command, and its arguments.",
        "examples": [["SET", "greeting", "hello", "EX", 60]],
    });
    schemas["Commands"] = json!({"type": "array", "items": reference("Command")});
    schemas["CommandResult"] = json!({
        "type": "object",
        "properties": {
            "result": {"description": "the reply as in RESP2: null, an integer, a string or an array"},
            "error": {"type": "string", "description": "instead of `result`: the error reply"},
        },
    });
    schemas["CommandResults"] = json!({"type": "array", "items": reference("CommandResult")});

    // In Go, the values of all enums share one namespace, and `leader` is also a `Role`.
    let kinds = &mut schemas["ClusterEventKind"];
    let values = kinds["enum"].as_array().into_iter().flatten().filter_map(Json::as_str);
    let names = values.map(|value| format!("EVENT_{}", value.to_uppercase())).collect();
    kinds["x-enum-varnames"] = names;

    // `spec` inlines all references to this schema.
    if let Some(schemas) = schemas.as_object_mut() {
        schemas.remove("u64");
    }
    schemas
}

fn reference(schema: &str) -> Json {
    json!({"$ref": format!("#/components/schemas/{schema}")})
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use sagedb_base::limits::{KEY_BYTES_MAX, TXN_OPS_MAX};

    use super::*;
    use crate::operations as op;

    #[test]
    fn every_code_of_the_code_is_in_the_document_and_no_other() {
        let one = [&op::GET_VALUE, &op::PUT_VALUE, &op::TOUCH, &op::INCR];
        let others = [&op::TXN, &op::COMMAND];
        let more = [&op::WATCH, &op::CHANGE_MEMBERS, &op::RPC];
        let spec = spec(&[&one[..], &others, &more].concat(), "");
        let paths = spec["paths"].as_object().into_iter().flat_map(|paths| paths.values());
        let operations = paths.flat_map(|path| path.as_object().expect("methods").values());
        let responses = operations.map(|operation| &operation["responses"]);
        let responses = responses.chain([&spec["components"]["responses"]]);
        let mut documented = BTreeSet::new();
        for response in responses.flat_map(|all| all.as_object().expect("responses").values()) {
            let lines = response["description"].as_str().expect("text").split("; ");
            let codes = lines.filter_map(|line| line.strip_prefix('`')?.split_once("`: "));
            documented.extend(codes.map(|(code, _)| code.to_owned()));
        }
        let known: BTreeSet<_> = Code::ALL.iter().map(|code| code.as_str().to_owned()).collect();
        assert_eq!(documented, known);
        let table = include_str!("../../../docs/api.md");
        for code in known {
            assert!(table.contains(&format!("`{code}`")), "{code} is not in docs/api.md");
        }
    }

    /// A derive can't use constants.
    #[test]
    fn derived_limits_are_the_real_ones() {
        let schemas = schemas();
        assert_eq!(schemas["BatchBody"]["properties"]["ops"]["maxItems"], TXN_OPS_MAX);
        for list in ["if", "then", "else"] {
            assert_eq!(schemas["TxnBody"]["properties"][list]["maxItems"], TXN_OPS_MAX, "{list}");
        }
        for body in ["OpBody", "CompareBody"] {
            assert_eq!(schemas[body]["properties"]["key"]["maxLength"], KEY_BYTES_MAX, "{body}");
        }
    }

    #[test]
    fn only_replicas_return_wrong_shard() {
        let put = |spec: &Json| spec["paths"]["/kv"]["put"]["responses"].get("421").is_some();
        assert!(put(&spec(&[&op::PUT_VALUE, &op::STATUS], "")));
        assert!(!put(&spec(&[&op::PUT_VALUE, &op::CLUSTER], "")));
    }
}
