//! The in-flight calls of a connection. Decides whether a call without a reply was sent.
//!
//! A call is *queued* until the writer takes it. The writer takes calls under the same lock under
//! which they are cancelled, and before it writes any of their bytes. So a call that is still
//! queued when its deadline passes or the connection ends was certainly not sent
//! ([`CallError::NotSent`]). Any other call without a reply may have been ([`CallError::Lost`],
//! [`CallError::Late`]). Ids increase from call to call and are sent in this order. So a server
//! that stops can name the first call that it will not serve.
//!
//! The writer takes calls only while the [window](crate::window) is open, and checks the clients of
//! each write as it takes it. Small calls pass large ones, but each batch includes the oldest call,
//! so none starves. A write whose check is undecided keeps its position, and holds no other call
//! up.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use sagedb_base::limits::{CALLS_IN_FLIGHT_MAX, WRITE_BATCH_BYTES};
use sagedb_base::presence::{ClientLeft, Verdict};
use sagedb_protocol::peer::Request;
use sagedb_types::timeouts::distance;
use sagedb_types::{codec, host};
use tokio::sync::oneshot;

use crate::CallError;
use crate::frame::{Frame, FrameKind};
use crate::window::{Offset, SendWindow};
use crate::writes::WriteCheck;

/// The most bytes in the send queue of one connection. One larger frame may be queued alone.
const SEND_QUEUE_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Calls of at most this many bytes are sent ahead of larger ones.
const SMALL_BYTES_MAX: usize = 16 * 1024;

/// The result of a call: the encoded reply, or the reason why there is none. `None` for a write
/// that is [stale](crate::writes), and was not executed.
pub(super) type CallResult = Result<Option<Bytes>, CallError>;

/// The in-flight calls of one connection.
#[derive(Debug)]
pub(super) struct InFlightCalls {
    url: String,
    /// When the hello was sent.
    opened: Instant,
    table: Mutex<CallTable>,
}

/// Why and since when a connection accepts no more calls.
#[derive(Clone, Debug)]
pub(super) struct Closed {
    /// The human-readable reason.
    pub(super) reason: String,
    /// When it ended.
    pub(super) at: tokio::time::Instant,
}

/// Identifies a call for its caller. The call gets its id only when it is sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Ticket(u64);

#[derive(Debug, Default)]
struct CallTable {
    /// In the order of the tickets.
    queue: VecDeque<QueuedCall>,
    queued_bytes: usize,
    next_ticket: u64,
    /// By id.
    sent: BTreeMap<u64, SentCall>,
    next_id: u64,
    window: SendWindow,
    closed: Option<Closed>,
}

#[derive(Debug)]
struct QueuedCall {
    ticket: Ticket,
    request: Bytes,
    check: Option<WriteCheck>,
    /// Whether the call waits for [`InFlightCalls::recheck`].
    is_undecided: bool,
    result: oneshot::Sender<CallResult>,
}

#[derive(Debug)]
struct SentCall {
    ticket: Ticket,
    end: Offset,
    result: oneshot::Sender<CallResult>,
}

impl InFlightCalls {
    /// A connection to `url` without calls, whose hello was sent at `opened`.
    pub(super) fn new(url: String, opened: Instant) -> Self {
        Self { url, opened, table: Mutex::default() }
    }

    /// Queues a call. The receiver gets its result. A client's write has a check.
    pub(super) fn queue(
        &self,
        request: Bytes,
        check: Option<WriteCheck>,
    ) -> Result<(Ticket, oneshot::Receiver<CallResult>), CallError> {
        let mut table = self.table.lock();
        if let Some(closed) = &table.closed {
            return Err(CallError::NotSent(closed.reason.clone()));
        }
        let bytes = table.queued_bytes + request.len();
        if table.open() >= CALLS_IN_FLIGHT_MAX
            || (bytes > SEND_QUEUE_BYTES_MAX && !table.queue.is_empty())
        {
            return Err(CallError::Overloaded(self.url.clone()));
        }

        let (result, receiver) = oneshot::channel();
        let ticket = Ticket(table.next_ticket);
        table.next_ticket += 1;
        table.queued_bytes = bytes;
        table.queue.push_back(QueuedCall { ticket, request, check, is_undecided: false, result });
        Ok((ticket, receiver))
    }

    /// The number of calls that wait to be sent.
    pub(super) fn queued(&self) -> usize {
        self.table.lock().queue.len()
    }

    /// The number of calls without a result.
    pub(super) fn open(&self) -> usize {
        self.table.lock().open()
    }

    /// Whether a call or a ping was sent, and waits for its reply.
    pub(super) fn is_owed_replies(&self) -> bool {
        let table = self.table.lock();
        !table.sent.is_empty() || table.window.has_pings()
    }

    /// A time as the server gets it: in microseconds since the hello.
    pub(super) fn clock_us(&self, time: Instant) -> u64 {
        u64::try_from((time - self.opened).as_micros()).unwrap_or_default()
    }

