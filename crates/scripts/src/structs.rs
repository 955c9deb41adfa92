//! The library `struct`: values as the bytes of structs in C.

use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};

use crate::convert::to_long;
use crate::limits::{Buffer, Limits, MEMORY_MAX, push_result};

/// The longest integer, in bytes, as in Redis.
const INTEGER_BYTES_MAX: usize = 32;

pub(super) fn library(lua: &Lua) -> Result<Table> {
    lua.create_table_from([
        ("pack", lua.create_function(pack)?),
        ("unpack", lua.create_function(unpack)?),
        ("size", lua.create_function(|_, format: LuaString| size(&format.as_bytes()))?),
    ])
}

/// The letters of a format, one after the other.
struct StructFormat<'a> {
    rest: &'a [u8],
    is_big_endian: bool,
    align: usize,
}

/// A letter of a format, with its size in bytes.
struct StructField {
    letter: u8,
    size: usize,
    is_big_endian: bool,
}

impl<'a> StructFormat<'a> {
    fn new(rest: &'a [u8]) -> Self {
        Self { rest, is_big_endian: cfg!(target_endian = "big"), align: 1 }
    }

    /// The next field, and the number of bytes between it and the end of the last one at `at`.
    fn next(&mut self, at: usize) -> Result<Option<(usize, StructField)>> {
        while let Some((letter, rest)) = self.rest.split_first() {
            self.rest = rest;
            let size = match letter {
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'f' => 4,
                b'd' | b'l' | b'L' | b'T' => 8,
                b'i' | b'I' => self.number().unwrap_or(4),
                b'c' => self.number().unwrap_or(1),
                b's' => 0,
                b' ' => continue,
                b'<' | b'>' => {
                    self.is_big_endian = *letter == b'>';
                    continue;
                }
                b'!' => {
                    self.align = self.number().unwrap_or(8);
                    if !self.align.is_power_of_two() {
                        return Err(Error::runtime("alignment is not a power of 2"));
                    }
                    continue;
                }
                _ => {
                    let letter = char::from(*letter);
                    return Err(Error::runtime(format!("invalid format option '{letter}'")));
                }
            };

            if matches!(letter, b'i' | b'I') && size > INTEGER_BYTES_MAX {
                let text = format!("integral size {size} is larger than limit of 32");
                return Err(Error::runtime(text));
            }

            let align = if *letter == b'c' { 0 } else { size.min(self.align) };
            // As in Redis, also for sizes that are no power of 2.
            let gap = if align == 0 { 0 } else { (align - (at & (align - 1))) & (align - 1) };
            let is_big_endian = self.is_big_endian;
            return Ok(Some((gap, StructField { letter: *letter, size, is_big_endian })));
        }
        Ok(None)
    }

    /// The number after a letter.
    fn number(&mut self) -> Option<usize> {
        let digits = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (digits, rest) = self.rest.split_at(digits);
        self.rest = rest;
        let digits = std::str::from_utf8(digits).ok().filter(|digits| !digits.is_empty())?;
        Some(digits.parse::<usize>().map_or(MEMORY_MAX, |number| number.min(MEMORY_MAX)))
    }
}

impl StructField {
    /// Converts between little-endian bytes and the field's byte order.
    fn order<const N: usize>(&self, mut little_endian: [u8; N]) -> [u8; N] {
        if self.is_big_endian {
            little_endian.reverse();
        }
        little_endian
    }
}

fn size(format: &[u8]) -> Result<usize> {
    let mut format = StructFormat::new(format);
    let mut size = 0_usize;
    while let Some((gap, field)) = format.next(size)? {
        if field.size == 0 {
            let name = if field.letter == b's' { "s" } else { "c0" };
            return Err(Error::runtime(format!("option '{name}' has no fixed size")));
        }
        size = size.saturating_add(gap + field.size);
    }
    Ok(size)
}

