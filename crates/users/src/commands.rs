//! The categories of commands, and the rights that a call needs on its keys and channels.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use bytes::Bytes;
use keyspace::command::Command;
use rustc_hash::FxHashMap;

/// The rights that a call needs on a key, or that a pattern gives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Right {
    /// Either of the next two, for metadata such as a type or a length.
    Any,
    /// `%R~`
    Read,
    /// `%W~`
    Write,
    /// `~`
    ReadWrite,
}

impl Right {
    pub(super) fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Any, right) | (right, Self::Any) => right,
            _ if self == other => self,
            _ => Self::ReadWrite,
        }
    }

    pub(super) fn includes(self, other: Self) -> bool {
        self.and(other) == self
    }
}

/// A command, or a subcommand such as `client|kill`.
#[derive(Debug)]
pub struct AclCommand {
    /// In lower case; `command|subcommand` for a subcommand.
    pub name: &'static str,
    /// Without their `@`.
    pub categories: Vec<&'static str>,
    /// Their full names.
    pub subcommands: Vec<&'static str>,
    first_key: Right,
    other_keys: Right,
}

static COMMANDS: LazyLock<FxHashMap<&'static str, AclCommand>> = LazyLock::new(|| {
    let right = |text| match text {
        "any" => Right::Any,
        "r" => Right::Read,
        "w" => Right::Write,
        _ => Right::ReadWrite,
    };
    let mut all = FxHashMap::default();
    for line in include_str!("commands.txt").lines().filter(|line| !line.starts_with('#')) {
        let columns: Vec<_> = line.split("; ").collect();
        let (first, others) = columns[1].split_once(',').unwrap_or((columns[1], columns[1]));
        for name in columns[2].split(' ') {
            let command = AclCommand {
                name,
                categories: columns[0].split(' ').collect(),
                subcommands: Vec::new(),
                first_key: right(first),
                other_keys: right(others),
            };
            all.insert(name, command);
        }
    }
    for name in all.keys().copied().collect::<Vec<_>>() {
        if let Some(parent) = name.split_once('|').and_then(|(parent, _)| all.get_mut(parent)) {
            parent.subcommands.push(name);
        }
    }
    all
});

/// The names of all categories.
pub static CATEGORIES: LazyLock<BTreeSet<&'static str>> =
    LazyLock::new(|| COMMANDS.values().flat_map(|command| &command.categories).copied().collect());

impl AclCommand {
    /// The command with this name, in lower case.
    pub fn find(name: &str) -> Option<&'static Self> {
        COMMANDS.get(name)
    }

    /// The command or subcommand of a call.
    pub fn of(command: &Command, args: &[Bytes]) -> Option<&'static Self> {
        let parent = Self::find(command.name)?;
        let given = args.get(1).map_or(&[][..], |arg| arg);
        let is_called =
            |name: &&&str| given.eq_ignore_ascii_case(&name.as_bytes()[parent.name.len() + 1..]);
        parent.subcommands.iter().find(is_called).map_or(Some(parent), |name| Self::find(name))
    }

    /// Whether a command has subcommands, and the call names another one.
    pub fn is_unknown_subcommand(command: &Command, args: &[Bytes]) -> bool {
        args.len() > 1 && Self::of(command, args).is_some_and(|known| !known.subcommands.is_empty())
    }

    /// The keys that a call names, with the right that it needs on each.
    pub fn keys<'a>(
        &self,
        command: &Command,
        args: &'a [Bytes],
    ) -> impl Iterator<Item = (&'a Bytes, Right)> {
        let has = |from, names| options(args, from, names).next().is_some();
        let mut first = self.first_key;
        match self.name {
            "set" if has(3, &["get", "ifeq", "ifne", "ifdeq", "ifdne"]) => first = Right::ReadWrite,
            "delex" if args.len() > 2 => first = Right::ReadWrite,
            "bitfield" if has(2, &["set", "incrby"]) => first = Right::ReadWrite,
            _ => {}
        }

        let rights = std::iter::once(first).chain(std::iter::repeat(self.other_keys));
        let target = command.store_target(args).map(|key| (key, Right::Write));
        command.keys_of(args).zip(rights).chain(target)
    }

    /// Whether a call is a `SORT` that reads keys which it doesn't name.
    pub(super) fn has_lookups(&self, args: &[Bytes]) -> bool {
        matches!(self.name, "sort" | "sort_ro")
            && options(args, 2, &["by", "get"]).flatten().any(|pattern| pattern.contains(&b'*'))
    }

    /// The channels or patterns that a call names.
    pub(super) fn channels<'a>(&self, args: &'a [Bytes]) -> &'a [Bytes] {
        let channels = match self.name {
            "publish" | "spublish" => args.get(1..2),
            "subscribe" | "psubscribe" | "ssubscribe" => args.get(1..),
            _ => None,
        };
        channels.unwrap_or_default()
    }
}

/// What follows each argument that looks like one of these options. A value that looks like one
/// counts, too, which errs on the safe side.
fn options<'a>(
    args: &'a [Bytes],
    from: usize,
    names: &'static [&str],
) -> impl Iterator<Item = Option<&'a Bytes>> {
    let is_option =
        move |at: &usize| names.iter().any(|name| args[*at].eq_ignore_ascii_case(name.as_bytes()));
    (from..args.len()).filter(is_option).map(|at| args.get(at + 1))
}
