//! Passes strings between Rust and Luau's stack. mlua takes a counted reference to each one, and
//! creates each in a protected call of its own. That costs more than a short command.

use std::ffi::{CStr, c_int};
use std::slice;

use bstr::BStr;
use mlua::state::RawLua;
use mlua::{
    Error, FromLuaMulti, Function, IntoLua, IntoLuaMulti, Lua, MultiValue, Result, Value, ffi,
};
use smallvec::SmallVec;

/// A VM that returns [`Returned`] must allow four times this much memory, in bytes.
pub const UNPROTECTED_BYTES_MAX: usize = 2 * 1024 * 1024;

/// An argument of a function.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Argument<'a> {
    /// A string.
    String(&'a [u8]),
    /// A number.
    Number(f64),
    /// A value of any other type.
    Other,
}

/// The result of a function.
pub enum Returned<T> {
    /// A string that the VM doesn't have yet.
    String(T),
    /// Any value.
    Value(Value),
}

impl<T: AsRef<[u8]>> IntoLua for Returned<T> {
    fn into_lua(self, lua: &Lua) -> Result<Value> {
        match self {
            Self::String(text) => lua.create_string(text.as_ref()).map(Value::String),
            Self::Value(value) => Ok(value),
        }
    }

    unsafe fn push_into_stack(self, lua: &RawLua) -> Result<()> {
        let state = lua.state();
        // SAFETY: the caller has made space on the stack. Besides the string, Luau may allocate a
        // table of strings of twice the size. Both fit into its limit, so it raises no error.
        unsafe {
            let text = match &self {
                Self::String(text) => text.as_ref(),
                Self::Value(value) => return lua.push_value(value),
            };

            if ffi::lua_totalbytes(state, -1) + text.len() > UNPROTECTED_BYTES_MAX {
                return lua.push(BStr::new(text));
            }
            ffi::lua_pushlstring_(state, text.as_ptr().cast(), text.len());
            Ok(())
        }
    }
}

/// Creates a function that passes its arguments to `call`.
///
/// # Errors
/// If the VM is out of memory.
pub fn create_function<R: IntoLuaMulti>(
    lua: &Lua,
    call: impl Fn(&Lua, &[Argument<'_>]) -> Result<R> + Send + 'static,
) -> Result<Function> {
    lua.create_function(move |lua, Stack(arguments)| call(lua, &arguments))
}

/// Sets globals to new lists of strings, although the table of globals is read-only.
///
/// # Errors
/// If the VM is out of memory. Then the table may stay writable.
pub fn set_lists<T: AsRef<[u8]>>(lua: &Lua, lists: [(&CStr, &[T]); 2]) -> Result<()> {
    // SAFETY: the call is protected, and has space for three values. It owns nothing that an error
    // would have to drop.
    unsafe {
        lua.exec_raw((), |state| {
            ffi::lua_setreadonly(state, ffi::LUA_GLOBALSINDEX, 0);
            for (name, items) in lists {
                ffi::lua_createtable(state, items.len().try_into().unwrap_or(c_int::MAX), 0);
                for (index, item) in (1..).zip(items.iter().map(T::as_ref)) {
                    ffi::lua_pushlstring_(state, item.as_ptr().cast(), item.len());
                    ffi::lua_rawseti_(state, -2, index);
                }
                ffi::lua_rawsetfield(state, ffi::LUA_GLOBALSINDEX, name.as_ptr());
            }
            ffi::lua_setreadonly(state, ffi::LUA_GLOBALSINDEX, 1);
        })
    }
}

/// Its strings are valid only until the function returns.
struct Stack(SmallVec<[Argument<'static>; 8]>);

impl FromLuaMulti for Stack {
    fn from_lua_multi(_: MultiValue, _: &Lua) -> Result<Self> {
        Err(Error::runtime("the arguments are not on the stack"))
    }

    unsafe fn from_stack_multi(count: c_int, lua: &RawLua) -> Result<Self> {
        let state = lua.state();
        // SAFETY: the top `count` values are the arguments. They stay on the stack until the
        // function returns, and Luau neither moves nor changes a string. No call here can fail.
        let argument = |index| unsafe {
            match ffi::lua_type(state, index) {
                ffi::LUA_TSTRING => {
                    let mut len = 0;
                    let start = ffi::lua_tolstring(state, index, &raw mut len);
                    Argument::String(slice::from_raw_parts(start.cast(), len))
                }
                ffi::LUA_TNUMBER => Argument::Number(ffi::lua_tonumber(state, index)),
                _ => Argument::Other,
            }
        };
        Ok(Self((-count..0).map(argument).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returned_strings_stay_within_the_memory_limit() {
        let lua = Lua::new();
        lua.set_memory_limit(4 * UNPROTECTED_BYTES_MAX).expect("a limit");
        let function = create_function(&lua, |_, it| Ok(Returned::String(format!("{it:?}"))));
        let code =
            lua.load("local all = table.create(25e4) for at = 1, 25e4 do all[at] = (...)(at) end");
        let error = code.call::<()>(function.expect("memory")).expect_err("they don't fit");
        assert!(error.to_string().contains("not enough memory"), "{error}");
    }

    #[test]
    fn arguments_survive_a_garbage_collection() {
        let lua = Lua::new();
        let function = create_function(&lua, |lua, arguments| {
            lua.gc_collect()?;
            let long = Argument::String(&[b'x'; 100_000]);
            Ok(arguments == [long, Argument::Number(1.5), Argument::Other, Argument::String(b"")])
        });
        let code = lua.load("return (...)(string.rep('x', 1e5), 1.5, nil, '')");
        assert!(code.call::<bool>(function.expect("memory")).expect("no error"));
    }
}
