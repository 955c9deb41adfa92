//! The HTTP API as data: paths, headers and JSON bodies. The server and the client share them.
//!
//! See also [`status`] and [`txn`].

pub mod members;
pub mod replace;
pub mod ring;
pub mod search;
pub mod settings;
pub mod slowlog;
pub mod status;
pub mod telemetry;
pub mod txn;
pub mod users;

use std::io::Write;

use http::HeaderName;
use keyspace::collections::PageBounds;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::code::Code;
use crate::error::WriteOutcome;
use crate::http::txn as txn_body;
use crate::http::txn::{TypeName, given};
use crate::item::{Item, Version};
use crate::json::{render_number, render_text};
use crate::kv::scan::Listed;
use crate::ring::topology::Epoch;
use crate::value::{Value, ValueKind};

pub use crate::http::status::{
    ARCHIVE_ENDS, ARCHIVE_PREDATES_RING, AccessStatus, ArchiveStatus, CertificateKind,
    CertificateStatus, ClusterBody, DATA_CORRUPT, DATA_OPENING, DISK_REPLACED, DiskStatus,
    GroupBody, LoadStatus, MemberStatus, OTHER_SHARD, PlacementStatus, Problem, ReplicaStatus,
    Role, Severity, Target, TargetLabels, TargetsBody, Transactions, Unreachable, is_in_zones,
};

/// What the process is; the console of a coordinator.
pub const PATH_INDEX: &str = "/";
/// Reads, writes and deletes one key.
pub const PATH_KV: &str = "/kv";
/// Metrics for Prometheus.
pub const PATH_METRICS: &str = "/metrics";
/// Where Prometheus finds the metrics of all processes (coordinator).
pub const PATH_TARGETS: &str = "/metrics/targets";
/// Sets a new time to live for a key's value.
pub const PATH_TOUCH: &str = "/kv/touch";
/// Adds to the integer in a key.
pub const PATH_INCR: &str = "/kv/incr";
/// Executes a transaction.
pub const PATH_TXN: &str = "/txn";
/// Executes several operations in one request.
pub const PATH_BATCH: &str = "/batch";
/// Several Redis commands.
pub const PATH_PIPELINE: &str = "/pipeline";
/// Several Redis commands, as one transaction.
pub const PATH_MULTI_EXEC: &str = "/multi-exec";
/// Lists or deletes a range of keys.
pub const PATH_KEYS: &str = "/keys";
/// Streams a backup, or a part of one.
pub const PATH_BACKUP: &str = "/backup";
/// Writes lines of a backup.
pub const PATH_RESTORE: &str = "/restore";
/// Streams the changes of keys.
pub const PATH_WATCH: &str = "/watch";
/// Counts keys.
pub const PATH_COUNT: &str = "/count";
/// Finds the shard of a key (coordinator).
pub const PATH_ROUTE: &str = "/route";
/// Whether the process runs.
pub const PATH_HEALTH: &str = "/health";
/// Whether the process can serve requests.
pub const PATH_READY: &str = "/ready";
/// The status of a replica (shard).
pub const PATH_STATUS: &str = "/status";
/// An alias of [`PATH_STATUS`].
pub const PATH_STATS: &str = "/stats";
/// The topology and the status of every replica (coordinator).
pub const PATH_CLUSTER: &str = "/cluster";
/// Lists and changes the members of shards.
pub const PATH_MEMBERS: &str = "/members";
/// Shows and changes the shards of the ring.
pub const PATH_RING: &str = "/ring";
/// Steps the time of the shards forward.
pub const PATH_STEP_TIME: &str = "/time/step";
/// The API of this process as an `OpenAPI` document.
pub const PATH_OPENAPI: &str = "/openapi.json";
/// The API of this process as a web page.
pub const PATH_DOCS: &str = "/docs";
/// Upgrades a connection to [`UPGRADE_PROTOCOL`].
pub const PATH_RPC: &str = "/rpc";

