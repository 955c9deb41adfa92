//! Backups: the lines of the file, and the messages between the processes that make one.
//!
//! A file is newline-delimited JSON: a [`BackupHeader`], one line for each key, and a
//! [`BackupFooter`]. `docs/formats.md` describes the lines.
//!
//! A coordinator opens a stream to the leader of each group. The two sides alternate:
//!
//! | the coordinator sends | the leader replies |
//! |---|---|
//! | [`BackupRequest`] | `Ok(())` when it is ready |
//! | an empty message | [`FrozenTxns`], when it has paused writes and frozen its state |
//! | [`Decisions`], when all groups are frozen | [`BackupReply`], and the lines |

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::iter;
use std::ops::RangeInclusive;

use keyspace::collections::{Collection, Kind, PageBounds};
use keyspace::encoding::bounded::bounded;
use keyspace::limits::RECOVERED_VERSION_MIN;
use keyspace::redis::names;
use sagedb_base::limits::{
    CLOCK_OFFSET_MS_MAX, OPEN_TXNS_MAX, RESTORED_VERSION_MAX, VALUE_BYTES_MAX, VERSION_MAX,
};
use sagedb_types::clock::TimestampMs;
use sagedb_types::deadline::WireDeadline;
use sagedb_types::error::Error;
use sagedb_types::http::txn::{TypeName, render_value, ttl_ms, value_of};
use sagedb_types::http::{PageSchema, render_page, render_times};
use sagedb_types::ids::{ClusterId, Index};
use sagedb_types::item::{Item, Version};
use sagedb_types::json::render_text;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::write::Restored;
use sagedb_types::ring::colocation::{ColocationRule, RULES_MAX};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::cross_shard::TxnId;
use crate::settings::SettingValues;

/// The format of backups.
pub const BACKUP_FORMAT: &str = "sage-backup/1";

/// In [`BackupHeader::left_out`] if the backup has only some of the keys.
pub const OTHER_KEYS: &str = "other keys";

/// The timestamps accepted in lines from other programs: the years 2001 to 9999. Values outside are
/// usually not in milliseconds.
const FOREIGN_TIMES: RangeInclusive<TimestampMs> = 978_307_200_000..=253_402_300_799_999;

/// More versions than a group can issue unseen: half a year of a million writes per second.
const VERSION_GAP: Version = 1 << 44;

/// The version floor after a restore, a repair or a replacement, which may have lost writes.
///
/// No one knows the versions that those writes had. But a group issues less than one version per
/// microsecond, so the date in microseconds is above all of them, also after an earlier recovery
/// from the same source. `highest` is the highest known version, in case that the clock is behind.
pub fn version_base(now: TimestampMs, highest: Version) -> Version {
    let by_date = now.saturating_mul(1000).max(RECOVERED_VERSION_MIN);
    let base = if highest < by_date { by_date } else { highest.saturating_add(VERSION_GAP) };
    base.min(VERSION_MAX - VERSION_GAP)
}

/// The first line of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupHeader {
    /// Always [`BACKUP_FORMAT`].
    pub format: String,
    /// The cluster.
    pub cluster: Option<ClusterId>,
    /// When the backup began, in milliseconds since the epoch.
    pub ts: TimestampMs,
    /// The state of each group.
    pub groups: Vec<GroupState>,
    /// The colocation rules of the ring.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<ColocationRule>,
    /// The lines of `ACL LIST`, if an administrator has saved all keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<String>,
    /// Whether the source may have had users, but has lost them to corruption. `sage restore` then
    /// refuses a cluster that needs no password.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub users_lost: bool,
    /// Whether the source has restricted clients without a password, by its users or by a flag.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_password: bool,
    /// The stored cluster settings, on the same condition as the users.
    #[serde(default, skip_serializing_if = "SettingValues::is_empty")]
    pub settings: SettingValues,
    /// The encoded catalog of the search indexes that cover only keys of this backup.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub catalog: String,
    /// What the cluster may have, but this backup was not meant or allowed to save: `users`,
    /// `settings`, `search indexes` or `other keys`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<String>,
}

impl BackupHeader {
    /// What a backup of a span leaves out. Only an administrator's backup of all keys is whole.
    pub fn left_out_of(span: &Span, is_admin: bool) -> Vec<String> {
        let names: &[&str] = match (*span == Span::default(), is_admin) {
            (true, true) => &[],
            (true, false) => &["users", "settings"],
            (false, _) => &["users", "settings", OTHER_KEYS],
        };
        names.iter().map(ToString::to_string).collect()
    }

    /// The highest version of any key that was deleted before the backup.
    pub fn version_floor(&self) -> Version {
        self.groups.iter().map(|group| group.version_floor).max().unwrap_or_default()
    }

