//! Schemas and descriptions of query parameters and headers.

use std::sync::LazyLock;

use sagedb_base::limits::{
    CONDITION_VERSIONS_MAX, CURSOR_BYTES_MAX, IDEMPOTENCY_KEPT, IDEMPOTENCY_KEY_BYTES_MAX,
    KEY_BYTES_MAX, MIN_INDEXES_MAX, REQUEST_TIMEOUT_DEFAULT, REQUEST_TIMEOUT_MAX,
    RESTORE_TIMEOUT_DEFAULT, SCAN_LIMIT_DEFAULT, SCAN_LIMIT_MAX, TTL_MAX, VERSION_MAX,
    WATCH_FILTERS_MAX,
};
use sagedb_types::http::search::{PATH_SEARCH, SEARCH_LIMIT_DEFAULT};
use sagedb_types::http::{PATH_KV, PATH_RING, PATH_TOUCH, PATH_WATCH};
use serde_json::{Value as Json, json};

const DURATION: &str = "0*[1-9][0-9]*(ms|s|m|h|d)";
const DECIMAL: &str = r"-?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?";
const URL: &str =
    r"https?://([A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\])(:[0-9]{1,5})?(/[A-Za-z0-9_-]+)*";
const VERSIONS: &str = r#"(\*|"[0-9]+"( *, *"[0-9]+")*)"#;
const POSITIONS: &str = r"[^,:\s]+:[0-9]+( *, *[^,:\s]+:[0-9]+)*";

