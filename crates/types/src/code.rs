//! Every error code of the HTTP API, with its status and its meaning.
//!
//! [`Error`](crate::error::Error) takes its code and status from this table, and the
//! `OpenAPI` document lists it. A released code is never renamed.

use serde::Serialize;
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{ObjectBuilder, Schema, Type};
use utoipa::{PartialSchema, ToSchema};

macro_rules! codes {
    ($($name:ident = $text:literal, $status:literal, $meaning:literal;)*) => {
        /// An error code for programs.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
        pub enum Code {
            $(#[doc = $meaning] #[serde(rename = $text)] $name,)*
        }

        impl Code {
            /// All codes.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// The code's text in a response.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// The HTTP status of responses with this code.
            pub const fn status(self) -> u16 {
                match self { $(Self::$name => $status,)* }
            }

            /// The code's meaning, for people.
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$name => $meaning,)* }
            }
        }
    };
}

codes! {
    MissingKey = "missing_key", 400, "the key is missing or empty";
    InvalidJson = "invalid_json", 400, "the body is not valid JSON, or does not have the form that this path expects";
    InvalidUtf8 = "invalid_utf8", 400, "a key, a parameter or a text value is not UTF-8";
    InvalidParameter = "invalid_parameter", 400, "a parameter or header is unknown, repeated or unsupported here, or has an invalid value";
    BadRequest = "bad_request", 400, "the request is malformed, or its body is incomplete";
    CommandFailed = "command_failed", 400, "a Redis command has returned this error; as in Redis, a script may have written before it failed";
    Unauthorized = "unauthorized", 401, "a valid token is required";
    Forbidden = "forbidden", 403, "the user may not do this with these keys";
    CrossOrigin = "cross_origin", 403, "a web page of another site tried to make a change, or may have sent the request: a server without users must be addressed as `localhost` or by an IP address";
    CertificateRequired = "certificate_required", 403, "the protocol between processes needs a certificate of the cluster's authority";
    PeerSecretRequired = "peer_secret_required", 403, "the protocol between processes needs a proof of the peers' secret";
    NotFound = "not_found", 404, "the path does not exist";
    KeyNotFound = "key_not_found", 404, "the key has no value whose time to live could be changed";
    MethodNotAllowed = "method_not_allowed", 405, "the path does not support this method; `Allow` lists those it supports";
    NotAnInteger = "not_an_integer", 409, "the value is not an integer of 64 bits, or the sum would not be";
    ChangeRefused = "change_refused", 409, "the members of a shard, or the settings, can't be changed in this way";
    Compacted = "compacted", 410, "the changes since that position are no longer kept; `oldest` is the oldest position at which a watch can begin";
    VersionMismatch = "version_mismatch", 412, "the condition of the write did not hold; `version` is the key's version, if it has a value";
    KeyTooLarge = "key_too_large", 413, "a key, or a limit of a range of keys, is too long";
    ValueTooLarge = "value_too_large", 413, "the value or the body is too long";
    AnswerTooLarge = "answer_too_large", 413, "the values to read are too long for one response";
    UnsupportedMediaType = "unsupported_media_type", 415, "the body is encoded, is a form with files, or is text that is not UTF-8";
    WrongShard = "wrong_shard", 421, "a replica was asked for a key that its shard does not own; `epoch` is the epoch of the shard's claim";
    IdempotencyKeyReused = "idempotency_key_reused", 422, "the idempotency key was used for another write";
    ReplyDropped = "reply_dropped", 422, "the command or operation was executed, but its reply is too long, or needs `Upstash-Encoding: base64`";
    UpgradeRequired = "upgrade_required", 426, "the path is for processes of the cluster, which use another protocol";
    TooManyAttempts = "too_many_attempts", 429, "too many wrong tokens came from this address";
    Unavailable = "unavailable", 503, "the request can't be served now and was not executed";
    NoLeader = "no_leader", 503, "the shard has no leader now; the request was not executed";
    Overloaded = "overloaded", 503, "a queue is full; the request was not executed";
    OutcomeUnknown = "outcome_unknown", 504, "the write was sent; it may or may not take effect";
    AnswerNotKept = "answer_not_kept", 504, "the request was sent before, and its result is no longer known, as if keys of a batch have moved between shards since; a retry doesn't help";
    OutOfMemoryBudget = "out_of_memory_budget", 507, "the leader uses more memory than `--max-memory`; reads and deletes still work";
    DiskFull = "disk_full", 507, "the shard's disks are nearly full; reads and deletes still work";
}

impl Code {
    /// Whether the group's state machine decided this: see
    /// [`Decline`](crate::error::Decline).
    pub const fn is_from_state(self) -> bool {
        matches!(
            self,
            Self::VersionMismatch
                | Self::IdempotencyKeyReused
                | Self::KeyNotFound
                | Self::NotAnInteger
                | Self::AnswerNotKept
                | Self::AnswerTooLarge
        )
    }

    /// The code with this text.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == text)
    }
}

impl PartialSchema for Code {
    fn schema() -> RefOr<Schema> {
        let lines = Self::ALL
            .iter()
            .map(|code| format!("- `{}` ({}): {}", code.as_str(), code.status(), code.meaning()));
        let lines: Vec<_> = lines.collect();
        let codes = ObjectBuilder::new()
            .schema_type(Type::String)
            .enum_values(Some(Self::ALL.iter().map(|code| code.as_str())))
            .description(Some(format!("An error code for programs.\n\n{}", lines.join("\n"))));
        codes.build().into()
    }
}

impl ToSchema for Code {}
