//! Carries out the steps of commands on a [`Kv`].

mod drafts;
mod listing;
mod retry;
mod watching;

use std::sync::Arc;
use std::time::Duration;

pub(super) use self::drafts::Jobs;
pub(super) use self::watching::Watched;
use crate::api::{Kv, Pool};
use crate::planted::{self, Bug};
use crate::resp::draft::{Caller, bytes_written, unchanged};
use crate::resp::fault::Fault;
use crate::resp::line::Place;
use crate::resp::reply::Reply;
use crate::resp::step::{First, Results, Step};
use crate::resp::values::elements;
use crate::turns::Turns;
use crate::types::clock::TimestampMs;
use crate::types::command::ClientWrite;
use crate::types::consistency::Consistency;
use crate::types::deadline::Deadline;
use crate::types::effect::Effect;
use crate::types::elements::Part;
use crate::types::error::{Decline, Error};
use crate::types::key::Key;
use crate::types::kv::{Access, KvReply, KvRequest};
use crate::types::limits::{ATOMIC_OPS_MAX, TXN_BODY_BYTES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX};
use crate::types::txn::{Compare, Op, OpError, OpResult, Txn, TxnOutcome};
use crate::types::write::KeyWrite;

/// How long a command waits for its turn. Then it goes on, because the others may wait for a group
/// that doesn't answer.
const TURN_PATIENCE: Duration = Duration::from_secs(1);

/// The longest pause of a client if others have changed what it has read.
const PAUSE_MAX: Duration = Duration::from_millis(5);

/// The most bytes of keys in the conditions and operations of a transaction. With its values, it
/// must fit into an entry of the log and a block of a snapshot.
const KEYS_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A command that is ready to run.
#[derive(Clone)]
pub(super) struct Ready {
    pub(super) step: Step,
    /// The keys that the command names.
    pub(super) keys: Vec<Key>,
    pub(super) writes: bool,
}

/// The result of an operation, and the group's time.
pub(super) type Operated = Result<(TimestampMs, OpResult), Fault>;

/// Carries out steps for one client.
pub(super) struct Runner<'a, K> {
    pub(super) kv: &'a K,
    /// For commands that read a key before they change it. Without turns, the commands of a popular
    /// key would run again and again, because each changes what the others have read.
    pub(super) turns: &'a Turns,
    pub(super) jobs: &'a Jobs,
    pub(super) scans: &'a Pool,
    pub(super) caller: Caller,
    pub(super) deadline: Deadline,
}

