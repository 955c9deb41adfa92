//! The operations on keys.

use sagedb_types::code::Code;
use sagedb_types::http::search::{PATH_INDEXES, PATH_SEARCH};
use sagedb_types::http::{
    CONTENT_EVENTS, CONTENT_LINES, PATH_BACKUP, PATH_BATCH, PATH_COUNT, PATH_INCR, PATH_KEYS,
    PATH_KV, PATH_RESTORE, PATH_TOUCH, PATH_TXN, PATH_WATCH,
};

use crate::operations::{ApiOperation, Content, PROCESS};

const ONE_KEY: ApiOperation = ApiOperation { tag: "one key", ..PROCESS };
const MANY_KEYS: ApiOperation = ApiOperation { tag: "many keys", ..PROCESS };

const LIST_QUERY: &[&str] = &[
    "prefix",
    "start",
    "end",
    "db",
    "match",
    "limit",
    "reverse",
    "keys_only",
    "cursor",
    "consistency",
    "timeout",
];
const WRITE_HEADERS: &[&str] = &["If-Match", "If-None-Match", "Idempotency-Key"];

pub const GET_VALUE: ApiOperation = ApiOperation {
    path: PATH_KV,
    id: "getValue",
    summary: "Read a key",
    description: "`consistency` says how fresh the value must be. With `raw=true` the response is \
                  the bare value with its content type. `If-None-Match` returns `304` if the key \
                  still has one of the given versions. With `top=10`, it contains only the ten \
                  members of a sorted set with the highest scores, and these first. A collection \
                  of more than 256 KiB comes in pages: send `page.to` as `from` for the next one.",
    query: &["key", "raw", "from", "top", "consistency", "timeout"],
    headers: &["If-None-Match", "X-Sage-Min-Index"],
    responses: &[
        (
            200,
            "the value",
            Content::Read,
            &["ETag", "X-Sage-Ts", "X-Sage-Expires", "X-Sage-Type", "X-Sage-Page"],
        ),
        (
            304,
            "the key still has a version that the client named",
            Content::None,
            &["ETag", "X-Sage-Expires"],
        ),
        (404, "the key has no value", Content::Json("GetBody"), &[]),
    ],
    more_errors: &[Code::NotAnInteger],
    ..ONE_KEY
};

pub const PUT_VALUE: ApiOperation = ApiOperation {
    method: "put",
    path: PATH_KV,
    id: "putValue",
    summary: "Write a value",
    description: "The content type says what the value is: `application/json` is checked and kept \
                  byte for byte, `application/octet-stream` is bytes, anything else is UTF-8 text. \
                  JSON that common parsers refuse must be stored as text or bytes.",
    query: &["key", "ttl", "type", "timeout"],
    headers: WRITE_HEADERS,
    body: Content::Value,
    responses: &[(200, "a majority has the value on disk", Content::Json("WriteBody"), &["ETag"])],
    ..ONE_KEY
};

pub const DELETE_VALUE: ApiOperation = ApiOperation {
    method: "delete",
    path: PATH_KV,
    id: "deleteValue",
    summary: "Delete a value",
    description: "Succeeds even if the key has no value; `existed` says whether it had one.",
    query: &["key", "timeout"],
    headers: WRITE_HEADERS,
    responses: &[(200, "the key has no value", Content::Json("WriteBody"), &[])],
    ..ONE_KEY
};

pub const TOUCH: ApiOperation = ApiOperation {
    method: "post",
    path: PATH_TOUCH,
    id: "touchValue",
    summary: "Change the time to live of a value",
    description: "The version and the time of the value stay the same.",
    query: &["key", "ttl", "timeout"],
    headers: WRITE_HEADERS,
    responses: &[(200, "the time to live has changed", Content::Json("WriteBody"), &["ETag"])],
    more_errors: &[Code::KeyNotFound],
    ..ONE_KEY
};

pub const INCR: ApiOperation = ApiOperation {
    method: "post",
    path: PATH_INCR,
    id: "addToCounter",
    summary: "Add to a counter",
    description: "The value must be a JSON integer of 64 bits. A key without a value counts from 0, \
                  and then gets the time to live `ttl`. With `member`, the number is added to the \
                  score of a member of a sorted set, which is created if needed.",
    query: &["key", "by", "member", "ttl", "timeout"],
    headers: WRITE_HEADERS,
    responses: &[(200, "`value` or `score` is the sum", Content::Json("WriteBody"), &["ETag"])],
    more_errors: &[Code::NotAnInteger],
    ..ONE_KEY
};

pub const TXN: ApiOperation = ApiOperation {
    method: "post",
    path: PATH_TXN,
    id: "transact",
    summary: "Execute operations atomically, under conditions",
    description: "Executes the operations in `then` if all conditions in `if` hold, otherwise \
                  those in `else`: all of them atomically, or none.",
    headers: &["Idempotency-Key"],
    body: Content::Json("TxnBody"),
    responses: &[(200, "all operations took effect", Content::Json("TxnAnswer"), &[])],
    more_errors: &[Code::KeyNotFound, Code::NotAnInteger],
    ..MANY_KEYS
};

