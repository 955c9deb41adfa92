//! Pairs each request to a group with the type of its reply, and with its rule for retries. Only
//! this module handles a reply of the wrong kind.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use parking_lot::Mutex;
use sagedb_base::metadata::{ClusterMetadata, MetadataKind};
use sagedb_protocol::blocking::{
    BlockingReply, BlockingRequest, Cancel, Park, Parked, Poll, Polled,
};
use sagedb_protocol::command::{Action, Outcome};
use sagedb_protocol::cross_shard::{Phase, StepReply, TxnMessage, TxnOperation};
use sagedb_protocol::kv::{Get, GetAll, KvReply, KvRequest, Read, ReadAll, WriteRequest, Written};
use sagedb_protocol::moves::replacement::{Findings, Inquiry};
use sagedb_protocol::output::PipelineReply;
use sagedb_protocol::peer::{Request, Response, TimeStep};
use sagedb_protocol::redis::Query;
use sagedb_protocol::search::{GroupSearch, SearchReply};
use sagedb_protocol::watch::{ServedBy, WatchBatch, WatchRequest};
use sagedb_types::deadline::WireDeadline;
use sagedb_types::error::Error;
use sagedb_types::http::members::MemberChange;
use sagedb_types::http::ring::ShardingAdvice;
use sagedb_types::ids::{Index, RequestId};
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::{DatedScan, Found, GroupScan, Scan};
use sagedb_types::kv::write_id::{SessionWriteId, WriteId};

/// A request to a group.
pub(crate) trait Call: Sync {
    type Reply: Send;

    fn kind(&self) -> RequestKind;

    /// The id of the write that this call commits, if it is from a coordinator's session.
    fn write_id(&self) -> Option<SessionWriteId> {
        None
    }

    /// The message for one attempt.
    fn request(&self, attempt: Attempt) -> Request;

    /// The result in a response, or `None` if the response does not match the request.
    fn reply(response: Response) -> Option<Result<Self::Reply, Error>>;
}

/// A [`Call`] of any type that waits for its reply. Retry loops take this, so that each is compiled
/// once, and not for each type of call.
pub(crate) trait AnyCall: Sync {
    fn kind(&self) -> RequestKind;

    /// See [`Call::write_id`].
    fn write_id(&self) -> Option<SessionWriteId>;

    /// The message for one attempt.
    fn request(&self, attempt: Attempt) -> Request;

    /// Keeps the reply in a response, or returns its error. Returns `None` if the response does not
    /// match the request.
    fn accept(&self, response: Response) -> Option<Result<(), Error>>;
}

/// A call, and the place for its reply.
pub(crate) struct PendingCall<'a, C: Call> {
    call: &'a C,
    reply: Mutex<Option<C::Reply>>,
}

impl<'a, C: Call> PendingCall<'a, C> {
    pub(crate) fn new(call: &'a C) -> Self {
        Self { call, reply: Mutex::new(None) }
    }

    /// The reply, after [`AnyCall::accept`] has succeeded.
    pub(crate) fn into_reply(self) -> C::Reply {
        self.reply.into_inner().expect("a call succeeds only by accepting a reply")
    }
}

impl<C: Call> AnyCall for PendingCall<'_, C> {
    fn kind(&self) -> RequestKind {
        self.call.kind()
    }

    fn write_id(&self) -> Option<SessionWriteId> {
        self.call.write_id()
    }

    fn request(&self, attempt: Attempt) -> Request {
        self.call.request(attempt)
    }

    fn accept(&self, response: Response) -> Option<Result<(), Error>> {
        let result = C::reply(response)?;
        Some(result.map(|reply| *self.reply.lock() = Some(reply)))
    }
}

/// One attempt to send a [`Call`].
pub(crate) struct Attempt {
    pub(crate) deadline: WireDeadline,
    /// The id that the client gave the request.
    pub(crate) id: Option<RequestId>,
    /// Whether this is the first attempt; see [`Request::Kv`]. `false` is always safe.
    pub(crate) is_first: bool,
}

impl Attempt {
    fn of(self, request: KvRequest) -> Request {
        let Self { deadline, id, is_first } = self;
        Request::Kv { request, deadline, id, is_first_attempt: is_first }
    }
}

