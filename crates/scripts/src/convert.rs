//! Replies as values of Lua, and values of Lua as replies and arguments.

use std::borrow::Cow;

use bytes::Bytes;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::{Protocol, Reply, show_double};
use luau::arguments::{Argument, Returned};
use luau::values::{self, Token};
use mlua::{Error, Lua, LuaString, Result, Table, Value};
use sagedb_protocol::redis::Argv;

use crate::limits::{DEPTH_MAX, Limits, VALUES_MAX};

/// The version of the protocol that the current script has chosen with `redis.setresp`.
pub(super) fn protocol(lua: &Lua) -> Protocol {
    lua.app_data_ref().map(|protocol| *protocol).unwrap_or_default()
}

/// What a command returns to the current script.
pub(super) fn to_returned(lua: &Lua, reply: Reply) -> Result<Returned<Bytes>> {
    Ok(match reply {
        Reply::Bulk(data) => Returned::String(data),
        Reply::Integer(number) => Returned::Value(Value::Integer(number)),
        reply => Returned::Value(to_lua(lua, &reply, protocol(lua))?),
    })
}

/// What a command returns to a script that has chosen this version of the protocol.
pub(super) fn to_lua(lua: &Lua, reply: &Reply, protocol: Protocol) -> Result<Value> {
    let limits = &Limits::of(lua);
    let mut tokens = Tokens { is_resp3: protocol == Protocol::Resp3, limits, all: Vec::new() };
    tokens.add(reply)?;

    let mut tokens = tokens.all.iter();
    values::build(lua, |_| {
        // A reply may contain the same long string many times.
        limits.check()?;
        Ok(tokens.next().map_or(Token::Nil, Token::borrowed))
    })
}

/// A reply in the form that Luau's values are built from.
struct Tokens<'a> {
    is_resp3: bool,
    limits: &'a Limits,
    all: Vec<Token<Cow<'a, [u8]>>>,
}

impl<'a> Tokens<'a> {
    fn add(&mut self, reply: &'a Reply) -> Result<()> {
        self.limits.check()?;
        let is_resp3 = self.is_resp3;
        match reply {
            Reply::Status(text) => self.named("ok", Token::String(text.as_bytes().into())),
            Reply::Error(text) => self.named("err", Token::String(text.as_bytes().into())),
            #[expect(clippy::cast_precision_loss, reason = "Lua has only floats")]
            Reply::Integer(number) => self.all.push(Token::Number(*number as f64)),
            Reply::Bulk(data) => self.all.push(Token::String(data[..].into())),
            Reply::Nil | Reply::NilArray if is_resp3 => self.all.push(Token::Nil),
            Reply::Nil | Reply::NilArray => self.all.push(Token::Boolean(false)),
            Reply::Boolean(is_true) if is_resp3 => self.all.push(Token::Boolean(*is_true)),
            Reply::Boolean(is_true) => self.all.push(Token::Number(u8::from(*is_true).into())),
            Reply::Set(items) if is_resp3 => {
                self.named("set", Token::Map(items.len()));
                for item in items {
                    self.add(item)?;
                    self.all.push(Token::Boolean(true));
                }
            }
            Reply::Array(items)
            | Reply::Push(items)
            | Reply::Set(items)
            | Reply::Several(items) => {
                self.all.push(Token::List(items.len()));
                items.iter().try_for_each(|item| self.add(item))?;
            }
            Reply::Map(pairs) | Reply::Named(pairs) if is_resp3 => {
                self.named("map", Token::Map(pairs.len()));
                pairs.iter().try_for_each(|pair| self.add_pair(pair))?;
            }
            // `Pairs` is a list of pairs in RESP3, and `Named` is one in RESP2.
            Reply::Pairs(pairs) | Reply::Named(pairs)
                if is_resp3 == matches!(reply, Reply::Pairs(_)) =>
            {
                self.all.push(Token::List(pairs.len()));
                for pair in pairs {
                    self.all.push(Token::List(2));
                    self.add_pair(pair)?;
                }
            }
            Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::Named(pairs) => {
                self.all.push(Token::List(2 * pairs.len()));
                pairs.iter().try_for_each(|pair| self.add_pair(pair))?;
            }
            Reply::ByProtocol(forms) => match forms.get(usize::from(is_resp3)) {
                Some(form) => self.add(form)?,
                None => self.all.push(Token::Nil),
            },
            Reply::Double(number) if is_resp3 => self.named("double", Token::Number(*number)),
            Reply::Double(number) => {
                self.all.push(Token::String(show_double(*number).into_bytes().into()));
            }
        }
        Ok(())
    }

