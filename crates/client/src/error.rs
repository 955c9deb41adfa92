//! The errors of the client, and what each says about a write.
//!
//! A write counts as not applied only if a `SageDB` server said so, or if the client had no
//! connection to send it.

use std::error::Error;
use std::fmt::Display;
use std::time::Duration;

use crate::tls;
use sagedb_types::code::Code;
use sagedb_types::error::WriteOutcome;
use sagedb_types::http::ErrorBody;
use sagedb_types::item::Version;

/// Why a call failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ClientError {
    /// The client's configuration is invalid. Nothing was sent.
    #[error("{reason}")]
    Config {
        /// Why it is invalid.
        reason: String,
    },
    /// The client could not connect, so nothing was sent; or a read lost its connection.
    #[error("can't reach {url}: {reason}")]
    Connect {
        /// The server, and the proxy in front of it if there is one.
        url: String,
        /// The cause.
        reason: String,
    },
    /// The server refused the request.
    #[error("{error}")]
    Api {
        /// The HTTP status.
        status: u16,
        /// The machine-readable error code.
        code: String,
        /// The human-readable message.
        error: String,
        /// Whether a write was applied.
        outcome: WriteOutcome,
        /// With `version_mismatch`: the version of the key, if it has a value.
        version: Option<Version>,
    },
    /// The write was sent, but may or may not have been applied: the server said so, or the
    /// connection was lost before its response.
    #[error("the outcome of the write is unknown: {reason}")]
    OutcomeUnknown {
        /// The cause.
        reason: String,
    },
    /// There was no response in time.
    #[error("{}no response from {url} within {after:?}", if_unknown(*outcome))]
    Timeout {
        /// The server, and the proxy in front of it if there is one.
        url: String,
        /// The timeout of the call.
        after: Duration,
        /// Whether a write was applied: unknown, because it may have been sent.
        outcome: WriteOutcome,
    },
    /// The response did not come from a `SageDB` server, but from another program, such as a proxy.
    #[error(
        "{}{url} did not respond like a SageDB server: {reason}; check the URL",
        if_unknown(*outcome)
    )]
    Protocol {
        /// The server, and the proxy in front of it if there is one.
        url: String,
        /// What is wrong with the response.
        reason: String,
        /// Whether a write was applied: unknown, because the program may have forwarded it.
        outcome: WriteOutcome,
    },
}

/// The beginning of the message if a write may have been applied.
fn if_unknown(outcome: WriteOutcome) -> &'static str {
    match outcome {
        WriteOutcome::Unknown => "the outcome of the write is unknown: ",
        WriteOutcome::NotApplied => "",
    }
}

/// Whether an error code is the shard's own decision about a write.
pub(super) fn is_final(code: &str) -> bool {
    Code::parse(code).is_some_and(Code::is_from_state)
}

