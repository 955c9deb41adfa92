//! The in-flight calls of a connection. Decides whether a call without a reply was sent.
//!
//! A call is *queued* until the writer takes it. The writer takes calls under the same lock under
//! which they are cancelled, and before it writes any of their bytes. So a call that is still
//! queued when its deadline passes or the connection ends was certainly not sent
//! ([`CallError::NotSent`]). Any other call without a reply may have been ([`CallError::Lost`],
//! [`CallError::Late`]). Ids increase from call to call and are sent in this order. So a server
//! that stops can name the first call that it will not serve.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sagedb_base::limits::{CALLS_IN_FLIGHT_MAX, WRITE_BATCH_BYTES};
use sagedb_base::presence::GAP_MIN;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::CallError;
use crate::frame::{Frame, FrameKind};

/// The most bytes in the send queue of one connection. One larger frame may be queued alone.
const SEND_QUEUE_BYTES_MAX: usize = 128 * 1024 * 1024;

/// The result of a call: the encoded reply, or the reason why there is none. `None` for a write
/// that is [stale](crate::writes), and was not executed.
pub(super) type CallResult = Result<Option<Bytes>, CallError>;

/// The in-flight calls of one connection.
#[derive(Debug)]
pub(super) struct InFlightCalls {
    url: String,
    table: Mutex<CallTable>,
}

/// Why and since when a connection accepts no more calls.
#[derive(Clone, Debug)]
pub(super) struct Closed {
    /// The human-readable reason.
    pub(super) reason: String,
    /// When it ended.
    pub(super) at: Instant,
}

#[derive(Debug, Default)]
struct CallTable {
    calls: BTreeMap<u64, InFlightCall>,
    queue: VecDeque<u64>,
    queued_bytes: usize,
    next_id: u64,
    closed: Option<Closed>,
}

#[derive(Debug)]
struct InFlightCall {
    /// The encoded request, until the writer takes it.
    queued: Option<Bytes>,
    kind: FrameKind,
    result: oneshot::Sender<CallResult>,
}

impl InFlightCalls {
    /// A connection to `url` without calls.
    pub(super) fn new(url: String) -> Self {
        Self { url, table: Mutex::default() }
    }

    /// Queues a call. The receiver gets its result. A client's write has the time of its check, in
    /// microseconds since the hello.
    pub(super) fn queue(
        &self,
        request: Bytes,
        checked_us: Option<u64>,
    ) -> Result<(u64, oneshot::Receiver<CallResult>), CallError> {
        let mut table = self.table.lock();
        if let Some(closed) = &table.closed {
            return Err(CallError::NotSent(closed.reason.clone()));
        }
        let bytes = table.queued_bytes + request.len();
        if table.calls.len() >= CALLS_IN_FLIGHT_MAX
            || (bytes > SEND_QUEUE_BYTES_MAX && !table.queue.is_empty())
        {
            return Err(CallError::Overloaded(self.url.clone()));
        }

        let (result, receiver) = oneshot::channel();
        let id = table.next_id.max(checked_us.unwrap_or(0));
        table.next_id = id + 1;
        // After a pause of this thread, newer writes may have overtaken this one. Its id would then
        // hide its age from the server.
        if checked_us.is_some_and(|checked| Duration::from_micros(id - checked) >= GAP_MIN) {
            result.send(Ok(None)).ok();
            return Ok((id, receiver));
        }

        let kind = if checked_us.is_some() { FrameKind::Write } else { FrameKind::Call };
        table.queued_bytes = bytes;
        table.queue.push_back(id);
        table.calls.insert(id, InFlightCall { queued: Some(request), kind, result });
        Ok((id, receiver))
    }

    /// The number of calls that wait to be sent.
    pub(super) fn queued(&self) -> usize {
        self.table.lock().queue.len()
    }

    /// The number of calls without a result.
    pub(super) fn open(&self) -> usize {
        self.table.lock().calls.len()
    }

