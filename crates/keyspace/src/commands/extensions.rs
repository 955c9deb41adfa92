//! Commands whose functions are in crates that depend on this one.
//!
//! Their rows are here, so every program knows their keys and their access. Each row has the same
//! function, which calls the one that the server has [installed](install) under the row's name. So
//! to the executor, to transactions and to scripts, `JSON.GET` is a command like `GET`.

use std::sync::{LazyLock, OnceLock};

use rustc_hash::FxHashMap;

use crate::command::{Command, Flag, Keys};
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;
use crate::{Function, Keyspace};

pub(super) const COMMANDS: &[Command] = &[
    Command::read("ft.aggregate", -3, Keys::None, call).flagged(&[Flag::AllKeys]),
    Command::read("ft.hybrid", -7, Keys::None, call).flagged(&[Flag::AllKeys]),
    Command::read("ft.info", 2, Keys::None, call).flagged(&[Flag::AllKeys]),
    Command::read("ft.search", -3, Keys::None, call).flagged(&[Flag::AllKeys]),
    Command::read("ft.tagvals", 3, Keys::None, call).flagged(&[Flag::AllKeys]),
    Command::grow("json.arrappend", -4, Keys::FIRST, call),
    Command::read("json.arrindex", -4, Keys::FIRST, call),
    Command::grow("json.arrinsert", -5, Keys::FIRST, call),
    Command::read("json.arrlen", -2, Keys::FIRST, call),
    Command::write("json.arrpop", -2, Keys::FIRST, call),
    Command::write("json.arrtrim", 5, Keys::FIRST, call),
    Command::write("json.clear", -2, Keys::FIRST, call),
    Command::read("json.debug", -2, Keys::SECOND, call),
    Command::write("json.del", -2, Keys::FIRST, call),
    Command::write("json.forget", -2, Keys::FIRST, call),
    Command::read("json.get", -2, Keys::FIRST, call),
    Command::grow("json.merge", -4, Keys::FIRST, call),
    Command::read("json.mget", -3, Keys::ALL_BUT_LAST, call),
    Command::grow("json.mset", -4, Keys::Range { first: 1, last: -1, step: 3 }, call),
    Command::grow("json.numincrby", 4, Keys::FIRST, call),
    Command::grow("json.nummultby", 4, Keys::FIRST, call),
    Command::grow("json.numpowby", 4, Keys::FIRST, call),
    Command::read("json.objkeys", -2, Keys::FIRST, call),
    Command::read("json.objlen", -2, Keys::FIRST, call),
    Command::read("json.resp", -2, Keys::FIRST, call),
    Command::grow("json.set", -4, Keys::FIRST, call),
    Command::grow("json.strappend", -3, Keys::FIRST, call),
    Command::read("json.strlen", -2, Keys::FIRST, call),
    Command::grow("json.toggle", 3, Keys::FIRST, call),
    Command::read("json.type", -2, Keys::FIRST, call),
    Command::write("sage.dropdoc", 3, Keys::FIRST, call),
];

/// The functions of one crate, by the names of their commands.
pub type Extension = &'static [(&'static str, Function)];

static FUNCTIONS: LazyLock<FxHashMap<&'static str, OnceLock<Function>>> =
    LazyLock::new(|| COMMANDS.iter().map(|command| (command.name, OnceLock::new())).collect());

/// Makes the commands of an extension work in this process. A second call has no effect.
///
/// # Panics
/// If one of them has no row in the table.
pub fn install(extension: Extension) {
    for (name, function) in extension {
        let slot = FUNCTIONS.get(name).unwrap_or_else(|| panic!("the command {name} has no row"));
        slot.get_or_init(|| *function);
    }
}

fn call(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let command = args.all.first().and_then(|name| super::find(name));
    match command.and_then(|command| FUNCTIONS.get(command.name)?.get()) {
        Some(function) => function(db, args),
        None => Err(CommandError::error(format!("this program can't execute '{}'", args.name()))),
    }
}