fn pack(lua: &Lua, (format, values): (LuaString, MultiValue)) -> Result<LuaString> {
    let format = format.as_bytes();
    let mut format = StructFormat::new(&format);
    let mut values = values.into_iter();
    let mut buffer = Buffer::new(lua);

    while let Some((gap, field)) = format.next(buffer.len())? {
        buffer.limits().check()?;
        let out = buffer.grow(gap + INTEGER_BYTES_MAX)?;
        out.resize(out.len() + gap, 0);
        if field.letter == b'x' {
            out.push(0);
            continue;
        }

        let value = values.next().ok_or_else(|| Error::runtime("too few values"))?;
        match field.letter {
            b's' | b'c' => {
                let text: LuaString = lua.convert(value)?;
                let text = text.as_bytes();
                let size = if field.size == 0 { text.len() } else { field.size };
                let text = text.get(..size).ok_or_else(|| Error::runtime("string too short"))?;
                let out = buffer.grow(size + 1)?;
                out.extend_from_slice(text);
                if field.letter == b's' {
                    out.push(0);
                }
            }
            #[expect(clippy::cast_possible_truncation, reason = "the format asks for it")]
            b'f' => {
                let number: f64 = lua.convert(value)?;
                out.extend(field.order((number as f32).to_le_bytes()));
            }
            b'd' => out.extend(field.order(lua.convert::<f64>(value)?.to_le_bytes())),
            _ => {
                // C's conversion to `unsigned long`, or to `long` for a negative number.
                let number: f64 = lua.convert(value)?;
                let high = number - 2_f64.powi(63);
                let number = if high >= 0.0 { to_long(high) ^ i64::MIN } else { to_long(number) };

                let mut bytes = [0; INTEGER_BYTES_MAX];
                bytes[..8].copy_from_slice(&number.to_le_bytes());
                let bytes = &mut bytes[..field.size];
                if field.is_big_endian {
                    bytes.reverse();
                }
                out.extend_from_slice(bytes);
            }
        }
    }
    buffer.finish()
}

/// Returns the values, and where the next one begins.
fn unpack(
    lua: &Lua,
    (format, data, first): (LuaString, LuaString, Option<usize>),
) -> Result<MultiValue> {
    let format = format.as_bytes();
    let data = data.as_bytes();
    let mut format = StructFormat::new(&format);
    let mut values = MultiValue::new();
    let mut at = first.unwrap_or(1).saturating_sub(1);
    let short = || Error::runtime("data string too short");

    while let Some((gap, mut field)) = format.next(at)? {
        Limits::of(lua).check()?;
        at = at.saturating_add(gap);

        if field.letter == b'c' && field.size == 0 {
            let size = values.pop_back().as_ref().and_then(Value::as_usize);
            let text = "format 'c0' needs a previous size";
            field.size = size.ok_or_else(|| Error::runtime(text))?;
        }

        let rest = data.get(at..).ok_or_else(short)?;
        if field.letter == b's' {
            let end = memchr::memchr(0, rest);
            let end = end.ok_or_else(|| Error::runtime("unfinished string in data"))?;
            push_result(&mut values, Value::String(lua.create_string(&rest[..end])?))?;
            at += end + 1;
            continue;
        }

        let bytes = rest.get(..field.size).ok_or_else(short)?;
        at += field.size;
        let value = match field.letter {
            b'x' => continue,
            b'c' => Value::String(lua.create_string(bytes)?),
            b'f' => {
                let bytes = field.order(bytes.try_into().map_err(Error::runtime)?);
                Value::Number(f32::from_le_bytes(bytes).into())
            }
            b'd' => {
                let bytes = field.order(bytes.try_into().map_err(Error::runtime)?);
                Value::Number(f64::from_le_bytes(bytes))
            }
            letter => integer(bytes, field.is_big_endian, letter),
        };
        push_result(&mut values, value)?;
    }

    values.push_back(Value::Integer(i64::try_from(at + 1).unwrap_or(i64::MAX)));
    Ok(values)
}

/// An integer of any size. Lowercase formats are signed.
fn integer(bytes: &[u8], is_big_endian: bool, letter: u8) -> Value {
    let add = |number: u64, byte: &u8| (number << 8) | u64::from(*byte);
    let number =
        if is_big_endian { bytes.iter().fold(0, add) } else { bytes.iter().rev().fold(0, add) };

    if letter.is_ascii_lowercase() {
        // The two shifts extend the sign.
        let unused = 64 - 8 * u32::try_from(bytes.len().clamp(1, 8)).unwrap_or(8);
        return Value::Integer((number << unused).cast_signed() >> unused);
    }
    #[expect(clippy::cast_precision_loss, reason = "Lua has only floats")]
    i64::try_from(number).map_or(Value::Number(number as f64), Value::Integer)
}
