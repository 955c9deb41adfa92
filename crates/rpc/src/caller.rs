//! Opens a connection for calls when it is needed, and again after it was lost.
//!
//! The first call opens the connection, and further calls wait for the same attempt, for up to
//! [`DIAL_WAIT`]. The attempt outlives them. After a failed attempt, or a connection that broke at
//! once, there is an exponential backoff. Calls during the backoff fail immediately with the last
//! error, because their sender can try another member. Dropping the last clone closes the
//! connection and ends its tasks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared};
use parking_lot::Mutex;
use sagedb_base::limits::{DIAL_TIMEOUT, DIAL_WAIT};
use sagedb_base::presence::DeferredCheck;
use sagedb_base::runtime::on_raft_threads;
use sagedb_protocol::peer::{Lane, Request, Response};
use sagedb_protocol::versions;
use sagedb_types::deadline::Deadline;
use sagedb_types::{codec, host};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::calls::CallConnection;
use crate::dial::Dialer;
use crate::frame::PAYLOAD_BYTES_MAX;
use crate::pending::Closed;
use crate::writes::WriteCheck;
use crate::{CallError, RpcTarget};

/// The first backoff before a connection is opened again. It doubles.
const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(20);
/// The longest backoff before a connection is opened again.
const RECONNECT_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A write that was refused as stale this often is sent as an ordinary call. Its link delays all
/// calls, and its client has shown that it waits.
const REFUSALS_MAX: u32 = 2;

/// A connection for calls to one target. It opens with the first call, and again, with backoff,
/// after it was lost.
#[derive(Clone, Debug)]
pub struct Caller {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    dialer: Dialer,
    target: RpcTarget,
    /// `None` before the first call.
    link: Mutex<Option<Link>>,
}

impl Caller {
    /// A connection that opens with the first call.
    pub fn new(dialer: Dialer, target: RpcTarget) -> Self {
        Self { inner: Arc::new(Inner { dialer, target, link: Mutex::default() }) }
    }

    /// Starts to open the connection, so that a later call need not wait for it.
    pub fn connect(&self) {
        drop(self.inner.attempt());
    }

    /// Makes the next call try to connect, even during a backoff or an attempt that seems to hang.
    pub fn retry_now(&self) {
        self.inner.link.lock().take_if(|link| match link.attempt.clone().now_or_never() {
            Some(ended) => ended.closed().is_some(),
            None => link.started.elapsed() >= DIAL_WAIT,
        });
    }

    /// Sends `request` and waits for its reply until `deadline`. If the future is dropped after the
    /// request was sent, the request may still be executed.
    ///
    /// # Errors
    /// See [`CallError`]. During the backoff this is [`CallError::NotSent`], immediately.
    pub async fn call(&self, request: &Request, deadline: Deadline) -> Result<Response, CallError> {
        let url = &self.inner.target.url;
        let calls = self.inner.connected(deadline).await?;
        #[cfg(feature = "planted-bugs")]
        let request = &planted_next(request, calls.version);
        if let Err(variant) = versions::check_variants(calls.version, request) {
            return Err(CallError::NotSent(format!(
                "{url} runs an older version of sage, which does not know {variant}; upgrade it"
            )));
        }

        for refusals in 0..=REFUSALS_MAX {
            let encoded = encode(request, url)?;
            let check = request.commits_write().then(|| WriteCheck {
                clients: DeferredCheck::of_task(),
                is_refusable: refusals < REFUSALS_MAX,
            });
            if let Some(reply) = calls.call(encoded, check, deadline).await? {
                return Ok(reply);
            }
        }
        Err(CallError::NotSent(format!("{url} has refused the call as stale")))
    }
}

/// Encodes a request. Unlike [`codec::encode`], this is compiled only once.
pub fn encode_request(request: &Request) -> Vec<u8> {
    codec::encode(request)
}

fn encode(request: &Request, url: &str) -> Result<Bytes, CallError> {
    let encoded = Bytes::from(encode_request(request));
    let len = encoded.len();
    if len > PAYLOAD_BYTES_MAX {
        let text =
            format!("a call of {len} bytes to {url}, at most {PAYLOAD_BYTES_MAX} are possible");
        return Err(CallError::NotSent(text));
    }
    Ok(encoded)
}

/// For [`Bug::NextVersion`](sagedb_base::planted::Bug::NextVersion): its encoding of the request.
#[cfg(feature = "planted-bugs")]
fn planted_next(request: &Request, version: u8) -> Request {
    let request = request.clone();
    if version > versions::NEWEST { Request::Next(Box::new(request)) } else { request }
}

