//! Errors as HTTP responses: a status, a JSON body, and for writes whether they may have been
//! applied.

use axum::http::header::WWW_AUTHENTICATE;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::response::Response;
use sagedb_types::code::Code;
use sagedb_types::error::{Decline, Error, WriteOutcome};
use sagedb_types::http::ErrorBody;

use crate::api::response::{json, set_index};

/// The longest parameter name that an error repeats, in characters.
const NAME_CHARS_MAX: usize = 64;

/// Whether a request can change something.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestAccess {
    Read,
    Write,
}

impl RequestAccess {
    pub(super) fn of(method: &Method) -> Self {
        if method.is_safe() { Self::Read } else { Self::Write }
    }
}

/// The response to a request that failed.
pub(super) fn refuse(error: Error, access: RequestAccess) -> Response {
    let error = match error {
        // A read changes nothing: without an answer, it has failed.
        Error::OutcomeUnknown { reason } if access == RequestAccess::Read => {
            Error::Unavailable { reason }
        }
        error => error,
    };

    let status = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::SERVICE_UNAVAILABLE);
    let mut response = json(status, &describe(&error, access));
    if status == StatusCode::UNAUTHORIZED {
        // Browsers ask for a name and a token.
        let challenge = HeaderValue::from_static("Basic realm=\"SageDB\", charset=\"UTF-8\"");
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    }

    if let Some(position) = error.position() {
        set_index(response.headers_mut(), std::slice::from_ref(position));
    }
    response
}

/// The response to an unknown path. Many stores have the key in the path, and their users would
/// mistake a bare `404` for a missing key.
pub(super) fn refuse_unknown_path(uri: &Uri, access: RequestAccess) -> Response {
    let key = ["/kv/", "/keys/"].iter().find_map(|prefix| uri.path().strip_prefix(prefix));
    let hint = match key {
        None | Some("") => "/docs lists the paths".to_owned(),
        Some(key) => {
            // These characters are literal in a path, but not in a query.
            let key = key.replace('&', "%26").replace('+', "%2B");
            format!("the key is a query parameter: /kv?key={key}")
        }
    };

    let mut body = describe(&Error::UnknownPath, access);
    body.error = format!("{}; {hint}", body.error);
    json(StatusCode::NOT_FOUND, &body)
}

/// The body of an error response.
pub(super) fn describe(error: &Error, access: RequestAccess) -> ErrorBody {
    let outcome = if access == RequestAccess::Write { Some(error.outcome()) } else { None };
    let mut body = error_body(error.code(), error.to_string(), outcome);

    match error {
        Error::WrongShard(wrong) => body.epoch = Some(wrong.epoch),
        Error::Compacted { oldest } => body.oldest = Some(oldest.clone()),
        Error::Declined { why: Decline::VersionMismatch { version }, .. } => {
            body.version = *version;
        }
        _ => {}
    }
    body
}

/// An error body without further details.
pub(super) fn error_body(
    code: &str,
    error: impl Into<String>,
    outcome: Option<WriteOutcome>,
) -> ErrorBody {
    let error = error.into();
    let code = code.to_owned();
    ErrorBody { error, code, outcome, epoch: None, version: None, oldest: None }
}

/// The error for an invalid query parameter or header.
pub(super) fn invalid(name: &str, reason: impl Into<String>) -> Error {
    let name = name.chars().take(NAME_CHARS_MAX).collect();
    Error::InvalidParameter { name, reason: reason.into() }
}

/// The response to a request that the server refuses before any router sees it.
pub(crate) fn refuse_client(error: Error, method: &Method) -> Response {
    refuse(error, RequestAccess::of(method))
}

/// The response to a process that requests the RPC protocol without a certificate.
pub(crate) fn refuse_unauthenticated() -> Response {
    let error = "only processes with a certificate of the cluster's authority may connect here; \
                 check --tls-cert and --tls-ca of the other process";
    let body = error_body(Code::CertificateRequired.as_str(), error, None);
    json(StatusCode::FORBIDDEN, &body)
}

/// The response to a process that requests the RPC protocol without proving the peers' secret.
pub(crate) fn challenge_peer(reason: String, challenge: HeaderMap) -> Response {
    let body = error_body(Code::PeerSecretRequired.as_str(), reason, None);
    let mut response = json(StatusCode::FORBIDDEN, &body);
    response.headers_mut().extend(challenge);
    response
}
