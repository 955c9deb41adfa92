//! Write ids make retries idempotent: a write with an id takes effect once, however often it is
//! sent.
//!
//! A coordinator holds a *session* with each group (Raft thesis §6.3) and numbers its writes in
//! *slots*, as NFS 4.1 does (RFC 8881 §2.10.6). A slot has one write in flight at a time, and each
//! write has a higher number than the one before. So a group remembers one result per slot: a
//! higher number means that the coordinator has received the previous result or no longer waits for
//! it.
//!
//! Clients that retry their own writes, through any coordinator, send an *idempotency key*.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::codec;
use crate::host;
use crate::ids::{GroupId, SessionId};
use crate::kv::txn::Op;
use crate::limits::IDEMPOTENCY_KEY_BYTES_MAX;

/// The id of one write of a session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct SessionWriteId {
    /// The session.
    pub session: SessionId,
    /// The slot, below [`SESSION_SLOTS_MAX`](crate::limits::SESSION_SLOTS_MAX).
    pub slot: u32,
    /// The number of the write: it rises from one write of the slot to the next.
    pub seq: u64,
}

/// Identifies a cross-shard transaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct TxnId {
    /// The deciding group.
    pub decides: GroupId,
    /// The write id of its decision.
    pub write: SessionWriteId,
}

/// A client's id for a write that it may send again: 1 to 64 visible ASCII characters.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct IdempotencyKey(Arc<str>);

/// The text is not an idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an idempotency key is 1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII characters")]
pub struct IdempotencyKeyError;

impl IdempotencyKey {
    /// Checks the length and the characters of `text`.
    pub fn new(text: &str) -> Result<Self, IdempotencyKeyError> {
        let fits = (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&text.len());
        if fits && text.bytes().all(|byte| byte.is_ascii_graphic()) {
            Ok(Self(text.into()))
        } else {
            Err(IdempotencyKeyError)
        }
    }

    /// A key that no other write has.
    pub fn random() -> Self {
        Self(format!("{:016x}{:016x}", host::random(), host::random()).into())
    }

    /// The key as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

impl fmt::Display for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for IdempotencyKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::new(&text).map_err(serde::de::Error::custom)
    }
}

/// The id under which a write takes effect once, however often it is sent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WriteId {
    /// The id that a coordinator gives a write for its own retries.
    Session(SessionWriteId),
    /// The id that a client gives a write.
    Key(IdempotencyKey),
    /// The id that a client gives a batch, whose operations may be executed by several groups.
    Part {
        /// The id.
        key: IdempotencyKey,
        /// The hash of the whole batch.
        batch: u64,
    },
    /// The id that a client gives a Redis command or transaction. Since version 7.
    Unit {
        /// The id.
        key: IdempotencyKey,
        /// The hash of what the client has sent.
        hash: u64,
    },
}

impl WriteId {
    /// The id for each part of a batch.
    #[must_use]
    pub fn for_parts_of(self, ops: &[Op]) -> Self {
        match self {
            Self::Key(key) => Self::Part { key, batch: xxh3_64(&codec::encode(ops)) },
            write_id @ (Self::Session(_) | Self::Part { .. } | Self::Unit { .. }) => write_id,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idempotency_key_is_short_visible_text() {
        for good in ["a", "8e03978e-40d5-43dd-bc93-6894a57f9324", &"x".repeat(64)] {
            let key = IdempotencyKey::new(good).expect(good);
            let bytes = codec::encode(&key);
            assert_eq!(codec::decode::<IdempotencyKey>(&bytes, 100).expect(good), key);
        }
        for bad in ["", "two words", "umlaut-ä", "line\n", &"x".repeat(65)] {
            assert_eq!(IdempotencyKey::new(bad), Err(IdempotencyKeyError), "{bad:?}");
            let bytes = codec::encode(&bad);
            assert!(codec::decode::<IdempotencyKey>(&bytes, 100).is_err(), "{bad:?}");
        }
    }
}