    /// Takes queued calls, oldest first, up to about [`WRITE_BATCH_BYTES`]. From now on they may
    /// have been sent.
    pub(super) fn take(&self, batch: &mut Vec<Frame>) {
        let mut table = self.table.lock();
        let mut bytes = 0;
        while bytes < WRITE_BATCH_BYTES {
            let Some(id) = table.queue.pop_front() else { return };
            let call = table.calls.get_mut(&id).expect("a queued call is in the table");
            let request = call.queued.take().expect("a call in the queue is queued");
            let frame = Frame { kind: call.kind, id, payload: request };
            table.queued_bytes -= frame.payload.len();
            bytes += frame.payload.len();
            batch.push(frame);
        }
    }

    /// Passes a reply to its caller. Does nothing if the call was cancelled.
    pub(super) fn reply(&self, id: u64, reply: Option<Bytes>) {
        let call = self.table.lock().calls.remove(&id);
        if let Some(call) = call {
            // The receiver may have been dropped meanwhile.
            call.result.send(Ok(reply)).ok();
        }
    }

    /// Removes a call whose caller no longer waits, and returns its error. Returns `None` if the
    /// call already has a result.
    pub(super) fn withdraw(&self, id: u64) -> Option<CallError> {
        let mut table = self.table.lock();
        let call = table.calls.remove(&id)?;
        if let Some(request) = &call.queued {
            table.queued_bytes -= request.len();
            let at = table.queue.binary_search(&id).expect("a queued call is in the queue");
            table.queue.remove(at);
            let text = format!("the call to {} could not be sent in time", self.url);
            Some(CallError::NotSent(text))
        } else {
            Some(CallError::Late(format!("no reply from {} in time", self.url)))
        }
    }

    /// Ends the calls from `first` on, which the server has not read and will not read. It will
    /// still reply to those before.
    pub(super) fn go_away(&self, first: u64, reason: &str) {
        let mut table = self.table.lock();
        table.refuse(format!("{}: {reason}", self.url));

        let calls = std::mem::take(&mut table.calls).into_iter();
        let (refused, accepted): (Vec<_>, Vec<_>) =
            calls.partition(|(id, call)| call.queued.is_some() || *id >= first);
        table.calls.extend(accepted);
        for (_, call) in refused {
            let text = format!("the call was not sent to {}: {reason}", self.url);
            call.result.send(Err(CallError::NotSent(text))).ok();
        }
    }

    /// Ends all calls and accepts no new ones, because the connection has ended.
    pub(super) fn close(&self, reason: &str) {
        let mut table = self.table.lock();
        let url = &self.url;
        table.refuse(format!("the connection to {url} was lost: {reason}"));

        for (_, call) in std::mem::take(&mut table.calls) {
            let error = if call.queued.is_some() {
                CallError::NotSent(format!("the call was not sent to {url}: {reason}"))
            } else {
                CallError::Lost(format!("the reply from {url} was lost: {reason}"))
            };
            call.result.send(Err(error)).ok();
        }
    }

    /// Why the connection accepts no more calls, once it does not.
    pub(super) fn closed(&self) -> Option<Closed> {
        self.table.lock().closed.clone()
    }

    /// Whether the connection accepts no more calls and all calls have a result.
    pub(super) fn has_ended(&self) -> bool {
        let table = self.table.lock();
        table.closed.is_some() && table.calls.is_empty()
    }
}

