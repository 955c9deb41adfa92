//! The operations of the HTTP API: what each accepts and returns.
//!
//! Handlers refuse parameters and conditions that are not listed here, and the `OpenAPI` document
//! is made from this table.

use crate::types::code::Code;
use crate::types::http::{
    CONTENT_EVENTS, CONTENT_HTML, CONTENT_LINES, CONTENT_METRICS, PATH_BACKUP, PATH_BATCH,
    PATH_CLUSTER, PATH_COUNT, PATH_DOCS, PATH_HEALTH, PATH_INCR, PATH_INDEX, PATH_KEYS, PATH_KV,
    PATH_MEMBERS, PATH_METRICS, PATH_OPENAPI, PATH_READY, PATH_RESTORE, PATH_RING, PATH_ROUTE,
    PATH_RPC, PATH_STATS, PATH_STATUS, PATH_TARGETS, PATH_TOUCH, PATH_TXN, PATH_WATCH,
};

/// One method of one path.
pub(super) struct ApiOperation {
    /// In lower case, as in `OpenAPI`. `get` includes `HEAD`.
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) id: &'static str,
    pub(super) tag: &'static str,
    pub(super) summary: &'static str,
    pub(super) description: &'static str,
    pub(super) query: &'static [&'static str],
    /// Those of them that can be given more than once.
    pub(super) repeatable: &'static [&'static str],
    pub(super) headers: &'static [&'static str],
    pub(super) body: Content,
    /// The responses that are not errors.
    pub(super) responses: &'static [ResponseSpec],
    /// The errors beyond those that follow from the fields above: see [`ApiOperation::errors`].
    pub(super) more_errors: &'static [Code],
}