impl ClientError {
    /// Whether the request was applied, if it was a write. `NotApplied` is certain: the write has
    /// not been and never will be applied, so it is safe to retry.
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::Config { .. } | Self::Connect { .. } => WriteOutcome::NotApplied,
            Self::OutcomeUnknown { .. } => WriteOutcome::Unknown,
            Self::Api { outcome, .. }
            | Self::Timeout { outcome, .. }
            | Self::Protocol { outcome, .. } => *outcome,
        }
    }

    /// Whether this is the shard's own decision about a write. With an idempotency key, it applies
    /// to every attempt.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Api { code, .. } if is_final(code))
    }

    /// Whether another server may succeed, and it is safe to try.
    pub fn may_try_another(&self) -> bool {
        let may_succeed = match self {
            Self::Connect { .. } | Self::Timeout { .. } | Self::Protocol { .. } => true,
            // 507: the group's leader is full, whichever server forwards the request.
            Self::Api { status, .. } => matches!(status, 429 | 500..=506 | 508..=599),
            Self::Config { .. } | Self::OutcomeUnknown { .. } => false,
        };
        may_succeed && self.outcome() == WriteOutcome::NotApplied
    }

    /// Whether the same request may succeed later. It may have taken effect already, so repeat it
    /// only if it is idempotent.
    pub fn is_transient(&self) -> bool {
        self.may_try_another() || self.outcome() == WriteOutcome::Unknown
    }

    /// Whether this is a [`ClientError::Api`] with the code `expected`.
    pub fn has_code(&self, expected: Code) -> bool {
        matches!(self, Self::Api { code, .. } if code == expected.as_str())
    }

    pub(super) fn config(reason: impl Display) -> Self {
        Self::Config { reason: reason.to_string() }
    }

    /// A request without a response in time.
    pub(super) fn late(url: &str, is_write: bool, after: Duration) -> Self {
        Self::Timeout { url: url.to_owned(), after, outcome: after_sending(is_write) }
    }

    /// A request without a response.
    pub(super) fn lost(error: reqwest::Error, url: &str, is_write: bool, after: Duration) -> Self {
        let url = url.to_owned();
        if error.is_timeout() && !error.is_connect() {
            Self::Timeout { url, after, outcome: after_sending(is_write) }
        } else if is_write && !error.is_connect() && !error.is_builder() {
            Self::OutcomeUnknown { reason: format!("{url}: {}", reason(error)) }
        } else {
            Self::Connect { url, reason: reason(error) }
        }
    }

    /// A response that no `SageDB` server sends.
    pub(super) fn protocol(url: &str, is_write: bool, reason: impl Display) -> Self {
        let url = url.to_owned();
        let reason = reason.to_string();
        Self::Protocol { url, reason, outcome: after_sending(is_write) }
    }

    /// A refusal by a `SageDB` server.
    pub(super) fn api(status: u16, body: ErrorBody, is_write: bool) -> Self {
        let outcome = body.outcome.unwrap_or(match status {
            400..=499 => WriteOutcome::NotApplied,
            _ => after_sending(is_write),
        });
        if is_write && outcome == WriteOutcome::Unknown {
            let reason = body.error.strip_prefix("the outcome of the write is unknown: ");
            return Self::OutcomeUnknown { reason: reason.unwrap_or(&body.error).to_owned() };
        }

        let ErrorBody { code, error, version, .. } = body;
        Self::Api { status, code, error, outcome, version }
    }
}

/// The outcome of a request that was sent but got no valid response.
fn after_sending(is_write: bool) -> WriteOutcome {
    if is_write { WriteOutcome::Unknown } else { WriteOutcome::NotApplied }
}

/// The message of the innermost cause, which is the most specific one.
pub(super) fn reason(error: reqwest::Error) -> String {
    let error = error.without_url();
    let mut cause: &dyn Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    tls::explain(cause.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(status: u16, outcome: Option<WriteOutcome>) -> ClientError {
        let error = "why".into();
        let code = "code".into();
        let body = ErrorBody { error, code, outcome, epoch: None, version: None, oldest: None };
        ClientError::api(status, body, true)
    }

    #[test]
    fn a_write_counts_as_not_applied_only_if_that_is_certain() {
        let outcome = |status, outcome| refused(status, outcome).outcome();
        assert_eq!(outcome(503, Some(WriteOutcome::NotApplied)), WriteOutcome::NotApplied);
        assert_eq!(outcome(504, Some(WriteOutcome::Unknown)), WriteOutcome::Unknown);
        assert_eq!(outcome(400, None), WriteOutcome::NotApplied);
        assert_eq!(outcome(503, None), WriteOutcome::Unknown, "a server would say more");
        assert_eq!(outcome(200, None), WriteOutcome::Unknown, "a server would say more");
        let html = ClientError::protocol("http://a:1", true, "HTML");
        assert_eq!(html.outcome(), WriteOutcome::Unknown);
    }

    #[test]
    fn another_server_is_tried_only_if_the_write_was_not_applied() {
        let may_try = |status, outcome| refused(status, outcome).may_try_another();
        assert!(may_try(503, Some(WriteOutcome::NotApplied)));
        assert!(!may_try(503, None));
        assert!(!may_try(504, Some(WriteOutcome::Unknown)));
        assert!(!may_try(400, Some(WriteOutcome::NotApplied)), "invalid for every server");
        assert!(!may_try(507, Some(WriteOutcome::NotApplied)), "full for every server");
    }
}
