//! Request bodies: read within limits on bytes and time, or drained in the background.
//!
//! A body that is too large is refused as soon as that is known, from its declared length if it has
//! one. If a server responds early and closes the connection while the client still sends, the
//! client's kernel discards the response. So the rest of an unread body is drained, within limits
//! of its own.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::header::EXPECT;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use sagedb_base::limits::{BODY_LINGER_BYTES_MAX, STALL_TIMEOUT};
use sagedb_base::panics::contained;
use sagedb_base::presence;
use sagedb_base::upload::UploadBuffer;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::timeouts::progress::UploadTimer;
use tokio::runtime::Handle;
use tokio::time::{timeout, timeout_at};

use crate::api::sender::acquire;
use crate::backend::{Permit, Pool};

/// How long the server reads and discards a refused body.
const BODY_LINGER: Duration = Duration::from_secs(2);
/// A late body is the fault of its client only if it had this much time.
const BODY_TIME_MIN: Duration = Duration::from_millis(50);

/// A complete body.
#[derive(Debug)]
pub(super) struct ReadBody {
    /// An allocation of its own, so that a stored value keeps no larger buffer in memory.
    pub(super) data: Bytes,
    /// The body's share of the limit on all bodies.
    pub(super) permit: Permit,
    /// The deadline for the rest of the request.
    pub(super) deadline: Deadline,
}

/// Reads a body of at most `max` bytes. `budget` has a permit for each byte of all bodies.
///
/// Unless the client has stated the deadline, the body may take as long as it makes progress.
pub(super) async fn read(
    mut body: Body,
    max: usize,
    budget: &Pool,
    deadline: Deadline,
) -> Result<ReadBody, Error> {
    let too_large = || Error::ValueTooLarge { max: max as u64 };
    let declared = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if declared > max {
        return Err(too_large());
    }

    // The declared length is only a claim, so the buffer and its permit grow with the bytes that
    // arrive.
    let length_max = if body.size_hint().exact().is_some() { declared } else { max };
    let mut data = UploadBuffer::default();
    let mut permit = acquire(budget, 0)?;
    let mut timer = UploadTimer::new(STALL_TIMEOUT, host::now());
    let time = deadline.left();
    loop {
        let due = if deadline.is_sliding() { timer.due() } else { deadline.instant() };
        let next = timeout_at(due.into(), poll_fn(|cx| Pin::new(&mut body).poll_frame(cx))).await;
        let Some(frame) = next.map_err(|_| late(deadline, time))? else { break };

        let broken = |error| Error::BadRequest(format!("the body is incomplete: {error}"));
        let Ok(chunk) = frame.map_err(broken)?.into_data() else { continue };
        let arrived = data.arrived() + chunk.len();
        if arrived > max {
            return Err(too_large());
        }

        permit.resize(arrived)?;
        data.push(&chunk, length_max.saturating_sub(arrived));
        timer.advance(chunk.len(), host::now());
    }

    if let Some(client) = presence::current() {
        client.record_arrival(None, host::now());
    }
    Ok(ReadBody { data: data.finish().into(), permit, deadline: deadline.restarted() })
}

/// The error for a body that has not arrived in the `time` that was left for it.
fn late(deadline: Deadline, time: Duration) -> Error {
    if deadline.is_sliding() {
        Error::unavailable("the body has stopped, or arrives too slowly")
    } else if time < BODY_TIME_MIN {
        // The server may have used up the time itself, for example by waiting for its users.
        Error::unavailable("the deadline passed before the body was read")
    } else {
        Error::BadRequest("the body did not arrive before the deadline".into())
    }
}

/// Drains the rest of a request's body if the handler does not read it. Servers call this before
/// the router.
///
/// A client that waits for `100 Continue` sends nothing before the body is read.
pub(crate) fn drain_unread_body<B>(request: Request<B>) -> Request
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    if request.body().is_end_stream() {
        return request.map(|_| Body::empty());
    }

    let is_sent = !request.headers().contains_key(EXPECT);
    request.map(|body| Body::new(DrainOnDrop { body: Some(Body::new(body)), is_sent }))
}

/// A request body whose unread rest is drained in the background when the body is dropped.
struct DrainOnDrop {
    body: Option<Body>,
    /// Whether the client is sending the body, rather than waiting for `100 Continue`.
    is_sent: bool,
}

impl HttpBody for DrainOnDrop {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.is_sent = true;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(cx);
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.body = None;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(HttpBody::size_hint).unwrap_or_default()
    }
}

impl Drop for DrainOnDrop {
    fn drop(&mut self) {
        if let Some(rest) = self.body.take()
            && self.is_sent
            && !rest.is_end_stream()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(contained(timeout(BODY_LINGER, drain(rest))));
        }
    }
}

async fn drain(mut body: Body) {
    let mut drained = 0;
    while let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
        && drained <= BODY_LINGER_BYTES_MAX
    {
        drained += frame.data_ref().map_or(0, Bytes::len);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_client_is_not_blamed_for_a_body_that_had_no_time() {
        let body = Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>());
        let late = read(body, 5, &Pool::new("", 5), Deadline::after(Duration::ZERO)).await;
        assert!(matches!(late, Err(Error::Unavailable { .. })), "{late:?}");
    }

    #[tokio::test]
    async fn all_bodies_share_one_budget() {
        let budget = Pool::new("the pool", 6);
        let read = async |bytes: &'static str| {
            read(bytes.into(), 5, &budget, Deadline::after(Duration::from_secs(10))).await
        };
        let first = read("abcd").await.expect("fits");
        assert!(matches!(read("abc").await, Err(Error::Overloaded { .. })));
        drop(first);
        assert!(read("abc").await.is_ok());
        assert_eq!(budget.held(), 0);
    }
}
