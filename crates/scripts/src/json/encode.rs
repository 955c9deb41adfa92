//! `cjson.encode`

use keyspace::redis::reply::as_integer;
use mlua::{Error, Lua, LuaString, Result, Table, Value};

use super::{ARRAY_MARK, is_true};
use crate::convert::array_length;
use crate::limits::{Buffer, DEPTH_MAX};

pub(super) const DIGITS_MAX: u8 = 14;

/// Encoder settings, local to one script.
#[derive(Clone, Copy)]
pub(crate) struct JsonSettings {
    pub(super) encode_depth: usize,
    pub(super) decode_depth: usize,
    /// The significant digits of numbers, from 1 to [`DIGITS_MAX`].
    pub(super) digits: u8,
    /// Whether NaN and infinity become `null`, and do not fail.
    pub(super) invalid_numbers: bool,
    /// Whether an array with many gaps becomes an object, and does not fail.
    pub(super) sparse_arrays: bool,
    /// Whether decoded arrays get a metatable with the [`ARRAY_MARK`].
    pub(super) marks_arrays: bool,
}

impl Default for JsonSettings {
    fn default() -> Self {
        Self {
            encode_depth: DEPTH_MAX,
            decode_depth: DEPTH_MAX,
            digits: DIGITS_MAX,
            invalid_numbers: false,
            sparse_arrays: false,
            marks_arrays: false,
        }
    }
}

pub(super) fn encode(lua: &Lua, value: &Value, settings: JsonSettings) -> Result<LuaString> {
    let mut encoder = Encoder { settings, out: Buffer::new(lua) };
    encoder.value(value, 0)?;
    encoder.out.finish()
}

struct Encoder<'a> {
    settings: JsonSettings,
    out: Buffer<'a>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.out.limits().check()?;
        match value {
            Value::Nil | Value::LightUserData(_) => self.out.push(b"null"),
            Value::Boolean(true) => self.out.push(b"true"),
            Value::Boolean(false) => self.out.push(b"false"),
            #[expect(clippy::cast_precision_loss, reason = "Lua has made it from a float")]
            Value::Integer(number) => self.number(*number as f64),
            Value::Number(number) => self.number(*number),
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Table(_) if depth >= self.settings.encode_depth => {
                Err(Error::runtime("Cannot serialise, excessive depth"))
            }
            Value::Table(table) if is_marked(table)? => {
                self.array(table, table.raw_len() as u64, depth)
            }
            Value::Table(table) => match array_length(table)? {
                Some((length, items)) if length > 10 && length > 2 * items => {
                    if !self.settings.sparse_arrays {
                        return Err(refusal("table", "excessively sparse array"));
                    }
                    self.object(table, depth)
                }
                Some((length @ 1.., _)) => self.array(table, length, depth),
                _ => self.object(table, depth),
            },
            other => Err(refusal(other.type_name(), "type not supported")),
        }
    }

    fn array(&mut self, table: &Table, length: u64, depth: usize) -> Result<()> {
        self.out.push(b"[")?;
        for index in 1..=length {
            if index > 1 {
                self.out.push(b",")?;
            }
            self.value(&table.raw_get(index)?, depth + 1)?;
        }
        self.out.push(b"]")
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.out.push(b"{")?;
        let mut separator: &[u8] = b"";
        table.for_each(|name: Value, value: Value| {
            let quote: &[u8] = match name {
                Value::String(_) => b"",
                Value::Integer(_) | Value::Number(_) => b"\"",
                _ => return Err(refusal("table", "table key must be a number or string")),
            };

            self.out.push(separator)?;
            separator = b",";
            self.out.push(quote)?;
            self.value(&name, depth)?;
            self.out.push(quote)?;
            self.out.push(b":")?;
            self.value(&value, depth + 1)
        })?;
        self.out.push(b"}")
    }

    fn number(&mut self, number: f64) -> Result<()> {
        match (number.is_finite(), self.settings.invalid_numbers) {
            (true, _) => self.out.push(significant(number, self.settings.digits).as_bytes()),
            (false, true) => self.out.push(b"null"),
            (false, false) => Err(refusal("number", "must not be NaN or Inf")),
        }
    }

    fn string(&mut self, mut text: &[u8]) -> Result<()> {
        self.out.push(b"\"")?;

        let is_special = |byte: &u8| matches!(byte, b'"' | b'\\' | b'/' | 0..0x20 | 0x7f);
        while let Some(at) = text.iter().position(is_special) {
            self.out.push(&text[..at])?;
            match text[at] {
                byte @ (b'"' | b'\\' | b'/') => self.out.push(&[b'\\', byte])?,
                0x08 => self.out.push(b"\\b")?,
                b'\t' => self.out.push(b"\\t")?,
                b'\n' => self.out.push(b"\\n")?,
                0x0c => self.out.push(b"\\f")?,
                b'\r' => self.out.push(b"\\r")?,
                byte => self.out.push(format!("\\u{byte:04x}").as_bytes())?,
            }
            text = &text[at + 1..];
        }

        self.out.push(text)?;
        self.out.push(b"\"")
    }
}

fn is_marked(table: &Table) -> Result<bool> {
    let Some(metatable) = table.metatable() else { return Ok(false) };
    Ok(is_true(&metatable.raw_get(ARRAY_MARK)?))
}

fn refusal(what: &str, why: &str) -> Error {
    Error::runtime(format!("Cannot serialise {what}: {why}"))
}

/// A finite number with at most `count` significant digits, as C's `%g` writes it.
fn significant(number: f64, count: u8) -> String {
    if let Some(whole) = as_integer(number)
        && whole.abs() < 10_i64.pow(count.into())
    {
        return whole.to_string();
    }

    let text = format!("{number:.*e}", usize::from(count - 1));
    let (digits, exponent) = text.split_once('e').expect("the format has an exponent");
    let exponent: i32 = exponent.parse().expect("the exponent is a number");

    if (-4..i32::from(count)).contains(&exponent) {
        return text.parse().unwrap_or(number).to_string();
    }
    format!("{}e{exponent:+03}", digits.trim_end_matches('0').trim_end_matches('.'))
}
