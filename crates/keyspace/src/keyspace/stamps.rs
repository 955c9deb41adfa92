//! The stamps by which `EXEC` finds out whether a watched key has changed.
//!
//! | the key | its stamp, in numbers of 8 bytes |
//! |---|---|
//! | exists | its version, and when it expires |
//! | is absent | [`Keyspace::absent_version`], 0, and perhaps a group and an index of its log |
//!
//! Absent keys share their versions, so for them a different version is only a filter. The changes
//! since the index decide.

use bytes::Bytes;

use crate::effect::LogPosition;
use crate::item::Item;
use crate::key::Key;
use crate::keyspace::Keyspace;
use crate::redis::error::Result;

/// The part of a stamp that changes with its key, in bytes.
const VERSION_BYTES: usize = 16;
/// The work that a search of the changes counts for, in bytes.
const SEARCH_BYTES: usize = 1024 * 1024;

impl Keyspace<'_> {
    /// The stamp of a key.
    pub fn stamp(&self, key: &Key) -> Result<Bytes> {
        Ok(self.stamp_of(key, self.item(key)?))
    }

    fn stamp_of(&self, key: &Key, item: Option<&Item>) -> Bytes {
        let fields = if let Some(item) = item {
            // A renewal over HTTP keeps the version.
            vec![item.version, item.expires.at().unwrap_or(u64::MAX)]
        } else {
            let position = self.base.position().into_iter().flat_map(|at| [at.group, at.index]);
            [self.absent_version(key), 0].into_iter().chain(position).collect()
        };
        fields.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// Whether a key has changed since it had a stamp, or that can't be ruled out.
    pub fn has_changed(&self, key: &Key, stamp: &[u8]) -> Result<bool> {
        let item = self.item(key)?;
        if self.stamp_of(key, item).get(..VERSION_BYTES) == stamp.get(..VERSION_BYTES) {
            // An expired field raises the version only when it is removed.
            let hash = item.and_then(|item| item.value.as_hash());
            return Ok(hash.is_some_and(|hash| hash.count_expired(self.context.now_us / 1000) > 0));
        }

        let is_untouched = item.is_none() && self.writes.items.get(key).is_none();
        match stamp.as_chunks() {
            ([_, _, group, index], []) if is_untouched => {
                let [group, index] = [*group, *index].map(u64::from_le_bytes);
                self.budget.step(SEARCH_BYTES)?;
                self.base.may_have_existed(key, LogPosition { group, index })
            }
            _ => Ok(true),
        }
    }
}