/// Which members can answer a request, and whether it can be retried.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestKind {
    /// A write or another command that must not be retried if its outcome is unknown.
    Write,
    /// A write with an id, or a command that takes effect only once. It can be retried.
    IdempotentWrite,
    /// A linearizable read. Only the leader can answer, and only the leader takes writes.
    LeaderRead,
    /// A stale read: any member can answer.
    AnyRead,
}

impl RequestKind {
    fn read(consistency: Consistency) -> Self {
        match consistency {
            Consistency::Linearizable => Self::LeaderRead,
            Consistency::Stale => Self::AnyRead,
        }
    }

    /// Whether any member can answer, not only the leader.
    pub(crate) fn is_for_any(self) -> bool {
        match self {
            Self::AnyRead => true,
            Self::Write | Self::IdempotentWrite | Self::LeaderRead => false,
        }
    }
}

impl Call for Get {
    type Reply = Read;

    fn kind(&self) -> RequestKind {
        RequestKind::read(self.consistency)
    }

    fn request(&self, attempt: Attempt) -> Request {
        attempt.of(KvRequest::Get(self.clone()))
    }

    fn reply(response: Response) -> Option<Result<Read, Error>> {
        match response {
            Response::Kv(Ok(KvReply::Read(reply))) => Some(Ok(reply)),
            other => kv_error(other),
        }
    }
}

impl Call for GetAll {
    type Reply = ReadAll;

    fn kind(&self) -> RequestKind {
        RequestKind::LeaderRead
    }

    fn request(&self, attempt: Attempt) -> Request {
        attempt.of(KvRequest::GetAll(self.clone()))
    }

    fn reply(response: Response) -> Option<Result<ReadAll, Error>> {
        match response {
            Response::Kv(Ok(KvReply::ReadAll(reply))) => Some(Ok(reply)),
            other => kv_error(other),
        }
    }
}

impl Call for Query {
    type Reply = PipelineReply;

    fn kind(&self) -> RequestKind {
        RequestKind::LeaderRead
    }

    fn request(&self, attempt: Attempt) -> Request {
        attempt.of(KvRequest::Query(self.clone()))
    }

    fn reply(response: Response) -> Option<Result<PipelineReply, Error>> {
        match response {
            Response::Kv(Ok(KvReply::Queried(PipelineReply::Replies(all)))) if all.is_empty() => {
                None
            }
            Response::Kv(Ok(KvReply::Queried(reply))) => Some(Ok(reply)),
            other => kv_error(other),
        }
    }
}

impl Call for WriteRequest {
    type Reply = Written;

    fn kind(&self) -> RequestKind {
        if self.write.only_reads() {
            RequestKind::LeaderRead
        } else if self.write_id.is_some() {
            RequestKind::IdempotentWrite
        } else {
            RequestKind::Write
        }
    }

    fn write_id(&self) -> Option<SessionWriteId> {
        if let Some(WriteId::Session(id)) = self.write_id { Some(id) } else { None }
    }

    fn request(&self, attempt: Attempt) -> Request {
        attempt.of(KvRequest::Write(self.clone()))
    }

    fn reply(response: Response) -> Option<Result<Written, Error>> {
        match response {
            Response::Kv(Ok(KvReply::Written(reply))) => Some(Ok(reply)),
            other => kv_error(other),
        }
    }
}

impl Call for Arc<TxnMessage> {
    type Reply = Written;

    fn kind(&self) -> RequestKind {
        RequestKind::IdempotentWrite
    }

    fn write_id(&self) -> Option<SessionWriteId> {
        if matches!(self.phase, Phase::Decide { .. }) { Some(self.txn.write) } else { None }
    }

    fn request(&self, attempt: Attempt) -> Request {
        attempt.of(KvRequest::CrossShard(Arc::clone(self)))
    }

    fn reply(response: Response) -> Option<Result<Written, Error>> {
        match response {
            Response::Kv(Ok(KvReply::Written(reply))) => Some(Ok(reply)),
            other => kv_error(other),
        }
    }
}

impl Call for Arc<TxnOperation> {
    type Reply = StepReply;

    fn kind(&self) -> RequestKind {
        // A step changes no durable state. But with an idempotency key, it may find that an earlier
        // request has committed, and fail before it can say so. That must not read "not applied".
        if self.key.is_some() { RequestKind::IdempotentWrite } else { RequestKind::LeaderRead }
    }

    fn request(&self, attempt: Attempt) -> Request {
        Request::Step { step: Arc::clone(self), deadline: attempt.deadline }
    }