impl CallTable {
    fn refuse(&mut self, reason: String) {
        self.closed.get_or_insert_with(|| Closed { reason, at: Instant::now() });
        self.queue.clear();
        self.queued_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending() -> InFlightCalls {
        InFlightCalls::new("http://there".into())
    }

    fn queue(pending: &InFlightCalls, count: u64) -> Vec<oneshot::Receiver<CallResult>> {
        (0..count).map(|_| pending.queue(Bytes::from_static(b"call"), None).unwrap().1).collect()
    }

    fn take(pending: &InFlightCalls) -> Vec<u64> {
        let mut batch = Vec::new();
        pending.take(&mut batch);
        batch.into_iter().map(|frame| frame.id).collect()
    }

    /// `.` open, `+` reply, `n` not sent, `l` lost.
    fn results(receivers: &mut [oneshot::Receiver<CallResult>]) -> String {
        let result = |receiver: &mut oneshot::Receiver<CallResult>| match receiver.try_recv() {
            Err(_) => '.',
            Ok(Ok(_)) => '+',
            Ok(Err(CallError::NotSent(_))) => 'n',
            Ok(Err(CallError::Lost(_) | CallError::Late(_))) => 'l',
            Ok(Err(CallError::Overloaded(_) | CallError::Abandoned)) => {
                panic!("a queued call is not refused")
            }
        };
        receivers.iter_mut().map(result).collect()
    }

    #[test]
    fn taken_calls_are_lost_and_queued_calls_were_not_sent() {
        let pending = pending();
        let mut calls = queue(&pending, 3);
        assert_eq!(take(&pending), [0, 1, 2]);
        calls.extend(queue(&pending, 2));
        pending.reply(1, Some(Bytes::new()));
        pending.close("broken");
        assert_eq!(results(&mut calls), "l+lnn");
        assert!(matches!(pending.queue(Bytes::new(), None), Err(CallError::NotSent(_))));
        assert!(take(&pending).is_empty() && pending.has_ended());
    }

    #[test]
    fn a_withdrawn_call_is_never_sent_and_its_reply_is_ignored() {
        let pending = pending();
        let mut calls = queue(&pending, 3);
        assert!(matches!(pending.withdraw(1), Some(CallError::NotSent(_))));
        assert_eq!(take(&pending), [0, 2]);
        assert_eq!(pending.open(), 2);
        assert!(matches!(pending.withdraw(0), Some(CallError::Late(_))));
        pending.reply(0, Some(Bytes::new()));
        pending.reply(1, Some(Bytes::new()));
        pending.reply(99, Some(Bytes::new()));
        assert_eq!(pending.open(), 1);
        assert_eq!(pending.withdraw(0), None);
        assert_eq!(results(&mut calls), "...");
    }

    #[test]
    fn a_stopping_server_still_serves_earlier_calls() {
        let pending = pending();
        let mut calls = queue(&pending, 3);
        take(&pending);
        calls.extend(queue(&pending, 1));
        pending.go_away(2, "stopping");
        assert_eq!(results(&mut calls), "..nn");
        assert!(!pending.has_ended());
        pending.reply(0, Some(Bytes::new()));
        assert!(matches!(pending.withdraw(1), Some(CallError::Late(_))));
        assert!(pending.has_ended());
    }

    #[test]
    fn a_queued_call_ends_whatever_the_stopping_server_announces() {
        let pending = pending();
        let mut calls = queue(&pending, 2);
        pending.go_away(u64::MAX, "stopping");
        assert_eq!(results(&mut calls), "nn");
        assert_eq!(pending.withdraw(1), None);
    }

    #[test]
    fn the_id_of_a_write_never_hides_a_gap() {
        let pending = pending();
        let write = |checked_us| pending.queue(Bytes::new(), Some(checked_us)).unwrap().1;
        let [_, _, mut overtaken] = [9_000_000, 8_999_000, 1_000_000].map(write);
        assert_eq!(take(&pending), [9_000_000, 9_000_001]);
        assert_eq!(overtaken.try_recv(), Ok(Ok(None)));
    }

    #[test]
    fn calls_and_bytes_are_limited() {
        let pending = pending();
        let half = Bytes::from(vec![0; SEND_QUEUE_BYTES_MAX / 2]);
        pending.queue(half.clone(), None).unwrap();
        pending.queue(half.clone(), None).unwrap();
        assert!(matches!(pending.queue(half, None), Err(CallError::Overloaded(_))));
        assert_eq!(take(&pending), [0], "a large call is a batch of its own");
        assert_eq!(take(&pending), [1]);
        let rest = u64::try_from(CALLS_IN_FLIGHT_MAX).unwrap() - 2;
        let _calls = queue(&pending, rest);
        assert!(matches!(pending.queue(Bytes::new(), None), Err(CallError::Overloaded(_))));
        pending.withdraw(0);
        pending.queue(Bytes::new(), None).unwrap();
    }
}
