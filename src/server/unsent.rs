//! Counts the memory of HTTP responses that clients have not read yet.

use std::sync::Arc;

use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::response::Response;
use futures::stream;
use keyspace::redis::shared::share;

use crate::backend::{COUNTED_BYTES_MIN, OutputBuffers, OutputGuard, ReplyReader};

/// A response body and its share of the limit.
struct Counted {
    data: Bytes,
    _guard: OutputGuard,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Counts the memory of a response until it is sent. Streams limit themselves.
pub(super) async fn count(
    response: Response,
    buffers: &OutputBuffers,
    reader: &Arc<ReplyReader>,
) -> Response {
    let bytes = response.body().size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
    let Some(bytes) = bytes.filter(|bytes| *bytes >= COUNTED_BYTES_MIN) else { return response };

    // The new body owns the guard, so the bytes count until hyper drops them.
    let (head, body) = response.into_parts();
    let body = match to_bytes(body, bytes).await {
        Ok(data) => {
            let data = share(data);
            let counted = Counted { _guard: buffers.hold(vec![data.clone()], reader), data };
            Body::from(Bytes::from_owner(counted))
        }
        Err(error) => Body::from_stream(stream::iter([Err::<Bytes, _>(error)])),
    };
    Response::from_parts(head, body)
}
