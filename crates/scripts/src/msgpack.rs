//! The library `cmsgpack`.

use luau::values::{Token, build};
use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};
use rmp::Marker;
use rmp::decode::{
    read_array_len, read_bin_len, read_f32, read_f64, read_int, read_map_len, read_str_len,
};
use rmp::encode::{
    write_array_len, write_bool, write_f32, write_f64, write_map_len, write_nil, write_sint,
    write_str_len,
};

use crate::convert::array_length;
use crate::limits::{Buffer, DEPTH_MAX, Limits, push_result};

/// Tables inside more tables than this become `nil`, as in Redis.
const PACKED_DEPTH_MAX: usize = 16;
/// The longest number, or header of a string or table, in bytes.
const HEADER_BYTES_MAX: usize = 9;

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let pack = |lua: &Lua, values: MultiValue| {
        let mut buffer = Buffer::new(lua);
        values.iter().try_for_each(|value| pack(&mut buffer, value, 0))?;
        buffer.finish()
    };
    let unpack = |lua: &Lua, data: LuaString| Ok(unpack(lua, &data.as_bytes(), 0, None)?.1);
    let unpack_one =
        |lua: &Lua, (data, start): (LuaString, Option<i64>)| unpack_some(lua, &data, 1, start);
    let unpack_limit = |lua: &Lua, (data, limit, start): (LuaString, usize, Option<i64>)| {
        unpack_some(lua, &data, limit, start)
    };

    lua.create_table_from([
        ("pack", lua.create_function(pack)?),
        ("unpack", lua.create_function(unpack)?),
        ("unpack_one", lua.create_function(unpack_one)?),
        ("unpack_limit", lua.create_function(unpack_limit)?),
    ])
}

fn pack(buffer: &mut Buffer<'_>, value: &Value, depth: usize) -> Result<()> {
    buffer.limits().check()?;
    let out = buffer.grow(HEADER_BYTES_MAX)?;
    let length = |length: u64| u32::try_from(length).map_err(Error::runtime);

    match value {
        Value::Boolean(value) => write_bool(out, *value).map_err(Error::runtime)?,
        // The number 2^63 arrives as this integer.
        Value::Integer(i64::MAX) => write_f32(out, 2_f32.powi(63)).map_err(Error::runtime)?,
        Value::Integer(number) => drop(write_sint(out, *number).map_err(Error::runtime)?),
        // Also -0.
        Value::Number(0.0) => drop(write_sint(out, 0).map_err(Error::runtime)?),
        Value::Number(number) => {
            #[expect(clippy::cast_possible_truncation, reason = "used only if it is exact")]
            let short = *number as f32;
            if f64::from(short).to_bits() == number.to_bits() && !number.is_nan() {
                write_f32(out, short).map_err(Error::runtime)?;
            } else {
                write_f64(out, *number).map_err(Error::runtime)?;
            }
        }
        Value::String(text) => {
            let text = text.as_bytes();
            write_str_len(out, length(text.len() as u64)?).map_err(Error::runtime)?;
            buffer.push(&text)?;
        }
        Value::Table(table) if depth < PACKED_DEPTH_MAX => match array_length(table)? {
            Some((items, count)) if items == count => {
                write_array_len(out, length(items)?).map_err(Error::runtime)?;
                for at in 1..=items {
                    pack(buffer, &table.raw_get(at)?, depth + 1)?;
                }
            }
            _ => {
                // A conversion to `bool` takes no reference to the value.
                let mut count = 0;
                table.for_each(|_: bool, _: bool| {
                    count += 1;
                    Ok(())
                })?;
                write_map_len(out, length(count)?).map_err(Error::runtime)?;
                table.for_each(|name: Value, value: Value| {
                    pack(buffer, &name, depth + 1)?;
                    pack(buffer, &value, depth + 1)
                })?;
            }
        },
        _ => write_nil(out).map_err(Error::runtime)?,
    }
    Ok(())
}

/// Returns where the next value begins, or -1 after the last, and the values.
fn unpack_some(
    lua: &Lua,
    data: &LuaString,
    limit: usize,
    start: Option<i64>,
) -> Result<MultiValue> {
    let data = data.as_bytes();
    let start = usize::try_from(start.unwrap_or(0)).ok().filter(|start| *start <= data.len());
    let start = start.ok_or_else(|| Error::runtime("Start offset greater than input length."))?;

    if limit == 0 && start == 0 {
        // Redis treats these arguments as a call of `unpack`.
        return Ok(unpack(lua, &data, 0, None)?.1);
    }

    let (end, mut values) = unpack(lua, &data, start, Some(limit))?;
    let next = if end == data.len() { -1 } else { i64::try_from(end).unwrap_or(i64::MAX) };
    values.push_front(Value::Integer(next));
    Ok(values)
}

/// Returns the end of the last value, and at most `limit` values.
fn unpack(
    lua: &Lua,
    data: &[u8],
    start: usize,
    limit: Option<usize>,
) -> Result<(usize, MultiValue)> {
    let mut rest = &data[start..];
    let mut values = MultiValue::new();
    let limits = Limits::of(lua);
    while !rest.is_empty() && limit.is_none_or(|limit| values.len() < limit) {
        let value = build(lua, |depth| limits.check().and_then(|()| token(&mut rest, depth)))?;
        push_result(&mut values, value)?;
    }
    Ok((data.len() - rest.len(), values))
}

/// Reads the next token, which is inside `depth` tables.
#[expect(clippy::cast_precision_loss, reason = "Lua has only floats")]
fn token<'a>(data: &mut &'a [u8], depth: usize) -> Result<Token<&'a [u8]>> {
    let missing = || Error::runtime("Missing bytes in input.");
    let bad = |_| Error::runtime("Bad data format in input.");

    let marker = Marker::from_u8(*data.first().ok_or_else(missing)?);
    let token = match marker {
        Marker::Null | Marker::True | Marker::False => {
            data.split_off_first();
            if marker == Marker::Null { Token::Nil } else { Token::Boolean(marker == Marker::True) }
        }
        Marker::F32 => Token::Number(read_f32(data).map_err(|_| missing())?.into()),
        Marker::F64 => Token::Number(read_f64(data).map_err(|_| missing())?),
        // Redis reads this type as signed.
        Marker::U64 => Token::Number(read_int::<u64, _>(data).map_err(bad)?.cast_signed() as f64),
        Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
            let length = read_str_len(data).map_err(|_| missing())?;
            Token::String(data.split_off(..length as usize).ok_or_else(missing)?)
        }
        Marker::Bin8 | Marker::Bin16 | Marker::Bin32 => {
            let length = read_bin_len(data).map_err(|_| missing())?;
            Token::String(data.split_off(..length as usize).ok_or_else(missing)?)
        }
        Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
            Token::GrowingList(read_array_len(data).map_err(|_| missing())? as usize)
        }
        Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
            Token::Map(read_map_len(data).map_err(|_| missing())? as usize)
        }
        _ => Token::Number(read_int(data).map_err(bad)?),
    };

    if depth == DEPTH_MAX && matches!(token, Token::GrowingList(_) | Token::Map(_)) {
        return Err(Error::runtime("too many tables inside each other"));
    }
    Ok(token)
}