    fn reply(response: Response) -> Option<Result<StepReply, Error>> {
        if let Response::Stepped(result) = response { Some(result) } else { None }
    }
}

impl Call for Scan {
    type Reply = GroupScan;

    fn kind(&self) -> RequestKind {
        RequestKind::read(self.consistency)
    }

    fn request(&self, attempt: Attempt) -> Request {
        Request::Scan { scan: self.clone(), deadline: attempt.deadline, id: attempt.id }
    }

    fn reply(response: Response) -> Option<Result<GroupScan, Error>> {
        match response {
            Response::Scanned(Ok(part)) if is_stuck(&part) => None,
            Response::Scanned(result) => Some(result),
            _ => None,
        }
    }
}

/// A scan whose reply names the group's last flush.
pub(crate) struct Dated<'a>(pub(crate) &'a Scan);

impl Call for Dated<'_> {
    type Reply = DatedScan;

    fn kind(&self) -> RequestKind {
        RequestKind::read(self.0.consistency)
    }

    fn request(&self, attempt: Attempt) -> Request {
        Request::DatedScan { scan: self.0.clone(), deadline: attempt.deadline, id: attempt.id }
    }

    fn reply(response: Response) -> Option<Result<DatedScan, Error>> {
        match response {
            Response::DatedScan(Ok(dated)) if is_stuck(&dated.part) => None,
            Response::DatedScan(result) => Some(result),
            _ => None,
        }
    }
}

/// Whether a page promises more keys, but has none to resume from.
fn is_stuck(part: &GroupScan) -> bool {
    matches!(&part.found, Found::Page { items, more: true } if items.is_empty())
}

impl Call for WatchRequest {
    type Reply = WatchBatch;

    fn kind(&self) -> RequestKind {
        if self.served_by == ServedBy::Anyone {
            RequestKind::AnyRead
        } else {
            RequestKind::LeaderRead
        }
    }

    fn request(&self, attempt: Attempt) -> Request {
        Request::Watch { request: self.clone(), deadline: attempt.deadline }
    }

    fn reply(response: Response) -> Option<Result<WatchBatch, Error>> {
        if let Response::Watched(result) = response { Some(result) } else { None }
    }
}

/// Implements [`Call`] for a request about parked commands, given its [`RequestKind`] and reply.
macro_rules! blocking_call {
    ($request:ident, $kind:ident, $variant:ident($reply:ty)) => {
        impl Call for $request {
            type Reply = $reply;

            fn kind(&self) -> RequestKind {
                RequestKind::$kind
            }

            fn request(&self, attempt: Attempt) -> Request {
                let request = BlockingRequest::$request(self.to_owned());
                Request::Blocking { request, deadline: attempt.deadline }
            }

            fn reply(response: Response) -> Option<Result<$reply, Error>> {
                match response {
                    Response::Blocking(Ok(BlockingReply::$variant(reply))) => Some(Ok(reply)),
                    Response::Blocking(Err(error)) => Some(Err(error)),
                    _ => None,
                }
            }
        }
    };
}

blocking_call!(Park, IdempotentWrite, Parked(Parked));
blocking_call!(Cancel, IdempotentWrite, Cancelled(Written));
blocking_call!(Poll, LeaderRead, Polled(Polled));

/// A call that counts its attempts.
pub(crate) struct Counted<'a, C>(pub(crate) C, pub(crate) &'a AtomicU32);

impl<C: Call> Call for Counted<'_, C> {
    type Reply = C::Reply;

    fn kind(&self) -> RequestKind {
        self.0.kind()
    }

    fn request(&self, attempt: Attempt) -> Request {
        self.1.fetch_add(1, Relaxed);
        self.0.request(attempt)
    }

    fn reply(response: Response) -> Option<Result<C::Reply, Error>> {
        C::reply(response)
    }
}

impl Call for MemberChange {
    type Reply = Option<String>;

    fn kind(&self) -> RequestKind {
        RequestKind::IdempotentWrite
    }

    fn request(&self, _: Attempt) -> Request {
        Request::ChangeMembers(self.clone())
    }

    fn reply(response: Response) -> Option<Result<Option<String>, Error>> {
        if let Response::MembersChanged(result) = response { Some(result) } else { None }
    }
}

/// Asks for the entry that a replica must have applied to serve all acknowledged writes.
pub(crate) struct ReadIndex;

