//! Strings as numbers: `INCRBY`, `INCRBYFLOAT` and `INCREX`.

use std::borrow::Cow;

use bytes::Bytes;

use crate::commands::expiry::{self, TimeUnit};
use crate::encoding::number;
use crate::event::KeyEvent;
use crate::item::Expiry;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;
use crate::value::Value;
use crate::{Keyspace, TimestampMs};

/// The longest text that Redis parses as a number, in bytes.
const NUMBER_BYTES_MAX: usize = 5 * 1024 - 1;

/// The text of a counter, which is 0 if the key is absent, and its expiry.
fn counter<'a>(db: &'a Keyspace<'_>, key: &Key) -> Result<(Cow<'a, [u8]>, Expiry)> {
    let Some(item) = db.item(key)? else { return Ok((b"0".into(), Expiry::NEVER)) };
    let text = item.value.as_string().ok_or_else(CommandError::wrong_type)?;
    // Like a longer text, an empty one is no number.
    let text = if text.len() <= NUMBER_BYTES_MAX { text.contiguous() } else { Cow::default() };
    db.budget.step(text.len())?;
    Ok((text, item.expires))
}

pub(super) fn increment(db: &mut Keyspace<'_>, key: &Key, by: i64) -> Result<Reply> {
    let (old, expires) = counter(db, key)?;
    let sum = number::integer(&old).ok_or_else(CommandError::not_an_integer)?.checked_add(by);
    let sum = sum.ok_or_else(|| CommandError::error("increment or decrement would overflow"))?;

    db.put(key, Value::integer(sum), expires, KeyEvent::Incrby)?;
    Ok(Reply::Integer(sum))
}

/// `INCRBYFLOAT key increment`
pub(super) fn incrbyfloat(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let by = args.bytes()?;

    let (old, expires) = counter(db, &key)?;
    number::float(&old).and(number::float(by)).ok_or_else(CommandError::not_a_float)?;
    let not_finite = || CommandError::error("increment would produce NaN or Infinity");
    let sum = Bytes::from(number::add_floats(&old, by).ok_or_else(not_finite)?);

    db.put(&key, Value::string(sum.clone()), expires, KeyEvent::Incrbyfloat)?;
    Ok(Reply::Bulk(sum))
}

/// `INCREX key [BYINT n | BYFLOAT n] [SATURATE] [LBOUND n] [UBOUND n] [EX s | PX ms | EXAT s |
/// PXAT ms | PERSIST] [ENX]`. Returns the new value and the applied increment.
pub(super) fn increx(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let options = IncrexOptions::parse(db, args)?;

    let (old, expires) = counter(db, &key)?;
    let (sum, event) = match options.step {
        Step::Integer(by, bounds) => (add_integer(&old, by, bounds)?, KeyEvent::Incrby),
        Step::Float(by, bounds) => (add_float(&old, by, bounds)?, KeyEvent::Incrbyfloat),
    };
    let reply = Reply::Array(sum.reply.into());
    let Some(value) = sum.value else { return Ok(reply) };

    let at = match options.expiry {
        ExpiryChange::Set(at) => Some(at),
        ExpiryChange::SetIfPersistent(at) => (expires == Expiry::NEVER).then_some(at),
        ExpiryChange::Keep | ExpiryChange::Persist => None,
    };
    if at.is_some_and(|at| db.has_passed(at)) {
        return db.delete(&key, KeyEvent::Del).map(|_| reply);
    }

    db.put(&key, value, expires, event)?;
    if let Some(at) = at {
        expiry::expire_at(db, &key, at)?;
    } else if options.expiry == ExpiryChange::Persist {
        expiry::persist(db, &key)?;
    }
    Ok(reply)
}

struct IncrexOptions<'a> {
    step: Step<'a>,
    expiry: ExpiryChange,
}

#[derive(PartialEq)]
enum ExpiryChange {
    Keep,
    Persist,
    Set(TimestampMs),
    /// `ENX`
    SetIfPersistent(TimestampMs),
}

/// An increment. Floats remain text, because they are added and compared in decimal.
enum Step<'a> {
    Integer(i64, Bounds<i64>),
    Float(&'a [u8], Bounds<Option<&'a Bytes>>),
}

#[derive(Clone, Copy)]
struct Bounds<T> {
    lower: T,
    upper: T,
    /// Whether a sum out of bounds is clamped instead of rejected.
    saturates: bool,
}

struct Sum {
    /// `None` if the increment is rejected.
    value: Option<Value>,
    reply: [Reply; 2],
}

const AN_INTEGER: &str = "an integer or out of range";
const A_FLOAT: &str = "a valid float";

