//! A cursor over the arguments of a command.

use std::time::Duration;

use bytes::Bytes;

use crate::encoding::number;
use crate::key::Key;
use crate::redis::error::{CommandError, Result};
use crate::redis::names;

/// The arguments of one call. Each method that parses an argument consumes it, and fails with a
/// syntax error if none is left.
#[derive(Clone, Copy, Debug)]
pub struct Args<'a> {
    /// All arguments, with the command's name at index 0. A command may store one without a copy,
    /// so none should be a slice of a larger buffer.
    pub all: &'a [Bytes],
    /// The database that the client has selected.
    pub database: u8,
    rest: &'a [Bytes],
}

impl<'a> Args<'a> {
    /// A cursor behind the command's name.
    pub fn new(all: &'a [Bytes], database: u8) -> Self {
        Self { all, database, rest: all.get(1..).unwrap_or_default() }
    }

    /// The command's name in lower case, for error messages.
    pub fn name(&self) -> String {
        let name = self.all.first().map(|name| String::from_utf8_lossy(name));
        name.unwrap_or_default().to_lowercase()
    }

    /// The arguments that are left, without consuming them.
    pub fn rest(&self) -> &'a [Bytes] {
        self.rest
    }

    /// A copy of the cursor, to parse arguments without consuming them.
    #[must_use]
    pub fn lookahead(&self) -> Self {
        *self
    }

    /// Whether all arguments are consumed.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Fails if arguments are left.
    pub fn end(&self) -> Result<()> {
        if self.is_empty() { Ok(()) } else { Err(CommandError::syntax()) }
    }

    /// The next `count` arguments.
    pub fn take(&mut self, count: usize) -> Result<&'a [Bytes]> {
        let (taken, rest) = self.rest.split_at_checked(count).ok_or_else(CommandError::syntax)?;
        self.rest = rest;
        Ok(taken)
    }

    /// The next argument.
    pub fn bytes(&mut self) -> Result<&'a Bytes> {
        Ok(&self.take(1)?[0])
    }

    /// The next argument as a key.
    pub fn key(&mut self) -> Result<Key> {
        let name = self.bytes()?;
        self.key_of(name)
    }

    /// The key with this name in the selected database.
    pub fn key_of(&self, name: &[u8]) -> Result<Key> {
        Ok(names::key(self.database, name)?)
    }

    /// The next `count` arguments as keys.
    pub fn keys(&mut self, count: usize) -> Result<Vec<Key>> {
        self.take(count)?.iter().map(|name| self.key_of(name)).collect()
    }

    /// The next argument as an integer.
    pub fn integer(&mut self) -> Result<i64> {
        number::integer(self.bytes()?).ok_or_else(CommandError::not_an_integer)
    }

    /// The next argument as a floating-point number, which is never `NaN`.
    pub fn float(&mut self) -> Result<f64> {
        number::float(self.bytes()?).ok_or_else(CommandError::not_a_float)
    }

    /// The next argument as the timeout of `BLPOP` and its relatives, in seconds. 0 becomes
    /// [`Duration::MAX`].
    pub fn timeout(&mut self) -> Result<Duration> {
        /// Redis adds the timeout to the current time, in 63 bits of milliseconds.
        const MILLISECONDS_MAX: f64 = 9.223_37e18;
        let not_a_float = || CommandError::error("timeout is not a float or out of range");
        let millis = (number::float(self.bytes()?).ok_or_else(not_a_float)? * 1000.0).ceil();
        if millis > MILLISECONDS_MAX {
            return Err(CommandError::error("timeout is out of range"));
        }
        if millis < 0.0 {
            return Err(CommandError::error("timeout is negative"));
        }
        Ok(if millis == 0.0 { Duration::MAX } else { Duration::from_secs_f64(millis / 1000.0) })
    }

    /// Like [`Args::timeout`], for whole milliseconds.
    pub fn timeout_ms(&mut self) -> Result<Duration> {
        const MILLISECONDS_MAX: u64 = 9_223_370_000_000_000_000;
        let invalid = |_| CommandError::error("timeout is not an integer or out of range");
        match u64::try_from(self.integer().map_err(invalid)?) {
            Ok(0) => Ok(Duration::MAX),
            Ok(millis @ ..=MILLISECONDS_MAX) => Ok(Duration::from_millis(millis)),
            Ok(_) => Err(CommandError::error("timeout is out of range")),
            Err(_) => Err(CommandError::error("timeout is negative")),
        }
    }

    /// Consumes the next argument if it is this option, in any case.
    pub fn option(&mut self, name: &str) -> bool {
        let is_next =
            self.rest.first().is_some_and(|arg| arg.eq_ignore_ascii_case(name.as_bytes()));
        is_next && self.take(1).is_ok()
    }

    /// Consumes the next argument if it is one of these options, and returns that option.
    #[inline]
    pub fn one_of<const N: usize>(&mut self, names: [&'static str; N]) -> Option<&'static str> {
        names.into_iter().find(|name| self.option(name))
    }

    /// As [`Args::one_of`], but returns the value that the option stands for.
    #[inline]
    pub fn choice<T, const N: usize>(&mut self, choices: [(&str, T); N]) -> Option<T> {
        choices.into_iter().find_map(|(name, value)| self.option(name).then_some(value))
    }

    /// Consumes arguments as long as they are among these flags. Returns which were given.
    #[inline]
    pub fn flags<const N: usize>(&mut self, names: [&str; N]) -> [bool; N] {
        let mut given = [false; N];
        while let Some(index) = names.iter().position(|name| self.option(name)) {
            given[index] = true;
        }
        given
    }

    /// The error for a first argument that names no subcommand.
    pub fn unknown_subcommand(&self) -> CommandError {
        let shown = self.all.get(1).map(|arg| String::from_utf8_lossy(&arg[..arg.len().min(128)]));
        let shown = shown.unwrap_or_default();
        let name = self.name().to_uppercase();
        CommandError::error(format!("unknown subcommand '{shown}'. Try {name} HELP."))
    }
}
