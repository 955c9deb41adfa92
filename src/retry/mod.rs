//! Sends a request to the members of a group, one after the other, until its outcome is known.
//! After each attempt, a pure function decides the next step.
//!
//! - **A read** changes nothing, so it is retried if another attempt may succeed.
//! - **A write without an id** is retried only if it was certainly not applied: the replica refused
//!   it (`NotLeader`, `Unavailable`), or it was never sent. If its reply is lost, the request ends
//!   with `OutcomeUnknown` at once.
//! - **A write with an id** is idempotent: it takes effect once, however often it is sent. So it is
//!   retried after a lost reply, too. From then on, only a result of the state machine proves what
//!   happened. If there is none in time, the request ends with `OutcomeUnknown`, whatever the last
//!   attempt returned (`docs/decisions/writes.md`).
//! - **A write whose client has left** during an outage is not sent again
//!   ([`presence`]). A failover counts as an outage, however short it is.
//! - **`WrongShard`** ends a request: no member of this group can answer it. The coordinator
//!   redirects it to the group that owns the key now.
//! - **Overload** ends a request at once, so that retries don't add to it. So does a leader without
//!   memory or disk space: no other member can take the write in its place.
//!
//! Redis clients state no timeout, so their deadlines are [soft](Deadline::soft):
//!
//! | the group is | the request has had no effect | a write is in doubt |
//! |---|---|---|
//! | reachable | it waits until the hard deadline | it waits without a limit |
//! | unreachable | it fails at the soft deadline | it waits for [`IN_DOUBT_OUTAGE_MAX`] |
//!
//! Coordinators give every write an id. Shards that serve clients directly do not. The Rust client
//! has its own rule for lost responses (`client`).
//!
//! Between two pauses no member is tried twice, so redirects can't loop. Pauses back off
//! exponentially from [`ROUTE_PAUSE_MIN`] to [`ROUTE_PAUSE_MAX`]. If the time left is shorter than
//! the next pause, the request fails with the last reason.

pub(crate) mod call;

use std::sync::Arc;
use std::time::Duration;

use sagedb_base::limits::{
    IN_DOUBT_OUTAGE_MAX, KEEP_ALIVE_INTERVAL, READ_ATTEMPT_MIN, REQUEST_TIMEOUT_MAX,
    ROUTE_PAUSE_MAX,
};
use sagedb_base::planted::{self, Bug};
use sagedb_base::presence::{self, ClientLeft};
use sagedb_types::host;

use crate::metrics::Counter;
pub(crate) use crate::retry::call::RequestKind;
use sagedb_rpc::CallError;
use sagedb_types::deadline::{Deadline, SOFT_EXTENSION};
use sagedb_types::error::Error;
use sagedb_types::ids::{GroupId, NodeId};
use sagedb_types::ring::topology::Member;

/// The first pause before a request is sent to the members of a group again. It doubles.
const ROUTE_PAUSE_MIN: Duration = Duration::from_millis(10);

/// The address of a member, and its identity if it is known.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Contact {
    pub(crate) url: Arc<str>,
    pub(crate) node: Option<NodeId>,
}

impl From<Member> for Contact {
    fn from(member: Member) -> Self {
        Self { url: member.url.into(), node: Some(member.node) }
    }
}

/// The members of a group to which a request can be sent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Candidates {
    pub(crate) id: GroupId,
    pub(crate) group: Arc<str>,
    /// The leader, as far as it is known.
    pub(crate) leader: Option<Contact>,
    /// The members, best first.
    pub(crate) members: Vec<Contact>,
    /// For how long the group has been unreachable, if it is.
    pub(crate) outage: Option<Duration>,
}

/// What an attempt must know about its request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttemptPlan {
    pub(crate) timeout: Duration,
    pub(crate) is_first: bool,
    /// Whether an earlier attempt may have taken effect, or may still do so.
    pub(crate) is_in_doubt: bool,
}

/// The reply to one attempt, or why there is none.
pub(crate) type AttemptResult<T> = Result<Result<T, Error>, CallError>;