/// The status, description, content and headers of a response. `X-Sage-Index` and `X-Sage-Lag`
/// follow from the operation.
type ResponseSpec = (u16, &'static str, Content, &'static [&'static str]);

/// The content of a request or a response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    None,
    /// A value to store.
    Value,
    /// A stored value.
    Read,
    /// JSON with this schema.
    Json(&'static str),
    /// JSON with this schema, or a web page for browsers.
    JsonOrPage(&'static str),
    /// Any JSON object.
    Object,
    /// Text of this content type.
    Text(&'static str),
}

impl ApiOperation {
    /// Whether the operation is about keys, not about the process.
    pub(super) fn is_on_keys(&self) -> bool {
        self.tag != PROCESS.tag
    }

    /// Whether only users may use the operation, if there are users. The protocol between processes
    /// has certificates instead.
    pub(super) fn needs_user(&self) -> bool {
        ![PATH_HEALTH, PATH_READY, PATH_RPC].contains(&self.path)
    }

    /// The errors that the operation can return.
    pub(super) fn errors(&self) -> impl Iterator<Item = Code> {
        let accepts = |name| self.query.contains(&name) || self.headers.contains(&name);
        let json = matches!(self.body, Content::Json(_));
        let groups: [(bool, &[Code]); 12] = [
            (self.needs_user(), &[Code::Unauthorized, Code::TooManyAttempts]),
            (self.is_on_keys(), &[Code::Forbidden, Code::UnsupportedMediaType]),
            (true, &[Code::InvalidParameter, Code::InvalidUtf8, Code::BadRequest]),
            (true, &[Code::CrossOrigin]),
            (accepts("key"), &[Code::MissingKey, Code::WrongShard]),
            (accepts("key") || accepts("prefix") || json, &[Code::KeyTooLarge]),
            (json, &[Code::WrongShard, Code::AnswerTooLarge, Code::AnswerNotKept]),
            (self.body != Content::None, &[Code::InvalidJson, Code::ValueTooLarge]),
            (accepts("If-Match"), &[Code::VersionMismatch]),
            (
                accepts("Idempotency-Key"),
                &[Code::IdempotencyKeyReused, Code::OutOfMemoryBudget, Code::DiskFull],
            ),
            (self.is_on_keys(), SERVING),
            (self.method != "get", &[Code::OutcomeUnknown]),
        ];
        let groups = groups.into_iter().filter(|(applies, _)| *applies).map(|(_, codes)| codes);
        groups.chain([self.more_errors]).flatten().copied()
    }
}

/// The errors of every operation that sends a request to a group.
const SERVING: &[Code] = &[Code::Unavailable, Code::NoLeader, Code::Overloaded];

/// The defaults of operations on the process.
const PROCESS: ApiOperation = ApiOperation {
    method: "get",
    path: "",
    id: "",
    tag: "the process",
    summary: "",
    description: "",
    query: &["timeout"],
    repeatable: &[],
    headers: &[],
    body: Content::None,
    responses: &[],
    more_errors: &[],
};
const ONE_KEY: ApiOperation = ApiOperation { tag: "one key", ..PROCESS };
const MANY_KEYS: ApiOperation = ApiOperation { tag: "many keys", ..PROCESS };

const LIST_QUERY: &[&str] = &[
    "prefix",
    "start",
    "end",
    "limit",
    "reverse",
    "keys_only",
    "cursor",
    "consistency",
    "timeout",
];
const WRITE_HEADERS: &[&str] = &["If-Match", "If-None-Match", "Idempotency-Key"];

pub(super) const GET_VALUE: ApiOperation = ApiOperation {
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

pub(super) const PUT_VALUE: ApiOperation = ApiOperation {
    method: "put",
    path: PATH_KV,
    id: "putValue",
    summary: "Write a value",
    description: "The content type says what the value is: `application/json` is checked and kept \
                  byte for byte, `application/octet-stream` is bytes, anything else is UTF-8 text. \
                  JSON that common parsers refuse must be stored as text or bytes.",
    query: &["key", "ttl", "timeout"],
    headers: WRITE_HEADERS,
    body: Content::Value,
    responses: &[(200, "a majority has the value on disk", Content::Json("WriteBody"), &["ETag"])],
    ..ONE_KEY
};

pub(super) const DELETE_VALUE: ApiOperation = ApiOperation {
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

pub(super) const TOUCH: ApiOperation = ApiOperation {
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

pub(super) const INCR: ApiOperation = ApiOperation {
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

pub(super) const TXN: ApiOperation = ApiOperation {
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

pub(super) const BATCH: ApiOperation = ApiOperation {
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

pub(super) const LIST_KEYS: ApiOperation = ApiOperation {
    path: PATH_KEYS,
    id: "listKeys",
    summary: "List keys and values in order, one page at a time",
    description: "Request the next page with the same parameters and the `cursor` of the last \
                  page. Only `\"cursor\":null` means that there are no more keys.",
    query: LIST_QUERY,
    responses: &[(200, "a page", Content::Json("PageBody"), &[])],
    ..MANY_KEYS
};

pub(super) const DELETE_KEYS: ApiOperation = ApiOperation {
    method: "delete",
    path: PATH_KEYS,
    id: "deleteKeys",
    summary: "Delete all keys with a prefix, or all keys",
    description: "Requires a `prefix` that is not empty, or `all=true`. Keys are deleted in \
                  several steps. After a `504` it is safe to send the request again.",
    query: &["prefix", "all", "timeout"],
    responses: &[(200, "the keys are deleted", Content::Json("DeletedBody"), &[])],
    ..MANY_KEYS
};

pub(super) const COUNT: ApiOperation = ApiOperation {
    path: PATH_COUNT,
    id: "countKeys",
    summary: "Count keys",
    query: &["prefix", "consistency", "timeout"],
    responses: &[(200, "the number of keys", Content::Json("CountBody"), &[])],
    ..MANY_KEYS
};

pub(super) const WATCH: ApiOperation = ApiOperation {
    path: PATH_WATCH,
    id: "watch",
    summary: "Stream changes of keys as server-sent events",
    description: "Watches each `key`, and all keys with a `prefix`, which may be empty. `event` is \
                  `put`, `delete` or `expire`; `data` is the key as in `/keys`; `id` is the \
                  position to resume from, at any process. An event named `position` reports \
                  progress while nothing changes. A stream that ends gives the reason in a \
                  comment. `timeout` applies only to the start of the stream.",
    query: &["key", "prefix", "since", "timeout"],
    repeatable: &["key", "prefix"],
    headers: &["Last-Event-ID"],
    responses: &[(200, "the changes", Content::Text(CONTENT_EVENTS), &[])],
    more_errors: &[Code::Compacted],
    ..MANY_KEYS
};

pub(super) const BACKUP: ApiOperation = ApiOperation {
    path: PATH_BACKUP,
    id: "backup",
    summary: "Stream all keys as a backup",
    description: "One JSON object on each line: a header, the keys, and a footer with their number \
                  and a checksum. All keys are those of one moment. A stream without a footer is \
                  incomplete. `timeout` applies only to the start of the stream.",
    query: &["prefix", "timeout"],
    responses: &[(200, "the backup", Content::Text(CONTENT_LINES), &[])],
    ..MANY_KEYS
};

pub(super) const RESTORE: ApiOperation = ApiOperation {
    method: "post",
    path: PATH_RESTORE,
    id: "restore",
    summary: "Write keys of a backup",
    description: "The body has up to 1000 keys, and 16 MiB unless there is only one. Versions and \
                  times are kept. Send the backup's header last: then keys that were deleted \
                  before the backup continue above their last versions. It is safe to send the \
                  request again, unless others write the same keys and `merge` is `file`.",
    query: &["merge", "timeout"],
    body: Content::Text(CONTENT_LINES),
    responses: &[(200, "the keys are restored", Content::Json("RestoredBody"), &[])],
    more_errors: &[Code::OutOfMemoryBudget, Code::DiskFull],
    ..MANY_KEYS
};

pub(super) const INDEX: ApiOperation = ApiOperation {
    path: PATH_INDEX,
    id: "index",
    summary: "Show what this process is",
    responses: &[(200, "the process, and paths that show more", Content::Json("IndexBody"), &[])],
    ..PROCESS
};

pub(super) const CONSOLE: ApiOperation = ApiOperation {
    summary: "Open the console",
    description: "Clients that prefer `text/html` to JSON, as browsers do, get a web page that \
                  shows the cluster and its data. Others learn what this process is.",
    responses: &[(
        200,
        "the console, or the process and paths that show more",
        Content::JsonOrPage("IndexBody"),
        &["Content-Security-Policy"],
    )],
    ..INDEX
};

pub(super) const ROUTE: ApiOperation = ApiOperation {
    path: PATH_ROUTE,
    id: "route",
    summary: "Show the group that owns a key",
    query: &["key", "timeout"],
    responses: &[(200, "the group", Content::Json("RouteBody"), &[])],
    more_errors: SERVING,
    ..PROCESS
};

pub(super) const CLUSTER: ApiOperation = ApiOperation {
    path: PATH_CLUSTER,
    id: "cluster",
    summary: "Show the topology and the status of every replica",
    responses: &[(200, "the cluster", Content::Json("ClusterBody"), &[])],
    more_errors: SERVING,
    ..PROCESS
};

pub(super) const SHOW_RING: ApiOperation = ApiOperation {
    path: PATH_RING,
    id: "showRing",
    summary: "Show the groups of the ring, and keys that move between them",
    responses: &[(200, "the ring", Content::Json("RingBody"), &[])],
    more_errors: SERVING,
    ..PROCESS
};

pub(super) const CHANGE_RING: ApiOperation = ApiOperation {
    method: "post",
    path: PATH_RING,
    id: "changeRing",
    summary: "Add or remove groups, or change how keys are hashed",
    description: "The keys move while the cluster serves. One request is enough: the ring does the \
                  rest by itself, and `GET` shows how far it is. A new group must have formed and \
                  hold no keys. Only a ring of one group can change how keys are hashed.",
    query: &["add", "remove", "partitioner", "colocate", "uncolocate", "timeout"],
    responses: &[(200, "the change is complete or under way", Content::Json("RingBody"), &[])],
    more_errors: CHANGE_MEMBERS.more_errors,
    ..PROCESS
};

pub(super) const LIST_MEMBERS: ApiOperation = ApiOperation {
    path: PATH_MEMBERS,
    id: "listMembers",
    summary: "Show who is in which group",
    responses: &[(200, "the members", Content::Json("MembersBody"), &[])],
    more_errors: SERVING,
    ..PROCESS
};

pub(super) const CHANGE_MEMBERS: ApiOperation = ApiOperation {
    method: "post",
    path: PATH_MEMBERS,
    id: "changeMembers",
    summary: "Add, remove or replace replicas, choose a leader, or finalize an upgrade",
    description: "`add`, `remove` and `lead` are URLs: of a node, which has a replica of each \
                  group, or of a single replica. `add` and `remove` together replace one by the \
                  other. Each request does one step; send it again until `done`. A new replica \
                  must run with an empty data directory, and gets a vote when it has all data. \
                  `force=true` removes a replica although the group does not survive another \
                  failure then. `finalize=true` ends an upgrade: after that, no member can go back \
                  to the previous version.",
    query: &["add", "remove", "lead", "force", "finalize", "group", "timeout"],
    responses: &[(200, "the change is complete or under way", Content::Json("ChangeBody"), &[])],
    more_errors: &[
        Code::ChangeRefused,
        Code::Forbidden,
        Code::Unavailable,
        Code::NoLeader,
        Code::Overloaded,
    ],
    ..PROCESS
};

pub(super) const STATUS: ApiOperation = ApiOperation {
    path: PATH_STATUS,
    id: "status",
    summary: "Show the state of a replica and its group",
    responses: &[(200, "the replica", Content::Json("ReplicaStatus"), &[])],
    ..PROCESS
};

pub(super) const STATS: ApiOperation =
    ApiOperation { path: PATH_STATS, id: "stats", summary: "The same as `/status`", ..STATUS };

pub(super) const HEALTH: ApiOperation = ApiOperation {
    path: PATH_HEALTH,
    id: "health",
    summary: "Check that the process is alive",
    responses: &[(200, "the process is alive", Content::Json("HealthBody"), &[])],
    ..PROCESS
};

pub(super) const READY: ApiOperation = ApiOperation {
    path: PATH_READY,
    id: "ready",
    summary: "Check whether requests can succeed",
    responses: &[
        (200, "requests can succeed", Content::Json("ReadyBody"), &[]),
        (503, "requests can't succeed now", Content::Json("ReadyBody"), &["Retry-After"]),
    ],
    ..PROCESS
};

pub(super) const TARGETS: ApiOperation = ApiOperation {
    path: PATH_TARGETS,
    id: "metricsTargets",
    summary: "Where Prometheus finds the metrics of all processes",
    description: "For `http_sd_configs`. Coordinators without replicas are not listed.",
    query: &[],
    responses: &[(200, "the targets", Content::Json("TargetsBody"), &[])],
    more_errors: &[Code::Unavailable],
    ..PROCESS
};

pub(super) const METRICS: ApiOperation = ApiOperation {
    path: PATH_METRICS,
    id: "metrics",
    summary: "Metrics for Prometheus",
    query: &[],
    responses: &[(200, "the metrics", Content::Text(CONTENT_METRICS), &[])],
    more_errors: &[Code::Unavailable],
    ..PROCESS
};

pub(super) const OPENAPI: ApiOperation = ApiOperation {
    path: PATH_OPENAPI,
    id: "openapi",
    summary: "This document",
    responses: &[(200, "the document, in OpenAPI 3.1", Content::Object, &[])],
    ..PROCESS
};

pub(super) const DOCS: ApiOperation = ApiOperation {
    path: PATH_DOCS,
    id: "docs",
    summary: "This document as a web page that can send requests",
    responses: &[(200, "Swagger UI", Content::Text(CONTENT_HTML), &["Content-Security-Policy"])],
    ..PROCESS
};

pub(super) const RPC: ApiOperation = ApiOperation {
    path: PATH_RPC,
    id: "rpc",
    summary: "Connect another process of the cluster",
    description: "Not for clients. `Upgrade: sage-rpc/1` switches the connection to the protocol \
                  between processes.",
    query: &[],
    responses: &[(101, "the connection uses the new protocol", Content::None, &["Upgrade"])],
    more_errors: &[
        Code::UpgradeRequired,
        Code::CertificateRequired,
        Code::Unavailable,
        Code::Overloaded,
    ],
    ..PROCESS
};
