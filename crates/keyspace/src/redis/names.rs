//! Maps Redis keys, which are any bytes in one of 16 databases, to SageDB keys, which are UTF-8.
//!
//! A key of database 0 that is UTF-8 stays as it is. What doesn't fit is written with the last 256
//! characters of Unicode, U+10FF00 to U+10FFFF, which have no meaning:
//!
//! - U+10FF80 to U+10FFFF stand for single bytes that are not part of a character. A prefix of a
//!   key stays a prefix, unless it ends within a character.
//! - U+10FF01 to U+10FF0F, in front, stand for databases 1 to 15.
//! - U+10FF00 stands for the empty key.
//! - U+10FF10 is the key of messages. It never has a value.
//! - U+10FF11, in front, marks keys that belong to no database: scripts, functions, and the state
//!   of a migration.
//! - U+10FF12, in front, marks a [staging key](staging).
//!
//! So that names stay unique, a client's own character from this range is written byte by byte,
//! too.

use std::borrow::Cow;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::encoding::escaped;
use crate::encoding::escaped::{escape, escaped};
use crate::encoding::number::integer;
use crate::key::{Key, KeyError};
use crate::limits::KEY_BYTES_MAX;
use crate::redis::error::CommandError;
use crate::span::Span;

/// The number of databases.
pub const DATABASES: u8 = 16;
/// The number of the character in front of keys that belong to no database.
const INTERNAL: u8 = 0x11;
/// The beginning of staging keys, and the number of hex digits after it.
const STAGING: &str = "\u{10FF12}";
const STAGING_DIGITS: usize = 48;
/// What follows the token in the staging key of a kept pop.
const KEPT: &str = "kept";
/// What precedes the number in a [`database_lock`].
const DATABASE_LOCK: &str = "\u{10FF11}lock:database:";

/// The database that an argument names.
pub fn database(word: &[u8]) -> Result<u8, CommandError> {
    let number = integer(word).ok_or_else(CommandError::not_an_integer)?;
    if i32::try_from(number).is_err() {
        let min = i32::MIN;
        let max = i32::MAX;
        let text = format!("value is out of range, value must between {min} and {max}");
        return Err(CommandError::error(text));
    }

    let number = u8::try_from(number).ok().filter(|number| *number < DATABASES);
    number.ok_or_else(|| CommandError::error("DB index is out of range"))
}

/// The key for a client's key in a database.
pub fn key(database: u8, name: &[u8]) -> Result<Key, KeyError> {
    if name.len() > KEY_BYTES_MAX {
        return Err(KeyError::TooLarge(name.len()));
    }

    if database == 0
        && let Ok(key) = Key::new(name)
        && is_plain(key.as_str())
    {
        return Ok(key);
    }
    Key::new(prefix(database, name) + if name.is_empty() { "\u{10FF00}" } else { "" })
}

/// The key in the effects of all messages, whatever group logs them. Its owner executes commands
/// without keys.
///
/// # Panics
/// Never: it is short.
pub fn messages() -> Key {
    Key::new("\u{10FF10}").expect("a short text is a key")
}

/// The key of a stored script, or of a fact about all of them.
pub fn script(name: &str) -> Key {
    internal(&format!("script:{name:.64}"))
}

/// All keys of [`script`].
pub fn scripts() -> Span {
    Span::of_prefix(script("").as_bytes())
}

/// The key with all libraries of functions, in the format of `FUNCTION DUMP`.
pub fn functions() -> Key {
    internal("functions")
}

/// The key that says how far the import from a source is.
pub fn checkpoint(source: &[u8]) -> Key {
    internal(&format!("migration:source:{:016x}", xxh3_64(source)))
}

/// While a group has a key that begins like this, it hides expired values but doesn't remove them,
/// because an import may yet extend their lives. It evicts no keys either.
pub fn retention(suffix: &str) -> Key {
    internal(&format!("migration:retain:{suffix:.64}"))
}

/// The beginning of the keys of [`checkpoint`] and [`retention`].
pub fn migration() -> Key {
    internal("migration:")
}

/// The key whose lock stands for all keys of a database. It never has a value.
///
/// # Panics
/// Never: it is short.
pub fn database_lock(database: u8) -> Key {
    Key::new(format!("{DATABASE_LOCK}{database}")).expect("a short text is a key")
}