impl Call for ReadIndex {
    type Reply = Index;

    fn kind(&self) -> RequestKind {
        RequestKind::LeaderRead
    }

    fn request(&self, attempt: Attempt) -> Request {
        Request::ReadIndex { deadline: attempt.deadline }
    }

    fn reply(response: Response) -> Option<Result<Index, Error>> {
        if let Response::ReadIndex(result) = response { Some(result) } else { None }
    }
}

/// Steps a group's time forward, if it is behind.
pub(crate) struct StepTime;

impl Call for StepTime {
    type Reply = TimeStep;

    fn kind(&self) -> RequestKind {
        RequestKind::IdempotentWrite
    }

    fn request(&self, attempt: Attempt) -> Request {
        Request::StepTime { deadline: attempt.deadline }
    }

    fn reply(response: Response) -> Option<Result<TimeStep, Error>> {
        if let Response::TimeStepped(result) = response { Some(result) } else { None }
    }
}

impl Call for Inquiry {
    type Reply = Box<Findings>;

    fn kind(&self) -> RequestKind {
        RequestKind::LeaderRead
    }

    fn request(&self, attempt: Attempt) -> Request {
        Request::Inquire { inquiry: self.clone(), deadline: attempt.deadline }
    }

    fn reply(response: Response) -> Option<Result<Box<Findings>, Error>> {
        if let Response::Findings(result) = response { Some(result) } else { None }
    }
}

/// Proposes a change that is not a client's write.
pub(crate) struct Propose<'a> {
    pub(crate) kind: RequestKind,
    /// Called for each attempt.
    pub(crate) action: &'a (dyn Fn() -> Action + Sync),
}

impl Call for Propose<'_> {
    type Reply = (Index, Outcome);

    fn kind(&self) -> RequestKind {
        self.kind
    }

    fn request(&self, attempt: Attempt) -> Request {
        Request::Propose { action: (self.action)(), deadline: attempt.deadline }
    }

    fn reply(response: Response) -> Option<Result<(Index, Outcome), Error>> {
        if let Response::Proposed(result) = response { Some(result) } else { None }
    }
}

impl Call for GroupSearch {
    type Reply = SearchReply;

    fn kind(&self) -> RequestKind {
        RequestKind::read(self.consistency)
    }

    fn request(&self, attempt: Attempt) -> Request {
        Request::Search { search: Box::new(self.clone()), deadline: attempt.deadline }
    }

    fn reply(response: Response) -> Option<Result<SearchReply, Error>> {
        if let Response::Searched(result) = response { Some(result) } else { None }
    }
}

/// Reads cluster metadata, if it is newer than a known version.
#[derive(Clone, Copy)]
pub(crate) struct ReadMetadata {
    pub(crate) kind: MetadataKind,
    pub(crate) known: u64,
    pub(crate) consistency: Consistency,
}

impl Call for ReadMetadata {
    type Reply = Option<ClusterMetadata>;

    fn kind(&self) -> RequestKind {
        RequestKind::read(self.consistency)
    }

    fn request(&self, attempt: Attempt) -> Request {
        let Self { kind, known, consistency } = *self;
        let deadline = attempt.deadline;
        match kind {
            MetadataKind::Users => Request::Users { known, consistency, deadline },
            MetadataKind::Settings => Request::Settings { known, consistency, deadline },
            MetadataKind::Catalog => Request::Catalog { known, consistency, deadline },
        }
    }

    fn reply(response: Response) -> Option<Result<Self::Reply, Error>> {
        if let Response::Metadata(result) = response { Some(result) } else { None }
    }
}

/// See [`Request::Advice`].
pub(crate) struct ReadAdvice;

impl Call for ReadAdvice {
    type Reply = ShardingAdvice;

    fn kind(&self) -> RequestKind {
        RequestKind::read(Consistency::Linearizable)
    }

    fn request(&self, attempt: Attempt) -> Request {
        Request::Advice { deadline: attempt.deadline }
    }

    fn reply(response: Response) -> Option<Result<Self::Reply, Error>> {
        let Response::Advice(result) = response else { return None };
        Some(result.map(|advice| *advice.0))
    }
}

/// The error in a response to a [`KvRequest`]. Any other response does not match the request.
fn kv_error<T>(response: Response) -> Option<Result<T, Error>> {
    if let Response::Kv(Err(error)) = response { Some(Err(error)) } else { None }
}