/// The protocol in the `Upgrade` header.
pub const UPGRADE_PROTOCOL: &str = "sage-rpc/1";
/// The position `<group>:<index>` of the state that a response was read from or written to.
pub static HEADER_INDEX: HeaderName = HeaderName::from_static("x-sage-index");
/// A client's id for a write, under which it can be retried without taking effect twice.
pub static HEADER_IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// The positions `<group>:<index>`, separated by commas, that a read must include.
pub static HEADER_MIN_INDEX: HeaderName = HeaderName::from_static("x-sage-min-index");
/// The shard whose keys a request for a span must cover, or [`ALL_SHARDS`].
pub static HEADER_SHARD: HeaderName = HeaderName::from_static("x-sage-shard");
/// The value of [`HEADER_SHARD`] for the whole ring.
pub const ALL_SHARDS: &str = "*";
/// The most that a stale read may lag behind, in milliseconds; `unknown` if the replica has not
/// heard from a leader.
pub static HEADER_LAG: HeaderName = HeaderName::from_static("x-sage-lag");
/// The `id` of the last event that a watching client has received (server-sent events, HTML
/// standard).
pub static HEADER_LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// A client's id for its request, which the logs of all servers show.
pub static HEADER_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// The trace that a request belongs to (W3C Trace Context). Used if there is no
/// [`HEADER_REQUEST_ID`].
pub static HEADER_TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// With `raw=true`: when the value was written, in milliseconds since the epoch.
pub static HEADER_TS: HeaderName = HeaderName::from_static("x-sage-ts");
/// With `raw=true`: when the value expires, in milliseconds since the epoch.
pub static HEADER_EXPIRES: HeaderName = HeaderName::from_static("x-sage-expires");
/// On `raw=true` responses with a collection: its type, such as `hash`.
pub static HEADER_TYPE: HeaderName = HeaderName::from_static("x-sage-type");
/// On `raw=true` responses with a page of a collection: `<from>-<to>/<of>`.
pub static HEADER_PAGE: HeaderName = HeaderName::from_static("x-sage-page");

/// The content type of `/metrics`.
pub const CONTENT_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// The content type of web pages.
pub const CONTENT_HTML: &str = "text/html; charset=utf-8";
/// The content type of text values.
pub const CONTENT_TEXT: &str = "text/plain; charset=utf-8";
/// The content type of JSON values and JSON bodies.
pub const CONTENT_JSON: &str = "application/json";
/// The content type of watches.
pub const CONTENT_EVENTS: &str = "text/event-stream";
/// The content type of backups: a JSON object on each line.
pub const CONTENT_LINES: &str = "application/x-ndjson";
/// The content type of byte values.
pub const CONTENT_BYTES: &str = "application/octet-stream";

/// The version in an `ETag`, as the text between its quotes. A proxy that compresses a response may
/// add the coding: `17-gzip`, `17--gzip` or `17;br`. Other tags name no version.
pub fn version_of_tag(tag: &str) -> Option<Version> {
    const CODINGS: [&str; 5] = ["", "gzip", "br", "zstd", "deflate"];
    let digits = tag.find(|c: char| !c.is_ascii_digit()).unwrap_or(tag.len());
    let (version, rest) = tag.split_at(digits);
    let coding = rest.trim_start_matches(|c: char| c.is_ascii_punctuation());
    version.parse().ok().filter(|_| CODINGS.contains(&coding))
}

/// Body of a successful `PUT` or `DELETE`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct WriteBody {
    /// Always true.
    pub ok: bool,
    /// The number of voters that have the write on disk.
    pub acks: u32,
    /// The number of voters that had to have it.
    pub quorum: u32,
    /// When the leader took the write, in milliseconds since the epoch.
    pub ts: u64,
    /// The key's version after the write.
    pub version: Version,
    /// When the value expires, in milliseconds since the epoch; absent if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    /// The new value of a counter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<i64>,
    /// The new score of a member of a sorted set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<f64>)]
    pub score: Option<serde_json::Number>,
    /// On `DELETE`: whether the key had a value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub existed: Option<bool>,
    /// The write's position `<group>:<index>`, for [`HEADER_MIN_INDEX`]. The server sends it in
    /// [`HEADER_INDEX`], and the client copies it here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(ignore)]
    pub index: Option<String>,
}

/// Body of a `GET`. If the key has no value, it is `{"found":false}`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct GetBody {
    /// Whether the key has a value.
    pub found: bool,
    /// The value: JSON as it is, text as a JSON string, bytes in base64.
    #[serde(default, deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = serde_json::Value)]
    pub value: Option<Box<RawValue>>,
    /// `bytes` if the value is bytes.
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<TypeName>,
    /// If `value` is only a page of a large collection: which one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<PageSchema>, inline)]
    pub page: Option<PageBounds>,
    /// When the value was written, in milliseconds since the epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ts: Option<u64>,
    /// The key's version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<Version>,
    /// When the value expires, in milliseconds since the epoch; absent if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
}

impl GetBody {
    /// The body of a `GET` that found no value.
    pub const NOT_FOUND: &str = r#"{"found":false}"#;

