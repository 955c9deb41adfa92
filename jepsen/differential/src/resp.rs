//! A RESP2 and RESP3 client that keeps the exact type and text of each reply.
//!
//! Byte strings are held as Latin-1 text, one character per byte.

use std::fmt::{self, Display};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail};

pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The name of a command, then its arguments.
pub(crate) type Command = Vec<String>;

/// Splits a line at its spaces.
pub(crate) fn command(line: &str) -> Command {
    line.split(' ').map(String::from).collect()
}

/// Formats a command as input for `redis-cli`.
pub(crate) fn show(command: &Command) -> String {
    let quote = |arg: &String| {
        let plain = !arg.is_empty() && arg.chars().all(|c| c.is_ascii_graphic() && c != '\'');
        if plain { arg.clone() } else { format!("\"{}\"", escape(arg)) }
    };
    command.iter().map(quote).collect::<Vec<_>>().join(" ")
}

fn escape(text: &str) -> String {
    bytes(text).escape_ascii().to_string().replace("\\'", "'")
}

pub(crate) fn bytes(text: &str) -> Vec<u8> {
    text.chars().map(|c| u8::try_from(c).expect("text is Latin-1")).collect()
}

pub(crate) fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// A reply with its RESP type marker. A map alternates keys and values. All nulls have type `_`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reply {
    Scalar(char, String),
    Aggregate(char, Vec<Reply>),
}

impl Reply {
    pub(crate) fn text(&self) -> &str {
        if let Self::Scalar(_, text) = self { text } else { "" }
    }

    pub(crate) fn items(&self) -> &[Reply] {
        if let Self::Aggregate(_, items) = self { items } else { &[] }
    }

    pub(crate) fn items_mut(&mut self) -> &mut [Reply] {
        if let Self::Aggregate(_, items) = self { items } else { &mut [] }
    }

    /// The type, or the beginning of an error. Differences are deduplicated by it.
    pub(crate) fn class(&self) -> String {
        match self {
            Self::Scalar('-', text) => {
                let words = text.split(' ').take_while(|word| !word.contains('\''));
                words.take(5).collect::<Vec<_>>().join(" ")
            }
            Self::Scalar('+', text) => text.clone(),
            Self::Scalar('_', _) => "null".into(),
            Self::Scalar(':', _) => "integer".into(),
            Self::Scalar(..) => "value".into(),
            Self::Aggregate(..) => "aggregate".into(),
        }
    }
}

impl Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scalar('$', text) => write!(f, "\"{}\"", escape(text)),
            Self::Scalar('_', text) => write!(f, "null({text})"),
            Self::Scalar(marker, text) => write!(f, "{marker}{}", escape(text)),
            Self::Aggregate(marker, items) => {
                let items: Vec<_> = items.iter().map(Self::to_string).collect();
                write!(f, "{marker}[{}]", items.join(" "))
            }
        }
    }
}

pub(crate) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(crate) fn open(port: u16) -> Result<Self> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self(BufReader::new(stream)))
    }

    pub(crate) fn call(&mut self, command: Command) -> Result<Reply> {
        Ok(self.pipeline(&[command])?.remove(0))
    }

    pub(crate) fn pipeline(&mut self, commands: &[Command]) -> Result<Vec<Reply>> {
        let mut request = Vec::new();
        for command in commands {
            write!(request, "*{}\r\n", command.len())?;
            for arg in command.iter().map(|arg| bytes(arg)) {
                write!(request, "${}\r\n", arg.len())?;
                request.extend(arg);
                request.extend(b"\r\n");
            }
        }
        self.0.get_mut().write_all(&request)?;
        commands.iter().map(|_| self.read()).collect()
    }

    /// Waits for input, and returns whether some has arrived.
    pub(crate) fn poll(&mut self, timeout: Duration) -> Result<bool> {
        self.0.get_ref().set_read_timeout(Some(timeout))?;
        let ready = self.0.fill_buf().is_ok();
        self.0.get_ref().set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(ready)
    }

    pub(crate) fn read(&mut self) -> Result<Reply> {
        let mut line = Vec::new();
        self.0.read_until(b'\n', &mut line).context("no reply")?;
        let [marker, rest @ .., b'\r', b'\n'] = &line[..] else { bail!("connection closed") };
        let marker = char::from(*marker);
        let rest = latin1(rest);

        Ok(match marker {
            '$' | '*' if rest == "-1" => Reply::Scalar('_', format!("{marker}-1")),
            '+' | '-' | ':' | ',' | '#' | '(' | '_' => Reply::Scalar(marker, rest),
            '$' | '=' | '!' => {
                let mut body = vec![0; rest.parse::<usize>()? + 2];
                self.0.read_exact(&mut body)?;
                Reply::Scalar(marker, latin1(&body[..body.len() - 2]))
            }
            '*' | '~' | '>' | '%' => {
                let count = rest.parse::<usize>()? * if marker == '%' { 2 } else { 1 };
                Reply::Aggregate(marker, (0..count).map(|_| self.read()).collect::<Result<_>>()?)
            }
            _ => bail!("invalid reply: {}", line.escape_ascii()),
        })
    }
}
