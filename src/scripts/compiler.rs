//! Compiles untrusted Lua.
//!
//! Luau's compiler can't be interrupted, its memory is not counted, and it recurses over the syntax
//! tree without a limit. Its time, memory and stack all grow with the number of tokens. So these
//! are counted first, and the compiler gets a stack that suffices for them.

use std::thread;

use memchr::memmem;
use mlua::Error;
use mlua::chunk::Compiler;

/// The longest script, in bytes and in tokens.
pub(super) const CODE_BYTES_MAX: usize = 1024 * 1024;
pub(super) const TOKENS_MAX: usize = 100_000;
/// The stack of the compiler, in bytes: for its parser, which has a limit, and for each token.
const PARSER_STACK_BYTES: usize = 2 * 1024 * 1024;
const TOKEN_STACK_BYTES: usize = 1024;

/// Compiles Lua to bytecode.
///
/// # Errors
/// A line number and a message, such as `1: Expected identifier`.
pub(super) fn compile(code: &[u8]) -> Result<Vec<u8>, String> {
    let tokens = count_tokens(code)?;
    // The optimizer can turn a short text into a huge program. A comment before the first statement
    // could switch it on, so an empty statement comes first.
    let code = [b"do end ", code].concat();
    let thread = thread::Builder::new().stack_size(PARSER_STACK_BYTES + tokens * TOKEN_STACK_BYTES);
    let thread = thread.spawn(|| Compiler::new().set_optimization_level(0).compile(code));
    match thread.map_err(|error| format!("1: can't start the compiler: {error}"))?.join() {
        Ok(Ok(bytecode)) => Ok(bytecode),
        Ok(Err(Error::SyntaxError { message, .. })) => Err(message),
        Ok(Err(error)) => Err(format!("1: {error}")),
        Err(_) => Err("1: the compiler has failed".into()),
    }
}

/// An upper bound of the number of tokens. Comments count as one.
///
/// # Errors
/// If the script is too long, or has one of two additions of Luau: an attribute, which can switch
/// the optimizer on, or an interpolated string, which would hide code from this function.
fn count_tokens(code: &[u8]) -> Result<usize, String> {
    if code.len() > CODE_BYTES_MAX {
        return Err(format!("1: a script can have at most {CODE_BYTES_MAX} bytes"));
    }
    let (mut rest, mut tokens) = (code.trim_ascii_start(), 0);
    while let Some(first) = rest.first() {
        let fail = |why: &str| {
            let lines = memchr::memchr_iter(b'\n', &code[..code.len() - rest.len()]).count();
            format!("{}: {why}", lines + 1)
        };
        tokens += 1;
        if tokens > TOKENS_MAX {
            return Err(fail(&format!("a script can have at most {TOKENS_MAX} tokens")));
        }
        let run = |is_part: fn(&u8) -> bool| rest.iter().take_while(|byte| is_part(byte)).count();
        let length = match rest {
            [b'@' | b'`', ..] => return Err(fail("unexpected symbol")),
            [b'"' | b'\'', ..] => quoted(rest).ok_or_else(|| fail("unfinished string"))?,
            [b'-', b'-', comment @ ..] => bracketed(comment)
                .map_or_else(|| run(|byte| !b"\r\n".contains(byte)), |length| length + 2),
            _ if is_word(*first) => run(|byte| is_word(*byte)),
            _ => bracketed(rest).unwrap_or(1),
        };
        rest = rest[length..].trim_ascii_start();
    }
    Ok(tokens)
}

fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// The length of the string in quotes with which `text` begins; `None` if it doesn't end.
fn quoted(text: &[u8]) -> Option<usize> {
    let mut at = 1;
    loop {
        at += match text.get(at..)? {
            [] | [b'\r' | b'\n', ..] => return None,
            [b'\\', b'\r', b'\n', ..] => 3,
            [b'\\', b'z', rest @ ..] => {
                2 + rest.iter().take_while(|byte| b" \t\r\n\x0b\x0c".contains(byte)).count()
            }
            [b'\\', ..] => 2,
            [byte, ..] if *byte == text[0] => return Some(at + 1),
            [_, ..] => 1,
        };
    }
}

/// The length of the long string, such as `[==[…]==]`, with which `text` begins, if it does.
fn bracketed(text: &[u8]) -> Option<usize> {
    let level = text.strip_prefix(b"[")?.iter().take_while(|byte| **byte == b'=').count();
    let content = text[1 + level..].strip_prefix(b"[")?;
    let close = [b"]", &text[1..=level], b"]"].concat();
    Some(memmem::find(content, &close).map_or(text.len(), |at| at + 2 * close.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_and_comments_hide_no_code() {
        for hidden in [
            "'@'",
            r#""\"@""#,
            r"'\\' '@'",
            "'\\\n@' '\\\r\n@' '\\z \n\n@'",
            "[[@]] [=[]]@]=]",
            "-- '@\n",
            "--[=[\n]]@]=]",
            "--[= @\r",
        ] {
            assert!(count_tokens(hidden.as_bytes()).is_ok(), "{hidden}");
            let refused = count_tokens(format!("{hidden}@native").as_bytes());
            assert!(refused.is_err_and(|why| why.ends_with("unexpected symbol")), "{hidden}");
        }
        assert_eq!(count_tokens(b"return t[a].b -- c"), Ok(8));
    }
}
