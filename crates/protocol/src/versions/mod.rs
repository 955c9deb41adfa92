//! The versions of the protocol: of the messages between processes, and of the entries of logs.
//!
//! A program normally supports its own version and that of the last release, so that the processes
//! of a cluster can be upgraded one by one, and back (`docs/decisions/replication.md`):
//!
//! - Each connection uses the newest version that both sides support ([`Versions::common`]). A
//!   request is sent only if the other side knows it.
//! - Each group has a *level*, the version that its log may use. An entry is proposed only if
//!   the level allows it. The level rises when an operator finalizes the upgrade. From then on, a
//!   program that does not support it refuses the group's data.
//!
//! **To change the protocol**, increase [`NEWEST`], unless that has happened since the last
//! release.
//!
//! - Never change a message or an action that a release has, or anything in it. Append a variant
//!   to an enum, at any depth: [`check_variants`] finds it. `src/fuzz/messages.txt` has samples
//!   of all; after a release, their bytes never change.
//! - A reply contains nothing that its request could not have got in the version of the request,
//!   such as a new kind of error. Descriptions like [`ReplicaStatus`] are JSON, and can get new
//!   fields at any time.
//! - What an existing action does, and what a snapshot contains, may change only from a level on
//!   (`store::state::State::level`).
//!
//! SageDB 0.1.0 to 0.4.0 have the versions 1 to 4, and 0.5.0 still has 4. 0.6.0 has version 5,
//! which changed existing messages. 0.7.0 has version 6, which only adds to it, as does version 7.
//! Processes below [`OLDEST`] are refused. Their data is read, and a leader raises its level to
//! [`OLDEST`] before it executes anything. So only code that reads or replays files needs to know
//! lower levels.
//!
//! [`ReplicaStatus`]: sagedb_types::http::ReplicaStatus

mod variants;

use sagedb_base::planted::{self, Bug};
use sagedb_types::error::Error;
use serde::Serialize;

use crate::peer::Versions;
use crate::versions::variants::NewVariant;

/// The oldest version that this program supports.
pub const OLDEST: u8 = 6;
/// The newest version that this program supports.
pub const NEWEST: u8 = 7;

/// From this level on, flushes are transactions, and groups list keys in the ways of version 7.
pub const ATOMIC_FLUSHES: u8 = 7;
/// From this level on, a transaction keeps its pops for redelivery, and can begin with a trial.
pub const ORDERED_PIPELINES: u8 = 7;
/// The first level at which a group knows [`Request::Reserve`](crate::peer::Request::Reserve).
pub const RESERVATIONS: u8 = 7;
/// From this level on, members confirm reads by their votes, without a `ReadIndex` round.
pub const CONFIRMATIONS: u8 = 7;
/// From this level on, Redis commands can have idempotency keys, and a retry of any write learns
/// its outcome.
pub const KEYED_UNITS: u8 = 7;

/// The versions that this program supports.
pub fn versions() -> Versions {
    let newest = if planted::bug(Bug::NextVersion) { NEWEST + 1 } else { NEWEST };
    Versions { oldest: OLDEST, newest }
}

/// Checks that this program supports a group's level.
///
/// # Errors
/// The error says what the group needs.
pub fn check_level(level: u8) -> Result<(), String> {
    let newest = versions().newest;
    if level <= newest {
        return Ok(());
    }
    Err(format!(
        "the shard uses version {level} of the protocol, but this version of sage supports only \
         {newest}; start a newer one, because an upgrade that was finalized can't be undone"
    ))
}

/// Checks that programs of this version can decode a request, or a piece of a log entry.
///
/// In production, this has a cost only during an upgrade. Under test it always looks, so that tests
/// fail if a variant was added without a new version.
///
/// # Errors
/// The first variant, at any depth, that needs a newer version.
pub fn check_variants(version: u8, value: &(impl Serialize + ?Sized)) -> Result<(), NewVariant> {
    let may_have_new =
        NEWEST > OLDEST || cfg!(feature = "planted-bugs") || sagedb_base::program::is_verifying();
    if version <= OLDEST && may_have_new { variants::check(value) } else { Ok(()) }
}

/// Checks that a group with this level may log `value`.
///
/// # Errors
/// [`Error::Unavailable`] until the upgrade is finalized.
pub fn check_loggable(level: u8, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
    check_variants(level, value).map_err(|variant| {
        Error::unavailable(format!("{variant} needs a newer protocol; run `sage cluster finalize`"))
    })
}