impl<'a> IncrexOptions<'a> {
    fn parse(db: &Keyspace<'_>, args: &mut Args<'a>) -> Result<Self> {
        let mut integer = None;
        let mut float = None;
        let mut ttl = None;
        let mut bounds = [None; 2];
        let mut saturates = false;
        let mut keeps_expiry = false;
        let mut persists = false;
        let invalid = |kind| CommandError::error(format!("Increment is not {kind}"));

        args.rest().iter().try_for_each(|arg| db.budget.step(arg.len()))?;
        while !args.is_empty() {
            let has_step = integer.is_some() || float.is_some();
            let has_expiry = ttl.is_some() || persists;
            if !has_step && args.option("byint") {
                integer = Some(number::integer(args.bytes()?).ok_or_else(|| invalid(AN_INTEGER))?);
            } else if !has_step && args.option("byfloat") {
                let by = args.bytes()?;
                if number::float(by).ok_or_else(|| invalid(A_FLOAT))?.is_infinite() {
                    return Err(CommandError::error("BYFLOAT increment cannot be Infinity"));
                }
                float = Some(by);
            } else if bounds[0].is_none() && args.option("lbound") {
                bounds[0] = Some(args.bytes()?);
            } else if bounds[1].is_none() && args.option("ubound") {
                bounds[1] = Some(args.bytes()?);
            } else if !saturates && args.option("saturate") {
                saturates = true;
            } else if !keeps_expiry && !persists && args.option("enx") {
                keeps_expiry = true;
            } else if !keeps_expiry && !has_expiry && args.option("persist") {
                persists = true;
            } else if !has_expiry && let Some(unit) = TimeUnit::parse(args) {
                ttl = Some((unit, args.bytes()?));
            } else {
                return Err(CommandError::syntax());
            }
        }

        let step = if let Some(by) = float {
            let widest = Bounds { lower: f64::MIN, upper: f64::MAX, saturates };
            widest.with(bounds, number::float, A_FLOAT)?;
            Step::Float(by, Bounds { lower: bounds[0], upper: bounds[1], saturates })
        } else {
            let widest = Bounds { lower: i64::MIN, upper: i64::MAX, saturates };
            Step::Integer(integer.unwrap_or(1), widest.with(bounds, number::integer, AN_INTEGER)?)
        };

        let expiry = match ttl.map(|(unit, time)| unit.positive(db, args, time)).transpose()? {
            Some(at) if keeps_expiry => ExpiryChange::SetIfPersistent(at),
            Some(at) => ExpiryChange::Set(at),
            None if keeps_expiry => {
                return Err(CommandError::error("ENX flag requires an expiration"));
            }
            None if persists => ExpiryChange::Persist,
            None => ExpiryChange::Keep,
        };
        Ok(Self { step, expiry })
    }
}

impl<T: Copy + PartialOrd> Bounds<T> {
    /// Replaces the bounds that are given.
    fn with(
        self,
        given: [Option<&Bytes>; 2],
        parse: fn(&[u8]) -> Option<T>,
        kind: &str,
    ) -> Result<Self> {
        let bound = |name: &str, given: Option<&Bytes>, default| {
            let bound = given.map_or(Some(default), |text| parse(text));
            bound.ok_or_else(|| CommandError::error(format!("{name} is not {kind}")))
        };

        let lower = bound("LBOUND", given[0], self.lower)?;
        let upper = bound("UBOUND", given[1], self.upper)?;
        if lower > upper {
            return Err(CommandError::error("LBOUND can't be greater than UBOUND"));
        }
        Ok(Self { lower, upper, ..self })
    }
}

fn add_integer(old: &[u8], by: i64, bounds: Bounds<i64>) -> Result<Sum> {
    let old = number::integer(old).ok_or_else(CommandError::not_an_integer)?;
    let new = old.saturating_add(by).clamp(bounds.lower, bounds.upper);
    if !bounds.saturates && old.checked_add(by) != Some(new) {
        return Ok(Sum { value: None, reply: [old, 0].map(Reply::Integer) });
    }

    let overflow = || CommandError::error("applied increment would overflow");
    let applied = new.checked_sub(old).ok_or_else(overflow)?;
    Ok(Sum { value: Some(Value::integer(new)), reply: [new, applied].map(Reply::Integer) })
}

fn add_float(text: &[u8], by: &[u8], bounds: Bounds<Option<&Bytes>>) -> Result<Sum> {
    let float = |text: &[u8]| number::float(text).ok_or_else(CommandError::not_a_float);
    let add = |left: &[u8], right: &[u8]| {
        let infinite = || CommandError::error("applied increment would be Infinity");
        number::add_floats(left, right).map(Bytes::from).ok_or_else(infinite)
    };

    let old = float(text)?;
    if old.is_infinite() {
        return Err(CommandError::error("value cannot be Infinity"));
    }

    let mut new = add(text, by)?;
    let mut applied = add(b"0", by)?;
    let lower = bounds.lower.filter(|lower| number::is_less(&new, lower));
    let upper = bounds.upper.filter(|upper| number::is_less(upper, &new));
    if let Some(bound) = lower.or(upper) {
        if !bounds.saturates {
            return Ok(Sum { value: None, reply: [old, 0.0].map(Reply::Double) });
        }
        new = add(b"0", bound)?;
        applied = add(&new, (-old).to_string().as_bytes())?;
    }

    let reply = [float(&new)?, float(&applied)?].map(Reply::Double);
    Ok(Sum { value: Some(Value::string(new)), reply })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestDb;

    #[test]
    fn a_sum_never_exceeds_its_bound_by_less_than_a_double_can_show() {
        let mut db = TestDb::new();
        db.run("SET k 1000000000");
        for option in ["", " SATURATE"] {
            db.run(&format!("INCREX k BYFLOAT 0.00000001 UBOUND 1000000000{option}"));
            assert_eq!(db.run("GET k"), Reply::Bulk("1000000000".into()));
        }
    }
}