    /// Makes a restore of this header give new keys higher versions than `floor`.
    pub fn raise_version_floor(&mut self, floor: Version) {
        // The header of an RDB file has no group.
        if self.groups.is_empty() {
            self.groups.push(GroupState::default());
        }
        self.groups[0].version_floor = self.groups[0].version_floor.max(floor);
    }

    /// Parses the first line of a backup.
    pub fn parse(line: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(line)
    }
}

/// A line for `POST /restore` that restores only the indexes of a header. Unlike the header, it can
/// be sent before the keys, and needs no administrator.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CatalogLine {
    /// See [`BackupHeader::catalog`].
    pub catalog: String,
}

impl CatalogLine {
    /// Parses such a line.
    pub fn parse(line: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(line)
    }
}

/// The state of one group in a backup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupState {
    /// The group's name.
    pub name: String,
    /// The last log entry that the state includes.
    pub index: Index,
    /// The number of keys in the backup.
    pub keys: u64,
    /// The highest version of any deleted key. New keys get higher ones.
    pub version_floor: Version,
}

/// The last line of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupFooter {
    /// The number of keys.
    pub keys: u64,
    /// The SHA-256 of all bytes before this line, in hex digits.
    pub sha256: String,
}

/// Asks the leader of a group for its keys: the first message of a stream for a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupRequest {
    /// The keys.
    pub span: Span,
    /// When the sender stops waiting for the reply.
    pub deadline: WireDeadline,
}

/// The cross-shard transactions that are open in the frozen state of a group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FrozenTxns {
    /// Those that the group has prepared.
    #[serde(deserialize_with = "bounded::<_, _, OPEN_TXNS_MAX>")]
    pub prepared: Vec<TxnId>,
    /// Those that it has decided to commit.
    #[serde(deserialize_with = "bounded::<_, _, OPEN_TXNS_MAX>")]
    pub decided: BTreeSet<TxnId>,
}

/// Tells a group which of the transactions that it has prepared were committed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Decisions(
    #[serde(deserialize_with = "bounded::<_, _, OPEN_TXNS_MAX>")] pub BTreeSet<TxnId>,
);

/// The last reply. The lines of the group's keys follow, in messages of any length.
pub type BackupReply = Result<BackupStart, Error>;

/// The state that a group's part of a backup is read from.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupStart {
    /// The state.
    pub state: GroupState,
    /// The ring that the group is part of.
    pub cluster: Option<ClusterId>,
    /// The entry with which the group's ranges last changed.
    pub owner_since: Index,
    /// The colocation rules of the ring.
    #[serde(deserialize_with = "bounded::<_, _, RULES_MAX>")]
    pub rules: Vec<ColocationRule>,
}

/// A key and its item, as one line.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupLine<'a> {
    /// The key.
    #[serde(borrow)]
    #[schema(value_type = String, min_length = 1, max_length = 4096)]
    key: Cow<'a, str>,
    /// The value: JSON as it is, text as a JSON string.
    #[serde(borrow)]
    #[schema(value_type = serde_json::Value)]
    value: &'a RawValue,
    /// The type of the value, if `value` is a string that is not text.
    #[serde(default, rename = "type")]
    kind: Option<TypeName>,
    /// When the value was written, in milliseconds since the epoch. By default now.
    ts: Option<TimestampMs>,
    /// The key's version. By default the next one.
    version: Option<Version>,
    /// When the value expires, in milliseconds since the epoch. By default never.
    expires: Option<TimestampMs>,
    /// The time to live from now on, such as `30s`, instead of `expires`.
    ttl: Option<String>,
    /// If `value` is a page of a large collection: which one. Its pages come in order.
    #[schema(value_type = Option<PageSchema>, inline)]
    page: Option<PageBounds>,
}

/// What all pages of one collection have in common.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CollectionId {
    kind: Kind,
    records: usize,
    ts: Option<TimestampMs>,
    version: Option<Version>,
    expires: Option<TimestampMs>,
}

impl CollectionId {
    /// `None` unless the line has a page.
    pub fn of(line: &Restored) -> Option<Self> {
        let Restored { ts, version, expires, .. } = *line;
        let kind = line.value.as_collection()?.kind();
        Some(Self { kind, records: line.page?.of, ts, version, expires })
    }
}

/// An item, or a page of its collection: the content of one line.
pub type ItemPage = (Item, Option<PageBounds>);

/// The content of each line of an item.
pub fn pages(item: Item) -> impl Iterator<Item = ItemPage> {
    let mut next = Some(0);
    iter::from_fn(move || {
        let (value, page) = item.value.clone().page(next?);
        next = page.filter(|page| !page.is_last()).map(|page| page.to);
        Some((Item { value, ..item }, page))
    })
}