impl<K: Kv> Runner<'_, K> {
    /// Carries out operations, each on its own, in this order for each key. The operations of one
    /// group share an entry.
    pub(super) async fn operate(&self, ops: Vec<Op>) -> Vec<Operated> {
        self.send(ops, None).await
    }

    /// The same. With `peek`, they only read, and the results may be old; see [`Kv::peek`].
    async fn send(&self, ops: Vec<Op>, peek: Option<Access>) -> Vec<Operated> {
        let allowed: Vec<_> = ops.iter().map(|op| self.caller.allow(op)).collect();
        let ops = ops.into_iter().zip(&allowed).filter(|(_, allowed)| allowed.is_ok());
        let ops: Vec<Op> = ops.map(|(op, _)| op).collect();
        let mut results = Vec::with_capacity(ops.len());
        let (mut rest, mut read) = (&ops[..], 0);
        while !rest.is_empty() {
            // More would be refused by `join`.
            if peek.is_some() && read > VALUE_BYTES_MAX {
                results.extend(rest.iter().map(|_| Ok((0, OpResult::Failed(OpError::TooLong)))));
                break;
            }
            let mut room = TXN_BODY_BYTES_MAX;
            let fits = rest.iter().take(TXN_OPS_MAX).take_while(|op| {
                let left = room.checked_sub(bytes_written(op));
                room = left.unwrap_or(0);
                left.is_some()
            });
            let (part, later) = rest.split_at(fits.count().max(1));
            match part {
                [op] if peek.is_none() => results.push(self.call(op).await),
                part => results.extend(self.batch(part, peek).await),
            }
            let items = results[results.len().saturating_sub(part.len())..].iter().flatten();
            let items = items.filter_map(|(_, result)| result.item());
            read += items.map(|item| item.value.data.len()).sum::<usize>();
            rest = later;
        }
        let mut results = results.into_iter();
        let lost = || Err(Error::outcome_unknown("the operation has no result").into());
        let result =
            |allowed: Result<(), Fault>| allowed.and_then(|()| results.next().unwrap_or_else(lost));
        allowed.into_iter().map(result).collect()
    }

    async fn call(&self, op: &Op) -> Operated {
        let request = match op.clone() {
            // Without the limit for what a transaction reads.
            Op::Get { key } | Op::GetPart { key, part: Part::All | Part::Places(0, -1) } => {
                KvRequest::get(key, Consistency::Linearizable)
            }
            Op::Write { key, only_if: None, write } => {
                KeyWrite { key, condition: None, write }.into()
            }
            op @ (Op::GetPart { .. } | Op::Try { .. } | Op::Write { .. }) => {
                Txn::Batch { ops: vec![op] }.into()
            }
        };
        match self.kv.call(&request, self.deadline).await {
            Ok(KvReply::Read(read)) => Ok((read.now, OpResult::Read(read.item))),
            Ok(KvReply::Written { ts, effect: Effect::Written(written), .. }) => {
                Ok((ts, OpResult::Written(written)))
            }
            Ok(KvReply::Written { effect: Effect::Txn(outcome), .. }) => {
                let TxnOutcome { now, mut results, .. } = Arc::unwrap_or_clone(outcome);
                Ok((now, results.pop().unwrap_or(OpResult::Unmet)))
            }
            Err(Error::Declined { why: Decline::Impossible(failure), .. }) => {
                Ok((0, OpResult::Failed(failure.error)))
            }
            other => Err(unexpected(other)),
        }
    }

    async fn batch(&self, ops: &[Op], peek: Option<Access>) -> Vec<Operated> {
        let batched = if let Some(access) = peek {
            self.kv.peek(ops.to_vec(), access, self.deadline).await
        } else {
            self.kv.batch(ops.to_vec(), None, self.deadline).await
        };
        let batched = match batched {
            Ok(batched) => batched,
            Err(error) => return vec![Err(error.into()); ops.len()],
        };
        let results = batched.results.into_iter();
        results.map(|done| done.map(|it| (it.now, it.result)).map_err(Fault::from)).collect()
    }

    /// Carries out operations of a command again if their group refused them, because the values
    /// of several were larger than it reads for one request.
    pub(super) async fn repeat(&self, ops: &[Op], mut results: Vec<Operated>) -> Vec<Operated> {
        let mut room = VALUE_BYTES_MAX;
        for (op, result) in ops.iter().zip(&mut results).filter(|(_, result)| is_too_long(result)) {
            if room > 0 || !op.only_reads() {
                *result = self.call(op).await;
            }
            if let Ok((_, OpResult::Read(Some(item)))) = result {
                room = room.saturating_sub(item.value.data.len());
            }
        }
        results
    }

    /// Carries out operations at one moment, or none. Returns `None` if a comparison doesn't hold.
    ///
    /// # Errors
    /// `Ok(Err(error))` if an operation is not possible.
    async fn transact(
        &self,
        compare: Vec<Compare>,
        then: Vec<Op>,
    ) -> Result<Result<Option<Results>, OpError>, Fault> {
        then.iter().try_for_each(|op| self.caller.allow(op))?;
        if compare.is_empty() && then.is_empty() {
            return Ok(Ok(Some(Results::default())));
        }
        let txn = transaction(compare, then)?;
        let request = KvRequest::Write { write: ClientWrite::Txn(txn), write_id: None };
        match self.kv.call(&request, self.deadline).await {
            Ok(KvReply::Written { effect: Effect::Txn(outcome), .. }) => {
                let TxnOutcome { now, succeeded, results, .. } = Arc::unwrap_or_clone(outcome);
                let list = results.into_iter().map(|result| current(result, now)).collect();
                Ok(Ok(succeeded.then_some(Results { now, list })))
            }
            Err(Error::Declined { why: Decline::Impossible(failure), .. }) => {
                Ok(Err(failure.error))
            }
            other => Err(unexpected(other)),
        }
    }

    /// Carries out commands with no other write in between, and returns their replies. One that
    /// fails does not undo the others.
    ///
    /// With `watched`, they are those of a `MULTI`. Returns `None` if a watched key has another
    /// version. Without it, the commands need not be carried out together, and only the first ones
    /// may have replies.
    pub(super) async fn exec(
        &self,
        commands: &[Ready],
        watched: Option<&Watched>,
    ) -> Result<Option<Vec<Reply>>, Fault> {
        let (is_atomic, none) = (watched.is_some(), Watched::default());
        let watched = watched.filter(|_| !planted::bug(Bug::IgnoreWatch)).unwrap_or(&none);
        // Without a look at the keys, counters that many clients change need no second attempt.
        if let Some(ops) = known_ops(commands)
            && ops.iter().all(|op| self.caller.allow(op).is_ok())
        {
            let only_reads = ops.iter().all(Op::only_reads);
            let done = self.transact(unchanged(&watched.versions, watched.reservation), ops).await;
            // A command that fails must not undo the others, and a draft has only one write for
            // each key.
            if !matches!(done, Ok(Err(_)) | Err(Fault::TooLarge)) {
                let has_written = !only_reads && matches!(done, Ok(Ok(Some(_))));
                if let Some(reservation) = watched.reservation.filter(|_| !has_written) {
                    self.release(reservation, watched.versions.keys()).await;
                }
                let results = done?.unwrap_or_default();
                return Ok(results.map(|results| replies(commands, results)));
            }
        }
        if is_atomic {
            return self.together(commands, watched).await;
        }
        Ok(Some(self.share(commands.into()).await))
    }

    /// The first step whose key has elements. A client with a place in the line gets elements only
    /// if it is the first, and keys with another kind of value count as empty for it.
    pub(super) async fn find<'b>(
        &self,
        First { kind, steps, .. }: &'b First,
        place: Option<&Place<'_>>,
    ) -> Result<Option<&'b Step>, Fault> {
        let look = |(key, _): &(Key, Step)| Op::GetPart { key: key.clone(), part: Part::COUNT };
        let found = self.operate(steps.iter().map(look).collect()).await;
        for ((key, step), found) in steps.iter().zip(found) {
            match elements(join(vec![found])?.item()?, *kind) {
                Ok(found) if found.count() > 0 && place.is_none_or(|it| it.is_first(key)) => {
                    return Ok(Some(step));
                }
                Err(fault) if place.is_none() => return Err(fault),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(None)
    }
}

