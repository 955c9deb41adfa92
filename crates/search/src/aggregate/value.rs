//! The value of a property or an expression: its conversions, its order and its text.

use std::cmp::Ordering;
use std::{ptr, slice};

use bytes::Bytes;
use keyspace::encoding::bounded::nested;
use keyspace::encoding::number;
use keyspace::redis::reply::Reply;
use serde::{Deserialize, Serialize};

/// The value of a property. A missing property has no value, which differs from [`Value::Null`].
///
/// Values have a total order for sorting and grouping: null, numbers, `NaN`, strings, lists. Unlike
/// the operators of expressions, it converts nothing, or it would not be transitive.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Value {
    /// `NULL`, for example the year of something that is not a time.
    Null,
    /// A number. Conditions yield 1 or 0.
    Number(f64),
    /// A string. Only its length is accounted, so it should not be a slice of a larger buffer.
    Text(Bytes),
    /// A list, for example the result of `split` or `TOLIST`.
    List(#[serde(deserialize_with = "nested")] Vec<Value>),
}

impl Value {
    /// A copy of a string.
    pub fn text(text: &[u8]) -> Self {
        Self::Text(Bytes::copy_from_slice(text))
    }

    pub(super) fn boolean(is_true: bool) -> Self {
        Self::Number(f64::from(is_true))
    }

    #[expect(clippy::cast_precision_loss, reason = "counts are far below 2^53")]
    pub(super) fn count(count: usize) -> Self {
        Self::Number(count as f64)
    }

    /// The number, or the number that a string contains.
    pub(super) fn to_number(&self) -> Option<f64> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Text(text) => number::float(text),
            Self::Null | Self::List(_) => None,
        }
    }

    /// The string, or the digits of a number. Other values are empty.
    pub(crate) fn to_text(&self) -> Bytes {
        match self {
            Self::Number(number) => show_number(*number).into(),
            Self::Text(text) => text.clone(),
            Self::Null | Self::List(_) => Bytes::new(),
        }
    }

    pub(super) fn is_true(&self) -> bool {
        match self {
            Self::Null => false,
            Self::Number(number) => *number != 0.0,
            Self::Text(text) => !text.is_empty(),
            Self::List(list) => !list.is_empty(),
        }
    }

    /// The elements of a list. Any other value is its own only element.
    pub(super) fn elements(&self) -> &[Self] {
        match self {
            Self::List(list) => list,
            _ => slice::from_ref(self),
        }
    }

    /// The memory of the value. Its encoding is not longer.
    #[inline]
    pub(crate) fn held_bytes(&self) -> usize {
        let content = match self {
            Self::Null | Self::Number(_) => 0,
            Self::Text(text) => text.len(),
            Self::List(list) => held_bytes(list),
        };
        size_of::<Self>() + content
    }

    /// Numbers are strings in both versions of the protocol.
    pub(super) fn into_reply(self) -> Reply {
        match self {
            Self::Null => Reply::Nil,
            Self::Number(number) => Reply::bulk(show_number(number)),
            Self::Text(text) => Reply::Bulk(text),
            Self::List(list) => Reply::Array(list.into_iter().map(Self::into_reply).collect()),
        }
    }

    fn type_rank(&self) -> u8 {
        match self {
            Self::Null => 0,
            Self::Number(_) => 1,
            Self::Text(_) => 2,
            Self::List(_) => 3,
        }
    }
}

impl Ord for Value {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Number(left), Self::Number(right)) => {
                left.partial_cmp(right).unwrap_or_else(|| left.is_nan().cmp(&right.is_nan()))
            }
            (Self::Text(left), Self::Text(right)) => left.cmp(right),
            (Self::List(left), Self::List(right)) => left.cmp(right),
            _ => self.type_rank().cmp(&other.type_rank()),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        // The cells of a column share their texts.
        if let (Self::Text(left), Self::Text(right)) = (self, other) {
            return ptr::eq(&raw const **left, &raw const **right) || left == right;
        }
        self.cmp(other).is_eq()
    }
}

impl Eq for Value {}

/// The memory of some values.
#[inline(never)]
fn held_bytes(values: &[Value]) -> usize {
    values.iter().map(Value::held_bytes).sum()
}

/// As in Redis, an integer of 64 bits has all its digits, and any other number is C's `%.12g`.
fn show_number(number: f64) -> String {
    const INTEGER_END: f64 = 9_223_372_036_854_775_808.0;
    if number.fract() == 0.0 && (-INTEGER_END..INTEGER_END).contains(&number) {
        // Adding zero removes the sign of -0.
        return format!("{:.0}", number + 0.0);
    }

    let rounded = format!("{number:.11e}");
    let Some((mantissa, exponent)) = rounded.split_once('e') else {
        return rounded.to_lowercase();
    };
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..12).contains(&exponent) {
        return rounded.parse().unwrap_or(number).to_string();
    }
    format!("{}e{exponent:+03}", mantissa.trim_end_matches('0').trim_end_matches('.'))
}
