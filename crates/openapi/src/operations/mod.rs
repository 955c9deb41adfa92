//! The operations of the HTTP API: what each accepts and returns.
//!
//! Handlers refuse parameters and conditions that are not listed here, and the `OpenAPI` document
//! is made from this table.

#![expect(missing_docs, reason = "each operation has a `summary`, and the fields are OpenAPI's")]

mod commands;
mod keys;

use sagedb_types::code::Code;
use sagedb_types::http::replace::PATH_REPLACE;
use sagedb_types::http::settings::PATH_SETTINGS;
use sagedb_types::http::slowlog::PATH_SLOWLOG;
use sagedb_types::http::telemetry::PATH_TELEMETRY;
use sagedb_types::http::users::PATH_USERS;
use sagedb_types::http::{
    CONTENT_HTML, CONTENT_METRICS, PATH_CLUSTER, PATH_DOCS, PATH_HEALTH, PATH_INDEX, PATH_MEMBERS,
    PATH_METRICS, PATH_OPENAPI, PATH_READY, PATH_RING, PATH_ROUTE, PATH_RPC, PATH_STATS,
    PATH_STATUS, PATH_STEP_TIME, PATH_TARGETS,
};

pub use self::commands::*;
pub use self::keys::*;

/// One method of one path.
pub struct ApiOperation {
    /// In lower case, as in `OpenAPI`. `get` includes `HEAD`.
    pub method: &'static str,
    pub path: &'static str,
    pub id: &'static str,
    pub tag: &'static str,
    pub summary: &'static str,
    pub description: &'static str,
    pub query: &'static [&'static str],
    /// The query parameters that can be given more than once.
    pub repeatable: &'static [&'static str],
    pub headers: &'static [&'static str],
    pub body: Content,
    /// The responses that are not errors.
    pub responses: &'static [ResponseSpec],
    /// The errors beyond those that follow from the fields above: see [`ApiOperation::errors`].
    pub more_errors: &'static [Code],
}

