//! Replies, and how the two versions of the protocol write them.

use std::borrow::Cow;
use std::mem;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::encoding::bounded::nested;
use crate::redis::encoded::Encoded;
use crate::redis::shared;

/// The version of the protocol that a connection speaks. `HELLO 3` changes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Protocol {
    /// Version 2.
    #[default]
    Resp2,
    /// Version 3.
    Resp3,
}

/// The reply to a command, in either version of the protocol.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// A status, such as `OK`.
    Status(Cow<'static, str>),
    /// An error. Its first word is a code, such as `ERR`.
    Error(String),
    /// A number.
    Integer(i64),
    /// 1 or 0 in RESP2.
    Boolean(bool),
    /// A string.
    Bulk(#[serde(deserialize_with = "shared::deserialize")] Bytes),
    /// No value.
    Nil,
    /// No value where there would be an array. In RESP3, it is the same as [`Reply::Nil`].
    NilArray,
    /// A list of replies.
    Array(#[serde(deserialize_with = "nested")] Vec<Reply>),
    /// In RESP2, an array of alternating names and values.
    Map(#[serde(deserialize_with = "nested")] Vec<(Reply, Reply)>),
    /// An array of pairs. In RESP2, the pairs are flattened.
    Pairs(#[serde(deserialize_with = "nested")] Vec<(Reply, Reply)>),
    /// A map. In RESP2, it is an array of pairs.
    Named(#[serde(deserialize_with = "nested")] Vec<(Reply, Reply)>),
    /// An array in RESP2.
    Set(#[serde(deserialize_with = "nested")] Vec<Reply>),
    /// A message that is not the reply to a command; an array in RESP2.
    Push(#[serde(deserialize_with = "nested")] Vec<Reply>),
    /// Text in RESP2.
    Double(f64),
    /// Several replies to one command.
    Several(#[serde(deserialize_with = "nested")] Vec<Reply>),
    /// Two forms of one reply: for RESP2, and for RESP3. A leader doesn't know which of them the
    /// client speaks.
    ByProtocol(#[serde(deserialize_with = "nested")] Vec<Reply>),
}

/// Only a script can return `NaN`, and nothing compares its reply.
impl Eq for Reply {}

impl Reply {
    /// The status `OK`.
    pub const OK: Self = Self::Status(Cow::Borrowed("OK"));

    /// A string.
    pub fn bulk(text: impl Into<String>) -> Self {
        Self::Bulk(text.into().into())
    }

    /// A reply whose structure depends on the protocol.
    pub fn by_protocol(resp2: Self, resp3: Self) -> Self {
        Self::ByProtocol(vec![resp2, resp3])
    }

    /// A length or a number of keys.
    pub fn count(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Whether it is nil, as if a pop has found nothing.
    pub fn is_nil(&self) -> bool {
        matches!(self, Self::Nil | Self::NilArray)
    }

    /// The memory of the reply.
    #[inline]
    pub fn held_bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Bulk(data) => data.len(),
                Self::Array(items)
                | Self::Set(items)
                | Self::Push(items)
                | Self::Several(items)
                | Self::ByProtocol(items) => items.iter().map(Self::held_bytes).sum(),
                Self::Map(pairs) | Self::Pairs(pairs) | Self::Named(pairs) => {
                    pairs.iter().map(|(name, value)| name.held_bytes() + value.held_bytes()).sum()
                }
                Self::Status(text) => text.len(),
                Self::Error(text) => text.len(),
                Self::Integer(_)
                | Self::Boolean(_)
                | Self::Nil
                | Self::NilArray
                | Self::Double(_) => 0,
            }
    }

    /// [Shares](shared::share) the large strings with those of other replies.
    pub fn share(&mut self) {
        match self {
            Self::Bulk(data) => *data = shared::share(mem::take(data)),
            Self::Array(items)
            | Self::Set(items)
            | Self::Push(items)
            | Self::Several(items)
            | Self::ByProtocol(items) => {
                items.iter_mut().for_each(Self::share);
            }
            Self::Map(pairs) | Self::Pairs(pairs) | Self::Named(pairs) => {
                pairs.iter_mut().flat_map(|(name, value)| [name, value]).for_each(Self::share);
            }
            Self::Status(_)
            | Self::Error(_)
            | Self::Integer(_)
            | Self::Boolean(_)
            | Self::Nil
            | Self::NilArray
            | Self::Double(_) => {}
        }
    }

    /// Appends the reply to `out`.
    pub fn write(&self, protocol: Protocol, out: &mut Encoded) {
        let is_3 = protocol == Protocol::Resp3;
        let aggregate = |mark: u8, items: &[Self], out: &mut Encoded| {
            out.number(if is_3 { mark } else { b'*' }, items.len());
            for item in items {
                item.write(protocol, out);
            }
        };
        let listed = |mark: u8, pairs: &[(Self, Self)], are_arrays: bool, out: &mut Encoded| {
            out.number(mark, pairs.len());
            for (first, second) in pairs {
                if are_arrays {
                    out.number(b'*', 2);
                }
                first.write(protocol, out);
                second.write(protocol, out);
            }
        };

        match self {
            Self::Status(text) => out.line(b'+', text),
            // A line break would end the reply.
            Self::Error(text) => out.line(b'-', &text.replace(['\r', '\n'], " ")),
            Self::Integer(number) => out.number(b':', *number),
            Self::Boolean(is_true) if is_3 => out.line(b'#', if *is_true { "t" } else { "f" }),
            Self::Boolean(is_true) => out.number(b':', u8::from(*is_true)),
            Self::Bulk(data) => out.bulk(data),
            Self::Nil | Self::NilArray if is_3 => out.raw(b"_\r\n"),
            Self::Nil => out.raw(b"$-1\r\n"),
            Self::NilArray => out.raw(b"*-1\r\n"),
            Self::Array(items) => aggregate(b'*', items, out),
            Self::Set(items) => aggregate(b'~', items, out),
            Self::Push(items) => aggregate(b'>', items, out),
            Self::Map(pairs) | Self::Named(pairs) if is_3 => listed(b'%', pairs, false, out),
            Self::Pairs(pairs) if is_3 => listed(b'*', pairs, true, out),
            Self::Named(pairs) => listed(b'*', pairs, true, out),
            Self::Map(pairs) | Self::Pairs(pairs) => {
                out.number(b'*', 2 * pairs.len());
                for (first, second) in pairs {
                    first.write(protocol, out);
                    second.write(protocol, out);
                }
            }
            Self::Several(replies) => replies.iter().for_each(|reply| reply.write(protocol, out)),
            Self::ByProtocol(forms) => {
                forms.get(usize::from(is_3)).unwrap_or(&Self::Nil).write(protocol, out);
            }
            Self::Double(number) => match as_integer(*number) {
                Some(whole) => write_double(itoa::Buffer::new().format(whole), protocol, out),
                None => write_double(&show_double(*number), protocol, out),
            },
        }
    }
}

fn write_double(text: &str, protocol: Protocol, out: &mut Encoded) {
    if protocol == Protocol::Resp3 {
        return out.line(b',', text);
    }
    out.number(b'$', text.len());
    out.raw(text.as_bytes());
    out.raw(b"\r\n");
}

/// The number, if Redis shows it as an integer: up to 2^62, except for -0. Formatting it as a float
/// would take much longer.
#[expect(clippy::cast_possible_truncation, clippy::cast_precision_loss, reason = "it is checked")]
pub fn as_integer(number: f64) -> Option<i64> {
    let whole = number as i64;
    let is_exact = (whole as f64).to_bits() == number.to_bits();
    (is_exact && whole.unsigned_abs() <= 1 << 62).then_some(whole)
}

/// The shortest text of a number, with an exponent where Redis has one.
pub fn show_double(number: f64) -> String {
    if let Some(whole) = as_integer(number) {
        return whole.to_string();
    }

    let text = format!("{number:e}");
    let Some((mantissa, exponent)) = text.split_once('e') else { return text.to_lowercase() };
    let exponent: i32 = exponent.parse().unwrap_or(0);
    // The power of ten of the last digit.
    let last = mantissa.bytes().filter(u8::is_ascii_digit).fold(exponent + 1, |power, _| power - 1);
    if (-6..8).contains(&last) || last < 0 && exponent.abs() < 4 {
        return number.to_string();
    }
    format!("{mantissa}e{exponent:+}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_have_an_exponent_where_redis_has_one() {
        let plain = ["-0", "1.5", "0.000001", "0.0012345678", "4611686018427387904", "-inf", "nan"];
        for text in plain.into_iter().chain(["1e-7", "1.2345e-4", "1e+19", "1.23451234567e+4"]) {
            assert_eq!(show_double(text.parse().expect("a number")), text);
        }
    }

    #[test]
    fn both_versions_of_the_protocol_are_written() {
        let bulk = |text: &str| Reply::bulk(text);
        for (reply, resp2, resp3) in [
            (Reply::OK, "+OK\r\n", "+OK\r\n"),
            (Reply::Error("ERR a\r\nb".into()), "-ERR a  b\r\n", "-ERR a  b\r\n"),
            (Reply::Nil, "$-1\r\n", "_\r\n"),
            (Reply::NilArray, "*-1\r\n", "_\r\n"),
            (Reply::by_protocol(Reply::OK, Reply::Nil), "+OK\r\n", "_\r\n"),
            (Reply::Double(-20.0), "$3\r\n-20\r\n", ",-20\r\n"),
            (Reply::Double(1.5), "$3\r\n1.5\r\n", ",1.5\r\n"),
            (
                Reply::Map(vec![(bulk("a"), Reply::Integer(-1))]),
                "*2\r\n$1\r\na\r\n:-1\r\n",
                "%1\r\n$1\r\na\r\n:-1\r\n",
            ),
            (Reply::Push(vec![bulk("")]), "*1\r\n$0\r\n\r\n", ">1\r\n$0\r\n\r\n"),
        ] {
            for (protocol, expected) in [(Protocol::Resp2, resp2), (Protocol::Resp3, resp3)] {
                let mut out = Encoded::default();
                reply.write(protocol, &mut out);
                let out = out.share().concat();
                assert_eq!(String::from_utf8_lossy(&out), expected, "{reply:?}");
            }
        }
    }
}