/// Treats a reply that does not match its request (`None`) as a lost reply, because a write may
/// have been applied.
pub(crate) fn matching<T>(reply: Result<Option<Result<T, Error>>, CallError>) -> AttemptResult<T> {
    reply?.ok_or_else(|| CallError::Lost("the reply does not match the request".into()))
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum RetryStep<T> {
    /// Send the request to this member, with this timeout.
    Ask(Contact, Duration),
    Wait(Duration),
    Done(Result<T, Error>),
}

/// What a request remembers between its attempts.
#[derive(Clone, Debug)]
struct RetryState {
    kind: RequestKind,
    has_soft_deadline: bool,
    /// The leader hint from the last member.
    hint: Option<Contact>,
    /// The members that were tried since the last pause.
    asked: Vec<Contact>,
    /// The URLs of those that could not be reached.
    unreachable: Vec<Arc<str>>,
    /// Whether the request has found that its group has lost its leader.
    has_met_failover: bool,
    attempts: u32,
    pause: Duration,
    last_error: Option<Error>,
    /// Why the outcome of an earlier write attempt is unknown, if it is.
    lost: Option<String>,
}

/// What the result of an attempt means for the request.
enum AttemptVerdict<T> {
    Done(Result<T, Error>),
    /// The member has not applied the request, because it is not the leader. Has a leader hint.
    NotLeader(Option<Member>),
    /// The member has not applied the request, or the request only reads. Another member may
    /// answer.
    Another(Error),
    /// The outcome of the request is unknown, but it can be retried.
    Lost(String),
    /// The write was not sent, and must not be sent any more.
    Abandoned,
}

impl RetryState {
    fn new(kind: RequestKind) -> Self {
        Self {
            kind,
            has_soft_deadline: false,
            hint: None,
            asked: Vec::new(),
            unreachable: Vec::new(),
            has_met_failover: false,
            attempts: 0,
            pause: ROUTE_PAUSE_MIN,
            last_error: None,
            lost: None,
        }
    }

    /// Whether the request is sent for at least the second time.
    fn is_retry(&self) -> bool {
        self.attempts > 1
    }

    /// Decides the next step, from the result of the last attempt if there was one, with `left`
    /// until the hard deadline.
    fn next_step<T>(
        &mut self,
        result: Option<AttemptResult<T>>,
        candidates: impl FnOnce() -> Candidates,
        left: Duration,
    ) -> RetryStep<T> {
        if let Some(result) = &result {
            self.detect_failover(result);
        }

        let verdict =
            result.map(|result| self.keep_unknown_outcome(judge_attempt(self.kind, result)));
        match verdict {
            Some(AttemptVerdict::Done(result)) => return RetryStep::Done(result),
            Some(AttemptVerdict::Abandoned) => {
                return RetryStep::Done(Err(self.failed(ClientLeft.into())));
            }
            Some(AttemptVerdict::Lost(reason)) => {
                self.hint = None;
                self.lost = Some(reason);
            }
            Some(AttemptVerdict::NotLeader(leader)) => {
                self.hint = leader.map(Contact::from);
                self.last_error = None;
            }
            Some(AttemptVerdict::Another(error)) => self.last_error = Some(error),
            None => {}
        }

        // The request is still open. Fail it if no time is left for another attempt.
        let candidates = candidates();
        let timeout = self.timeout(left);
        let left = self.time_to_retry(left, candidates.outage);
        if left.is_zero() {
            return RetryStep::Done(Err(self.final_error(&candidates)));
        }

        if let Some(contact) = self.choose(&candidates) {
            self.asked.push(contact.clone());
            self.attempts += 1;
            return RetryStep::Ask(contact, timeout);
        }

        // Every candidate was tried since the last pause, so back off before the next round.
        match self.take_pause(left) {
            Some(pause) => RetryStep::Wait(pause),
            None => RetryStep::Done(Err(self.final_error(&candidates))),
        }
    }

    /// Records whether an attempt shows a failover. Either a member says so, or it has not noticed
    /// yet, and names a leader that can't be reached.
    fn detect_failover<T>(&mut self, result: &AttemptResult<T>) {
        let named = match result {
            Ok(Err(Error::Failover { leader })) => {
                self.has_met_failover = true;
                // The member may have become the leader itself.
                if let Some(leader) = leader {
                    self.asked.retain(|asked| *asked.url != *leader.url);
                }
                return;
            }
            Ok(Err(Error::NotLeader { leader: Some(leader) })) => Some(leader.url.as_str()),
            // A connection can also break while its member is alive, so only a new one counts.
            Err(CallError::NotSent(_)) => {
                self.unreachable.extend(self.asked.last().map(|asked| Arc::clone(&asked.url)));
                self.hint.as_ref().map(|hint| &*hint.url)
            }
            _ => None,
        };
        self.has_met_failover |= self.unreachable.iter().any(|url| Some(&**url) == named);
    }

    /// For how long further attempts may begin, with `left` until the hard deadline.
    fn time_to_retry(&self, left: Duration, outage: Option<Duration>) -> Duration {
        if !self.has_soft_deadline {
            return left;
        }

        // These are the four cases of the table in the module's documentation.
        let soft = left.saturating_sub(SOFT_EXTENSION);
        match (outage, &self.lost) {
            (None, None) => left,
            (None, Some(_)) => Duration::MAX,
            (Some(_), None) => soft,
            (Some(outage), Some(_)) => IN_DOUBT_OUTAGE_MAX.saturating_sub(outage).max(soft),
        }
    }

    /// Corrects the verdict on the last attempt if the outcome of an earlier one is unknown.
    fn keep_unknown_outcome<T>(&self, verdict: AttemptVerdict<T>) -> AttemptVerdict<T> {
        let Some(reason) = &self.lost else { return verdict };
        let unknown =
            || AttemptVerdict::Done(Err(Error::OutcomeUnknown { reason: reason.clone() }));

        match verdict {
            // The log proves that earlier attempts had no effect in this group either.
            AttemptVerdict::Done(Err(error @ Error::WrongShard(_))) => {
                AttemptVerdict::Done(Err(error))
            }
            // A refused change says what is possible now, whatever an earlier attempt has done.
            AttemptVerdict::Done(Err(error))
                if error.is_settled() || matches!(error, Error::ChangeRefused { .. }) =>
            {
                AttemptVerdict::Done(Err(error))
            }
            // The session has forgotten the write.
            AttemptVerdict::Done(Err(Error::NoSession)) => unknown(),
            // Any other refusal says nothing about the earlier attempt, so keep trying.
            AttemptVerdict::Done(Err(error)) => AttemptVerdict::Another(error),
            AttemptVerdict::Done(Ok(_))
            | AttemptVerdict::Lost(_)
            | AttemptVerdict::Abandoned
            | AttemptVerdict::NotLeader(_)
            | AttemptVerdict::Another(_) => verdict,
        }
    }

    /// The error of a request that can't continue because of `error`. If an earlier attempt may
    /// have taken effect, the outcome is unknown instead.
    fn failed(&self, error: Error) -> Error {
        match &self.lost {
            Some(reason) => Error::OutcomeUnknown { reason: reason.clone() },
            None => error,
        }
    }

    /// The best member that was not tried since the last pause.
    fn choose(&self, candidates: &Candidates) -> Option<Contact> {
        let leaders = if self.kind.is_for_any() {
            [None, None]
        } else {
            [self.hint.as_ref(), candidates.leader.as_ref()]
        };

        let mut best = leaders.into_iter().flatten().chain(&candidates.members);
        best.find(|contact| self.asked.iter().all(|asked| asked.url != contact.url)).cloned()
    }

    /// The timeout of the next attempt. A request for the leader gets all the time that is left,
    /// because no other member can answer. A stale read leaves time for another attempt.
    fn timeout(&self, left: Duration) -> Duration {
        if self.has_soft_deadline && self.lost.is_some() {
            return REQUEST_TIMEOUT_MAX;
        }
        if self.kind.is_for_any() { (left / 3).max(READ_ATTEMPT_MIN).min(left) } else { left }
    }

    /// Ends a round of attempts, and returns the pause before the next one if there is time for it.
    fn take_pause(&mut self, left: Duration) -> Option<Duration> {
        let pause = self.pause;
        self.asked.clear();
        self.unreachable.clear();
        self.pause = (pause * 2).min(ROUTE_PAUSE_MAX);
        if pause < left { Some(pause) } else { None }
    }

    /// The error of a request that has run out of time.
    fn final_error(&self, candidates: &Candidates) -> Error {
        let group = &candidates.group;
        self.failed(match &self.last_error {
            Some(Error::Overloaded { queue }) => Error::Overloaded { queue: queue.clone() },
            Some(error) => Error::unavailable(format!("shard {group}: {error}")),
            None => Error::unavailable(format!("shard {group} has no leader")),
        })
    }
}

/// Sends a request to the members of a group until there is a result or `deadline` has passed.
///
/// `attempt` sends it to one member, with a timeout. `pause` waits before it is sent again, and may
/// end earlier if another attempt could succeed, or with an error if none can.
pub(crate) async fn ask_group<T, Attempt, Pause>(
    kind: RequestKind,
    mut deadline: Deadline,
    retries: &Counter,
    candidates: impl Fn() -> Candidates,
    attempt: impl Fn(Contact, AttemptPlan) -> Attempt,
    pause: impl Fn(Duration) -> Pause,
) -> Result<T, Error>
where
    Attempt: Future<Output = AttemptResult<T>>,
    Pause: Future<Output = Result<(), Error>>,
{
    let mut state = RetryState { has_soft_deadline: deadline.is_soft(), ..RetryState::new(kind) };
    let mut result = None;
    let original = deadline;

    loop {
        match state.next_step(result.take(), &candidates, deadline.hard().left()) {
            RetryStep::Ask(member, timeout) => {
                if state.is_retry() {
                    retries.inc();
                }
                if state.has_met_failover {
                    presence::record_failover();
                }

                let is_in_doubt = state.lost.is_some();
                let plan = AttemptPlan { timeout, is_first: !state.is_retry(), is_in_doubt };
                match attempt(member, plan).await {
                    // The usual case needs no decision.
                    Ok(Ok(reply)) => return Ok(reply),
                    other => result = Some(other),
                }

                // An attempt outlives a fixed deadline by much only if it waits for a transfer.
                // But a leader knows what the request waits for, so its timeout stands.
                let is_interrupted = matches!(
                    result,
                    Some(Err(_) | Ok(Err(Error::NotLeader { .. } | Error::Failover { .. })))
                );
                if is_interrupted && host::now() > deadline.instant() + KEEP_ALIVE_INTERVAL {
                    deadline = original;
                }
            }
            RetryStep::Wait(time) => {
                // No member has taken the request, so it waits for no transfer.
                deadline = deadline.fixed();
                if let Candidates { id, outage: Some(outage), .. } = candidates() {
                    deadline = deadline.min(original.during_outage(id, outage));
                }
                pause(time).await.map_err(|error| state.failed(error))?;
            }
            RetryStep::Done(result) => return result,
        }
    }
}

/// Decides what the result of one attempt means. After a lost reply, only a planted bug sends a
/// write without an id again.
fn judge_attempt<T>(kind: RequestKind, result: AttemptResult<T>) -> AttemptVerdict<T> {
    let lost = |reason: String| match kind {
        RequestKind::IdempotentWrite if planted::bug(Bug::NoRetry) => {
            AttemptVerdict::Done(Err(Error::OutcomeUnknown { reason }))
        }
        RequestKind::IdempotentWrite => AttemptVerdict::Lost(reason),
        RequestKind::Write if !planted::bug(Bug::RetryUnknown) => {
            AttemptVerdict::Done(Err(Error::OutcomeUnknown { reason }))
        }
        RequestKind::Write | RequestKind::LeaderRead | RequestKind::AnyRead => {
            AttemptVerdict::Another(Error::Unavailable { reason })
        }
    };

    match result {
        Ok(Ok(reply)) => AttemptVerdict::Done(Ok(reply)),
        Ok(Err(error)) => match error {
            Error::NotLeader { leader } | Error::Failover { leader } => {
                AttemptVerdict::NotLeader(leader)
            }
            Error::OutcomeUnknown { reason } => lost(reason),
            error @ Error::Unavailable { .. } => AttemptVerdict::Another(error),
            error @ (Error::WrongShard(_)
            | Error::Overloaded { .. }
            | Error::Declined { .. }
            | Error::MissingKey
            | Error::InvalidJson(_)
            | Error::InvalidUtf8(_)
            | Error::InvalidParameter { .. }
            | Error::BadRequest(_)
            | Error::UnknownPath
            | Error::MethodNotAllowed
            | Error::KeyTooLarge { .. }
            | Error::ValueTooLarge { .. }
            | Error::UnsupportedMediaType(_)
            | Error::Compacted { .. }
            | Error::CrossShard
            | Error::NotReached { .. }
            | Error::NoSession
            | Error::NoCapacity(_)
            | Error::TooFewVoters { .. }
            | Error::NotAllowed(_)
            | Error::ChangeRefused { .. }) => AttemptVerdict::Done(Err(error)),
        },
        Err(CallError::NotSent(reason)) => AttemptVerdict::Another(Error::Unavailable { reason }),
        Err(CallError::Abandoned) => AttemptVerdict::Abandoned,
        Err(CallError::Overloaded(url)) => {
            let error = Error::Overloaded { queue: format!("the queue of calls to {url}") };
            // Only the queue to this member is full, and another member can serve a stale read.
            if kind.is_for_any() {
                AttemptVerdict::Another(error)
            } else {
                AttemptVerdict::Done(Err(error))
            }
        }
        Err(CallError::Lost(reason) | CallError::Late(reason)) => lost(reason),
    }
}

#[cfg(test)]
mod tests;