/// The database of a [`database_lock`]; `None` for any other key.
#[inline]
pub fn locked_database(key: &Key) -> Option<u8> {
    let database = key.as_str().strip_prefix(DATABASE_LOCK)?.parse().ok()?;
    (database < DATABASES).then_some(database)
}

/// Whether a key is in a span, or is the lock of a database that may have keys in it.
pub fn concerns(key: &Key, span: &Span) -> bool {
    match locked_database(key) {
        Some(database) => has_keys_in(database, span),
        None => span.holds(key),
    }
}

/// Whether a database may have keys in a span.
pub fn has_keys_in(database: u8, span: &Span) -> bool {
    spans(database, b"").iter().any(|own| own.overlaps(span))
}

/// The key whose lock stands for the catalog of search indexes. It never has a value.
pub fn catalog_lock() -> Key {
    internal("lock:catalog")
}

/// A key that belongs to no database.
///
/// # Panics
/// If the name is too long for a key.
pub fn internal(name: &str) -> Key {
    Key::new(format!("{}{name}", escape(INTERNAL))).expect("a short text is a key")
}

/// The database of a key; `None` for an [internal](is_internal) one.
pub fn database_of(key: &Key) -> Option<u8> {
    match key.as_str().chars().next().and_then(escaped) {
        Some(number @ ..DATABASES) => Some(number),
        _ => (!is_internal(key)).then_some(0),
    }
}

/// A key in which a restore keeps the pages of a collection, or its progress. Clients don't see it.
/// It belongs to the group that owns `token`, and `id` stands for the collection's key.
///
/// # Panics
/// Never: it is short.
pub fn staging(token: u64, id: u128) -> Key {
    Key::new(format!("{STAGING}{token:016x}{id:032x}")).expect("a short text is a key")
}

/// The staging key of a [kept pop](crate::KeptPop). Those of one list sort by their time.
///
/// # Panics
/// Never: it is short.
pub fn kept(token: u64, time_us: u64, serial: u64) -> Key {
    Key::new(format!("{STAGING}{token:016x}{KEPT}{time_us:016x}{serial:012x}"))
        .expect("a short text is a key")
}

/// Whether a key is one of [`kept`].
pub fn is_kept(key: &Key) -> bool {
    staging_token(key).is_some()
        && key.as_bytes()[STAGING.len() + 16..].starts_with(KEPT.as_bytes())
}

/// The token in a staging key; `None` for any other key.
pub fn staging_token(key: &(impl AsRef<str> + ?Sized)) -> Option<u64> {
    let digits = key.as_ref().strip_prefix(STAGING).filter(|rest| rest.len() == STAGING_DIGITS)?;
    u64::from_str_radix(digits.get(..16)?, 16).ok()
}

/// A span that contains all staging keys.
pub fn staging_keys() -> Span {
    Span { from: STAGING.into(), to: Some("\u{10FF13}".into()) }
}

/// Whether a key belongs to SageDB itself, and not to a client.
pub fn is_internal(key: &(impl AsRef<str> + ?Sized)) -> bool {
    key.as_ref().starts_with(escape(INTERNAL)) || staging_token(key).is_some()
}

/// Whether a text begins with a key of [`internal`].
pub fn has_internal_prefix(text: &[u8]) -> bool {
    text.starts_with(escape(INTERNAL).encode_utf8(&mut [0; 4]).as_bytes())
}

/// All keys of [`internal`].
pub fn internal_keys() -> Span {
    Span::of_prefix(internal("").as_bytes())
}

/// Spans with all keys whose [`database_of`] is this one. They may also contain staging keys.
pub fn database_spans(database: u8) -> Vec<Span> {
    let mut all = spans(database, b"");
    if database == 0 {
        // No Redis client can name these keys.
        all.insert(1, Span::of_prefix(messages().as_bytes()));
    }
    all
}

/// The keys of all databases.
pub fn all_databases() -> Vec<Span> {
    all_except("\u{10FF11}")
}

/// All keys, except those from `first` to the last one of [`internal`].
fn all_except(first: &'static str) -> Vec<Span> {
    vec![
        Span { from: Bytes::new(), to: Some(first.into()) },
        Span { from: STAGING.into(), to: None },
    ]
}

#[inline]
fn is_plain(text: &str) -> bool {
    text.is_ascii() || !text.contains(|character| escaped(character).is_some())
}