impl Inner {
    /// The open connection. Opens it if necessary.
    async fn connected(&self, deadline: Deadline) -> Result<Arc<CallConnection>, CallError> {
        let url = &self.target.url;
        if deadline.has_passed() {
            return Err(CallError::NotSent(format!("no time was left for a call to {url}")));
        }

        let (attempt, started) = self.attempt()?;
        let until = Instant::from(deadline.instant()).min(started + DIAL_WAIT);
        match timeout_at(until, attempt).await {
            Ok(ended) => ended.result,
            Err(_late) => Err(CallError::NotSent(format!("{url} did not respond in time"))),
        }
    }

    /// The last attempt, while it lasts or its connection is open. Otherwise a new one. Returns its
    /// start, too.
    fn attempt(&self) -> Result<(ConnectAttempt, Instant), CallError> {
        let mut link = self.link.lock();
        let mut number = 1;
        if let Some(last) = &*link {
            let ended = last.attempt.clone().now_or_never();
            let Some((since, closed)) = ended.and_then(|ended| Some((ended.at, ended.closed()?)))
            else {
                return Ok((last.attempt.clone(), last.started));
            };

            // Back off further, unless the last connection has stayed open for a while.
            if closed.at.duration_since(since) < RECONNECT_BACKOFF_MAX {
                if Instant::now() < closed.at + last.pause {
                    return Err(CallError::NotSent(closed.reason));
                }
                number = last.number.saturating_add(1);
            }
        }

        let attempt = dial(self.dialer.clone(), self.target.clone());
        let pause = backoff(number, host::jitter());
        let started = Instant::now();
        *link = Some(Link { attempt: attempt.clone(), started, number, pause });
        Ok((attempt, started))
    }
}

/// The last attempt to connect.
#[derive(Debug)]
struct Link {
    attempt: ConnectAttempt,
    started: Instant,
    /// Counts consecutive failed attempts and connections that break at once.
    number: u32,
    /// The backoff if this one fails, too.
    pause: Duration,
}

/// An attempt to connect, which several calls can wait for.
type ConnectAttempt = Shared<BoxFuture<'static, ConnectOutcome>>;

/// The result of an attempt, and when it ended.
#[derive(Clone, Debug)]
struct ConnectOutcome {
    result: Result<Arc<CallConnection>, CallError>,
    at: Instant,
}

impl ConnectOutcome {
    /// Why and since when there is no connection, if there is none.
    fn closed(&self) -> Option<Closed> {
        match &self.result {
            Ok(calls) => calls.closed(),
            Err(error) => Some(Closed { reason: error.to_string(), at: self.at }),
        }
    }
}

/// Connects in a task of its own, so that no call's deadline ends the attempt.
fn dial(dialer: Dialer, target: RpcTarget) -> ConnectAttempt {
    // Only Raft peers name themselves. Their connections must not wait for clients.
    let is_peer = dialer.from.is_some();
    let dialing = async move {
        let deadline = Deadline::after(DIAL_TIMEOUT);
        let connected = dialer.connect(&target, Lane::Calls, deadline).await;
        if let Err(error) = &connected {
            tracing::debug!(url = target.url, %error, "connecting failed");
        }
        let result =
            connected.map(|connection| Arc::new(CallConnection::start(connection, target.url)));
        ConnectOutcome { result, at: Instant::now() }
    };

    let dialing =
        if is_peer { tokio::spawn(on_raft_threads(dialing)) } else { tokio::spawn(dialing) };
    let cancelled = |_| {
        let text = "the attempt to connect was cancelled".into();
        ConnectOutcome { result: Err(CallError::NotSent(text)), at: Instant::now() }
    };
    AbortOnDropHandle::new(dialing)
        .map(move |ended| ended.unwrap_or_else(cancelled))
        .boxed()
        .shared()
}

/// The backoff after this many failures. It doubles from [`RECONNECT_BACKOFF_MIN`] to
/// [`RECONNECT_BACKOFF_MAX`]. `jitter`, from 0 to 1, shortens it by up to a half, so that clients
/// don't reconnect at the same time.
fn backoff(failures: u32, jitter: f64) -> Duration {
    let doublings = failures.saturating_sub(1).min(16);
    let full = RECONNECT_BACKOFF_MIN.saturating_mul(1 << doublings).min(RECONNECT_BACKOFF_MAX);
    full.mul_f64(1.0 - jitter.clamp(0.0, 1.0) / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_its_limit_and_is_at_most_halved() {
        assert_eq!(backoff(1, 0.0), RECONNECT_BACKOFF_MIN);
        assert_eq!(backoff(2, 0.0), RECONNECT_BACKOFF_MIN * 2);
        assert_eq!(backoff(3, 1.0), RECONNECT_BACKOFF_MIN * 2);
        assert_eq!(backoff(7, 0.0), RECONNECT_BACKOFF_MAX);
        assert_eq!(backoff(u32::MAX, 0.0), RECONNECT_BACKOFF_MAX);
        assert_eq!(backoff(u32::MAX, 1.0), RECONNECT_BACKOFF_MAX / 2);
    }
}
