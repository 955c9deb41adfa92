//! One row of the table of commands.

use std::time::Duration;

use bytes::Bytes;

use crate::encoding::number::integer;
use crate::keyspace::Function;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};

/// Parses how long a blocking command waits: `None` for not at all, [`Duration::MAX`] for ever.
pub type Timeout = fn(&mut Args<'_>) -> Result<Option<Duration>>;

/// One row of the table of commands.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    /// In lower case.
    pub name: &'static str,
    /// The number of arguments, with the name. If it is negative, there may be more.
    pub arity: i64,
    /// Which arguments are keys.
    pub keys: Keys,
    /// Whether the command writes.
    pub access: Access,
    /// Who executes it.
    pub run: Run,
    /// Set for a blocking command. Its function never waits: it returns `Reply::Nil` or
    /// `Reply::NilArray`, and the server calls it again after one of its keys has changed.
    pub timeout: Option<Timeout>,
    /// If there are any, the first argument must name one of them.
    pub subcommands: &'static [Subcommand],
    /// When a connection may call it.
    pub flags: &'static [Flag],
}

/// A property of a command that matters to its connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flag {
    /// It needs neither a login nor a rule.
    NoAuth,
    /// A node answers it before it has read the users, and so without a quorum.
    Provisional,
    /// The same for only these subcommands.
    ProvisionalFor(&'static [&'static str]),
    /// An isolated node still executes it, for operators.
    Inspects,
    /// Later commands of the connection depend on it.
    SetsContext,
    /// After `MULTI`, it is executed at once instead of being queued.
    Immediate,
    /// After `MULTI`, it is refused.
    NoMulti,
    /// A subscriber may call it in RESP2.
    WhileSubscribed,
    /// Outside of transactions and scripts, the node asks all groups, and merges their results.
    AllKeys,
    /// With [`Flag::AllKeys`]: its work doesn't grow with the number of keys. So a node that leads
    /// the only group can answer it like any read.
    Summary,
    /// Outside of transactions and scripts, the node answers the subcommands without arguments.
    Describes,
    /// It takes elements from a list, and returns them last in its reply.
    Pops,
}

/// The name, the arity and the access of a subcommand.
pub type Subcommand = (&'static str, i64, Access);

/// What a command can do to the data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Access {
    /// It has no effects.
    Read,
    /// It has effects, and is executed even if memory is full.
    Write,
    /// It can add data, so it is refused if memory is full (Redis's flag `denyoom`).
    Grow,
}

/// How a command is executed.
#[derive(Clone, Copy, Debug)]
pub enum Run {
    /// A function on the key space. Transactions and scripts can call it.
    Function(Function),
    /// The Lua interpreter.
    Script,
    /// The client's connection.
    Session,
}

/// Which arguments are keys. The command's name has the index 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keys {
    /// None.
    None,
    /// Those at fixed positions.
    Range {
        /// The index of the first key.
        first: u8,
        /// The index of the last one; -1 is the last argument.
        last: i8,
        /// The distance between two.
        step: u8,
    },
    /// One argument is the number of keys, which follow it.
    Counted {
        /// Its index.
        at: u8,
        /// The distance between two keys.
        step: u8,
    },
    /// The first argument is a key, the second one the number of other keys, which follow it.
    Stored,
    /// The first half of the arguments after `STREAMS`.
    Streams,
}

impl Keys {
    /// The first argument.
    pub const FIRST: Self = Self::Range { first: 1, last: 1, step: 1 };
    /// The second argument.
    pub const SECOND: Self = Self::Range { first: 2, last: 2, step: 1 };
    /// The first two arguments.
    pub const TWO: Self = Self::Range { first: 1, last: 2, step: 1 };
    /// All arguments.
    pub const ALL: Self = Self::Range { first: 1, last: -1, step: 1 };
    /// All but the first argument.
    pub const ALL_BUT_FIRST: Self = Self::Range { first: 2, last: -1, step: 1 };
    /// All but the last argument.
    pub const ALL_BUT_LAST: Self = Self::Range { first: 1, last: -2, step: 1 };
    /// Each key is followed by its value.
    pub const PAIRS: Self = Self::Range { first: 1, last: -1, step: 2 };
    /// The second argument is the number of keys.
    pub const COUNTED: Self = Self::Counted { at: 2, step: 1 };
    /// The first argument is the number of keys.
    pub const NUMBERED: Self = Self::Counted { at: 1, step: 1 };
    /// The same, and each key is followed by its value.
    pub const NUMBERED_PAIRS: Self = Self::Counted { at: 1, step: 2 };

    /// Whether the positions depend on the arguments (Redis's flag `movablekeys`).
    pub fn are_movable(self) -> bool {
        matches!(self, Self::Counted { .. } | Self::Stored | Self::Streams)
    }
}

impl Command {
    const fn new(name: &'static str, arity: i64, keys: Keys, access: Access, run: Run) -> Self {
        Self { name, arity, keys, access, run, timeout: None, subcommands: &[], flags: &[] }
    }

    /// A command with [`Access::Read`].
    pub const fn read(name: &'static str, arity: i64, keys: Keys, run: Function) -> Self {
        Self::new(name, arity, keys, Access::Read, Run::Function(run))
    }

