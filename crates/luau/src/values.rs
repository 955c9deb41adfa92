//! Builds nested tables in one protected call. mlua makes one for each string, table and field,
//! which takes most of the time of a script that reads hashes or decodes its arguments.

use std::ffi::c_int;
use std::panic::{self, AssertUnwindSafe};

use mlua::{Lua, Result, Value, ffi};

/// A piece of a value. A table's token is followed by the tokens of its contents.
#[derive(Clone, Copy, Debug)]
pub enum Token<T> {
    /// `nil`
    Nil,
    /// A boolean.
    Boolean(bool),
    /// A number.
    Number(f64),
    /// A string.
    String(T),
    /// A table with this many items, allocated at once. A `nil` keeps its index.
    List(usize),
    /// Likewise, but it grows item by item, which matters to `#` if some are `nil`.
    GrowingList(usize),
    /// A table with this many pairs of a key and a value. One whose key is `nil` is left out.
    Map(usize),
}

impl<T: AsRef<[u8]>> Token<T> {
    /// Borrows its string.
    pub fn borrowed(&self) -> Token<&[u8]> {
        match *self {
            Self::Nil => Token::Nil,
            Self::Boolean(is_true) => Token::Boolean(is_true),
            Self::Number(number) => Token::Number(number),
            Self::String(ref text) => Token::String(text.as_ref()),
            Self::List(length) => Token::List(length),
            Self::GrowingList(length) => Token::GrowingList(length),
            Self::Map(length) => Token::Map(length),
        }
    }
}

/// Builds one value from the tokens of `next`. That gets the number of tables around each token,
/// and must bound it.
///
/// # Errors
/// The first one of `next`. Also if the VM is out of memory, or a key is NaN.
pub fn build<'a>(
    lua: &Lua,
    mut next: impl FnMut(usize) -> Result<Token<&'a [u8]>>,
) -> Result<Value> {
    // A value that allocates nothing needs no protected call.
    let first = match next(0)? {
        Token::Nil => return Ok(Value::Nil),
        Token::Boolean(is_true) => return Ok(Value::Boolean(is_true)),
        Token::Number(number) => return Ok(Value::Number(number)),
        allocated => allocated,
    };

    let mut failure = None;
    // A panic must not unwind through Luau.
    let mut next = |depth| match panic::catch_unwind(AssertUnwindSafe(|| next(depth))) {
        Ok(Ok(token)) => Some(token),
        failed => {
            failure = Some(failed);
            None
        }
    };

    // SAFETY: the call is protected, and its closure owns only references.
    let value = unsafe { lua.exec_raw((), |state| _ = push(state, first, 0, &mut next)) };
    match failure {
        Some(Err(payload)) => panic::resume_unwind(payload),
        Some(Ok(Err(error))) => Err(error),
        _ => value,
    }
}

/// Pushes the value that begins with `token`. If `next` ends early, some values stay on the stack.
///
/// # Safety
/// The caller must be in a protected call, with space for one value. An error of Luau jumps over
/// these frames, so they hold nothing that must be dropped.
unsafe fn push<'a>(
    state: *mut ffi::lua_State,
    token: Token<&'a [u8]>,
    depth: usize,
    next: &mut impl FnMut(usize) -> Option<Token<&'a [u8]>>,
) -> Option<()> {
    let count = |length: usize| c_int::try_from(length).unwrap_or(c_int::MAX);

    // SAFETY: each table makes space for a key and a value before it pushes them.
    unsafe {
        match token {
            Token::Nil => ffi::lua_pushnil(state),
            Token::Boolean(is_true) => ffi::lua_pushboolean(state, is_true.into()),
            Token::Number(number) => ffi::lua_pushnumber(state, number),
            Token::String(text) => ffi::lua_pushlstring_(state, text.as_ptr().cast(), text.len()),
            Token::List(length) | Token::GrowingList(length) => {
                let capacity = if matches!(token, Token::List(_)) { count(length) } else { 0 };
                ffi::lua_createtable(state, capacity, 0);
                ffi::lua_rawcheckstack(state, 1);
                for index in 1..=count(length) {
                    push(state, next(depth + 1)?, depth + 1, next)?;
                    ffi::lua_rawseti_(state, -2, index);
                }
            }
            Token::Map(length) => {
                // It must grow, so that keys that are indexes move to its array, as in Lua 5.1.
                ffi::lua_createtable(state, 0, 0);
                ffi::lua_rawcheckstack(state, 2);
                for _ in 0..length {
                    push(state, next(depth + 1)?, depth + 1, next)?;
                    push(state, next(depth + 1)?, depth + 1, next)?;
                    if ffi::lua_type(state, -2) == ffi::LUA_TNIL {
                        ffi::lua_pop(state, 2);
                    } else {
                        ffi::lua_rawset(state, -3);
                    }
                }
            }
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn built(lua: &Lua, tokens: &[Token<&[u8]>]) -> Result<Value> {
        let mut tokens = tokens.iter().copied();
        build(lua, |_| tokens.next().ok_or_else(|| mlua::Error::runtime("no more tokens")))
    }

    #[test]
    fn a_vm_builds_values_after_each_kind_of_error() {
        use Token::{Boolean, GrowingList, List, Map, Nil, Number, String};
        let lua = Lua::new();
        lua.set_memory_limit(1 << 20).expect("a limit");
        let long = vec![0; 2 << 20];
        let error = |tokens| built(&lua, tokens).expect_err("it fails").to_string();
        assert!(error(&[List(2), Map(1), Nil]).contains("no more tokens"));
        assert!(error(&[Map(1), Number(f64::NAN), Nil]).contains("NaN"));
        assert!(error(&[List(usize::MAX)]).contains("overflow"));
        let too_long = [GrowingList(1), String(&long[..])];
        assert!(matches!(built(&lua, &too_long), Err(mlua::Error::MemoryError(_))));
        let panics = || build(&lua, |depth| if depth == 0 { Ok(List(1)) } else { panic!() });
        assert!(panic::catch_unwind(AssertUnwindSafe(panics)).is_err());

        let mut tokens: Vec<Token<&[u8]>> = vec![List(1); 500];
        tokens.extend([
            Map(2),
            Nil,
            Nil,
            String(&b"a"[..]),
            List(3),
            Number(1.5),
            Nil,
            Boolean(true),
        ]);
        let check = "local value = ... for _ = 1, 500 do value = value[1] end
            return next(value, 'a') == nil and #value.a == 3 and value.a[1] == 1.5 and value.a[3]";
        let value = built(&lua, &tokens).expect("it fits");
        assert!(lua.load(check).call::<bool>(value).expect("no error"));
    }
}
