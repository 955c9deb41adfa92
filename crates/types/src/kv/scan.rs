//! Scans: listing or counting the keys of a span.
//!
//! A coordinator sends a [`Scan`] to every group. Each replies with one [`GroupScan`], read from
//! one state of the group. If some groups have more keys, the page ends at the first key after
//! which one of them was cut off, so that no key is skipped. The next page begins after the last
//! key of this one. The [`Cursor`] contains that key, so scans are stateless.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::clock::TimestampMs;
use crate::codec;
use crate::host;
use crate::ids::Index;
use crate::item::{ItemHeader, Version};
use crate::key::Key;
use crate::kv::consistency::{Consistency, GroupIndex};
use crate::kv::statistics::GroupStatistics;
use crate::limits::{CURSOR_BYTES_MAX, GROUPS_MAX, SCAN_PART_KEYS_MAX};
use crate::ring::hash::sha256;
use crate::value::Value;
use keyspace::collections::PageBounds;
use keyspace::encoding::bounded::bounded;
use keyspace::limits::ELEMENTS_MAX;
use keyspace::redis::cursor::{ScanBudget, ScanPosition};
use keyspace::redis::reply::Reply;

pub use keyspace::span::Span;

/// The bytes that an item of a page counts for besides its key and value: the JSON around them.
pub const LISTED_OVERHEAD_BYTES: usize = 72;

/// A scan.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Scan {
    /// The keys.
    pub span: Span,
    /// What to return.
    pub want: Want,
    /// How fresh the keys must be.
    pub consistency: Consistency,
}

/// The result that a scan asks for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Want {
    /// The number of keys.
    Count,
    /// The first keys, in order.
    Page {
        /// The most keys.
        limit: u32,
        /// The most bytes of keys and values. One larger item may be returned alone.
        bytes: u32,
        /// Whether to list keys in descending order.
        reverse: bool,
        /// Whether to leave out the values.
        keys_only: bool,
    },
    /// A step of `SCAN`: a page of about this many keys, without values. It ends at the last key of
    /// some group's part, which that group [saves](ScanPosition::share) as a
    /// cursor.
    Step(u32),
    /// What such a cursor stands for: a [`Found::Position`], or else its key as a
    /// [`Found::Sample`].
    Cursor(u64),
    /// A random key.
    Random,
    /// The statistics of each group. The span must have all keys.
    Statistics,
    /// As [`Want::Step`], for a scan with a budget. Since version 7.
    BudgetedStep {
        /// About how many keys to return.
        keys: u32,
        /// The cursor that the scan has used last.
        previous: u64,
        /// The budget of the next cursor.
        budget: ScanBudget,
    },
    /// The number of keys in all spans of a database. Since version 7.
    DatabaseSize(u8),
    /// The names in a database that match a pattern. Since version 7.
    Names {
        /// The database.
        database: u8,
        /// The pattern of `KEYS`.
        pattern: Bytes,
        /// The most memory of the names as replies, in bytes.
        bytes: usize,
    },
}

/// One key of a page.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Listed {
    /// The key.
    pub key: Key,
    /// The value, unless the scan leaves it out.
    pub value: Option<Value>,
    /// The leader's wall clock when it accepted the write.
    pub ts: TimestampMs,
    /// The key's version.
    pub version: Version,
    /// When the value expires.
    pub expires: Option<TimestampMs>,
    /// If the value is only the first page of a large collection, where that ends.
    pub page: Option<PageBounds>,
}

impl Listed {
    /// The item of a page for a key.
    pub fn of(
        key: Key,
        ItemHeader { ts, version, expires, .. }: ItemHeader,
        value: Option<Value>,
    ) -> Self {
        let (value, page) = value.map(|value| value.page(0)).unzip();
        Self { key, value, ts, version, expires: expires.at(), page: page.flatten() }
    }

    /// The bytes that the item counts for in a page.
    pub fn bytes(&self) -> usize {
        let value = self.value.as_ref().map_or(0, |value| value.data.len());
        self.key.as_bytes().len() + value + LISTED_OVERHEAD_BYTES
    }
}