    /// A command with [`Access::Write`].
    pub const fn write(name: &'static str, arity: i64, keys: Keys, run: Function) -> Self {
        Self::new(name, arity, keys, Access::Write, Run::Function(run))
    }

    /// A command with [`Access::Grow`].
    pub const fn grow(name: &'static str, arity: i64, keys: Keys, run: Function) -> Self {
        Self::new(name, arity, keys, Access::Grow, Run::Function(run))
    }

    /// Makes this a blocking command.
    #[must_use]
    pub const fn blocking(self, timeout: Timeout) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Makes this a command with subcommands.
    #[must_use]
    pub const fn with(self, subcommands: &'static [Subcommand]) -> Self {
        Self { subcommands, ..self }
    }

    /// Gives this command flags.
    #[must_use]
    pub const fn flagged(self, flags: &'static [Flag]) -> Self {
        Self { flags, ..self }
    }

    /// Whether the command has a flag.
    #[inline]
    pub fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    /// The subcommand that a call names.
    pub fn subcommand(&self, args: &[Bytes]) -> Option<&'static Subcommand> {
        let given = args.get(1)?;
        self.subcommands.iter().find(|(name, ..)| given.eq_ignore_ascii_case(name.as_bytes()))
    }

    /// What a call can do to the data.
    #[inline]
    pub fn access_of(&self, args: &[Bytes]) -> Access {
        self.subcommand(args).map_or(self.access, |(.., access)| *access)
    }

    pub(crate) const fn script(name: &'static str, access: Access) -> Self {
        Self::new(name, -3, Keys::COUNTED, access, Run::Script)
    }

    pub(crate) const fn session(name: &'static str, arity: i64, flags: &'static [Flag]) -> Self {
        Self::new(name, arity, Keys::None, Access::Read, Run::Session).flagged(flags)
    }

    /// Fails if a call has too many or too few arguments, or an unknown subcommand.
    #[inline]
    pub fn check_arity(&self, args: &[Bytes]) -> Result<()> {
        if !fits_arity(args, self.arity) {
            return Err(CommandError::arity(self.name));
        }
        if self.subcommands.is_empty() { Ok(()) } else { self.check_subcommand(args) }
    }

    fn check_subcommand(&self, args: &[Bytes]) -> Result<()> {
        match self.subcommand(args) {
            Some((_, arity, _)) if fits_arity(args, *arity) => Ok(()),
            Some((name, ..)) => Err(CommandError::arity(&format!("{}|{name}", self.name))),
            None => Err(Args::new(args, 0).unknown_subcommand()),
        }
    }

    /// Whether an option can name a key, besides those of [`Command::keys_of`].
    pub fn has_store_option(&self) -> bool {
        matches!(self.name, "sort" | "georadius" | "georadiusbymember")
    }

    /// The key of such an option. The last one counts.
    pub fn store_target<'a>(&self, args: &'a [Bytes]) -> Option<&'a Bytes> {
        let mut at = match self.name {
            "sort" => 2,
            "georadiusbymember" => 5,
            "georadius" => 6,
            _ => return None,
        };

        let mut target = None;
        while let Some(option) = args.get(at) {
            let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
            let stores = is("store") || is("storedist");
            if stores {
                target = args.get(at + 1).or(target);
            }
            // A key or a pattern may look like an option.
            at += if stores || is("by") || is("get") { 2 } else { 1 };
        }
        target
    }

    /// The keys among the arguments of a call, without those of options.
    pub fn keys_of<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        // The keys whose number is at this index.
        let numbered = |at: usize| {
            let count = args.get(at).and_then(|arg| usize::try_from(integer(arg)?).ok());
            let start = at + 1;
            // With a wrong number, the command fails.
            start..start + count.filter(|count| *count <= args.len() - start).unwrap_or(0)
        };

        let (other, range, step) = match self.keys {
            Keys::None => (None, 0..0, 1),
            Keys::Range { first, last, step } => {
                let distance = usize::from(last.unsigned_abs());
                let last = if last < 0 { args.len().saturating_sub(distance) } else { distance };
                (None, first.into()..last + 1, step.into())
            }
            Keys::Counted { at, step } => {
                let keys = numbered(at.into());
                let step = usize::from(step);
                (None, keys.start..keys.start + step * keys.len(), step)
            }
            Keys::Stored => (Some(1), numbered(2), 1),
            Keys::Streams => {
                let mut at = 1;
                while let Some(option) = args.get(at).map(|arg| arg.to_ascii_lowercase()) {
                    at += match &option[..] {
                        b"streams" => break,
                        b"group" => 3,
                        b"noack" => 1,
                        _ => 2,
                    };
                }
                let start = (at + 1).min(args.len());
                (None, start..start + (args.len() - start) / 2, 1)
            }
        };

        other.into_iter().chain(range.step_by(step)).filter_map(|at| args.get(at))
    }
}

/// Whether a call has `arity` arguments; for a negative one, at least that many.
#[inline]
fn fits_arity(args: &[Bytes], arity: i64) -> bool {
    let count = i64::try_from(args.len()).unwrap_or(i64::MAX);
    if arity < 0 { count >= -arity } else { count == arity }
}