/// The status, description, content and headers of a response. `X-Sage-Index` and `X-Sage-Lag`
/// follow from the operation.
pub type ResponseSpec = (u16, &'static str, Content, &'static [&'static str]);

/// The content of a request or a response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Content {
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
    #[inline]
    pub fn is_on_keys(&self) -> bool {
        self.tag != PROCESS.tag
    }

    /// Whether the operation executes Redis commands.
    #[inline]
    pub fn has_commands(&self) -> bool {
        self.tag == COMMAND.tag
    }

    /// Whether only users may use the operation, if there are users. The protocol between processes
    /// has certificates or a secret instead.
    #[inline]
    pub fn needs_user(&self) -> bool {
        ![PATH_HEALTH, PATH_READY, PATH_RPC].contains(&self.path)
    }

    /// Whether browsers get a static page instead, which needs no user.
    #[inline]
    pub fn has_page(&self) -> bool {
        matches!(self.responses, [(_, _, Content::JsonOrPage(_), _)])
    }

    /// Whether the operation only shows the state of the process, and so must work without a
    /// quorum.
    #[inline]
    pub fn only_inspects(&self) -> bool {
        !self.is_on_keys() && self.method == "get" && self.path != PATH_USERS
    }

    /// The errors that the operation can return.
    pub fn errors(&self) -> impl Iterator<Item = Code> {
        let accepts = |name| self.query.contains(&name) || self.headers.contains(&name);
        let json = matches!(self.body, Content::Json(_)) && !self.has_commands();

        // Each row has a condition, and the errors that are possible if the condition holds.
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

pub const INDEX: ApiOperation = ApiOperation {
    path: PATH_INDEX,
    id: "index",
    summary: "Show what this process is",
    responses: &[(200, "the process, and paths that show more", Content::Json("IndexBody"), &[])],
    ..PROCESS
};

pub const CONSOLE: ApiOperation = ApiOperation {
    summary: "Open the console",
    description: "Clients that prefer `text/html` to JSON, as browsers do, get a web page that \
                  shows the cluster and its data. It needs no credentials, and asks for them. \
                  Others learn what this process is.",
    responses: &[(
        200,
        "the console, or the process and paths that show more",
        Content::JsonOrPage("IndexBody"),
        &["Content-Security-Policy"],
    )],
    ..INDEX
};

pub const ROUTE: ApiOperation = ApiOperation {
    path: PATH_ROUTE,
    id: "route",
    summary: "Show the shard that owns a key",
    query: &["key", "timeout"],
    responses: &[(200, "the shard", Content::Json("RouteBody"), &[])],
    more_errors: SERVING,
    ..PROCESS
};

pub const CLUSTER: ApiOperation = ApiOperation {
    path: PATH_CLUSTER,
    id: "cluster",
    summary: "Show the topology and the status of every replica",
    responses: &[(200, "the cluster", Content::Json("ClusterBody"), &[])],
    more_errors: SERVING,
    ..PROCESS
};

pub const TELEMETRY: ApiOperation = ApiOperation {
    path: PATH_TELEMETRY,
    id: "telemetry",
    summary: "Show the load of all nodes in the last hour, and the newest events",
    description: "Nodes keep both in memory. Only users who may read settings see their changes.",
    query: &["last", "timeout"],
    responses: &[(200, "the telemetry", Content::Json("TelemetryBody"), &[])],
    more_errors: SERVING,
    ..PROCESS
};

pub const SHOW_RING: ApiOperation = ApiOperation {
    path: PATH_RING,
    id: "showRing",
    summary: "Show the shards of the ring, and keys that move between them",
    responses: &[(200, "the ring", Content::Json("RingBody"), &[])],
    more_errors: SERVING,
    ..PROCESS
};

pub const CHANGE_RING: ApiOperation = ApiOperation {
    method: "post",
    path: PATH_RING,
    id: "changeRing",
    summary: "Add or remove shards, or change how keys are hashed",
    description: "The keys move while the cluster serves. One request is enough: the ring does the \
                  rest by itself, and `GET` shows how far it is. A new shard must have formed and \
                  hold no keys. Only a ring of one shard can change how keys are hashed.",
    query: &["add", "force", "remove", "partitioner", "colocate", "uncolocate", "timeout"],
    responses: &[(200, "the change is complete or under way", Content::Json("RingBody"), &[])],
    more_errors: CHANGE_MEMBERS.more_errors,
    ..PROCESS
};

pub const REPLACE_SHARDS: ApiOperation = ApiOperation {
    method: "post",
    path: PATH_REPLACE,
    id: "replaceShards",
    summary: "Take one step in replacing shards that are lost for good",
    description: "This is the exchange of `sage ring replace`, which also reads the keys from an \
                  archive, a backup or a data directory. Use that command: the objects whose fields \
                  are not listed here may change with any release.",
    query: &["timeout"],
    body: Content::Json("ReplaceRequest"),
    responses: &[(200, "the step is taken", Content::Json("ReplaceBody"), &[])],
    more_errors: CHANGE_MEMBERS.more_errors,
    ..PROCESS
};

pub const LIST_MEMBERS: ApiOperation = ApiOperation {
    path: PATH_MEMBERS,
    id: "listMembers",
    summary: "Show who is in which shard",
    responses: &[(200, "the members", Content::Json("MembersBody"), &[])],
    more_errors: SERVING,
    ..PROCESS
};

pub const CHANGE_MEMBERS: ApiOperation = ApiOperation {
    method: "post",
    path: PATH_MEMBERS,
    id: "changeMembers",
    summary: "Add, remove or replace replicas, choose a leader, or finalize an upgrade",
    description: "`add`, `remove` and `lead` are URLs: of a node, which has a replica of each \
                  shard, or of a single replica. `add` and `remove` together replace one by the \
                  other. Each request does one step; send it again until `done`. A new replica \
                  must run with an empty data directory, and gets a vote when it has all data. \
                  `force=true` removes a replica although the shard does not survive another \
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

pub const STEP_TIME: ApiOperation = ApiOperation {
    path: PATH_STEP_TIME,
    id: "stepTime",
    summary: "Step the time of shards that are behind their machines' clocks",
    description: "Keys whose expiry the step passes expire at once, and that can't be undone. A \
                  shard steps once the clocks of most of its replicas have agreed for 30 s; send \
                  the request again until `done`. A shard that is not behind stays as it is.",
    query: &["timeout"],
    more_errors: CHANGE_SETTINGS.more_errors,
    ..CHANGE_MEMBERS
};

pub const LIST_USERS: ApiOperation = ApiOperation {
    path: PATH_USERS,
    id: "listUsers",
    summary: "List the users, with their rules and the hashes of their passwords",
    responses: &[(200, "the users", Content::Json("UsersBody"), &[])],
    more_errors: &[Code::Forbidden, Code::Unavailable, Code::NoLeader, Code::Overloaded],
    ..PROCESS
};

pub const CHANGE_USERS: ApiOperation = ApiOperation {
    method: "post",
    id: "changeUsers",
    summary: "Create, change or delete users",
    description: "The rules are those of Redis's `ACL SETUSER`. All changes take effect, or none.",
    body: Content::Json("UserChangesBody"),
    ..LIST_USERS
};

pub const LIST_SETTINGS: ApiOperation = ApiOperation {
    path: PATH_SETTINGS,
    id: "listSettings",
    summary: "List the cluster settings, with their effective values",
    responses: &[(200, "the settings", Content::Json("SettingsBody"), &[])],
    more_errors: &[
        Code::Forbidden,
        Code::Unavailable,
        Code::NoLeader,
        Code::Overloaded,
        Code::OutcomeUnknown,
    ],
    ..PROCESS
};

pub const CHANGE_SETTINGS: ApiOperation = ApiOperation {
    method: "post",
    id: "changeSettings",
    summary: "Set or unset cluster settings",
    description: "All changes are stored, or none. After `200`, they apply in every shard.",
    body: Content::Json("SettingChanges"),
    more_errors: &[
        Code::ChangeRefused,
        Code::Forbidden,
        Code::Unavailable,
        Code::NoLeader,
        Code::Overloaded,
        Code::OutcomeUnknown,
    ],
    ..LIST_SETTINGS
};

pub const SLOW_LOG: ApiOperation = ApiOperation {
    path: PATH_SLOWLOG,
    id: "slowLog",
    summary: "Show the newest slow Redis commands of this node",
    responses: &[(200, "the commands", Content::Json("SlowLogBody"), &[])],
    more_errors: &[Code::Forbidden],
    ..PROCESS
};

pub const STATUS: ApiOperation = ApiOperation {
    path: PATH_STATUS,
    id: "status",
    summary: "Show the state of a replica and its shard",
    responses: &[(200, "the replica", Content::Json("ReplicaStatus"), &[])],
    ..PROCESS
};

pub const STATS: ApiOperation =
    ApiOperation { path: PATH_STATS, id: "stats", summary: "The same as `/status`", ..STATUS };

pub const HEALTH: ApiOperation = ApiOperation {
    path: PATH_HEALTH,
    id: "health",
    summary: "Check that the process is alive",
    responses: &[(200, "the process is alive", Content::Json("HealthBody"), &[])],
    ..PROCESS
};

pub const READY: ApiOperation = ApiOperation {
    path: PATH_READY,
    id: "ready",
    summary: "Check whether requests can succeed",
    responses: &[
        (200, "requests can succeed", Content::Json("ReadyBody"), &[]),
        (503, "requests can't succeed now", Content::Json("ReadyBody"), &["Retry-After"]),
    ],
    ..PROCESS
};

pub const TARGETS: ApiOperation = ApiOperation {
    path: PATH_TARGETS,
    id: "metricsTargets",
    summary: "Where Prometheus finds the metrics of all processes",
    description: "For `http_sd_configs`. Coordinators without replicas are not listed.",
    query: &[],
    responses: &[(200, "the targets", Content::Json("TargetsBody"), &[])],
    more_errors: &[Code::Unavailable],
    ..PROCESS
};

pub const METRICS: ApiOperation = ApiOperation {
    path: PATH_METRICS,
    id: "metrics",
    summary: "Metrics for Prometheus",
    query: &[],
    responses: &[(200, "the metrics", Content::Text(CONTENT_METRICS), &[])],
    more_errors: &[Code::Unavailable],
    ..PROCESS
};

pub const OPENAPI: ApiOperation = ApiOperation {
    path: PATH_OPENAPI,
    id: "openapi",
    summary: "This document",
    responses: &[(200, "the document, in OpenAPI 3.1", Content::Object, &[])],
    ..PROCESS
};

pub const DOCS: ApiOperation = ApiOperation {
    path: PATH_DOCS,
    id: "docs",
    summary: "This document as a web page that can send requests",
    responses: &[(200, "the page", Content::Text(CONTENT_HTML), &["Content-Security-Policy"])],
    ..PROCESS
};

pub const RPC: ApiOperation = ApiOperation {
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
        Code::PeerSecretRequired,
        Code::Unavailable,
        Code::Overloaded,
    ],
    ..PROCESS
};