pub const BATCH: ApiOperation = ApiOperation {
    method: "post",
    path: PATH_BATCH,
    id: "batch",
    summary: "Execute operations on any keys",
    description: "Operations succeed or fail one by one. Each result has a status of its own.",
    headers: &["Idempotency-Key"],
    body: Content::Json("BatchBody"),
    responses: &[(200, "the result of each operation", Content::Json("BatchAnswer"), &[])],
    ..MANY_KEYS
};

pub const LIST_KEYS: ApiOperation = ApiOperation {
    path: PATH_KEYS,
    id: "listKeys",
    summary: "List keys and values in order, one page at a time",
    description: "Request the next page with the same parameters and the `cursor` of the last \
                  page. Only `\"cursor\":null` means that there are no more keys.",
    query: LIST_QUERY,
    headers: &["X-Sage-Shard"],
    responses: &[(200, "a page", Content::Json("PageBody"), &[])],
    ..MANY_KEYS
};

pub const DELETE_KEYS: ApiOperation = ApiOperation {
    method: "delete",
    path: PATH_KEYS,
    id: "deleteKeys",
    summary: "Delete all keys with a prefix, or all keys",
    description: "Requires a `prefix` that is not empty, or `all=true`. Keys are deleted in \
                  several steps. After a `504` it is safe to send the request again.",
    query: &["prefix", "all", "timeout"],
    headers: &["X-Sage-Shard"],
    responses: &[(200, "the keys are deleted", Content::Json("DeletedBody"), &[])],
    ..MANY_KEYS
};

pub const COUNT: ApiOperation = ApiOperation {
    path: PATH_COUNT,
    id: "countKeys",
    summary: "Count keys",
    query: &["prefix", "consistency", "timeout"],
    headers: &["X-Sage-Shard"],
    responses: &[(200, "the number of keys", Content::Json("CountBody"), &[])],
    ..MANY_KEYS
};

pub const SEARCH: ApiOperation = ApiOperation {
    path: PATH_SEARCH,
    id: "search",
    summary: "Find keys by their content",
    description: "Runs a query of `FT.SEARCH`, in dialect 2, on an index that `FT.CREATE` has \
                  created. An index `ON JSON` also covers the objects of `PUT /kv`. By default, \
                  the search sees every write that was acknowledged before it began.",
    query: &[
        "index",
        "query",
        "param",
        "vector",
        "blob",
        "db",
        "sort_by",
        "reverse",
        "offset",
        "limit",
        "field",
        "keys_only",
        "consistency",
        "timeout",
    ],
    repeatable: &["param", "vector", "blob", "field"],
    responses: &[(200, "the keys that match", Content::Json("SearchBody"), &[])],
    ..MANY_KEYS
};

pub const LIST_INDEXES: ApiOperation = ApiOperation {
    path: PATH_INDEXES,
    id: "listIndexes",
    summary: "List the search indexes",
    description: "The indexes of one database that the user may read, each with its schema, size, \
                  progress and last indexing error, as in `FT.INFO`.",
    query: &["db", "timeout"],
    responses: &[(200, "the indexes", Content::Json("IndexesBody"), &[])],
    ..MANY_KEYS
};

pub const WATCH: ApiOperation = ApiOperation {
    path: PATH_WATCH,
    id: "watch",
    summary: "Stream changes of keys as server-sent events",
    description: "Watches each `key`, and all keys with a `prefix`, which may be empty. `event` is \
                  `put`, `delete` or `expire`; `data` is a `WatchedItem`; `id` is the \
                  position to resume from, at any process. An event named `position` reports \
                  progress while nothing changes. A stream that ends gives the reason in a \
                  comment. `timeout` applies only to the start of the stream.",
    query: &["key", "prefix", "since", "timeout"],
    repeatable: &["key", "prefix"],
    headers: &["Last-Event-ID", "X-Sage-Shard"],
    responses: &[(200, "the changes", Content::Text(CONTENT_EVENTS), &[])],
    more_errors: &[Code::Compacted],
    ..MANY_KEYS
};

pub const BACKUP: ApiOperation = ApiOperation {
    path: PATH_BACKUP,
    id: "backup",
    summary: "Stream all keys as a backup",
    description: "One JSON object on each line: a header, the keys, and a footer with their number \
                  and a checksum. All keys are those of one moment. A stream without a footer is \
                  incomplete. `timeout` applies only to the start of the stream.",
    query: &["prefix", "timeout"],
    headers: &["X-Sage-Shard"],
    responses: &[(200, "the backup", Content::Text(CONTENT_LINES), &[])],
    ..MANY_KEYS
};

pub const RESTORE: ApiOperation = ApiOperation {
    method: "post",
    path: PATH_RESTORE,
    id: "restore",
    summary: "Write keys of a backup",
    description: "The body has up to 1000 keys, and 16 MiB unless there is only one. Versions and \
                  times are kept. Send the backup's header last: then keys that were deleted \
                  before the backup continue above their last versions, and without `merge`, all \
                  writes continue above every version that the source can have issued. It is safe to send the \
                  request again, unless others write the same keys and `merge` is `file`. The \
                  header also restores the search indexes, as does a line with only its `catalog`.",
    query: &["merge", "move", "source", "timeout"],
    headers: &["X-Sage-Shard"],
    body: Content::Text(CONTENT_LINES),
    responses: &[(200, "the keys are restored", Content::Json("RestoredBody"), &[])],
    more_errors: &[Code::OutOfMemoryBudget, Code::DiskFull, Code::ChangeRefused],
    ..MANY_KEYS
};
