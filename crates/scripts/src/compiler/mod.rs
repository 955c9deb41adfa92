//! Compiles untrusted Lua.
//!
//! Luau's compiler can't be interrupted, its memory is not counted, and it recurses over the syntax
//! tree without a limit. Its time, memory and stack all grow with the number of tokens. So these
//! are counted first, and the compiler gets a stack that suffices for them.

mod dialect;
mod lexer;

use std::thread;

use mlua::Error;
use mlua::chunk::Compiler;

use self::dialect::rewrite;
use self::lexer::tokenize;
#[cfg(test)]
pub(super) use self::lexer::{CODE_BYTES_MAX, TOKENS_MAX};

/// The stack of the compiler, in bytes: for its parser, which has a limit, and for each token.
const PARSER_STACK_BYTES: usize = 2 * 1024 * 1024;
const TOKEN_STACK_BYTES: usize = 2048;

/// Compiles Lua to bytecode.
///
/// # Errors
/// A line number and a message, such as `1: Expected identifier`.
pub(super) fn compile(code: &[u8]) -> Result<Vec<u8>, String> {
    let tokens = tokenize(code)?;
    let stack_bytes = PARSER_STACK_BYTES + tokens.len() * TOKEN_STACK_BYTES;

    // The optimizer can turn a short text into a huge program. A comment before the first statement
    // could switch it on, so an empty statement comes first.
    let code = [b"do end ", &rewrite(code, tokens)[..]].concat();
    if code.contains(&0) {
        // Luau would ignore the rest.
        return Err("1: a zero byte outside of a quoted string".into());
    }

    let thread = thread::Builder::new().stack_size(stack_bytes);
    let thread = thread.spawn(|| Compiler::new().set_optimization_level(0).compile(code));
    match thread.map_err(|error| format!("1: can't start the compiler: {error}"))?.join() {
        Ok(Ok(bytecode)) => Ok(bytecode),
        Ok(Err(Error::SyntaxError { message, .. })) => Err(message),
        Ok(Err(error)) => Err(format!("1: {error}")),
        Err(_) => Err("1: the compiler has failed".into()),
    }
}
