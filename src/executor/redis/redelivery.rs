//! Keeps popped elements until their node confirms the delivery; see `docs/decisions/redis.md`.
//!
//! A popped element would be lost if its node died before passing it to the client. So, for the
//! lists that are configured for it, the group stores a copy under a hidden key: a *kept pop*. A
//! confirmation deletes the copy. Without one, the leader pushes the elements back onto their list.

use std::sync::Arc;

use bytes::Bytes;
use keyspace::collections::list::End;
use keyspace::collections::{ListMutation, Mutation};
use keyspace::effect::EffectOp;
use keyspace::redis::error::CommandError;
use keyspace::redis::glob::{Pattern, Steps};
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use keyspace::{KeptPop, Keyspace};
use sagedb_base::limits::WRITE_BYTES_MAX;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_protocol::settings::Settings;
use sagedb_types::key::Key;

/// The setting `redeliver-keys`, compiled.
#[derive(Clone, Debug, Default)]
pub(in crate::executor) struct RedeliveredKeys {
    settings: ClusterMetadata,
    pub(in crate::executor) patterns: Arc<[Pattern]>,
}

impl RedeliveredKeys {
    /// Compiles the patterns again if the settings have changed.
    pub(in crate::executor) fn update(&mut self, settings: &ClusterMetadata) {
        if self.settings != *settings {
            self.settings = settings.clone();
            let settings = Settings { metadata: settings.clone(), ..Settings::default() };
            self.patterns = settings.redelivered_keys().into();
        }
    }
}

/// The list, the end and the number of elements, if the effects from index `first` on pop from a
/// list that a pattern matches.
fn popped(db: &Keyspace<'_>, patterns: &[Pattern], first: usize) -> Option<(Key, End, usize)> {
    let is_redelivered = |key: &Key| {
        let matches =
            |pattern: &Pattern| pattern.matches(&names::split(key).1, &mut Steps::default());
        patterns.iter().any(matches)
    };

    for effect in &db.writes().effects()[first..] {
        if let EffectOp::Mutate(Mutation::List(ListMutation::Trim { left, right })) = effect.op
            && is_redelivered(&effect.key)
        {
            let end = if left > 0 { End::Left } else { End::Right };
            return Some((effect.key.clone(), end, left + right));
        }
    }
    None
}

/// Keeps what a command has just popped, if a pattern matches its list. The command's effects
/// begin at index `first`.
pub(super) fn keep(
    db: &mut Keyspace<'_>,
    patterns: &[Pattern],
    first: usize,
    reply: Reply,
) -> Result<Reply, CommandError> {
    let Some((key, end, count)) = popped(db, patterns, first) else {
        return Ok(reply);
    };

    // The elements are the last strings of the reply. `BLPOP`, for example, names the list first.
    let mut elements = strings(&reply);
    let elements = elements.split_off(elements.len().saturating_sub(count));

    // The node needs the key of the copy to confirm the delivery.
    let kept = db.keep(&KeptPop { key, end, elements })?;
    Ok(Reply::Several(vec![reply, Reply::Bulk(Bytes::copy_from_slice(kept.as_bytes()))]))
}

/// Deletes kept pops.
pub(super) fn confirm(db: &mut Keyspace<'_>, kept: &[Key]) -> Result<Reply, CommandError> {
    for key in kept {
        // A cross-shard transaction may have yet to store the copy. Then this waits for it.
        if names::is_kept(key) && db.fetch(key)?.is_some() {
            db.unstage(key)?;
        }
    }
    Ok(Reply::OK)
}

/// Aborts if kept pops have moved, so that their extension reaches the leader with their timers.
pub(super) fn check_owned(db: &mut Keyspace<'_>, kept: &[Key]) -> Result<Reply, CommandError> {
    for key in kept {
        db.fetch(key)?;
    }
    Ok(Reply::OK)
}

/// Undoes kept pops, the last one first. The leader returns later those that don't fit into one
/// request.
pub(super) fn give_back(db: &mut Keyspace<'_>, kept: &[Key]) -> Result<Reply, CommandError> {
    let mut elements = 0;
    for key in kept.iter().rev().filter(|key| names::is_kept(key)) {
        let bytes = db.fetch(key)?.map_or(0, |item| item.value.data.len());
        if elements > 0 && db.writes().bytes() + bytes > WRITE_BYTES_MAX / 2 {
            break;
        }
        elements += db.return_kept(key)?;
    }
    Ok(Reply::count(elements))
}

/// All bulk strings of a reply, in order, including those of nested arrays.
fn strings(reply: &Reply) -> Vec<&[u8]> {
    match reply {
        Reply::Bulk(string) => vec![string],
        Reply::Array(replies) => replies.iter().flat_map(strings).collect(),
        _ => Vec::new(),
    }
}