/// A transaction within the limits.
fn transaction(compare: Vec<Compare>, then: Vec<Op>) -> Result<Txn, Fault> {
    let bytes = then.iter().map(bytes_written).sum::<usize>();
    let keys = compare.iter().map(|it| &it.key).chain(then.iter().map(Op::key));
    let is_too_large = compare.len().max(then.len()) > ATOMIC_OPS_MAX
        || bytes > TXN_BODY_BYTES_MAX
        || keys.map(|key| key.as_bytes().len()).sum::<usize>() > KEYS_BYTES_MAX;
    if is_too_large {
        return Err(Fault::TooLarge);
    }
    Ok(Txn::Atomic { compare, then, otherwise: Vec::new() })
}

/// All operations of some commands, if they are known before any key is read.
fn known_ops(commands: &[Ready]) -> Option<Vec<Op>> {
    let mut known = Vec::new();
    for command in commands {
        match &command.step {
            Step::Done(_) => {}
            Step::Ops(ops, _) | Step::Txn(ops, _) => known.extend(ops.iter().cloned()),
            Step::Draft(_)
            | Step::Script(_)
            | Step::Publish(_)
            | Step::First(_)
            | Step::Follow(_)
            | Step::Await(_) => return None,
        }
    }
    Some(known)
}

/// The replies to commands whose operations had these results.
fn replies(commands: &[Ready], Results { now, list }: Results) -> Vec<Reply> {
    let mut list = list.into_iter();
    let reply = |command: &Ready| match &command.step {
        Step::Done(reply) => reply.clone(),
        Step::Ops(ops, finish) | Step::Txn(ops, finish) => {
            let list = list.by_ref().take(ops.len()).collect();
            finish(Results { now, list }).unwrap_or_else(Reply::from)
        }
        Step::Draft(_)
        | Step::Script(_)
        | Step::Publish(_)
        | Step::First(_)
        | Step::Follow(_)
        | Step::Await(_) => Reply::Nil,
    };
    commands.iter().map(reply).collect()
}

/// Whether the values of several operations were too large to read them together.
pub(super) fn is_too_long(result: &Operated) -> bool {
    matches!(result, Ok((_, OpResult::Failed(OpError::TooLong))))
}

/// The results of one command.
///
/// # Errors
/// The first error. It says if other operations of the command took effect, or may have.
pub(super) fn join(operated: Vec<Operated>) -> Result<Results, Fault> {
    let is_written = |result: &Operated| matches!(result, Ok((_, OpResult::Written(_))));
    let is_partial = operated.iter().any(is_written);
    let mut faults = operated.iter().filter_map(|result| result.as_ref().err());
    if let Some(unknown) = faults.find(|fault| fault.is_outcome_unknown()) {
        // An earlier error may say that nothing was executed.
        return Err(unknown.clone());
    }
    let (mut results, mut room) = (Results::default(), VALUE_BYTES_MAX);
    for result in operated {
        let (now, result) =
            result.map_err(|fault| if is_partial { partly(fault) } else { fault })?;
        let mut result = current(result, now);
        if let OpResult::Read(Some(item)) = &result {
            match room.checked_sub(item.value.data.len()) {
                Some(left) => room = left,
                None => result = OpResult::Failed(OpError::TooLong),
            }
        }
        results.now = now.max(results.now);
        results.list.push(result);
    }
    Ok(results)
}

/// The same without a value that has expired. The group may not have noticed that yet.
fn current(result: OpResult, now: TimestampMs) -> OpResult {
    match result {
        OpResult::Read(item) => OpResult::Read(item.filter(|item| !item.is_expired(now))),
        result => result,
    }
}

/// The error of a command that took effect in part. Clients must not repeat it.
fn partly(fault: Fault) -> Fault {
    match fault {
        Fault::Refused(text) => {
            let reason = text.split_once(' ').map_or(&*text, |(_code, reason)| reason);
            let reason = reason.trim_start_matches("command not executed: ");
            Fault::error(format!("command partially applied: {reason}"))
        }
        fault => fault,
    }
}

fn unexpected(result: Result<KvReply, Error>) -> Fault {
    match result {
        Err(error) => error.into(),
        Ok(reply) => Error::outcome_unknown(format!("unexpected reply {reply:?}")).into(),
    }
}
