//! How fresh a read must be: consistency levels, and positions in a group's log.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::Index;

/// How fresh a read must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Consistency {
    /// The read sees every write that was acknowledged before it began, whatever fails
    /// (`ReadIndex`, Raft thesis §6.4).
    #[default]
    Linearizable,
    /// The read sees whatever the replica that answers has applied.
    Stale,
}

impl Consistency {
    /// The name in requests.
    pub fn name(self) -> &'static str {
        match self {
            Self::Linearizable => "linearizable",
            Self::Stale => "stale",
        }
    }
}

/// A position in one group's log, as clients see it: `X-Sage-Index: <group>:<index>`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupIndex {
    /// The group's name.
    pub group: Arc<str>,
    /// The index of an entry.
    pub index: Index,
}

impl fmt::Display for GroupIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.group, self.index)
    }
}

/// The text is not a position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("expected <shard>:<index>, as in x-sage-index")]
pub struct GroupIndexError;

impl FromStr for GroupIndex {
    type Err = GroupIndexError;

    fn from_str(text: &str) -> Result<Self, GroupIndexError> {
        // The last colon: a group's name may contain others.
        let (group, index) = text.rsplit_once(':').ok_or(GroupIndexError)?;
        let digits = index.bytes().all(|byte| byte.is_ascii_digit());
        let index = index.parse().ok().filter(|_| digits && !group.is_empty());
        Ok(Self { group: group.into(), index: index.ok_or(GroupIndexError)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_a_group_and_an_index() {
        for (text, group, index) in [("g:1", "g", 1), ("a:b:0", "a:b", 0)] {
            let position: GroupIndex = text.parse().expect(text);
            assert_eq!((&*position.group, position.index), (group, index));
            assert_eq!(position.to_string(), text);
        }
        for bad in ["", "g", "g:", ":1", "g:-1", "g:+1", "g:1 ", "g:99999999999999999999"] {
            assert_eq!(bad.parse::<GroupIndex>(), Err(GroupIndexError), "{bad:?}");
        }
    }
}
