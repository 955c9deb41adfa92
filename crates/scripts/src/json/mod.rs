//! The library `cjson`. As in Redis, its strings are bytes, and need not be UTF-8.

mod decode;
mod encode;

use mlua::{Lua, LuaString, Result, Table, Value};

pub(super) use self::encode::JsonSettings;
use crate::limits::DEPTH_MAX;

/// A table whose metatable has this field is encoded as an array, even if it is empty.
const ARRAY_MARK: &str = "__is_cjson_array";

/// Changes a setting to what a script has chosen.
type Choose = fn(&mut JsonSettings, &Value);

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let cjson = lua.create_table()?;
    cjson.raw_set("null", Value::NULL)?;

    let encode = |lua: &Lua, value: Value| encode::encode(lua, &value, settings(lua));
    cjson.raw_set("encode", lua.create_function(encode)?)?;

    // All scripts share this metatable, so it is read-only.
    let array_mark = lua.create_table_from([(ARRAY_MARK, true)])?;
    array_mark.set_readonly(true);
    let decode = move |lua: &Lua, text: LuaString| {
        let settings = settings(lua);
        let array_mark = settings.marks_arrays.then_some(&array_mark);
        decode::decode(lua, &text.as_bytes(), settings.decode_depth, array_mark)
    };
    cjson.raw_set("decode", lua.create_function(decode)?)?;

    let choices: [(&str, Choose); 8] = [
        ("encode_number_precision", |settings, value| {
            let digits = value.as_integer().and_then(|digits| u8::try_from(digits).ok());
            settings.digits =
                digits.map_or(settings.digits, |digits| digits.clamp(1, encode::DIGITS_MAX));
        }),
        ("encode_max_depth", |settings, value| {
            settings.encode_depth = depth(value, settings.encode_depth);
        }),
        ("decode_max_depth", |settings, value| {
            settings.decode_depth = depth(value, settings.decode_depth);
        }),
        ("encode_invalid_numbers", |settings, value| settings.invalid_numbers = is_true(value)),
        ("encode_sparse_array", |settings, value| settings.sparse_arrays = is_true(value)),
        ("decode_array_with_array_mt", |settings, value| settings.marks_arrays = is_true(value)),
        // Nothing to choose: the buffer is never kept, and `nan` and `inf` are always decoded.
        ("encode_keep_buffer", |_, _| {}),
        ("decode_invalid_numbers", |_, _| {}),
    ];
    for (name, choose) in choices {
        let set = move |lua: &Lua, value: Value| {
            if let Some(mut settings) = lua.app_data_mut() {
                choose(&mut settings, &value);
            }
            Ok(value)
        };
        cjson.raw_set(name, lua.create_function(set)?)?;
    }
    Ok(cjson)
}

/// The settings of the current script.
fn settings(lua: &Lua) -> JsonSettings {
    lua.app_data_ref().map(|settings| *settings).unwrap_or_default()
}

fn depth(value: &Value, old: usize) -> usize {
    let depth = value.as_integer().and_then(|depth| usize::try_from(depth).ok());
    depth.map_or(old, |depth| depth.min(DEPTH_MAX))
}

fn is_true(value: &Value) -> bool {
    !matches!(value, Value::Nil | Value::Boolean(false))
}
