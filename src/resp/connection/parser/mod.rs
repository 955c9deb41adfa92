//! Reads commands from the bytes of a connection. A command is an array of bulk strings, such as
//! `*2\r\n$3\r\nGET\r\n$1\r\nk\r\n`, or a line of text, such as `GET k`, as people and health
//! checks send it (<https://redis.io/docs/latest/develop/reference/protocol-spec/>).
//!
//! A well-formed command that exceeds our limits is skipped, and the connection stays usable. If it
//! were closed, clients would resend their whole pipeline, including what was executed.

use std::slice::Iter;

use bytes::buf::Limit;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use keyspace::command::Command;
use keyspace::commands;
use keyspace::encoding::number::integer;
use keyspace::redis::error::CommandError;
use sagedb_base::upload::UploadBuffer;

pub(crate) use sagedb_protocol::redis::Argv;

/// The longest line before a string: `*` or `$`, and a number.
const LINE_BYTES_MAX: usize = 32;
/// The longest inline command, in bytes.
pub(crate) const INLINE_BYTES_MAX: usize = 64 * 1024;
/// A longer array or bulk string is a protocol error, as in Redis.
const ARRAY_LENGTH_MAX: usize = i32::MAX as usize;
const BULK_BYTES_MAX: usize = 512 * 1024 * 1024;
/// The same before authentication, also for inline commands.
const UNAUTHENTICATED_ARRAY_LENGTH_MAX: usize = 10;
const UNAUTHENTICATED_BYTES_MAX: usize = 16 * 1024;
/// The memory charged for an argument besides its bytes: its slot in the vector, its allocation,
/// and what a command derives from it, such as an operation on a key.
const ARGUMENT_OVERHEAD_BYTES: usize = 512;

/// A shorter rest of an argument is read together with what follows it. In bytes.
const DIRECT_BYTES_MIN: usize = 16 * 1024;

/// The capacity for arguments that a parser keeps between commands.
const ARGUMENTS_KEPT: usize = 16;

/// The largest command that a connection may send.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ParserLimits {
    /// The longest argument, in bytes.
    pub(crate) argument_bytes: usize,
    /// The most memory of all arguments, in bytes.
    pub(crate) bytes: usize,
    /// Whether the client has logged in, or doesn't have to. Otherwise, its commands must be short.
    pub(crate) is_authenticated: bool,
}

impl ParserLimits {
    /// Checks the lengths of arguments that another parser has read.
    pub(crate) fn check_arguments(self, args: &[Bytes]) -> Result<(), CommandError> {
        if args.iter().any(|arg| arg.len() > self.argument_bytes) {
            return Err(value_too_large(self.argument_bytes));
        }
        Ok(())
    }
}

fn value_too_large(bytes_max: usize) -> CommandError {
    CommandError::error(format!(
        "value too large: at most {bytes_max} bytes are accepted (--max-value-size)"
    ))
}

