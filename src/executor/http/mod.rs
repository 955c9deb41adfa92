//! The writes and transactions of the HTTP API, as functions on the key space.
//!
//! A request has one of three forms, which differ in what a failure undoes:
//!
//! - A write of one key ([`key_write`]) takes effect only if its condition holds.
//! - A transaction ([`txn()`]) evaluates its conditions, and then runs either its `then` or its
//!   `otherwise` operations. If one operation fails, all are rolled back.
//! - A batch is a list of operations that succeed or fail independently. It is unrelated to the
//!   executor's batches, which are log entries.
//!
//! A restore sends the *lines* of a backup file as a batch. A line holds one value, or one *page*
//! of a large collection. Pages are *staged*: collected in a hidden key until the last one has
//! arrived.

mod restore;

use keyspace::Keyspace;
use keyspace::collections::{Element, Score, SortedSet, SortedSetMutation};
use keyspace::event::KeyEvent;
use keyspace::redis::error::{Abort, CommandError};
use sagedb_base::limits::TXN_READ_BYTES_MAX;
use sagedb_types::error::Decline;
use sagedb_types::item::{Expiry, Item, Version};
use sagedb_types::key::Key;
use sagedb_types::kv::txn::{
    Compare, Failure, Op, OpError, OpResult, Predicate, Txn, TxnOutcome, TxnPosition,
};
use sagedb_types::kv::write::{KeyWrite, KeyWritten, Lifetime, Write};
use sagedb_types::value::{Value, ValueKind};

use self::restore::restore;

/// Why an operation ends early.
enum EarlyExit {
    /// The operation failed.
    Failed(OpError),
    /// The whole request is rolled back.
    Aborted(Abort),
}

impl From<OpError> for EarlyExit {
    fn from(error: OpError) -> Self {
        Self::Failed(error)
    }
}

impl From<CommandError> for EarlyExit {
    fn from(error: CommandError) -> Self {
        match error {
            error if error == CommandError::wrong_type() => OpError::WrongType.into(),
            CommandError::Refused(_) | CommandError::Aborted(Abort::WriteLimit) => {
                OpError::Full.into()
            }
            error => Self::Aborted(error.into()),
        }
    }
}