/// The result of a scan.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Found {
    /// The number of keys.
    Count(u64),
    /// A page.
    Page {
        /// The first keys, in the requested order.
        #[serde(deserialize_with = "bounded::<_, _, SCAN_PART_KEYS_MAX>")]
        items: Vec<Listed>,
        /// Whether more keys may follow. If so, the page is not empty.
        more: bool,
    },
    /// A key, and the number of keys that it was chosen from.
    Sample(Option<Key>, u64),
    /// The statistics of groups.
    Statistics(#[serde(deserialize_with = "bounded::<_, _, GROUPS_MAX>")] Vec<GroupStatistics>),
    /// The position of a cursor. Since version 7.
    Position(ScanPosition),
    /// Names, or `None` if they take too much memory. Since version 7.
    Names(Option<Names>),
}

/// The names of keys, as Redis clients know them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Names(#[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")] pub Vec<Bytes>);

impl Names {
    /// The memory of a name as a reply, in bytes.
    pub fn bytes_of(name: &[u8]) -> usize {
        size_of::<Reply>() + name.len()
    }
}

impl Found {
    /// Chooses from two samples, so that every key that they were chosen from is equally likely.
    pub fn either(a: (Option<Key>, u64), b: (Option<Key>, u64)) -> (Option<Key>, u64) {
        let all = a.1.saturating_add(b.1);
        (if host::random() % all.max(1) < a.1 { a.0 } else { b.0 }, all)
    }

    /// A page of the first `items`, at most `limit` of them and `bytes` bytes.
    pub fn page(items: impl Iterator<Item = Listed>, limit: usize, bytes: usize) -> Self {
        let mut page = Vec::new();
        let mut left = bytes;
        for item in items {
            // The first item always fits, so that a scan makes progress.
            let fits = page.is_empty() || item.bytes() <= left;
            if page.len() == limit || !fits {
                return Self::Page { items: page, more: true };
            }
            left = left.saturating_sub(item.bytes());
            page.push(item);
        }
        Self::Page { items: page, more: false }
    }
}

/// One group's reply, read from one state of the group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupScan {
    /// The last entry that the state had applied.
    pub at: GroupIndex,
    /// The entry with which the group's ranges last changed.
    pub owner_since: Index,
    /// For stale reads: the most that the state may lag behind, in milliseconds, if known.
    pub lag_ms: Option<u64>,
    /// The result.
    pub found: Found,
}

/// A group's reply, for a coordinator that must not combine it with replies from the other side of
/// a flush.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DatedScan {
    /// The reply.
    pub part: GroupScan,
    /// No later entry of its state has flushed a database of the scan.
    pub last_flush: Index,
}

/// The result of a scan over all groups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scanned {
    /// The position of each group that was read.
    pub at: Vec<GroupIndex>,
    /// For stale reads: the greatest lag of all groups, in milliseconds, if known.
    pub lag_ms: Option<u64>,
    /// The result.
    pub found: Found,
}

impl From<GroupScan> for Scanned {
    fn from(part: GroupScan) -> Self {
        Self { at: vec![part.at], lag_ms: part.lag_ms, found: part.found }
    }
}

/// The result of deleting all keys of a span.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Deleted {
    /// The last entry of each group that deleted keys or found none.
    pub at: Vec<GroupIndex>,
    /// The number of deleted keys.
    pub keys: u64,
}

/// The version of the cursor's encoding.
const CURSOR_VERSION: u8 = 1;

/// The end of a page and the query that it belongs to. Clients pass it on unchanged.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cursor {
    version: u8,
    query: u64,
    last: Key,
}

impl Cursor {
    /// The position after `last` in the query with this hash.
    pub fn new(query: u64, last: Key) -> Self {
        Self { version: CURSOR_VERSION, query, last }
    }

    /// The last key of the previous page, if `text` is a cursor of this query.
    pub fn parse(text: &[u8], query: u64) -> Option<Key> {
        if text.len() > CURSOR_BYTES_MAX {
            return None;
        }
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
        let cursor: Self = codec::decode(&bytes, CURSOR_BYTES_MAX).ok()?;
        let ours = cursor.version == CURSOR_VERSION && cursor.query == query;
        ours.then_some(cursor.last)
    }