/// Why the parser returns no command.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum ParseError {
    /// One command was skipped. The client gets this error instead, and the next command follows.
    Skipped(CommandError),
    /// The connection must be closed after this error.
    Protocol(&'static str),
    /// A protocol error: this byte stands where a bulk string should begin.
    NoBulk(u8),
    /// The client speaks another protocol. Nothing that follows may be executed: a web page can put
    /// commands into the body of a request (cross-protocol scripting, CVE-2016-10517).
    Foreign(&'static str),
}

impl From<ParseError> for CommandError {
    fn from(parse_error: ParseError) -> Self {
        let text = match parse_error {
            ParseError::Skipped(error) => return error,
            ParseError::Protocol(text) | ParseError::Foreign(text) => text.into(),
            ParseError::NoBulk(byte) => format!("expected '$', got '{}'", byte.escape_ascii()),
        };
        Self::error(format!("Protocol error: {text}"))
    }
}

/// The memory charged for a command's arguments.
pub(crate) fn held_bytes(args: &[Bytes]) -> usize {
    args.iter().map(|arg| ARGUMENT_OVERHEAD_BYTES + arg.len()).sum()
}

/// An incremental parser: the buffered input, and the partially parsed command.
#[derive(Clone, Debug, Default)]
pub(crate) struct Parser {
    pub(crate) received: BytesMut,
    /// Each has an allocation of its own, so that a stored value keeps no larger buffer in memory.
    args: Vec<Bytes>,
    /// The command that the first of them names, if that is known already.
    command: Option<&'static Command>,
    /// The number of arguments still to be read.
    missing: usize,
    /// The argument that is being read: the number of its missing bytes, and its bytes so far.
    next: Option<(usize, UploadBuffer)>,
    /// The memory of the arguments so far.
    bytes: usize,
    /// The error of a command whose remaining bytes are discarded.
    skipping: Option<CommandError>,
    /// The last command that was skipped after its name had arrived.
    pub(super) skipped: Option<&'static Command>,
}

impl Parser {
    /// The next command, if all of it has arrived.
    ///
    /// # Errors
    /// The parser can continue only after [`ParseError::Skipped`].
    pub(crate) fn next(&mut self, limits: ParserLimits) -> Result<Option<Argv>, ParseError> {
        if self.received.is_empty() {
            return Ok(None);
        }

        // A slice is much cheaper to advance than the buffer.
        let received = std::mem::take(&mut self.received);
        let mut input = &received[..];
        let command = self.command(&mut input, limits);
        let parsed = received.len() - input.len();
        self.received = received;
        self.received.advance(parsed);
        command
    }

    /// Continues reading a command from the front of `input`.
    fn command(
        &mut self,
        input: &mut &[u8],
        limits: ParserLimits,
    ) -> Result<Option<Argv>, ParseError> {
        // Read the header of the next command, such as `*3`, or a whole inline command.
        while self.missing == 0 {
            // Redis allows empty lines between commands. `redis-cli --pipe` sends one.
            let is_line_break = |byte: &u8| matches!(byte, b'\r' | b'\n');
            let line_breaks = input.iter().take_while(|byte| is_line_break(byte)).count();
            *input = &input[line_breaks..];

            match input.first() {
                None => return Ok(None),
                Some(b'*') => {}
                Some(_) => match inline(input, limits)? {
                    Some(args) if args.is_empty() => continue,
                    Some(args) => return check_name(args).map(Some),
                    None => return Ok(None),
                },
            }

            let invalid = "invalid multibulk length";
            let Some(count) = number(input, "too big mbulk count string", invalid)? else {
                return Ok(None);
            };
            // As in Redis, an array with a length of 0 or less is ignored.
            let count = usize::try_from(count).unwrap_or(0);
            if count > ARRAY_LENGTH_MAX {
                return Err(ParseError::Protocol(invalid));
            }
            if count > UNAUTHENTICATED_ARRAY_LENGTH_MAX && !limits.is_authenticated {
                return Err(ParseError::Protocol("unauthenticated multibulk length"));
            }
            self.missing = count;
        }

        // Read the arguments. If one is incomplete, the next call continues here.
        while self.missing > 0 {
            if !self.argument(input, limits)? {
                return Ok(None);
            }
            self.missing -= 1;
        }

        self.bytes = 0;
        let command = self.command.take();
        if let Some(error) = self.skipping.take() {
            return Err(ParseError::Skipped(error));
        }
        let args = self.args.drain(..).collect();
        self.args.shrink_to(ARGUMENTS_KEPT);
        match command {
            Some(command) => Ok(Some(Argv::of_command(command, args))),
            None => check_name(Argv::new(args)).map(Some),
        }
    }

    /// Continues reading a bulk string. Returns whether it is complete.
    fn argument(&mut self, input: &mut &[u8], limits: ParserLimits) -> Result<bool, ParseError> {
        if self.next.is_none() {
            let Some(length) = self.begin_argument(input, limits)? else { return Ok(false) };

            // An argument that has arrived completely needs no growing buffer.
            if self.skipping.is_none()
                && let Some((argument, [b'\r', b'\n', rest @ ..])) = input.split_at_checked(length)
            {
                let known =
                    if self.args.is_empty() { commands::find_exact(argument) } else { None };
                if let Some((name, command)) = known {
                    self.command = Some(command);
                    self.push(Bytes::from_static(name));
                } else {
                    self.push(Box::<[u8]>::from(argument).into());
                }
                *input = rest;
                return Ok(true);
            }
            self.next = Some((length, UploadBuffer::default()));
        }
        let Some((missing, argument)) = &mut self.next else { return Ok(false) };

        // The buffer grows with what arrives, so an announced length alone takes no memory.
        let arrived = input.len().min(*missing);
        if self.skipping.is_none() {
            argument.push(&input[..arrived], *missing - arrived);
        }
        *input = &input[arrived..];
        *missing -= arrived;

        // A bulk string ends with CRLF.
        if *missing > 0 || input.len() < 2 {
            return Ok(false);
        }
        if input[..2] != *b"\r\n" {
            return Err(ParseError::Protocol("expected CRLF after a bulk string"));
        }
        *input = &input[2..];

        if self.skipping.is_none() {
            let argument = std::mem::take(argument);
            self.push(argument.finish().into());
        }
        self.next = None;
        Ok(true)
    }

    #[inline]
    fn push(&mut self, argument: Bytes) {
        self.bytes += ARGUMENT_OVERHEAD_BYTES + argument.len();
        self.args.push(argument);
    }

    /// Lets `read` append to the unused capacity of a long argument, instead of to `received`.
    /// Returns `None` if the next bytes don't belong there.
    pub(super) fn read_argument<T>(
        &mut self,
        read: impl FnOnce(&mut Limit<&mut Vec<u8>>) -> T,
    ) -> Option<T> {
        if !self.received.is_empty() {
            return None;
        }
        let (missing, argument) = self.next.as_mut()?;
        let block = argument.last_block();
        let before = block.len();
        let space = (block.capacity() - before).min(*missing);
        if space < DIRECT_BYTES_MIN {
            return None;
        }

        let result = read(&mut block.limit(space));
        *missing -= block.len() - before;
        Some(result)
    }

    /// Reads the length of a bulk string, if it has arrived.
    fn begin_argument(
        &mut self,
        input: &mut &[u8],
        limits: ParserLimits,
    ) -> Result<Option<usize>, ParseError> {
        if let Some(&byte) = input.first()
            && byte != b'$'
        {
            return Err(ParseError::NoBulk(byte));
        }

        let invalid = "invalid bulk length";
        let Some(length) = number(input, "too big bulk count string", invalid)? else {
            return Ok(None);
        };
        let length = match usize::try_from(length) {
            Ok(length) if length <= BULK_BYTES_MAX => length,
            _ => return Err(ParseError::Protocol(invalid)),
        };

        let bytes = self.bytes + ARGUMENT_OVERHEAD_BYTES + length;
        if bytes > UNAUTHENTICATED_BYTES_MAX && !limits.is_authenticated {
            return Err(ParseError::Protocol("unauthenticated bulk length"));
        }

        // Redis would accept the command, so our own limits only skip it, and keep the connection.
        let ParserLimits { argument_bytes, bytes: bytes_max, .. } = limits;
        if length > argument_bytes {
            self.skip(|| value_too_large(argument_bytes));
        } else if bytes > bytes_max {
            self.skip(|| {
                CommandError::error(format!(
                    "command too large: at most {bytes_max} bytes are accepted, and each argument counts {ARGUMENT_OVERHEAD_BYTES} extra; split it"
                ))
            });
        }
        Ok(Some(length))
    }

    /// Frees the incomplete command, if there is one, and discards the rest of it as it arrives.
    pub(crate) fn skip(&mut self, why: impl FnOnce() -> CommandError) {
        if self.missing == 0 {
            return;
        }

        self.skipping.get_or_insert_with(why);
        // The session needs the name, because a refused `WATCH` or `AUTH` affects later commands.
        if let Some(name) = self.args.first() {
            self.skipped = commands::find(name);
        }

        self.args = Vec::new();
        self.bytes = 0;
        if let Some((_, argument)) = &mut self.next {
            *argument = UploadBuffer::default();
        }
    }

    /// The memory of buffered input and of the partially parsed command.
    pub(crate) fn held_bytes(&self) -> usize {
        let argument = self.next.as_ref().map_or(0, |(_, argument)| argument.capacity());
        self.received.len() + self.bytes + argument
    }

    /// Whether there is no buffered input and no partial command.
    pub(crate) fn is_empty(&self) -> bool {
        self.received.is_empty() && self.missing == 0
    }
}

/// The arguments of an inline command, if the whole line has arrived.
fn inline(input: &mut &[u8], limits: ParserLimits) -> Result<Option<Argv>, ParseError> {
    let max = if limits.is_authenticated { INLINE_BYTES_MAX } else { UNAUTHENTICATED_BYTES_MAX };
    let Some(end) = line_end(input, max, "too big inline request")? else { return Ok(None) };
    let (line, rest) = input.split_at(end + 1);
    *input = rest;
    if is_http_request(line) {
        return Err(HTTP);
    }

    let args = split(line).ok_or(ParseError::Protocol("unbalanced quotes in request"))?;
    if args.len() > UNAUTHENTICATED_ARRAY_LENGTH_MAX && !limits.is_authenticated {
        return Err(ParseError::Protocol("unauthenticated multibulk length"));
    }
    Ok(Some(args.into()))
}

/// The number after the first byte of a line, if the whole line has arrived.
#[inline]
fn number(
    input: &mut &[u8],
    too_long: &'static str,
    invalid: &'static str,
) -> Result<Option<i64>, ParseError> {
    // Most lengths have one or two digits.
    let short = match *input {
        [_, ones @ b'0'..=b'9', b'\r', b'\n', rest @ ..] => Some((ones - b'0', rest)),
        [_, tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', rest @ ..] => {
            Some((10 * (tens - b'0') + (ones - b'0'), rest))
        }
        _ => None,
    };
    let Some((number, rest)) = short else { return any_number(input, too_long, invalid) };
    *input = rest;
    Ok(Some(number.into()))
}

fn any_number(
    input: &mut &[u8],
    too_long: &'static str,
    invalid: &'static str,
) -> Result<Option<i64>, ParseError> {
    let Some(end) = line_end(input, LINE_BYTES_MAX, too_long)? else { return Ok(None) };
    let (line, rest) = input.split_at(end + 1);
    *input = rest;

    if let [_, digits @ .., b'\r', _] = line
        && let Some(number) = integer(digits)
    {
        return Ok(Some(number));
    }
    Err(ParseError::Protocol(invalid))
}

/// The index of the next line feed, which must be among the first `max` bytes.
#[inline]
fn line_end(input: &[u8], max: usize, too_long: &'static str) -> Result<Option<usize>, ParseError> {
    match input[..max.min(input.len())].iter().position(|byte| *byte == b'\n') {
        None if input.len() >= max => Err(ParseError::Protocol(too_long)),
        end => Ok(end),
    }
}

const HTTP: ParseError = ParseError::Foreign("an HTTP request on a connection that began as Redis");

/// Rejects lines of other protocols that look like commands.
fn check_name(args: Argv) -> Result<Argv, ParseError> {
    let name = args.first().map_or(&[][..], |name| name);
    let is_host = name.get(..5).is_some_and(|start| start.eq_ignore_ascii_case(b"host:"));
    if is_host || name.eq_ignore_ascii_case(b"post") {
        return Err(HTTP);
    }

    if name == b"PROXY" {
        let text = "the PROXY protocol is not supported; turn it off in the load balancer";
        return Err(ParseError::Foreign(text));
    }
    Ok(args)
}

/// Whether a line begins an HTTP request (RFC 9112 §3), and so is no inline command. Without its
/// line feed, the line is the beginning of a very long one.
pub(crate) fn is_http_request(line: &[u8]) -> bool {
    const METHODS: [&str; 9] =
        ["CONNECT", "DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PRI", "PUT"];
    let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
    let (Some(method), Some(target)) = (fields.next(), fields.next()) else { return false };
    if !line.ends_with(b"\n") {
        return target.starts_with(b"/");
    }

    let is_known = METHODS.iter().any(|known| known.as_bytes() == method);
    let has_version = fields.next_back().is_some_and(|last| last.starts_with(b"HTTP/"));
    has_version && (is_known || target.starts_with(b"/"))
}

/// Splits an inline command into arguments. A quoted one can contain spaces; in double quotes, also
/// `\n` and `\x00`. `None` if a quote is unterminated, or if text directly follows a closing quote.
pub(crate) fn split(line: &[u8]) -> Option<Vec<Bytes>> {
    let mut args = Vec::new();
    let mut word = None::<Vec<u8>>;
    let mut quote = None;
    let mut rest = line.iter();

    while let Some(&byte) = rest.next() {
        let next = rest.as_slice().first();
        match (quote, byte) {
            (None, b'"' | b'\'') => {
                quote = Some(byte);
                word.get_or_insert_default();
            }
            (None, byte) if byte.is_ascii_whitespace() => {
                args.extend(word.take().map(|word| Bytes::from(word.into_boxed_slice())));
            }
            (Some(end), byte) if end == byte => {
                if next.is_some_and(|next| !next.is_ascii_whitespace()) {
                    return None;
                }
                quote = None;
            }
            (Some(b'"'), b'\\') => word.get_or_insert_default().push(escaped(&mut rest)?),
            (Some(b'\''), b'\\') if next == Some(&b'\'') => {
                word.get_or_insert_default().extend(rest.next());
            }
            (_, byte) => word.get_or_insert_default().push(byte),
        }
    }

    args.extend(word.map(|word| Bytes::from(word.into_boxed_slice())));
    if quote.is_none() { Some(args) } else { None }
}

/// The byte that follows a backslash, or that its name stands for.
fn escaped(rest: &mut Iter<'_, u8>) -> Option<u8> {
    Some(match rest.next()? {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        b'x' => {
            let digits = std::str::from_utf8(rest.as_slice().get(..2)?).ok()?;
            rest.nth(1);
            u8::from_str_radix(digits, 16).ok()?
        }
        byte => *byte,
    })
}

#[cfg(test)]
mod tests;
