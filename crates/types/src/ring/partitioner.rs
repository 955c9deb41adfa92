//! Partitioners, as in Cassandra: how keys and groups get their tokens.
//!
//! | | token of a key | tokens of a group |
//! |---|---|---|
//! | `sha256` | the SHA-256 of the key or its tag | the SHA-256 of `name#i`, for each vnode |
//! | `slots` | its Redis slot, in the top 14 bits | the ends of its ranges in a [`SlotTable`] |

use std::fmt;
use std::sync::Arc;

use keyspace::encoding::bounded::bounded;
use keyspace::redis::names;
use keyspace::slot::{SLOTS, hash_part, slot_of};
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::key::Key;
use crate::ring::colocation::{ColocationRule, RULES_MAX};
use crate::ring::hash::Token;

/// The partitioner of a ring. A clone takes O(1).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Partitioner {
    /// Consistent hashing, as in the original SageDB.
    Sha256 {
        /// The tokens of each group, at least one.
        vnodes: u32,
    },
    /// The slots of Redis Cluster.
    Slots(Arc<SlotTable>),
}

/// Which slot each key has, and which group should own each slot.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SlotTable {
    /// The first rule that matches a key without a hash tag gives it one.
    #[serde(deserialize_with = "bounded::<_, _, RULES_MAX>")]
    pub rules: Vec<ColocationRule>,
    /// Ascending ranges that cover all slots: the last slot of each, and the index of its group in
    /// the topology.
    #[serde(deserialize_with = "bounded::<_, _, { SLOTS as usize }>")]
    pub ranges: Vec<(u16, u16)>,
}

impl Partitioner {
    /// Slots that are not allocated to groups yet.
    pub fn slots(rules: Vec<ColocationRule>) -> Self {
        Self::Slots(Arc::new(SlotTable { rules, ranges: Vec::new() }))
    }

    /// `sha256` or `slots`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Sha256 { .. } => "sha256",
            Self::Slots(_) => "slots",
        }
    }

    /// The tokens of each group; `None` with slots.
    pub fn vnodes(&self) -> Option<u32> {
        if let Self::Sha256 { vnodes } = self { Some(*vnodes) } else { None }
    }

    /// The colocation rules; `None` without slots.
    pub fn rules(&self) -> Option<&[ColocationRule]> {
        if let Self::Slots(table) = self { Some(&table.rules) } else { None }
    }

    /// Whether both give each key the same token.
    pub fn hashes_like(&self, other: &Self) -> bool {
        self.rules() == other.rules()
    }

    /// The token of a key. A slot depends on the bytes that a Redis client sends, not on its
    /// database.
    pub fn token(&self, key: &Key) -> Token {
        self.token_of_text(key.as_str())
    }

    /// The same for the text of a key.
    pub fn token_of_text(&self, key: &str) -> Token {
        if let Some(token) = names::staging_token(key) {
            return Token(token);
        }
        let Some(rules) = self.rules() else { return Token::sha256(hash_part(key.as_bytes())) };
        let (_, name) = names::split(key);
        let is_exempt = || hash_part(&name).len() < name.len() || names::is_internal(key);
        let prefix = rules.iter().find_map(|rule| rule.prefix_of(&name)).filter(|_| !is_exempt());
        Token::of_slot(slot_of(prefix.unwrap_or(&name)))
    }
}

/// SageDB 0.1.0 wrote only the number of vnodes. So 0 vnodes, which it never had, announce a table.
impl Serialize for Partitioner {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Sha256 { vnodes } => (vnodes,).serialize(serializer),
            Self::Slots(table) => (0_u32, &**table).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Partitioner {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(2, PartitionerVisitor)
    }
}

struct PartitionerVisitor;

impl<'de> Visitor<'de> for PartitionerVisitor {
    type Value = Partitioner;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number of vnodes, or 0 and a table of slots")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Partitioner, A::Error> {
        let vnodes = fields.next_element()?.ok_or_else(|| Error::invalid_length(0, &self))?;
        if vnodes > 0 {
            return Ok(Partitioner::Sha256 { vnodes });
        }
        let table = fields.next_element()?.ok_or_else(|| Error::invalid_length(1, &self))?;
        Ok(Partitioner::Slots(Arc::new(table)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_rule_applies_only_to_keys_without_a_tag() {
        let partitioner = Partitioner::slots(vec!["bull:*:".parse().expect("valid")]);
        let slot = |name| partitioner.token(&Key::new(name).expect("a key")).slot();
        assert_eq!(slot("bull:mail:17"), slot("{bull:mail:}"));
        assert_ne!(slot("bull:mail:17"), slot("bull:sms:17"));
        // As Redis's `CLUSTER KEYSLOT foo` says.
        assert_eq!([slot("foo"), slot("bull:mail:{foo}")], [12_182; 2]);
    }

    proptest! {
        #[test]
        fn a_key_has_the_slot_that_its_client_computes(database in 0..16_u8, name: Vec<u8>) {
            let token = Partitioner::slots(Vec::new()).token(&names::key(database, &name)?);
            prop_assert_eq!(token.slot(), slot_of(&name));
        }
    }
}