/// Whether a line of [`render_line`] has a further page of a key.
pub fn is_continuation(line: &[u8]) -> bool {
    line.strip_prefix(br#"{"page":{"from":"#).is_some_and(|rest| !rest.starts_with(b"0"))
}

/// Whether a line of [`render_line`] has an [internal](names::internal) key, such as a script.
pub fn is_internal(line: &[u8]) -> bool {
    line.strip_prefix(br#"{"key":""#).is_some_and(names::has_internal_prefix)
}

/// How much later a backup dates the deadlines of a group, given the group's time minus the wall
/// clock. If a group is 8 h behind, a session of one hour would otherwise be saved as expired.
pub fn expiry_shift_ms(offset_ms: i64) -> i64 {
    if offset_ms.unsigned_abs() > CLOCK_OFFSET_MS_MAX {
        offset_ms.saturating_neg().max(0)
    } else {
        0
    }
}

/// An item that expires `by_ms` later, as do the fields of its hash.
pub fn shift_expiry(mut item: Item, by_ms: i64) -> Item {
    if by_ms != 0 {
        let shift = |at: TimestampMs| at.saturating_add_signed(by_ms).min(at.max(VERSION_MAX));
        item.expires = item.expires.at().map(shift).into();
        item.value = item.value.map_deadlines(shift);
    }
    item
}

/// Appends a line of a key.
///
/// # Panics
/// Never: keys and values always have a JSON form.
pub fn render_line(key: &Key, (item, page): ItemPage, line: &mut Vec<u8>) {
    line.push(b'{');
    if let Some(page) = page {
        render_page(page, line);
        line.push(b',');
    }

    line.extend_from_slice(br#""key":"#);
    render_text(key.as_str(), line);
    line.extend_from_slice(br#","value":"#);
    if let Some(kind) = render_value(&item.value, line) {
        line.extend_from_slice(format!(r#","type":"{}""#, kind.as_str()).as_bytes());
    }
    render_times(item.ts, item.version, item.expires.at(), line);
    line.push(b'\n');
}

fn parse_fields(line: &[u8]) -> Result<BackupLine<'_>, Error> {
    // One check of the whole line is quicker than one for each string.
    let line = str::from_utf8(line).map_err(|error| Error::InvalidJson(error.to_string()))?;
    serde_json::from_str(line).map_err(|error| Error::InvalidJson(error.to_string()))
}

/// The key and the page of a line, without parsing its value.
///
/// # Errors
/// The line is not valid.
pub fn parse_position(line: &[u8]) -> Result<(Key, Option<PageBounds>), Error> {
    let BackupLine { key, page, .. } = parse_fields(line)?;
    Ok((Key::new(key.as_bytes())?, page))
}

/// Parses the line of a key. A string may have at most `max_value_bytes` bytes, unless its key is
/// internal: commands don't apply that limit to all functions together.
///
/// # Errors
/// The line is not valid.
pub fn parse_line(line: &[u8], max_value_bytes: usize) -> Result<(Key, Restored), Error> {
    let BackupLine { key, value, kind, ts, version, expires, ttl, page } = parse_fields(line)?;
    let key = Key::new(key.as_bytes())?;

    // Lines of `SageDB` have versions. Their times may be those of a machine without a clock, and
    // commands accept any deadline.
    let is_own = version.is_some();
    let checked = |name: &str, time: Option<TimestampMs>, own_max| match time {
        Some(time) if time > own_max || !is_own && !FOREIGN_TIMES.contains(&time) => {
            Err(invalid(name, "expected milliseconds since 1970, not seconds: 1797853615202"))
        }
        time => Ok(time),
    };
    if expires.is_some() && ttl.is_some() {
        return Err(invalid("ttl", "can't be combined with expires"));
    }

    let max_value_bytes = if names::is_internal(&key) { VALUE_BYTES_MAX } else { max_value_bytes };
    let mut restored = Restored {
        value: value_of(value, kind, max_value_bytes)?,
        ts: checked("ts", ts, VERSION_MAX)?,
        version: version.map(|version| version.min(RESTORED_VERSION_MAX)),
        expires: checked("expires", expires, TimestampMs::MAX)?,
        ttl_ms: ttl.as_deref().map(ttl_ms).transpose()?,
        page,
    };

    if let Some(page) = page {
        let elements = restored.value.as_collection().filter(|_| ts.is_some() && ttl.is_none());
        if !elements.is_some_and(|elements| fills(elements, page)) {
            let expected = "expected from < to <= of, a collection of that size, a ts and no ttl";
            return Err(invalid("page", expected));
        }
    }

    let elements = restored.value.as_collection();
    if let Some(large) = elements.filter(|elements| elements.bytes() > VALUE_BYTES_MAX) {
        if !large.fits_page() {
            return Err(Error::ValueTooLarge { max: VALUE_BYTES_MAX as u64 });
        }
        // A backup has no pages for one record, but only a page can take several log entries.
        let of = large.records();
        restored.page = page.or(Some(PageBounds { from: 0, to: of, of }));
    }
    Ok((key, restored))
}

/// Whether a page has the records that its bounds name. That of a stream may also repeat the group
/// and the consumer of its first record. A document has no pages.
fn fills(page: &Collection, PageBounds { from, to, of }: PageBounds) -> bool {
    if page.kind() == Kind::Json {
        return false;
    }

    let repeated_max = if page.kind() == Kind::Stream { 2 } else { 0 };
    let repeated = || page.records().checked_sub(to - from);
    from < to && to <= of && repeated().is_some_and(|repeated| repeated <= repeated_max)
}

fn invalid(name: &str, reason: impl Display) -> Error {
    Error::InvalidParameter { name: name.to_owned(), reason: reason.to_string() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sagedb_types::item::Expiry;
    use sagedb_types::value::{Value, ValueKind};

    use super::*;

    fn value() -> impl Strategy<Value = Value> {
        let json = prop::sample::select(vec![
            "null",
            "\"text\"",
            "{\"b\": 1e-400,\r\n \"a\":\"\\u00eb\"}",
            "[12345678901234567890123]",
            " 1",
        ]);
        prop_oneof![
            any::<String>().prop_map(Value::text),
            prop::collection::vec(any::<u8>(), 0..40).prop_map(Value::bytes),
            json.prop_map(|json| Value::new(ValueKind::Json, json.into()).expect("JSON")),
        ]
    }

    proptest! {
        #[test]
        fn a_line_keeps_everything_about_a_key(
            key in "\\PC{1,40}",
            value in value(),
            version in 1..=VERSION_MAX,
            ts in 0..=VERSION_MAX,
            expires in prop::option::of(0..u64::MAX),
        ) {
            let key = Key::new(key).expect("a key");
            let item = Item { value, ts, version, expires: Expiry::from(expires) };
            let mut line = Vec::new();
            render_line(&key, (item.clone(), None), &mut line);
            prop_assert_eq!(line.iter().position(|byte| *byte == b'\n'), Some(line.len() - 1));
            let Item { value, .. } = item;
            let version = Some(version.min(RESTORED_VERSION_MAX));
            let restored = Restored { value, ts: Some(ts), version, expires, ttl_ms: None, page: None };
            prop_assert_eq!(parse_line(&line, 1000), Ok((key, restored)));
        }
    }

    #[test]
    fn what_is_not_a_line_of_a_backup_is_refused() {
        for (line, reason) in [
            ("{\"key\":\"a\"}", "missing field `value`"),
            (r#"{"page":{"from":0,"to":1,"of":2},"key":"a","value":1}"#, "a collection"),
            (
                r#"{"page":{"from":0,"to":2,"of":3},"key":"a","value":["x"],"type":"set","ts":1,"version":1}"#,
                "of that size",
            ),
            ("{\"key\":\"\",\"value\":1}", "missing key"),
            ("{\"key\":\"a\",\"value\":1,\"ttl\":30}", "a string"),
            ("{\"key\":\"a\",\"value\":1,\"ttl\":\"30\"}", "not a duration"),
            ("{\"key\":\"a\",\"value\":1,\"ttl\":\"1s\",\"expires\":1797853615202}", "expires"),
            ("{\"key\":\"a\",\"value\":1,\"time\":1}", "unknown field `time`"),
            ("{\"key\":\"a\",\"value\":1,\"type\":\"bytes\"}", "base64"),
            ("{\"key\":\"a\",\"value\":\"{\",\"type\":\"json\"}", "value"),
            ("{\"key\":\"a\",\"value\":1e999}", "store it as text"),
            (
                "{\"key\":\"a\",\"value\":1,\"expires\":1797853615}",
                "expires: expected milliseconds",
            ),
            ("{\"key\":\"a\",\"value\":1,\"ts\":1797853615202000}", "ts: expected milliseconds"),
            ("{\"key\":\"a\",\"value\":1,\"version\":1,\"ts\":9007199254740992}", "ts"),
            ("{\"key\":\"a\",\"value\":\"too long\"}", "value too large"),
        ] {
            let error = parse_line(line.as_bytes(), 5).expect_err(line).to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