    /// Takes queued calls while the window is open, up to about [`WRITE_BATCH_BYTES`]. From now on
    /// they may have been sent. Returns whether a write needs a [recheck](Self::recheck).
    pub(super) fn take(&self, batch: &mut Vec<Frame>) -> bool {
        let table = &mut *self.table.lock();
        if table.queue.is_empty() {
            return false;
        }

        // This precedes the checks, so a pause of the process makes no write look newer than it is.
        let now = host::now();
        if !table.window.is_open(now) {
            return false;
        }

        // First the small calls, and then all others. Each pass takes at least its oldest call.
        let now_us = self.clock_us(now);
        let mut bytes = 0;
        for call_bytes_max in [SMALL_BYTES_MAX, usize::MAX] {
            let mut index = 0;
            while let Some(kind) = table.find_sendable(&mut index, call_bytes_max, now) {
                let frame = table.send(index, kind, now_us);
                bytes += frame.payload.len();
                batch.push(frame);
                if bytes >= WRITE_BATCH_BYTES || !table.window.is_open(now) {
                    break;
                }
            }
        }

        if table.window.needs_ping() {
            batch.push(table.ping(now));
        }
        table.queue.iter().any(|call| call.is_undecided)
    }

    /// Repeats the checks that were undecided. Returns whether some still are.
    pub(super) fn recheck(&self) -> bool {
        let now = host::now();
        let mut has_undecided = false;
        for call in self.table.lock().queue.iter_mut().filter(|call| call.is_undecided) {
            call.is_undecided = call.check_clients(now) == Ok(None);
            has_undecided |= call.is_undecided;
        }
        has_undecided
    }

    /// Passes a reply to its caller, unless the call was cancelled.
    pub(super) fn reply(&self, id: u64, reply: Option<Bytes>) {
        let mut table = self.table.lock();
        let Some(call) = table.sent.remove(&id) else {
            let round_trip = distance::to(&self.url).unwrap_or_default();
            return table.window.record_pong(id, round_trip, host::now());
        };
        table.window.record_reply(call.end);
        drop(table);

        // The receiver may have been dropped meanwhile.
        call.result.send(Ok(reply)).ok();
    }

    /// Removes a call whose caller no longer waits, and returns its error. Returns `None` if the
    /// call already has a result.
    pub(super) fn withdraw(&self, ticket: Ticket) -> Option<CallError> {
        let mut table = self.table.lock();
        if let Ok(index) = table.queue.binary_search_by_key(&ticket, |call| call.ticket) {
            table.dequeue(index);
            let text = format!("the call to {} could not be sent in time", self.url);
            return Some(CallError::NotSent(text));
        }

        // The search is short, because the oldest calls time out first.
        let (&id, _) = table.sent.iter().find(|(_, call)| call.ticket == ticket)?;
        table.sent.remove(&id);
        Some(CallError::Late(format!("no reply from {} in time", self.url)))
    }

    /// Ends the calls from `first` on, which the server has not read and will not read. It will
    /// still reply to those before.
    pub(super) fn go_away(&self, first: u64, reason: &str) {
        let mut table = self.table.lock();
        let not_sent = self.not_sent(reason);
        table.refuse(format!("{}: {reason}", self.url), &not_sent);

        for call in table.sent.split_off(&first).into_values() {
            call.result.send(Err(not_sent.clone())).ok();
        }
    }

    /// Ends all calls and accepts no new ones, because the connection has ended.
    pub(super) fn close(&self, reason: &str) {
        let mut table = self.table.lock();
        let url = &self.url;
        table.refuse(format!("the connection to {url} was lost: {reason}"), &self.not_sent(reason));

        for call in std::mem::take(&mut table.sent).into_values() {
            let error = CallError::Lost(format!("the reply from {url} was lost: {reason}"));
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
        table.closed.is_some() && table.sent.is_empty()
    }

    fn not_sent(&self, reason: &str) -> CallError {
        CallError::NotSent(format!("the call was not sent to {}: {reason}", self.url))
    }
}

impl QueuedCall {
    /// The kind of frame in which the call may be sent now; `None` while its check is undecided.
    fn check_clients(&mut self, now: Instant) -> Result<Option<FrameKind>, ClientLeft> {
        let Some(check) = &mut self.check else { return Ok(Some(FrameKind::Call)) };
        Ok(match check.clients.poll(now)? {
            Verdict::Present if check.is_refusable => Some(FrameKind::Write),
            Verdict::Present | Verdict::Exempt => Some(FrameKind::Call),
            Verdict::Undecided => None,
        })
    }
}

impl CallTable {
    fn open(&self) -> usize {
        self.queue.len() + self.sent.len()
    }

    fn dequeue(&mut self, index: usize) -> QueuedCall {
        let call = self.queue.remove(index).expect("the call is in the queue");
        self.queued_bytes -= call.request.len();
        call
    }

