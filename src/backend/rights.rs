//! Authorization: each HTTP operation needs the rights of the Redis commands that do the same.

use keyspace::redis::names;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::txn::Op;
use sagedb_types::kv::write::Write;
use sagedb_users::user::ADMIN_COMMAND;
use sagedb_users::{Denial, Right, User};

/// The commands that an operation stands for, and the right that it needs on its keys.
#[derive(Clone, Copy)]
pub(crate) struct Needs(&'static [&'static str], Right);

/// A read returns a value of any type, as `DUMP` does.
pub(crate) const GET: Needs = Needs(&["get", "dump"], Right::Read);
pub(crate) const TOP: Needs = Needs(&["zrange"], Right::Read);
pub(crate) const PUT: Needs = Needs(&["set"], Right::Write);
pub(crate) const DELETE: Needs = Needs(&["del"], Right::Write);
pub(crate) const TOUCH: Needs = Needs(&["expire", "persist"], Right::Write);
pub(crate) const ADD: Needs = Needs(&["incrby"], Right::ReadWrite);
pub(crate) const ADD_SCORE: Needs = Needs(&["zincrby"], Right::ReadWrite);
pub(crate) const LIST_KEYS: Needs = Needs(&["scan"], Right::Read);
pub(crate) const LIST_VALUES: Needs = Needs(&["scan", "get", "dump"], Right::Read);
pub(crate) const LIST_INDEXES: Needs = Needs(&["ft.info"], Right::Read);
pub(crate) const WATCH: Needs = Needs(&["subscribe", "get", "dump"], Right::Read);
pub(crate) const DELETE_KEYS: Needs = Needs(&["flushdb", "flushall"], Right::Write);
const RESTORE: Needs = Needs(&["restore"], Right::Write);
/// The command for the internal keys, which have the code of scripts and functions.
const READ_CODE: &str = "function|dump";

impl Needs {
    /// Checks that the user may execute the operation on one key.
    pub(crate) fn on_key(self, user: &User, key: &Key) -> Result<(), Denial> {
        let Self(commands, right) = self;
        user.check_database(names::database_of(key).unwrap_or(0))?;
        if names::internal_keys().holds(key) {
            user.check_command(READ_CODE)?;
        }
        user.check_key(commands, right, key)
    }

    /// Checks that the user may execute the operation on every key of a span.
    pub(crate) fn on_span(self, user: &User, span: &Span) -> Result<(), Denial> {
        let overlaps = |other: Span| !other.within(span.clone()).is_empty();
        for database in 1..names::DATABASES {
            if names::spans(database, b"").into_iter().any(overlaps) {
                user.check_database(database)?;
            }
        }

        // Deleting such a span would delete stored scripts and functions, too.
        let Self(commands, right) = self;
        if right == Right::Write && overlaps(names::internal_keys()) {
            admin(user)?;
        }
        user.check_span(commands, right, span)
    }
}

/// Unlike a list or a watch, a backup includes the internal keys.
pub(crate) fn backup(user: &User, span: &Span) -> Result<(), Denial> {
    LIST_VALUES.on_span(user, span)?;
    if names::internal_keys().within(span.clone()).is_empty() {
        return Ok(());
    }
    user.check_command(READ_CODE)
}

pub(crate) fn admin(user: &User) -> Result<(), Denial> {
    user.check_command(ADMIN_COMMAND)
}

/// Checks the operations of a batch or a transaction.
pub(crate) fn check_ops(user: &User, ops: &[Op]) -> Result<(), Denial> {
    ops.iter().try_for_each(|op| match op {
        Op::Get { key } => GET.on_key(user, key),
        Op::Top { key, .. } => TOP.on_key(user, key),
        Op::Write { key, write, .. } => of_write(write).on_key(user, key),
    })
}

fn of_write(write: &Write) -> Needs {
    match write {
        Write::Put { .. } => PUT,
        Write::Delete => DELETE,
        Write::Touch { .. } => TOUCH,
        Write::Add { .. } => ADD,
        Write::AddScore { .. } => ADD_SCORE,
        Write::Restore { .. } | Write::RestorePage { .. } => RESTORE,
    }
}
