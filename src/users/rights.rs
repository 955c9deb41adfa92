//! A user and their rights. They travel to the leader with each Redis request, because a script
//! reveals its keys only while it executes.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use keyspace::redis::names;
use serde::{Deserialize, Serialize};

use crate::types::error::{Error, NotAllowed};
use crate::types::host;
use crate::types::key::Key;
use crate::types::kv::scan::Span;
use crate::types::kv::write_id::IdempotencyKey;
use crate::types::ring::hash::Checksum;

/// What a user may do with keys. Each right includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    /// Read, list, watch and back up keys.
    Read,
    /// Write keys.
    Write,
    /// Delete many keys at once.
    Admin,
}

/// A right on all keys with a prefix.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// Empty for all keys.
    pub prefix: String,
    /// The right.
    pub right: Right,
}

/// A user, as the file of users has it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// The name.
    pub name: String,
    /// The SHA-256 of each valid token, in hex digits, the newest last.
    pub token_hashes: Vec<String>,
    /// The rights.
    pub grants: Vec<Grant>,
}

impl User {
    /// Makes a user without rights, and their token.
    pub fn new(name: String) -> (Self, String) {
        let mut user = Self { name, token_hashes: Vec::new(), grants: Vec::new() };
        let token = user.add_token();
        (user, token)
    }

    /// Makes another token. The others stay valid.
    pub fn add_token(&mut self) -> String {
        let bits: Vec<u8> = (0..4).flat_map(|_| host::random().to_le_bytes()).collect();
        let token = BASE64_URL_SAFE_NO_PAD.encode(bits);
        self.token_hashes.push(hash(&token));
        token
    }

    /// Scopes an idempotency key to this user. Otherwise, another user could consume a key by
    /// guessing it.
    pub fn own(&self, key: &IdempotencyKey) -> Option<IdempotencyKey> {
        IdempotencyKey::new(&hash(&format!("{}\0{key}", self.name))).ok()
    }

    /// Fails if the user has no such right on the key.
    pub fn check_key(&self, right: Right, key: &Key) -> Result<(), Error> {
        // Functions run with the rights of their callers, and a migration can suspend expiry.
        let is_protected =
            || *key == names::functions() || key.as_str().starts_with(names::migration().as_str());
        let right = if right == Right::Write && names::is_internal(key) && is_protected() {
            Right::Admin
        } else {
            right
        };
        self.check(right, |prefix| key.as_str().starts_with(prefix), || format!("{key:?}"))
    }

    /// Fails if the user has no such right on some keys of the span.
    pub fn check_span(&self, right: Right, span: &Span) -> Result<(), Error> {
        let is_inside =
            |prefix: &str| span.clone().within(Span::of_prefix(prefix.as_bytes())) == *span;
        self.check(right, is_inside, || "all of these keys".into())
    }

    fn check(
        &self,
        right: Right,
        covers: impl Fn(&str) -> bool,
        keys: impl Fn() -> String,
    ) -> Result<(), Error> {
        if self.grants.iter().any(|grant| grant.right >= right && covers(&grant.prefix)) {
            return Ok(());
        }
        let what = match right {
            Right::Read => "read",
            Right::Write => "write",
            Right::Admin => "administer",
        };
        let reason = format!("user {} may not {what} {}", self.name, keys());
        Err(Error::NotAllowed(NotAllowed::Forbidden { reason }))
    }
}

/// The SHA-256 of a token, in hex digits.
pub(crate) fn hash(token: &str) -> String {
    let mut checksum = Checksum::default();
    checksum.update(token.as_bytes());
    checksum.hex()
}