    /// The JSON body for `item`. It is the same as the derived encoding, but is made without
    /// parsing the stored JSON.
    ///
    /// # Panics
    /// Never: text always has a JSON form.
    pub fn render(item: &Item, page: Option<PageBounds>) -> Vec<u8> {
        let data = &item.value.data;
        let mut body = Vec::with_capacity(data.len() + data.len() / 2 + 128);
        body.extend_from_slice(br#"{"found":true,"value":"#);
        render_value(&item.value, page, &mut body);
        render_times(item.ts, item.version, item.expires.at(), &mut body);
        body
    }
}

/// The place of a page in its collection, counted in elements.
#[derive(ToSchema)]
#[expect(dead_code, reason = "it only describes a `PageBounds`")]
pub struct PageSchema {
    /// The number of elements before the page.
    from: u64,
    /// The number of elements up to its end: the `from` of the next page.
    to: u64,
    /// The number of all elements.
    of: u64,
}

/// Appends the field `page` to a JSON object.
pub fn render_page(PageBounds { from, to, of }: PageBounds, body: &mut Vec<u8>) {
    write!(body, r#""page":{{"from":{from},"to":{to},"of":{of}}}"#).expect("a Vec takes all");
}

/// Appends the fields `ts`, `version` and, if there is one, `expires` to a JSON object.
pub fn render_times(ts: u64, version: Version, expires: Option<u64>, body: &mut Vec<u8>) {
    body.extend_from_slice(br#","ts":"#);
    render_number(ts, body);
    body.extend_from_slice(br#","version":"#);
    render_number(version, body);
    if let Some(expires) = expires {
        body.extend_from_slice(br#","expires":"#);
        render_number(expires, body);
    }
    body.push(b'}');
}

/// Appends the value as JSON, its type unless that is text or JSON, and its page.
pub fn render_value(value: &Value, page: Option<PageBounds>, body: &mut Vec<u8>) {
    if value.kind == ValueKind::Json {
        body.extend_from_slice(&value.data.bytes());
    } else if let Some(kind) = txn_body::render_value(value, body) {
        write!(body, r#","type":"{}""#, kind.as_str()).expect("a Vec takes all");
    }
    if let Some(page) = page {
        body.push(b',');
        render_page(page, body);
    }
}

/// One key in the body of `GET /keys`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ItemBody {
    /// The key.
    pub key: String,
    /// The value, as in [`GetBody`]; absent with `keys_only=true`.
    #[serde(default, deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = serde_json::Value)]
    pub value: Option<Box<RawValue>>,
    /// `bytes` if the value is bytes.
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<TypeName>,
    /// If `value` is only a page of a large collection: which one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<PageSchema>, inline)]
    pub page: Option<PageBounds>,
    /// When the value was written, in milliseconds since the epoch.
    pub ts: u64,
    /// The key's version.
    pub version: Version,
    /// When the value expires, in milliseconds since the epoch; absent if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
}

impl ItemBody {
    /// Appends the JSON of one key. It is the same as the derived encoding, but is made without
    /// parsing the stored JSON.
    ///
    /// # Panics
    /// Never: keys always have a JSON form.
    pub fn render(item: &Listed, body: &mut Vec<u8>) {
        body.extend_from_slice(br#"{"key":"#);
        render_text(item.key.as_str(), body);
        if let Some(value) = &item.value {
            body.extend_from_slice(br#","value":"#);
            render_value(value, item.page, body);
        }
        render_times(item.ts, item.version, item.expires, body);
    }

    /// Appends it as one line, without a line break at its end.
    pub fn render_line(item: &Listed, body: &mut Vec<u8>) {
        let start = body.len();
        Self::render(item, body);
        // JSON has line breaks only between its tokens, where a space means the same.
        for byte in body[start..].iter_mut().filter(|byte| matches!(byte, b'\n' | b'\r')) {
            *byte = b' ';
        }
    }
}

/// Body of `GET /keys`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct PageBody {
    /// The keys, in the requested order.
    pub items: Vec<ItemBody>,
    /// The `cursor=` of the next page; `null` on the last page.
    #[schema(required)]
    pub cursor: Option<String>,
}

impl PageBody {
    /// The JSON of a page.
    pub fn render(items: &[Listed], cursor: Option<&str>) -> Vec<u8> {
        let bytes = items.iter().map(Listed::bytes).sum::<usize>();
        let mut body = Vec::with_capacity(bytes + bytes / 8 + 128);
        body.extend_from_slice(br#"{"items":["#);

        for (at, item) in items.iter().enumerate() {
            if at > 0 {
                body.push(b',');
            }
            ItemBody::render(item, &mut body);
        }

        body.extend_from_slice(br#"],"cursor":"#);
        match cursor {
            Some(cursor) => render_text(cursor, &mut body),
            None => body.extend_from_slice(b"null"),
        }
        body.push(b'}');
        body
    }
}

/// Body of `GET /count`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CountBody {
    /// The number of keys.
    pub count: u64,
}

/// Body of `DELETE /keys`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DeletedBody {
    /// Always true.
    pub ok: bool,
    /// The number of deleted keys.
    pub deleted: u64,
}

/// Body of `POST /restore`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct RestoredBody {
    /// Always true.
    pub ok: bool,
    /// The number of keys that have the value of their line.
    pub restored: u64,
    /// The number of keys that stayed as they were because of `merge`.
    pub kept: u64,
    /// The number of lines whose value has expired. They change nothing.
    pub expired: u64,
    /// The keys that `kept` counts; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_keys: Vec<String>,
    /// The keys that `expired` counts; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expired_keys: Vec<String>,
    /// The keys whose line needs several log entries, and must be sent again; absent if there are
    /// none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfinished_keys: Vec<String>,
    /// The server's `--max-value-size`, in bytes; only if the request has no lines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_value_bytes: Option<u64>,
}

/// Body of every error.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ErrorBody {
    /// An explanation for people.
    pub error: String,
    /// An error code for programs.
    #[schema(value_type = Code)]
    pub code: String,
    /// For writes: whether the write may have taken effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<WriteOutcome>,
    /// For `wrong_shard`: the epoch of the shard's claim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<Epoch>,
    /// For `version_mismatch`: the key's version; absent if the key has no value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<Version>,
    /// For `compacted`: the oldest positions after which a watch can begin, as in
    /// `X-Sage-Index`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest: Option<String>,
}

/// Body of `GET /route`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RouteBody {
    /// The key.
    pub key: String,
    /// The name of the shard that owns it.
    pub shard: String,
    /// The leader's URL, or that of another member if no leader is known.
    pub url: String,
    /// The URLs of all members.
    pub replicas: Vec<String>,
    /// The key's token in the ring, in 16 hex digits.
    pub hash: String,
    /// The topology's epoch.
    pub epoch: Epoch,
}

/// Body of `GET /`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct IndexBody {
    /// Always `SageDB`.
    pub name: String,
    /// The version of the program.
    pub version: String,
    /// `shard` or `coordinator`.
    pub role: String,
    /// Paths that show more.
    pub paths: Vec<String>,
    /// At a coordinator: the user of the request, unless that is anonymous and has all rights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<SenderBody>,
}

/// The user who has sent a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct SenderBody {
    /// The user's name.
    pub name: String,
    /// Whether the slow log shows this user the commands of others.
    pub sees_all_commands: bool,
    /// Whether `CLIENT LIST` shows this user the clients of others.
    pub sees_all_clients: bool,
}

/// Body of `GET /health`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct HealthBody {
    /// Always `ok`.
    pub status: String,
    /// `shard` or `coordinator`.
    pub role: String,
    /// The version of the program.
    pub version: String,
    /// Whether requests may be waiting for slow disks, or for a slow transfer between nodes; absent
    /// if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delayed: bool,
}

