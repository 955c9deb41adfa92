//! Splits untrusted Lua into tokens. Operators other than dots are split into single bytes.

use std::ops::Range;

use memchr::memmem;

/// The longest script, in bytes and in tokens.
pub(crate) const CODE_BYTES_MAX: usize = 1024 * 1024;
pub(crate) const TOKENS_MAX: usize = 100_000;

/// The positions of all tokens and comments.
///
/// # Errors
/// If the script is too long, or has one of two additions of Luau: an attribute, which can switch
/// the optimizer on, or an interpolated string, which would hide code from this function.
pub(super) fn tokenize(code: &[u8]) -> Result<Vec<Range<usize>>, String> {
    if code.len() > CODE_BYTES_MAX {
        return Err(format!("1: a script can have at most {CODE_BYTES_MAX} bytes"));
    }

    let mut rest = code.trim_ascii_start();
    let mut tokens = Vec::new();
    while let Some(first) = rest.first() {
        let fail = |why: &str| {
            let lines = memchr::memchr_iter(b'\n', &code[..code.len() - rest.len()]).count();
            format!("{}: {why}", lines + 1)
        };
        if tokens.len() == TOKENS_MAX {
            return Err(fail(&format!("a script can have at most {TOKENS_MAX} tokens")));
        }

        let run = |is_part: fn(&u8) -> bool| rest.iter().take_while(|byte| is_part(byte)).count();
        let length = match rest {
            [b'@' | b'`', ..] => return Err(fail("unexpected symbol")),
            [b'"' | b'\'', ..] => quoted(rest).ok_or_else(|| fail("unfinished string"))?,
            [b'-', b'-', comment @ ..] => bracketed(comment)
                .map_or_else(|| run(|byte| !b"\r\n".contains(byte)), |length| length + 2),
            [b'.', b'.', b'.', ..] => 3,
            [b'.', b'.', ..] => 2,
            [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => number(rest),
            _ if is_word(*first) => run(|byte| is_word(*byte)),
            _ => bracketed(rest).unwrap_or(1),
        };

        let start = code.len() - rest.len();
        tokens.push(start..start + length);
        rest = rest[length..].trim_ascii_start();
    }
    Ok(tokens)
}

/// The length of the number with which `text` begins.
fn number(text: &[u8]) -> usize {
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit() || **byte == b'.').count();
    let at = digits + if matches!(text[digits..], [b'e' | b'E', b'+' | b'-', ..]) { 2 } else { 0 };
    at + text[at..].iter().take_while(|byte| is_word(**byte)).count()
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
            "'\\\n@' '\\\r\n@'",
            "[[@]] [=[]]@]=]",
            "-- '@\n",
            "--[=[\n]]@]=]",
            "--[= @\r",
        ] {
            assert!(tokenize(hidden.as_bytes()).is_ok(), "{hidden}");
            let refused = tokenize(format!("{hidden}@native").as_bytes());
            assert!(refused.is_err_and(|why| why.ends_with("unexpected symbol")), "{hidden}");
        }
        assert_eq!(tokenize(b"return t[a].b -- c").map(|it| it.len()), Ok(8));
    }
}