/// Runs `work`, and rolls its effects back if it fails.
fn attempt<T>(
    db: &mut Keyspace<'_>,
    work: impl FnOnce(&mut Keyspace<'_>) -> Result<T, EarlyExit>,
) -> Result<Result<T, OpError>, Abort> {
    let savepoint = db.savepoint();
    match work(db) {
        Ok(result) => Ok(Ok(result)),
        Err(EarlyExit::Failed(error)) => {
            db.roll_back(savepoint);
            Ok(Err(error))
        }
        Err(EarlyExit::Aborted(abort)) => Err(abort),
    }
}

/// Writes one key if its condition holds.
pub(super) fn key_write(
    db: &mut Keyspace<'_>,
    KeyWrite { key, condition, write }: &KeyWrite,
) -> Result<Result<KeyWritten, Decline>, Abort> {
    let written = attempt(db, |db| {
        if let Some(condition) = condition {
            let version = db.item(key)?.map(|item| item.version);
            if !condition.holds(version) {
                return Ok(Err(Decline::VersionMismatch { version }));
            }
        }
        change(db, key, write).map(Ok)
    })?;

    Ok(written.unwrap_or_else(|error| Err(Decline::Impossible(error.into()))))
}

/// Executes a transaction or batch. A transaction that fails has no effects.
pub(super) fn txn(db: &mut Keyspace<'_>, txn: &Txn) -> Result<Result<TxnOutcome, Failure>, Abort> {
    let mut read_budget = TXN_READ_BYTES_MAX;
    let mut succeeded = true;
    let mut results = Vec::new();
    let mut position = None;

    let done = attempt(db, |db| {
        match txn {
            // Each operation of a batch succeeds or fails independently.
            Txn::Batch { ops } => {
                for op in &**ops {
                    let result = attempt(db, |db| match op {
                        // A page that fails may have recorded why, so its effects are kept.
                        Op::Write { key, write: Write::Restore { restored, merge } } => {
                            let result = restore(db, key, restored, *merge, 0)?;
                            Ok(result.map_or_else(OpResult::Failed, OpResult::Written))
                        }
                        Op::Write {
                            key,
                            write: Write::RestorePage { restored, merge, source },
                        } => {
                            let result = restore(db, key, restored, *merge, *source)?;
                            Ok(result.map_or_else(OpResult::Failed, OpResult::Written))
                        }
                        op => operation(db, op, &mut read_budget),
                    });
                    let result = result.map_err(EarlyExit::Aborted)?;
                    results.push(result.unwrap_or_else(OpResult::Failed));
                }
            }
            // A failure rolls back everything. `position` tells the client what has failed.
            Txn::Atomic { compare, then, otherwise } => {
                for (number, compare) in (0..).zip(compare) {
                    position = Some(TxnPosition::If(number));
                    succeeded &= holds(db, compare, &mut read_budget)?;
                }

                let branch = if succeeded { then } else { otherwise };
                for (number, op) in (0..).zip(branch) {
                    position = Some(if succeeded {
                        TxnPosition::Then(number)
                    } else {
                        TxnPosition::Else(number)
                    });
                    results.push(operation(db, op, &mut read_budget)?);
                }
            }
        }
        Ok(())
    })?;

    let outcome = TxnOutcome { now: db.now(), succeeded, results, elsewhere: Vec::new() };
    Ok(match done {
        Ok(()) => Ok(outcome),
        Err(error) => Err(Failure { error, position }),
    })
}

/// Evaluates one condition of a transaction.
fn holds(
    db: &Keyspace<'_>,
    Compare { key, predicate }: &Compare,
    read_budget: &mut usize,
) -> Result<bool, EarlyExit> {
    let item = db.item(key)?;
    match (predicate, item) {
        (Predicate::Value(_), Some(item)) => charge(db, read_budget, item)?,
        // Otherwise the text `10` would look like a counter that is too low.
        (Predicate::Min(_) | Predicate::Max(_), Some(item))
            if item.value.as_integer().is_none() =>
        {
            return Err(OpError::NotAnInteger.into());
        }
        _ => {}
    }
    Ok(predicate.holds(item))
}

/// Charges a value that the transaction reads or compares to its budgets of bytes and time.
fn charge(db: &Keyspace<'_>, read_budget: &mut usize, item: &Item) -> Result<(), EarlyExit> {
    *read_budget = read_budget.checked_sub(item.value.data.len()).ok_or(OpError::TooLong)?;
    Ok(db.budget.step(item.value.data.len())?)
}

/// Executes one operation of a transaction or batch.
fn operation(
    db: &mut Keyspace<'_>,
    op: &Op,
    read_budget: &mut usize,
) -> Result<OpResult, EarlyExit> {
    let item = match op {
        Op::Write { key, write } => return change(db, key, write).map(OpResult::Written),
        Op::Get { key } => db.item(key)?.cloned(),
        Op::Top { key, count } => top(db, key, *count)?,
    };

    if let Some(item) = &item {
        charge(db, read_budget, item)?;
    }
    Ok(OpResult::Read(item.map(|item| db.context.dates.export(item))))
}

/// Reads the `count` highest-ranked members of a sorted set, as an item with a JSON value.
fn top(db: &Keyspace<'_>, key: &Key, count: u32) -> Result<Option<Item>, EarlyExit> {
    let Some((set, item)) = db.get::<SortedSet>(key)?.zip(db.item(key)?) else { return Ok(None) };

    let members = || set.iter().rev().take(count as usize);
    if members().map(|(member, _)| member.len()).sum::<usize>() > TXN_READ_BYTES_MAX {
        return Err(OpError::TooLong.into());
    }

    let value = Value { kind: ValueKind::Json, data: SortedSet::ranking_json(members()).into() };
    Ok(Some(Item { value, ..*item }))
}

/// Changes one key.
fn change(db: &mut Keyspace<'_>, key: &Key, write: &Write) -> Result<KeyWritten, EarlyExit> {
    let now = db.now();
    let item = db.item(key)?;
    let existed = item.is_some();
    let held_expiry = item.map(|item| item.expires);
    let expiry = |lifetime| match lifetime {
        Lifetime::Forever => Expiry::NEVER,
        Lifetime::Ms(ttl_ms) => Expiry::after(now, ttl_ms),
        Lifetime::Keep => held_expiry.unwrap_or(Expiry::NEVER),
    };

    let dates = db.context.dates;
    let written = |version, expires| written(version, existed, dates.show(expires));

    Ok(match write {
        Write::Put { value, lifetime } => {
            let expires = expiry(*lifetime);
            written(db.put(key, value.clone(), expires, KeyEvent::Set)?, expires)
        }
        Write::Delete => {
            db.delete(key, KeyEvent::Del)?;
            written(db.absent_version(key), Expiry::NEVER)
        }
        Write::Touch { .. } if !existed => return Err(OpError::NoValue.into()),
        Write::Touch { lifetime } => written(db.renew(key, expiry(*lifetime))?, expiry(*lifetime)),
        Write::Add { by, ttl_ms } => {
            // Fails if the key holds a collection.
            db.string(key)?;
            let held = match item {
                Some(item) => item.value.as_integer().ok_or(OpError::NotAnInteger)?,
                None => 0,
            };
            let sum = held.checked_add(*by).ok_or(OpError::Overflow)?;

            // The time to live applies only to a new counter.
            let expires = held_expiry.unwrap_or_else(|| expiry((*ttl_ms).into()));
            let version = db.put(key, Value::integer(sum), expires, KeyEvent::Incrby)?;
            KeyWritten { value: Some(sum), ..written(version, expires) }
        }
        Write::AddScore { member, by } => {
            let held = db.get::<SortedSet>(key)?.and_then(|set| set.score(member));
            let sum = Score::new(held.map_or(0.0, Score::get) + by.get());
            let sum = sum.ok_or(OpError::NotANumber)?;

            let mutation = SortedSetMutation::Insert(vec![(Element::from(member), sum)]);
            let version = db.mutate(key, mutation, KeyEvent::Zincr)?;
            KeyWritten {
                score: Some(sum),
                ..written(version, held_expiry.unwrap_or(Expiry::NEVER))
            }
        }
        Write::Restore { restored, merge } => restore(db, key, restored, *merge, 0)??,
        Write::RestorePage { restored, merge, source } => {
            restore(db, key, restored, *merge, *source)??
        }
    })
}

fn written(version: Version, existed: bool, expires: Expiry) -> KeyWritten {
    KeyWritten { version, existed, expires: expires.at(), value: None, score: None }
}