/// Body of `GET /ready`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ReadyBody {
    /// Whether the process can serve requests.
    pub ready: bool,
    /// The reason if it can't.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use crate::key::Key;

    use super::*;
    use crate::item::Expiry;

    #[test]
    fn rendered_bodies_equal_the_derived_encoding() {
        let values = [
            Value::text("say \"hi\"\n\u{1} ключ"),
            Value::new(ValueKind::Json, Bytes::from(r#"{"b":1, "a":123456789012345678901}"#))
                .expect("JSON"),
            Value::bytes(&b"\xff\x00"[..]),
            Value::bytes(&b""[..]),
        ];
        for value in values {
            let item = Item { value, ts: 1_755_248_123_456, version: 17, expires: Expiry::NEVER };
            let rendered = String::from_utf8(GetBody::render(&item, None)).expect("UTF-8");
            let parsed: GetBody = serde_json::from_str(&rendered).expect(&rendered);
            assert_eq!(serde_json::to_string(&parsed).expect("JSON"), rendered);
            assert_eq!((parsed.ts, parsed.version), (Some(1_755_248_123_456), Some(17)));
            let key = Key::new("say \"ключ\"").expect("a key");
            let listed = [None, Some(item.value.clone())]
                .map(|it| Listed::of(key.clone(), item.header(), it));
            for cursor in [None, Some("AQ-_")] {
                let rendered = PageBody::render(&listed, cursor);
                let rendered = String::from_utf8(rendered).expect("UTF-8");
                let parsed: PageBody = serde_json::from_str(&rendered).expect(&rendered);
                assert_eq!(serde_json::to_string(&parsed).expect("JSON"), rendered);
            }
        }
    }
}
