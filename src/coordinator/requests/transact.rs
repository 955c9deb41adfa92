//! HTTP transactions whose keys belong to several groups.

use std::collections::BTreeMap;
use std::sync::Arc;

use sagedb_base::limits::TXN_READ_BYTES_MAX;
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::cross_shard::{TxnKey, Work, WorkResult};
use sagedb_protocol::kv::Written;
use sagedb_protocol::output::Output;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Decline, Error};
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use sagedb_types::kv::txn::{Compare, Failure, Op, OpError, Txn, TxnOutcome, TxnPosition};
use sagedb_types::kv::write_id::WriteId;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::requests::read_txn::read_txn;
use crate::coordinator::requests::transaction::{GroupStep, TxnAttempt, TxnRetries, TxnStop};
use crate::store::dedup::hash_of_write;

/// Executes a transaction whose keys may belong to several groups.
pub(crate) async fn transact(
    dispatcher: &Arc<Dispatcher>,
    txn: &Txn,
    write_id: Option<&WriteId>,
    deadline: Deadline,
) -> Result<Written, Error> {
    let Txn::Atomic { compare, then, otherwise } = txn else { return Err(Error::CrossShard) };

    // A transaction that only reads first tries to do without locks.
    if txn.only_reads()
        && let Some(reply) = read_txn(dispatcher, txn, deadline).await?
    {
        return Ok(reply);
    }

    let key = match write_id {
        // The results of read-only transactions are not kept for deduplication.
        Some(WriteId::Key(key)) if !txn.only_reads() => {
            let hash = hash_of_write(&ClientWrite::Txn(txn.clone()));
            Some(TxnKey { key: key.clone(), hash })
        }
        Some(_) | None => None,
    };

    let mut attempts = TxnRetries::new(dispatcher, txn.keys().cloned().collect(), key, deadline);
    loop {
        let mut transaction = attempts.begin().await?;
        let stop = match execute(&mut transaction, compare, then, otherwise).await {
            Ok(outcome) => {
                let output = |elsewhere| {
                    Output::Txn(Arc::new(TxnOutcome {
                        elsewhere,
                        ..outcome.clone().unwrap_or_default()
                    }))
                };
                let failure = outcome.as_ref().err().map(|failure| Decline::Impossible(*failure));
                match transaction.commit(failure, output).await {
                    Ok(reply) => return Ok(reply),
                    Err(stop) => stop,
                }
            }
            Err(stop) => transaction.abort(stop),
        };

        match attempts.retry(stop).await {
            Ok(()) => {}
            Err(TxnStop::Recalled(reply)) => return Ok(*reply),
            Err(TxnStop::Failed(error)) => return Err(error),
            Err(TxnStop::Aborted(_) | TxnStop::Lost) => {
                return Err(Error::unavailable(Decline::Abandoned.to_string()));
            }
        }
    }
}

/// Evaluates the conditions, and then executes the operations of one branch.
async fn execute(
    transaction: &mut TxnAttempt,
    compare: &[Compare],
    then: &[Op],
    otherwise: &[Op],
) -> Result<Result<TxnOutcome, Failure>, TxnStop> {
    let conditions = |compare| Txn::Atomic { compare, then: Vec::new(), otherwise: Vec::new() };
    let compared =
        scatter(transaction, compare, |condition| &condition.key, conditions, TxnPosition::If);
    let succeeded = match compared.await? {
        Ok(outcomes) => outcomes.iter().all(|(_, outcome)| outcome.succeeded),
        Err(failure) => return Ok(Err(failure)),
    };

    let (ops, position): (_, fn(u16) -> TxnPosition) =
        if succeeded { (then, TxnPosition::Then) } else { (otherwise, TxnPosition::Else) };
    let operations = |then| Txn::Atomic { compare: Vec::new(), then, otherwise: Vec::new() };
    let outcomes = match scatter(transaction, ops, Op::key, operations, position).await? {
        Ok(outcomes) => outcomes,
        Err(failure) => return Ok(Err(failure)),
    };

    // Put the results back into the order of the operations, and limit their total size.
    let numbered = outcomes
        .into_iter()
        .flat_map(|(numbers, outcome)| numbers.into_iter().zip(outcome.results));
    let mut results = Vec::new();
    let mut bytes = 0;
    for (number, result) in numbered.collect::<BTreeMap<_, _>>() {
        bytes += result.item().map_or(0, |item| item.value.data.len());
        if bytes > TXN_READ_BYTES_MAX {
            return Ok(Err(Failure { error: OpError::TooLong, position: Some(position(number)) }));
        }
        results.push(result);
    }

    Ok(Ok(TxnOutcome { now: transaction.now_us / 1000, succeeded, results, elsewhere: Vec::new() }))
}

/// The outcome in each group, with the indexes of its conditions or operations.
type Outcomes = Vec<(Vec<u16>, TxnOutcome)>;

/// Sends each group its conditions or operations. If any fail, returns the first failure.
async fn scatter<T: Clone>(
    transaction: &mut TxnAttempt,
    list: &[T],
    key_of: fn(&T) -> &Key,
    to_txn: fn(Vec<T>) -> Txn,
    position: fn(u16) -> TxnPosition,
) -> Result<Result<Outcomes, Failure>, TxnStop> {
    if list.is_empty() {
        return Ok(Ok(Vec::new()));
    }

    let mut groups: SmallMap<GroupId, (Vec<u16>, Vec<T>)> = SmallMap::new();
    for (number, entry) in (0..).zip(list) {
        let (numbers, entries) = groups.entry(transaction.group_of(key_of(entry))).or_default();
        numbers.push(number);
        entries.push(entry.clone());
    }

    let steps = groups.iter().map(|(group, (_, entries))| {
        (*group, GroupStep { work: Work::Txn(to_txn(entries.clone())), ..GroupStep::default() })
    });
    let mut results = transaction.step(steps.collect()).await?;

    // A group counts positions within its own share. The client needs those in the whole list.
    let mut outcomes = Vec::new();
    let mut failures = SmallMap::new();
    for (group, (numbers, _)) in groups {
        match results.remove(&group) {
            Some(WorkResult::Txn(Ok(outcome))) => outcomes.push((numbers, outcome)),
            Some(WorkResult::Txn(Err(Failure { error, position }))) => {
                let (TxnPosition::If(at) | TxnPosition::Then(at) | TxnPosition::Else(at)) =
                    position.unwrap_or(TxnPosition::If(0));
                failures.insert(numbers.get(usize::from(at)).copied(), error);
            }
            _ => return Err(TxnStop::unexpected()),
        }
    }

    match failures.into_iter().next() {
        Some((at, error)) => Ok(Err(Failure { error, position: at.map(position) })),
        None => Ok(Ok(outcomes)),
    }
}