/// The schema and the description of each query parameter. Some differ at one path.
///
/// Generated clients send each `default`, so it must have the same effect as no parameter.
static QUERY: LazyLock<Json> = LazyLock::new(|| {
    let flag = json!({"type": "boolean", "default": false});
    let one_of = |names: &[&str]| json!({"type": "string", "enum": names, "default": names[0]});
    // The limit counts bytes, and a schema counts characters: some longer keys pass the schema.
    let key = json!({"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX});
    let bound = json!({"type": "string", "maxLength": KEY_BYTES_MAX});
    // By default, an array is a parameter that is repeated.
    let several =
        |one: &Json| json!({"type": "array", "items": one, "maxItems": WATCH_FILTERS_MAX});

    let timeout = REQUEST_TIMEOUT_DEFAULT.as_secs();
    let timeout_of_restore = RESTORE_TIMEOUT_DEFAULT.as_secs();
    let timeout_max = REQUEST_TIMEOUT_MAX.as_secs();
    let ttl = format!("How long the value lasts, at most {}d", TTL_MAX.as_secs() / (24 * 60 * 60));

    let mut query = json!({
        "key": [key, format!("The key: 1 to {KEY_BYTES_MAX} bytes of UTF-8.")],
        "prefix": [bound, "The prefix of the keys; empty for all keys."],
        PATH_WATCH: {
            "key": [several(&key), "The keys; these or a `prefix` are required."],
            "prefix": [several(&bound), "Prefixes of keys; empty for all keys."],
        },
        "start": [bound, "The first key, inclusive; empty for no bound."],
        "end": [bound, "The end of the keys, exclusive; empty for no bound."],
        "db": [{"type": "integer", "minimum": 0, "maximum": 15}, "The Redis database of the keys."],
        "match": [{"type": "string"}, "Only keys of `db` that match this pattern, as in Redis's `SCAN`."],
        "raw": [flag, "Return the bare value, which may be any JSON."],
        "all": [flag, "Delete all keys; can't be combined with a prefix."],
        "reverse": [flag, "List the keys in descending order."],
        "keys_only": [flag, "Leave out the values."],
        "force": [flag, "Remove a replica although the shard does not survive another failure then."],
        "finalize": [flag, "Let the shards use the protocol that all of their members support."],
        "since": [text(&format!("([A-Za-z0-9_-]*|{POSITIONS})")),
            "The id of an event, or a position of each shard as in `X-Sage-Index`. The stream \
             starts with the changes after it; without it, with new changes."],
        "timeout": [with(text(DURATION), "examples", ["4s"]),
            format!("The time limit of the request, at most {timeout_max}s. The default is \
                     {timeout}s, or {timeout_of_restore}s for a restore, and does not count slow \
                     transfers.")],
        "ttl": [text(DURATION), format!("{ttl}; forever by default.")],
        PATH_KV: {
            "ttl": [text(&format!("({DURATION}|keep)")),
                format!("{ttl}; forever by default. With `keep`, the key keeps its expiry.")],
            "type": [text("document"), "Store the JSON in the body as `JSON.SET` would."],
        },
        PATH_TOUCH: {
            "ttl": [text(&format!("({DURATION}|none)")), format!("{ttl}; forever with `none`.")],
        },
        "last": [text(DURATION), "Only what is at most this old; everything by default."],
        "consistency": [one_of(&["linearizable", "stale"]), "How fresh the read must be."],
        "merge": [one_of(&["cluster", "file", "newest"]),
            "Which value counts: the cluster's, the body's, or the one written last."],
        "source": [text("[0-9]{1,19}"),
            "A number that identifies the backup, so that concurrent restores don't mix their pages."],
        "move": [text("g[0-9a-f]{16}:[0-9]{1,18}"),
            "Only for `sage ring replace`: the lines are keys of a lost shard, in this move."],
        "limit": [{"type": "integer", "minimum": 1, "maximum": SCAN_LIMIT_MAX,
            "default": SCAN_LIMIT_DEFAULT}, "The most keys in a page."],
        "cursor": [with(text("[A-Za-z0-9_-]*"), "maxLength", CURSOR_BYTES_MAX),
            "The `cursor` of the previous page; empty for the first page."],
        // Not a `number`, which generated Go clients round to a 32-bit float.
        "by": [with(text(DECIMAL), "default", "1"),
            "The number to add; it may be negative. For a counter, an integer of 64 bits."],
        "member": [text(".*"), "A member of a sorted set."],
        "from": [{"type": "integer", "format": "int64", "minimum": 0, "maximum": VERSION_MAX,
            "default": 0}, "How many elements of a collection to skip."],
        "top": [{"type": "integer", "minimum": 1, "maximum": SCAN_LIMIT_MAX},
            "How many members of a sorted set to return, highest scores first."],
        "add": [text(URL), "The node or replica to add."],
        "remove": [text(URL), "The node or replica to remove."],
        "lead": [text(URL), "The node or replica to lead."],
        "group": [text(".*"), "The only shard to change. URLs are those of its replicas."],
        PATH_RING: {
            "add": [text(&format!("{URL}(,{URL})*")),
                "The URL of any replica of each new shard, separated by commas."],
            "force": [{"type": "boolean", "default": false},
                "Add a second shard although a queue library lacks its colocation rule."],
            "remove": [text(".+"), "The name of the shard to remove."],
            "partitioner": [text("slots"), "Switches to Redis Cluster's slots."],
            "colocate": [text(".+"), "A colocation rule to add, such as `bull:*:`."],
            "uncolocate": [text(".+"), "A colocation rule to remove."],
        },
    });
    query[PATH_SEARCH] = search_parameters();
    query
});

fn search_parameters() -> Json {
    let string = json!({"type": "string"});
    let named = json!({"type": "array", "items": {"type": "string", "pattern": ":"}});
    json!({
        "index": [string, "The name or an alias of the index."],
        "query": [{"type": "string", "default": "*"}, "A query such as `@city:{Oslo} @age:[30 40]`."],
        "param": [named, "`NAME:TEXT` is the value of `$NAME` in the query."],
        "vector": [named, "`NAME:[0.1,0.2]` is the same for a vector of the type `FLOAT32`."],
        "blob": [named, "`NAME:BASE64` is the same for the little-endian bytes of any vector."],
        "sort_by": [string, "The field or distance by which the hits are sorted."],
        "reverse": [{"type": "boolean", "default": false}, "With `sort_by`: in descending order."],
        "offset": [{"type": "integer", "minimum": 0, "default": 0}, "How many hits to skip."],
        "limit": [{"type": "integer", "minimum": 0, "maximum": SCAN_LIMIT_MAX,
            "default": SEARCH_LIMIT_DEFAULT}, "The most hits; 0 only counts them."],
        "field": [{"type": "array", "items": string}, "Return only these fields or JSON paths."],
    })
}

/// The pattern and the description of each request header. One differs for `get`.
static REQUEST_HEADERS: LazyLock<Json> = LazyLock::new(|| {
    let minutes = IDEMPOTENCY_KEPT.as_secs() / 60;
    json!({
        "If-Match": [VERSIONS, format!(
            "Write only if the key has one of these versions (at most {CONDITION_VERSIONS_MAX}), or \
             with `*` if it has any value. Can't be combined with `If-None-Match`.")],
        "If-None-Match": [r"\*", "`*`: write only if the key has no value."],
        "get": {"If-None-Match": [VERSIONS, format!(
            "The versions that the client has, at most {CONDITION_VERSIONS_MAX}, or `*`.")]},
        "Idempotency-Key": [format!("[!-~]{{1,{IDEMPOTENCY_KEY_BYTES_MAX}}}"), format!(
            "A name for the write. If it is sent again under this name within {minutes} minutes, it \
             takes effect once, and returns the first response again.")],
        "X-Sage-Min-Index": [POSITIONS, format!(
            "Positions as in `X-Sage-Index`, one of each shard, at most {MIN_INDEXES_MAX}. The read \
             sees at least the state at these positions.")],
        "X-Sage-Shard": [r"(\*|[A-Za-z0-9._-]+)",
            "The shard whose keys the request must cover, or `*` for all shards. A server that \
             would cover other keys refuses the request."],
        "Upstash-Encoding": ["[Bb][Aa][Ss][Ee]64",
            "`base64`: all strings in replies are encoded, except for the status `OK`."],
        "Last-Event-ID": [format!("([A-Za-z0-9_-]*|{POSITIONS})"),
            "The same as `since`, and overrides it. Browsers send it when they reconnect."],
    })
});

/// The schema and the description of each response header.
static RESPONSE_HEADERS: LazyLock<Json> = LazyLock::new(|| {
    let string = json!({"type": "string"});
    let number = json!({"type": "integer", "format": "int64", "minimum": 0});
    json!({
        "ETag": [text(r#""[0-9]+""#), "The version of the key."],
        "X-Sage-Index": [text(POSITIONS), "`<shard>:<index>` of the state that was read or written."],
        "X-Sage-Lag": [text("([0-9]+|unknown)"),
            "For stale reads: the most that the state lags behind, in milliseconds."],
        "X-Sage-Ts": [number,
            "With `raw=true`: the time of the write, in milliseconds since the epoch."],
        "X-Sage-Page": [text("[0-9]+-[0-9]+/[0-9]+"),
            "With `raw=true`: `<from>-<to>/<of>` of a page of a large collection."],
        "X-Sage-Type": [text("hash|list|set|zset|stream|document"),
            "The type of a value that Redis clients have written with elements."],
        "X-Sage-Expires": [number,
            "With `raw=true` or `304`: when the value expires, unless it lasts forever."],
        "Retry-After": [number, "When to try again, in seconds."],
        "Upgrade": [string, "The protocol of this path."],
        "WWW-Authenticate": [string, "How to send a name and a token."],
        "Allow": [string, "The methods of this path."],
        "Content-Security-Policy": [string, "Allows only the page's own scripts and styles."],
    })
});

fn text(pattern: &str) -> Json {
    json!({"type": "string", "pattern": format!("^{pattern}$")})
}

fn with(mut schema: Json, name: &str, value: impl Into<Json>) -> Json {
    schema[name] = value.into();
    schema
}

/// Adds the schema and the description of `name` from `table`. An entry under `scope`, which is a
/// path or a method, overrides the general one.
fn describe(mut parameter: Json, table: &Json, scope: &str, name: &str) -> Json {
    let found = table[scope].get(name).or_else(|| table.get(name));
    let found = found.unwrap_or_else(|| panic!("{name} has no description"));
    parameter["schema"] = found[0].clone();
    parameter["description"] = found[1].clone();
    parameter
}

/// A query parameter of the operation at `path`.
pub(super) fn query(name: &str, path: &str) -> Json {
    let required = match name {
        "key" => path != PATH_WATCH,
        "ttl" => path == PATH_TOUCH,
        "index" => true,
        _ => false,
    };
    describe(json!({"name": name, "in": "query", "required": required}), &QUERY, path, name)
}

/// A request header of an operation with this method.
pub(super) fn header(name: &str, method: &str) -> Json {
    let header = json!({"name": name, "in": "header", "required": false});
    let mut header = describe(header, &REQUEST_HEADERS, method, name);
    let pattern = text(header["schema"].as_str().unwrap_or_default());
    header["schema"] = with(pattern, "minLength", 1);
    header
}

pub(super) fn response_header(name: &str) -> Json {
    describe(json!({}), &RESPONSE_HEADERS, "", name)
}
