//! The binary operators: their symbols, their precedence, and how they convert operands.

use std::cmp::Ordering;

use keyspace::redis::error::{CommandError, Result};

use crate::aggregate::value::Value;
use crate::arguments::shown;

#[derive(Clone, Copy, Debug)]
pub(super) enum Operator {
    Or,
    And,
    Equal,
    NotEqual,
    Inequality(fn(Ordering) -> bool),
    Arithmetic(fn(f64, f64) -> f64),
}

/// How tightly an operator binds, from the loosest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Precedence {
    Lowest,
    Or,
    And,
    Comparison,
    Sum,
    Product,
    Power,
}

/// A symbol stands before its prefixes.
pub(super) const OPERATORS: &[(&str, Precedence, Operator)] = &[
    ("||", Precedence::Or, Operator::Or),
    ("&&", Precedence::And, Operator::And),
    ("==", Precedence::Comparison, Operator::Equal),
    ("!=", Precedence::Comparison, Operator::NotEqual),
    ("<=", Precedence::Comparison, Operator::Inequality(Ordering::is_le)),
    (">=", Precedence::Comparison, Operator::Inequality(Ordering::is_ge)),
    ("<", Precedence::Comparison, Operator::Inequality(Ordering::is_lt)),
    (">", Precedence::Comparison, Operator::Inequality(Ordering::is_gt)),
    ("+", Precedence::Sum, Operator::Arithmetic(|left, right| left + right)),
    ("-", Precedence::Sum, Operator::Arithmetic(|left, right| left - right)),
    ("*", Precedence::Product, Operator::Arithmetic(|left, right| left * right)),
    ("/", Precedence::Product, Operator::Arithmetic(|left, right| left / right)),
    ("%", Precedence::Product, Operator::Arithmetic(|left, right| left % right)),
    ("^", Precedence::Power, Operator::Arithmetic(f64::powf)),
];

impl Operator {
    /// Evaluates `right` only if it is needed. An operand is `None` for a missing property.
    pub(super) fn apply(
        self,
        left: Option<Value>,
        right: impl FnOnce() -> Result<Option<Value>>,
    ) -> Result<Value> {
        let is_true = |operand: Option<Value>| operand.is_some_and(|value| value.is_true());
        let number = |operand: Option<Value>| {
            let number = operand.and_then(|value| value.to_number());
            number.ok_or_else(|| CommandError::error("Could not convert value to a number"))
        };

        let condition = match self {
            Self::Or => is_true(left) || is_true(right()?),
            Self::And => is_true(left) && is_true(right()?),
            Self::Equal => left.zip(right()?).is_some_and(|(left, right)| equals(&left, &right)),
            Self::NotEqual => {
                left.zip(right()?).is_some_and(|(left, right)| !equals(&left, &right))
            }
            Self::Inequality(accepts) => match left.zip(right()?) {
                Some((left, right)) => compare(&left, &right)?.is_some_and(accepts),
                None => false,
            },
            Self::Arithmetic(function) => {
                return Ok(Value::Number(function(number(left)?, number(right()?)?)));
            }
        };
        Ok(Value::boolean(condition))
    }
}

fn equals(left: &Value, right: &Value) -> bool {
    compare(left, right) == Ok(Some(Ordering::Equal))
}

/// If one operand is a number, the other is converted to one. `NaN` is unordered.
fn compare(left: &Value, right: &Value) -> Result<Option<Ordering>> {
    let number = |value: &Value| {
        value.to_number().ok_or_else(|| {
            let text = value.to_text();
            CommandError::error(format!("Error converting string '{}' to number", shown(&text)))
        })
    };

    match (left, right) {
        (Value::Number(_), other) | (other, Value::Number(_)) if *other != Value::Null => {
            Ok(number(left)?.partial_cmp(&number(right)?))
        }
        _ => Ok(Some(left.cmp(right))),
    }
}