/// The beginning of all keys in a database whose names begin with `name`.
fn prefix(database: u8, name: &[u8]) -> String {
    let mut text = String::with_capacity(name.len() + 4);
    if database > 0 {
        text.push(escape(database));
    }
    escaped::push(name, &mut text);
    text
}

/// A key or a prefix as HTTP clients write it for database 0, in any database.
pub fn in_database(database: u8, text: &str) -> String {
    prefix(database, b"") + text
}

/// The database and the name of a key.
pub fn name(key: &Key) -> (u8, Bytes) {
    let (database, name) = split(key);
    (database, name.into_owned().into())
}

/// A key for people, such as `[db 1] a\xff`.
pub fn show(key: &Key) -> String {
    if let Some(database) = locked_database(key) {
        return format!("all keys of database {database}");
    }
    if *key == catalog_lock() {
        return "the search indexes".into();
    }

    let (database, name) = split(key);
    let mut text = if database > 0 { format!("[db {database}] ") } else { String::new() };
    for chunk in name.utf8_chunks() {
        text.push_str(chunk.valid());
        text.push_str(&chunk.invalid().escape_ascii().to_string());
    }
    text
}

/// As [`name`], but a plain name is borrowed.
pub fn split(key: &(impl AsRef<str> + ?Sized)) -> (u8, Cow<'_, [u8]>) {
    let text = key.as_ref();
    if is_plain(text) {
        return (0, text.as_bytes().into());
    }

    let mut database = 0;
    let mut name = Vec::with_capacity(text.len());
    for (at, character) in text.char_indices() {
        match escaped(character) {
            None => name.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
            Some(0) => {}
            Some(number) if at == 0 && number < DATABASES => database = number,
            Some(byte) => name.push(byte),
        }
    }
    (database, name.into())
}

/// The keys of a database whose names may begin with `name`, in one or two spans.
pub fn spans(database: u8, name: &[u8]) -> Vec<Span> {
    // The name may end within a character.
    let whole = name.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    if database > 0 || !whole.is_empty() {
        return vec![Span::of_prefix(prefix(database, whole.as_bytes()).as_bytes())];
    }
    all_except("\u{10FF01}")
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        let parts = prop_oneof![
            3 => "[a-c]{0,3}".prop_map(String::into_bytes),
            1 => any::<char>().prop_map(|character| character.to_string().into_bytes()),
            1 => any::<u8>().prop_map(|number| escape(number).to_string().into_bytes()),
            2 => vec(any::<u8>(), 0..3),
        ];
        vec(parts, 0..4).prop_map(|parts| parts.concat())
    }

    proptest! {
        #[test]
        fn every_name_has_a_key_of_its_own(database in 0..DATABASES, bytes in bytes()) {
            let key = key(database, &bytes).expect("a key");
            prop_assert_eq!(name(&key), (database, Bytes::from(bytes)));
        }

        #[test]
        fn a_span_has_exactly_the_keys_of_its_database(
            database in 0..DATABASES, other in 0..DATABASES, bytes in bytes(), cut in 0..9_usize,
        ) {
            let key = key(database, &bytes).expect("a key");
            let prefix = &bytes[..cut.min(bytes.len())];
            let holds = |database| {
                spans(database, prefix).iter().filter(|span| span.holds(&key)).count()
            };
            prop_assert_eq!(holds(database), 1);
            if other != database {
                prop_assert_eq!(spans(other, b"").iter().filter(|it| it.holds(&key)).count(), 0);
            }
        }
    }

    #[test]
    fn the_encoding_does_not_count_for_the_length() {
        assert!(key(15, &[0xff; KEY_BYTES_MAX]).is_ok());
        assert_eq!(key(1, &[0xff; 4097]), Err(KeyError::TooLarge(4097)));
        assert_eq!(Key::new("\u{10FFFF}".repeat(4097)), Err(KeyError::TooLarge(4097)));
        assert_eq!(Key::new("\u{10FF01}".repeat(1026)), Err(KeyError::TooLarge(4100)));
    }

    #[test]
    fn ordinary_keys_stay_as_they_are() {
        assert_eq!(key(0, "user:é".as_bytes()).expect("a key").as_str(), "user:é");
        assert_eq!(key(1, b"a\xff").expect("a key").as_str(), "\u{10FF01}a\u{10FFFF}");
    }
}