    /// The cursor as URL-safe text.
    pub fn text(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(codec::encode(self))
    }
}

/// A hash that identifies a query. It is the same in every process.
pub fn query_hash(query: &impl Serialize) -> u64 {
    let digest = sha256(&codec::encode(query));
    digest.as_ref().iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn key(text: &str) -> Key {
        Key::new(text).expect("a key")
    }

    fn holds(span: &Span, key: &[u8]) -> bool {
        span.from <= key && span.to.as_ref().is_none_or(|to| key < to)
    }

    proptest! {
        #[test]
        fn a_prefix_span_contains_the_keys_with_the_prefix(prefix in vec(prop_oneof![Just(0), Just(0xfe), Just(0xff)], 0..4),
                              key in vec(prop_oneof![Just(0), Just(0xfe), Just(0xff)], 0..6)) {
            prop_assert_eq!(holds(&Span::of_prefix(&prefix), &key), key.starts_with(&prefix));
        }

        #[test]
        fn all_keys_of_a_span_with_a_tag_belong_to_one_group(
            from in "[a{}]{0,5}", to in "[a{}]{0,5}", key in "[a{}]{1,6}", of_prefix: bool, reverse: bool,
        ) {
            let mut span = if of_prefix { Span::of_prefix(from.as_bytes()) } else { Span::new(&from, &to) };
            if let Ok(last) = Key::new(to) {
                span = span.behind(&last, reverse);
            }
            let key = Key::new(key).expect("a key");
            if let Some(tag) = span.tag() && span.holds(&key) {
                prop_assert_eq!(tag.hash_part(), key.hash_part(), "{:?} {}", span, key);
            }
        }

        #[test]
        fn the_span_behind_a_key_contains_the_keys_after_it(
            last in "[ab\u{0}]{1,3}", other in "[ab\u{0}]{1,4}", reverse: bool,
        ) {
            let behind = Span::default().behind(&key(&last), reverse);
            let after = if reverse { other < last } else { other > last };
            prop_assert_eq!(holds(&behind, other.as_bytes()), after);
        }
    }

    #[test]
    fn a_cursor_is_valid_only_for_its_query_and_has_a_limit() {
        let longest = key(&"\u{10FFFF}".repeat(4096));
        let text = Cursor::new(u64::MAX, longest.clone()).text();
        assert!(text.len() <= CURSOR_BYTES_MAX, "{} bytes", text.len());
        assert_eq!(Cursor::parse(text.as_bytes(), u64::MAX), Some(longest));
        assert_eq!(Cursor::parse(text.as_bytes(), 7), None);
        assert_eq!(Cursor::parse(&text.as_bytes()[1..], u64::MAX), None);
        assert_eq!(Cursor::parse(&vec![b'A'; CURSOR_BYTES_MAX + 1], u64::MAX), None);
        let other = Cursor { version: 2, query: 7, last: key("a") };
        assert_eq!(Cursor::parse(other.text().as_bytes(), 7), None);
    }

    #[test]
    fn a_page_is_limited_in_keys_and_bytes_and_is_never_empty_if_more_follow() {
        let item = |bytes: usize| Listed {
            key: key("k"),
            value: Some(Value::bytes(vec![0; bytes])),
            ts: 0,
            version: 1,
            expires: None,
            page: None,
        };
        let page = |sizes: &[usize], limit, bytes| match Found::page(
            sizes.iter().map(|size| item(*size)),
            limit,
            bytes,
        ) {
            Found::Page { items, more } => (items.len(), more),
            other => panic!("not a page: {other:?}"),
        };
        assert_eq!(page(&[1, 1, 1], 2, 1000), (2, true));
        assert_eq!(page(&[1, 1], 2, 1000), (2, false));
        assert_eq!(page(&[], 2, 1000), (0, false));
        assert_eq!(page(&[900, 900], 9, 1000), (1, true));
        assert_eq!(page(&[9000, 1], 9, 1000), (1, true), "a large item is returned alone");
    }
}