    /// Advances `index` to the next queued call of at most this size that may be sent, and returns
    /// the kind of its frame. On the way, drops the writes of clients that have left.
    fn find_sendable(
        &mut self,
        index: &mut usize,
        bytes_max: usize,
        now: Instant,
    ) -> Option<FrameKind> {
        loop {
            let call = self.queue.get_mut(*index)?;
            if call.is_undecided || call.request.len() > bytes_max {
                *index += 1;
                continue;
            }

            match call.check_clients(now) {
                Ok(Some(kind)) => return Some(kind),
                Ok(None) => call.is_undecided = true,
                Err(ClientLeft) => {
                    self.dequeue(*index).result.send(Err(CallError::Abandoned)).ok();
                }
            }
        }
    }

    /// Gives a queued call its id, and returns its frame. The id of a write is the time of its
    /// check.
    fn send(&mut self, index: usize, kind: FrameKind, checked_us: u64) -> Frame {
        if kind == FrameKind::Write {
            self.next_id = self.next_id.max(checked_us);
        }

        let QueuedCall { ticket, request, result, .. } = self.dequeue(index);
        let id = self.take_id();
        let end = self.window.record_call(request.len());
        self.sent.insert(id, SentCall { ticket, end, result });
        Frame { kind, id, payload: request }
    }

    /// A call that each server answers at once, if only with a refusal.
    fn ping(&mut self, now: Instant) -> Frame {
        let id = self.take_id();
        self.window.record_ping(id, now);
        Frame { kind: FrameKind::Call, id, payload: codec::encode(&Request::Ping).into() }
    }

    fn take_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id - 1
    }

    /// Accepts no more calls, and ends the queued ones with this error.
    fn refuse(&mut self, reason: String, error: &CallError) {
        self.closed.get_or_insert_with(|| Closed { reason, at: tokio::time::Instant::now() });
        self.queued_bytes = 0;
        for call in self.queue.drain(..) {
            call.result.send(Err(error.clone())).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending() -> InFlightCalls {
        InFlightCalls::new("http://there".into(), Instant::now())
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
        assert!(matches!(pending.withdraw(Ticket(1)), Some(CallError::NotSent(_))));
        assert_eq!(take(&pending), [0, 1]);
        assert_eq!(pending.open(), 2);
        assert!(matches!(pending.withdraw(Ticket(0)), Some(CallError::Late(_))));
        pending.reply(0, Some(Bytes::new()));
        pending.reply(99, Some(Bytes::new()));
        assert_eq!(pending.open(), 1);
        assert_eq!(pending.withdraw(Ticket(0)), None);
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
        assert!(matches!(pending.withdraw(Ticket(1)), Some(CallError::Late(_))));
        assert!(pending.has_ended());
    }

    #[test]
    fn a_queued_call_ends_whatever_the_stopping_server_announces() {
        let pending = pending();
        let mut calls = queue(&pending, 2);
        pending.go_away(u64::MAX, "stopping");
        assert_eq!(results(&mut calls), "nn");
        assert_eq!(pending.withdraw(Ticket(1)), None);
    }

    #[test]
    fn calls_stay_queued_until_a_large_one_has_arrived_and_then_small_ones_go_first() {
        const LARGE: usize = WRITE_BATCH_BYTES / 2;
        let pending = pending();
        let _large =
            [1, 3, 3].map(|size| pending.queue(vec![0; size * LARGE].into(), None).unwrap());
        assert_eq!(take(&pending), [0, 1], "a large call and a ping");

        let _small = queue(&pending, 2);
        assert!(take(&pending).is_empty());
        assert!(matches!(pending.withdraw(Ticket(3)), Some(CallError::NotSent(_))));

        pending.reply(1, Some(Bytes::new()));
        let mut batch = Vec::new();
        pending.take(&mut batch);
        let sizes: Vec<_> = batch.iter().map(|frame| frame.payload.len()).collect();
        assert_eq!(sizes, [4, 3 * LARGE, 1]);
    }

    #[test]
    fn calls_and_bytes_are_limited() {
        let pending = pending();
        let half = Bytes::from(vec![0; SEND_QUEUE_BYTES_MAX / 2]);
        pending.queue(half.clone(), None).unwrap();
        pending.queue(half.clone(), None).unwrap();
        assert!(matches!(pending.queue(half, None), Err(CallError::Overloaded(_))));
        assert_eq!(take(&pending), [0, 1], "a large call and its ping are a batch of their own");
        let rest = u64::try_from(CALLS_IN_FLIGHT_MAX).unwrap() - 2;
        let _calls = queue(&pending, rest);
        assert!(matches!(pending.queue(Bytes::new(), None), Err(CallError::Overloaded(_))));
        pending.withdraw(Ticket(0));
        pending.queue(Bytes::new(), None).unwrap();
    }
}