    fn add_pair(&mut self, (first, second): &'a (Reply, Reply)) -> Result<()> {
        self.add(first)?;
        self.add(second)
    }

    /// Begins a table with one field.
    fn named(&mut self, name: &'static str, value: Token<Cow<'a, [u8]>>) {
        self.all.extend([Token::Map(1), Token::String(name.as_bytes().into()), value]);
    }
}

/// The reply of a script that has returned `value`, and has chosen this version of the protocol.
pub(super) fn to_reply(lua: &Lua, value: &Value, protocol: Protocol) -> Result<Reply> {
    let fields = &lua.app_data_ref::<ReplyFields>().expect("set when the VM was built");
    ReplyBuilder { protocol, fields, limits: &Limits::of(lua), bytes: 0 }.reply(value, 0)
}

/// The names of the fields that make a table something other than an array. A VM keeps them,
/// because each table of a reply is searched for all of them.
pub(super) struct ReplyFields {
    err: LuaString,
    ok: LuaString,
    double: LuaString,
    big_number: LuaString,
    verbatim_string: LuaString,
    map: LuaString,
    set: LuaString,
}

impl ReplyFields {
    pub(super) fn new(lua: &Lua) -> Result<Self> {
        Ok(Self {
            err: lua.create_string("err")?,
            ok: lua.create_string("ok")?,
            double: lua.create_string("double")?,
            big_number: lua.create_string("big_number")?,
            verbatim_string: lua.create_string("verbatim_string")?,
            map: lua.create_string("map")?,
            set: lua.create_string("set")?,
        })
    }
}

struct ReplyBuilder<'a> {
    protocol: Protocol,
    fields: &'a ReplyFields,
    limits: &'a Limits,
    /// The memory of the reply so far, in bytes.
    bytes: usize,
}

impl ReplyBuilder<'_> {
    fn reply(&mut self, value: &Value, depth: usize) -> Result<Reply> {
        self.add(size_of::<Reply>())?;
        Ok(match value {
            Value::String(text) => Reply::Bulk(self.bytes(text)?),
            Value::Boolean(is_true) if self.protocol == Protocol::Resp3 => Reply::Boolean(*is_true),
            Value::Boolean(true) => Reply::Integer(1),
            #[expect(clippy::cast_precision_loss, reason = "Lua has made it from a float")]
            Value::Integer(number) => Reply::Integer(to_long(*number as f64)),
            Value::Number(number) => Reply::Integer(to_long(*number)),
            Value::Table(_) if depth == DEPTH_MAX => {
                Reply::Error("ERR reached lua stack limit".into())
            }
            Value::Table(table) => self.table(table, depth + 1)?,
            _ => Reply::Nil,
        })
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<Reply> {
        if let Value::String(text) = table.raw_get(&self.fields.err)? {
            return Ok(Reply::Error(self.line(&text)?));
        }
        if let Value::String(text) = table.raw_get(&self.fields.ok)? {
            // A status can only be text. Other bytes stay as they are, in a bulk string.
            if text.to_str().is_err() {
                return Ok(Reply::Bulk(self.bytes(&text)?));
            }
            return Ok(Reply::Status(self.line(&text)?.into()));
        }

        match table.raw_get(&self.fields.double)? {
            Value::Number(number) => return Ok(Reply::Double(number)),
            #[expect(clippy::cast_precision_loss, reason = "Lua has made it from a float")]
            Value::Integer(number) => return Ok(Reply::Double(number as f64)),
            _ => {}
        }
        if let number @ Value::String(_) = table.raw_get(&self.fields.big_number)? {
            return self.reply(&number, depth);
        }
        if let Value::Table(text) = table.raw_get(&self.fields.verbatim_string)? {
            return self.reply(&text.raw_get("string")?, depth);
        }

        if let Value::Table(map) = table.raw_get(&self.fields.map)? {
            let pairs = map.pairs().map(|pair| {
                let (name, value) = pair?;
                Ok((self.reply(&name, depth)?, self.reply(&value, depth)?))
            });
            return Ok(Reply::Map(compact(pairs.collect::<Result<_>>()?)));
        }
        if let Value::Table(set) = table.raw_get(&self.fields.set)? {
            let items = set.pairs::<Value, Value>().map(|pair| self.reply(&pair?.0, depth));
            return Ok(Reply::Set(compact(items.collect::<Result<_>>()?)));
        }

        // Any other table is an array, which ends before its first `nil`.
        let mut items = Vec::new();
        loop {
            match table.raw_get(items.len() + 1)? {
                Value::Nil => return Ok(Reply::Array(compact(items))),
                item => items.push(self.reply(&item, depth)?),
            }
        }
    }

    /// The text of a status or an error.
    fn line(&mut self, text: &LuaString) -> Result<String> {
        // A byte that is not UTF-8 becomes a character of three bytes.
        self.add(3 * text.as_bytes().len())?;
        Ok(text.to_string_lossy().replace(['\r', '\n'], " "))
    }

    fn bytes(&mut self, text: &LuaString) -> Result<Bytes> {
        let text = text.as_bytes();
        self.add(text.len())?;
        Ok(Bytes::copy_from_slice(&text))
    }

    fn add(&mut self, bytes: usize) -> Result<()> {
        self.limits.check()?;
        self.bytes += bytes;
        if self.bytes <= self.limits.memory_max {
            return Ok(());
        }
        Err(self.limits.abort(Abort::ReplyLimit))
    }
}

