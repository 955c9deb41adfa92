//! Validation and equality of JSON values.
//!
//! A response contains values as they were written, beside those of other keys. So one value that
//! a parser refuses would hide all others from its users.

use std::fmt;
use std::iter::from_fn;
use std::str::EncodeUtf16;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// The deepest nesting of a value. Common parsers read 127 levels, and responses add up to 3.
pub const DEPTH_MAX: usize = 120;

/// Checks that common parsers can read a JSON text: no number is beyond the range of a double, no
/// string has half a surrogate pair, and the nesting has a limit.
pub fn check(json: &[u8]) -> serde_json::Result<()> {
    let mut parser = serde_json::Deserializer::from_slice(json);
    JsonValidator { depth: 0 }.deserialize(&mut parser)?;
    parser.end()
}

/// Validates a value that is nested `depth` levels deep, without storing it.
#[derive(Clone, Copy)]
struct JsonValidator {
    depth: usize,
}

impl JsonValidator {
    fn inner<E: Error>(self) -> Result<Self, E> {
        if self.depth == DEPTH_MAX {
            return Err(E::custom(format_args!("more than {DEPTH_MAX} levels")));
        }
        Ok(Self { depth: self.depth + 1 })
    }
}

impl<'de> DeserializeSeed<'de> for JsonValidator {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for JsonValidator {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, _: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        let element = self.inner()?;
        while elements.next_element_seed(element)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let member = self.inner()?;
        while members.next_key_seed(member)?.is_some() {
            members.next_value_seed(member)?;
        }
        Ok(())
    }
}

/// The content of a JSON text as UTF-16, without white space between tokens (RFC 8259 §2) and with
/// decoded escapes (§7), which are UTF-16, too. The `bool` tells the inside of a string from its
/// quotes and from other tokens.
pub fn content(json: &str) -> impl Iterator<Item = (bool, u16)> {
    let mut units = json.encode_utf16();
    let mut in_string = false;
    from_fn(move || {
        loop {
            let unit = units.next()?;
            match u8::try_from(unit) {
                Ok(b' ' | b'\t' | b'\n' | b'\r') if !in_string => {}
                Ok(b'\\') => return Some((true, unescape(&mut units)?)),
                Ok(b'"') => {
                    in_string = !in_string;
                    return Some((false, unit));
                }
                _ => return Some((in_string, unit)),
            }
        }
    })
}

/// The same for text, as if it were a JSON string.
pub fn content_of_text(text: &str) -> impl Iterator<Item = (bool, u16)> {
    let quote = [(false, u16::from(b'"'))];
    quote.into_iter().chain(text.encode_utf16().map(|unit| (true, unit))).chain(quote)
}

/// Decodes the rest of an escape.
fn unescape(units: &mut EncodeUtf16<'_>) -> Option<u16> {
    let unit = units.next()?;
    Some(match u8::try_from(unit) {
        Ok(b'b') => 8,
        Ok(b't') => 9,
        Ok(b'n') => 10,
        Ok(b'f') => 12,
        Ok(b'r') => 13,
        Ok(b'u') => {
            let digits =
                units.by_ref().take(4).map(|unit| char::from_u32(unit.into())?.to_digit(16));
            let code = digits.flatten().fold(0, |code, digit| code << 4 | digit);
            u16::try_from(code).ok()?
        }
        _ => unit,
    })
}

/// Appends text as a JSON string.
///
/// # Panics
/// Never: a `Vec` takes any text.
pub fn render_text(text: &str, json: &mut Vec<u8>) {
    serde_json::to_writer(json, text).expect("text has a JSON form");
}

/// Appends a number in decimal. That takes a third of the time of `write!`.
pub fn render_number(number: u64, text: &mut Vec<u8>) {
    text.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}
