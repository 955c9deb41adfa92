//! Limits the memory of responses that clients have not read yet. A client that reads slowly keeps
//! its response in memory until it is disconnected.

use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::response::Response;

use crate::api::sender::acquire;
use crate::backend::{COUNTED_BYTES_MIN, Permit, UNSENT};
use crate::types::error::Error;

/// A response body and its share of the limit.
struct Counted {
    data: Bytes,
    _permit: Permit,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Counts the memory of a response until it is sent. Streams limit themselves.
///
/// # Errors
/// [`Error::OutcomeUnknown`] if there is too much already: a write has taken effect.
pub(super) async fn count(response: Response) -> Result<Response, Error> {
    let bytes = response.body().size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
    let Some(bytes) = bytes.filter(|bytes| *bytes >= COUNTED_BYTES_MIN) else {
        return Ok(response);
    };
    let full = |reason: String| Error::outcome_unknown(reason);
    let permit = acquire(&UNSENT, bytes).map_err(|error| full(error.to_string()))?;
    let (head, body) = response.into_parts();
    let data = to_bytes(body, bytes).await.map_err(|error| full(error.to_string()))?;
    let counted = Bytes::from_owner(Counted { data, _permit: permit });
    Ok(Response::from_parts(head, Body::from(counted)))
}