/// C's conversion of a number to `long` on x86-64: NaN and all that doesn't fit become the least.
#[expect(clippy::cast_possible_truncation, reason = "as in C")]
pub(super) fn to_long(number: f64) -> i64 {
    if number.abs() < 2_f64.powi(63) { number as i64 } else { i64::MIN }
}

/// Frees the spare capacity, which [`ReplyBuilder::add`] doesn't count.
fn compact<T>(mut items: Vec<T>) -> Vec<T> {
    items.shrink_to_fit();
    items
}

/// The greatest index of a table and the number of its values, if all its keys are indexes.
pub(super) fn array_length(table: &Table) -> Result<Option<(u64, u64)>> {
    let mut length = 0;
    let mut items = 0;
    for pair in table.pairs::<Value, bool>() {
        let index = pair?.0.as_integer().and_then(|index| u64::try_from(index).ok());
        let Some(index @ 1..) = index else { return Ok(None) };
        length = index.max(length);
        items += 1;
    }
    Ok(Some((length, items)))
}

/// The arguments of a command, of which there is at least one, or the error reply for them.
pub(super) type CallArguments = std::result::Result<Argv, CommandError>;

/// Copies the arguments of `redis.pcall`.
///
/// # Errors
/// If they are too many, or the script lacks the memory to copy them twice: also into the effects.
pub(super) fn to_arguments(lua: &Lua, values: &[Argument<'_>]) -> Result<CallArguments> {
    if values.len() > VALUES_MAX {
        return Err(Error::runtime("too many arguments"));
    }

    let length = |value| if let &Argument::String(text) = value { text.len() } else { 0 };
    Limits::of(lua).reserve(lua, 2 * values.iter().map(length).sum::<usize>())?;

    let text = if values.is_empty() {
        "Please specify at least one argument for this redis.call() call"
    } else if values.iter().any(|value| matches!(value, Argument::Other)) {
        "Lua redis lib command arguments must be strings or integers"
    } else {
        return Ok(Ok(values.iter().map(to_argument).collect()));
    };
    Ok(Err(CommandError::error(text)))
}

fn to_argument(value: &Argument<'_>) -> Bytes {
    match *value {
        Argument::String(text) => Bytes::copy_from_slice(text),
        Argument::Number(number) if number.fract() == 0.0 && number.abs() <= 2_f64.powi(62) => {
            to_long(number).to_string().into()
        }
        Argument::Number(number) if number.is_nan() && number.is_sign_negative() => "-nan".into(),
        Argument::Number(number) => show_double(number).into(),
        Argument::Other => Bytes::new(),
    }
}
