//! The versions of the protocol: of the messages between processes, and of the entries of logs.
//!
//! A program supports its own version and the previous one, so that the processes of a cluster can
//! be upgraded one by one, and back (`docs/decisions/upgrades.md`):
//!
//! - Each connection uses the newest version that both sides support ([`Versions::common`]). A
//!   [`Request`] is sent only if the other side knows it.
//! - Each group has a *level*, the version that its log may use. An [`Action`] is proposed only if
//!   the level allows it. The level rises when an operator finalizes the upgrade. From then on, a
//!   program that does not support it refuses the group's data.
//!
//! **To change the protocol**, increase [`NEWEST`], unless that has happened since the last
//! release.
//!
//! - Never change a message or an action that a release has, or anything in it. Add another one at
//!   the end of its enum, and state its version here. `src/fuzz/messages.txt` has samples
//!   of all; after a release, its lines never change.
//! - A reply contains nothing that its request could not have got in the version of the request,
//!   such as a new kind of error. Descriptions like [`ReplicaStatus`] are JSON, and can get new
//!   fields at any time.
//! - What an existing action does, and what a snapshot contains, may change only from a level on
//!   (`store::state::State::level`).
//! - A program whose [`OLDEST`] version has increased must refuse groups with a lower level.
//!
//! [`ReplicaStatus`]: crate::types::http::ReplicaStatus

use crate::planted::{self, Bug};
use crate::protocol::command::Action;
use crate::protocol::kv::KvRequest;
use crate::protocol::peer::{Request, Versions};
use crate::types::http::members::MemberChange;

/// The oldest version that this program supports.
pub(crate) const OLDEST: u8 = 1;
/// The newest version that this program supports.
const NEWEST: u8 = 1;

/// The versions that this program supports.
pub(crate) fn versions() -> Versions {
    let newest = if planted::bug(Bug::NextVersion) { NEWEST + 1 } else { NEWEST };
    Versions { oldest: OLDEST, newest }
}

/// Checks that this program supports a group's level.
///
/// # Errors
/// The error says what the group needs.
pub(crate) fn check_level(level: u8) -> Result<(), String> {
    let newest = versions().newest;
    if level <= newest {
        return Ok(());
    }
    Err(format!(
        "the group uses version {level} of the protocol, but this version of sage supports only \
         {newest}; start a newer one, because an upgrade that was finalized can't be undone"
    ))
}

/// The version that has introduced this request.
pub(crate) fn version_of_request(request: &Request) -> u8 {
    match request {
        Request::Identify
        | Request::Adopt { .. }
        | Request::Join { .. }
        | Request::Kv {
            request:
                KvRequest::Get { .. }
                | KvRequest::GetAll { .. }
                | KvRequest::CrossShard(_)
                | KvRequest::Write { .. },
            ..
        }
        | Request::Step { .. }
        | Request::Propose { .. }
        | Request::Status
        | Request::Vote(_)
        | Request::PreVote(_)
        | Request::Append(_)
        | Request::TransferLeader(_)
        | Request::Compare(_)
        | Request::ReadIndex { .. }
        | Request::Scan { .. }
        | Request::Watch { .. }
        | Request::ChangeMembers(
            MemberChange::Voters { .. } | MemberChange::Lead(_) | MemberChange::Finalize,
        ) => 1,
        #[cfg(feature = "planted-bugs")]
        Request::Next(_) => NEWEST + 1,
    }
}

/// The version that has introduced this action.
pub(crate) fn version_of_action(action: &Action) -> u8 {
    match action {
        Action::CreateGroup { .. }
        | Action::Claim(_)
        | Action::ChangeRing(_)
        | Action::Confirm { .. }
        | Action::Release { .. }
        | Action::OpenSession { .. }
        | Action::Expire
        | Action::Commit(_)
        | Action::Prepare(..)
        | Action::RaiseLevel(_)
        | Action::Move(_)
        | Action::EndTxn(_) => 1,
        #[cfg(feature = "planted-bugs")]
        Action::Next(_) => NEWEST + 1,
    }
}
