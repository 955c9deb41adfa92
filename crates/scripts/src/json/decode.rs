//! `cjson.decode`
//!
//! `serde_json` would refuse texts that Redis accepts, some of which `cjson.encode` writes: strings
//! with control characters or without valid UTF-8, and numbers such as `inf` and `0x1f`.

use mlua::{Error, Lua, LuaString, Result, Table, Value};

use crate::limits::{Buffer, Limits};

/// Decodes a text with at most `depth` levels of arrays and objects. Arrays get `array_mark` as
/// their metatable.
pub(super) fn decode(
    lua: &Lua,
    text: &[u8],
    depth: usize,
    array_mark: Option<&Table>,
) -> Result<Value> {
    let mut decoder =
        Decoder { lua, limits: &Limits::of(lua), array_mark, length: text.len(), rest: text };
    let value = decoder.value(depth)?;
    if decoder.peek().is_some() { Err(decoder.expected("the end")) } else { Ok(value) }
}

struct Decoder<'a> {
    lua: &'a Lua,
    limits: &'a Limits,
    array_mark: Option<&'a Table>,
    length: usize,
    rest: &'a [u8],
}

impl Decoder<'_> {
    fn value(&mut self, depth: usize) -> Result<Value> {
        self.limits.check()?;
        match self.peek() {
            Some(b'[' | b'{') if depth == 0 => {
                Err(Error::runtime("Found too many nested data structures"))
            }
            Some(b'[') => self.table(b']', depth - 1),
            Some(b'{') => self.table(b'}', depth - 1),
            Some(b'"') => self.string().map(Value::String),
            _ => self.scalar(),
        }
    }

    /// An array or an object, from its opening bracket to `close`.
    fn table(&mut self, close: u8, depth: usize) -> Result<Value> {
        self.rest.split_off_first();
        let table = self.lua.create_table()?;

        let mut is_closed = self.skip(close);
        while !is_closed {
            if close == b']' {
                table.raw_push(self.value(depth)?)?;
            } else {
                if self.peek() != Some(b'"') {
                    return Err(self.expected("object key string"));
                }
                let name = self.string()?;
                if !self.skip(b':') {
                    return Err(self.expected("colon"));
                }
                table.raw_set(name, self.value(depth)?)?;
            }

            is_closed = self.skip(close);
            if !is_closed && !self.skip(b',') {
                let end = if close == b']' { "comma or array end" } else { "comma or object end" };
                return Err(self.expected(end));
            }
        }

        if let (b']', Some(mark)) = (close, self.array_mark) {
            table.set_metatable(Some(mark.clone()))?;
        }
        Ok(Value::Table(table))
    }

    /// A string, from its opening quote.
    fn string(&mut self) -> Result<LuaString> {
        self.rest.split_off_first();
        let mut out = Buffer::new(self.lua);
        while let Some(at) = memchr::memchr2(b'"', b'\\', self.rest) {
            let plain = &self.rest[..at];
            let mark = self.rest[at];
            self.rest = &self.rest[at + 1..];

            // A string without escapes needs no buffer.
            if mark == b'"' && out.len() == 0 {
                return self.lua.create_string(plain);
            }
            out.push(plain)?;
            if mark == b'"' {
                return out.finish();
            }

            let character = self.escaped().ok_or_else(|| self.expected("escape code"))?;
            out.push(character.encode_utf8(&mut [0; 4]).as_bytes())?;
        }

        self.rest = &[];
        Err(self.expected("the end of the string"))
    }

    /// The character of an escape sequence, after its backslash.
    fn escaped(&mut self) -> Option<char> {
        Some(match self.rest.split_off_first()? {
            byte @ (b'"' | b'\\' | b'/') => char::from(*byte),
            b'b' => '\x08',
            b't' => '\t',
            b'n' => '\n',
            b'f' => '\x0c',
            b'r' => '\r',
            b'u' => {
                let first = self.code_unit()?;
                if let Some(character) = char::from_u32(first.into()) {
                    return Some(character);
                }

                // A surrogate, which needs the other half of its pair.
                self.rest = self.rest.strip_prefix(b"\\u")?;
                char::decode_utf16([first, self.code_unit()?]).next()?.ok()?
            }
            _ => return None,
        })
    }

    /// Four hexadecimal digits.
    fn code_unit(&mut self) -> Option<u16> {
        let digits = self.rest.split_off(..4).filter(|digits| digits[0] != b'+')?;
        u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    }

    /// A number, `true`, `false` or `null`.
    fn scalar(&mut self) -> Result<Value> {
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        let (token, rest) = self.rest.split_at(self.rest.iter().take_while(is_part).count());

        let value = match str::from_utf8(token).unwrap_or_default() {
            "null" => Some(Value::NULL),
            "true" => Some(Value::Boolean(true)),
            "false" => Some(Value::Boolean(false)),
            token => number(token).map(Value::Number),
        };
        let value = value.ok_or_else(|| self.expected("value"))?;
        self.rest = rest;
        Ok(value)
    }

    /// The next byte after white space.
    fn peek(&mut self) -> Option<u8> {
        let blanks = self.rest.iter().take_while(|byte| b" \t\r\n".contains(byte)).count();
        self.rest = &self.rest[blanks..];
        self.rest.first().copied()
    }

    /// Skips `byte` if it is next.
    fn skip(&mut self, byte: u8) -> bool {
        self.peek() == Some(byte) && self.rest.split_off_first().is_some()
    }

    fn expected(&self, what: &str) -> Error {
        let found = if self.rest.is_empty() { "T_END" } else { "invalid token" };
        let at = self.length - self.rest.len() + 1;
        Error::runtime(format!("Expected {what} but found {found} at character {at}"))
    }
}

fn number(token: &str) -> Option<f64> {
    let (sign, digits) = token.strip_prefix('-').map_or((1.0, token), |digits| (-1.0, digits));
    match digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
        #[expect(clippy::cast_precision_loss, reason = "Lua has only floats")]
        Some(hex) => u64::from_str_radix(hex, 16).ok().map(|number| sign * number as f64),
        None => token.parse().ok().filter(|_| !token.starts_with('.')),
    }
}
