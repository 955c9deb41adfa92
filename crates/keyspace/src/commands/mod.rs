//! The table of commands. Each file has the commands of one type.

mod common;
mod expiry;
mod extensions;
mod geo;
mod hashes;
mod keys;
mod lists;
mod server;
mod sets;
mod sort;
mod sorted_sets;
mod streams;
mod strings;
#[cfg(test)]
mod tests;
mod transfer;

use std::sync::LazyLock;

use rustc_hash::FxHashMap;

pub use self::extensions::{Extension, install};
pub use self::geo::{Point, Shape};
pub use self::server::wait_timeout;
pub use self::streams::claimed_after_ms;
use crate::command::Flag::{
    Immediate, Inspects, NoAuth, NoMulti, Provisional, ProvisionalFor, SetsContext, WhileSubscribed,
};
use crate::command::{Access, Command, Keys};

/// No command has a longer name.
const NAME_BYTES_MAX: usize = 24;

/// All commands, by name.
static TABLE: LazyLock<FxHashMap<&'static [u8], &'static Command>> = LazyLock::new(|| {
    let all = [
        strings::bits::COMMANDS,
        strings::cardinality::COMMANDS,
        expiry::COMMANDS,
        extensions::COMMANDS,
        geo::COMMANDS,
        hashes::COMMANDS,
        keys::COMMANDS,
        lists::COMMANDS,
        server::COMMANDS,
        sets::COMMANDS,
        sort::COMMANDS,
        sorted_sets::COMMANDS,
        streams::COMMANDS,
        strings::COMMANDS,
        transfer::COMMANDS,
        SESSION,
    ];
    all.into_iter().flatten().map(|command| (command.name.as_bytes(), command)).collect()
});

/// All commands by the two spellings that programs use: in lower and in upper case.
static SPELLINGS: LazyLock<FxHashMap<Box<[u8]>, &'static Command>> = LazyLock::new(|| {
    let mut spellings = FxHashMap::default();
    for (name, command) in &*TABLE {
        spellings.insert(Box::from(*name), *command);
        spellings.insert(name.to_ascii_uppercase().into(), *command);
    }
    spellings
});

/// The subcommands of `CLIENT` that clients send when they connect.
const HANDSHAKE: &[&str] = &["getname", "id", "maint_notifications", "setinfo", "setname"];

/// The commands that the server executes itself: they concern a connection, its node or Lua.
const SESSION: &[Command] = &[
    Command::session("acl", -2, &[Inspects]),
    Command::session("asking", 1, &[]),
    Command::session("auth", -2, &[NoAuth, Inspects, SetsContext, NoMulti]),
    Command::session("bgrewriteaof", 1, &[]),
    Command::session("bgsave", -1, &[]),
    Command::session("client", -2, &[ProvisionalFor(HANDSHAKE), Inspects]),
    Command::session("cluster", -2, &[]),
    Command::session("command", -1, &[Provisional, Inspects]),
    Command::session("config", -2, &[Inspects]),
    Command::session("discard", 1, &[Provisional, SetsContext, Immediate]),
    Command::script("eval", Access::Write),
    Command::script("eval_ro", Access::Read),
    Command::script("evalsha", Access::Write),
    Command::script("evalsha_ro", Access::Read),
    Command::session("exec", 1, &[Provisional, Immediate]),
    Command::script("fcall", Access::Write),
    Command::script("fcall_ro", Access::Read),
    Command::session("ft._aliasaddifnx", 3, &[NoMulti]),
    Command::session("ft._aliasdelifx", 2, &[NoMulti]),
    Command::session("ft._alterifnx", -2, &[NoMulti]),
    Command::session("ft._createifnx", -2, &[NoMulti]),
    Command::session("ft._dropifx", -2, &[NoMulti]),
    Command::session("ft._dropindexifx", -2, &[NoMulti]),
    Command::session("ft._list", 1, &[]),
    Command::session("ft.aliasadd", 3, &[NoMulti]),
    Command::session("ft.aliasdel", 2, &[NoMulti]),
    Command::session("ft.aliasupdate", 3, &[NoMulti]),
    Command::session("ft.alter", -2, &[NoMulti]),
    Command::session("ft.create", -2, &[NoMulti]),
    Command::session("ft.cursor", -4, &[]),
    Command::session("ft.drop", -2, &[NoMulti]),
    Command::session("ft.dropindex", -2, &[NoMulti]),
    Command::session("function", -2, &[]),
    Command::session("hello", -1, &[NoAuth, Inspects, SetsContext, NoMulti]),
    Command::session("info", -1, &[Provisional, Inspects]),
    Command::session("lastsave", 1, &[]),
    Command::session("module", -2, &[]),
    Command::session("monitor", 1, &[NoMulti]),
    Command::session("multi", 1, &[Provisional, SetsContext, Immediate]),
    Command::session("ping", -1, &[Provisional, WhileSubscribed]),
    Command::session("psubscribe", -2, &[NoMulti, WhileSubscribed]),
    Command::session("pubsub", -2, &[]),
    Command::session("punsubscribe", -1, &[NoMulti, WhileSubscribed]),
    Command::session("quit", -1, &[NoAuth, Inspects, Immediate, WhileSubscribed]),
    Command::session("readonly", 1, &[]),
    Command::session("readwrite", 1, &[SetsContext]),
    Command::session("replconf", -1, &[NoMulti]),
    Command::session("reset", 1, &[NoAuth, SetsContext, Immediate, WhileSubscribed]),
    Command::session("role", 1, &[]),
    Command::session("save", 1, &[NoMulti]),
    Command::session("script", -2, &[]),
    Command::session("select", 2, &[Provisional, Inspects, SetsContext]),
    Command::session("sentinel", -2, &[NoMulti]),
    Command::session("slowlog", -2, &[Inspects]),
    Command::session("ssubscribe", -2, &[NoMulti, WhileSubscribed]),
    Command::session("subscribe", -2, &[NoMulti, WhileSubscribed]),
    Command::session("sunsubscribe", -1, &[NoMulti, WhileSubscribed]),
    Command::session("sync", 1, &[NoMulti, SetsContext]),
    Command::session("unsubscribe", -1, &[NoMulti, WhileSubscribed]),
    Command::session("unwatch", 1, &[]),
    Command::session("wait", 3, &[]).blocking(wait_timeout),
    Command::session("waitaof", 4, &[]).blocking(wait_timeout),
    Command { keys: Keys::ALL, ..Command::session("watch", -2, &[Immediate]) },
];

/// The command with this name, in any case.
pub fn find(name: &[u8]) -> Option<&'static Command> {
    match find_exact(name) {
        Some((_, command)) => Some(command),
        None if name.len() > NAME_BYTES_MAX => None,
        None => TABLE.get(&name.to_ascii_lowercase()[..]).copied(),
    }
}

/// The command with this name in lower or upper case, and a static copy of that name.
pub fn find_exact(name: &[u8]) -> Option<(&'static [u8], &'static Command)> {
    if name.len() > NAME_BYTES_MAX {
        return None;
    }
    SPELLINGS.get_key_value(name).map(|(name, command)| (&**name, *command))
}

/// All commands, in no order.
pub fn all() -> impl ExactSizeIterator<Item = &'static Command> {
    TABLE.values().copied()
}
