//! Keys of the types that SageDB lacks, such as Bloom filters, vector sets and arrays.
//!
//! If the operator skips them, SageDB holds the source's data without those keys. The stream can
//! create such a key, or move it onto an ordinary one. The replay keeps no list of skipped keys,
//! because it would have to survive a crash. Instead, it rewrites the few commands whose effect
//! differs if their source key is missing. The final comparison verifies the result.

use bytes::Bytes;
use keyspace::commands;
use keyspace::rdb::{self, RdbError, RdbProblem};
use keyspace::redis::names;
use sagedb_base::limits::VALUE_BYTES_MAX;

pub(super) const ADVICE: &str = "--skip-unsupported-types leaves such keys out, and lists them";
pub(super) const BLESS_WARNING: &str = "SageDB has no BLESS, so an eviction policy spares no key";

/// What a migration or restore does with a key of a type that SageDB lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ForeignKeys {
    /// The key stops the migration, and is a difference in a comparison.
    Refuse,
    /// The key is left out, and listed.
    Skip,
}

/// Whether a command, named in lower case, belongs to a module or to another type that we lack.
pub(super) fn is_foreign_command(name: &[u8]) -> bool {
    const PREFIXES: [&[u8]; 7] = [b"ar", b"gcra", b"ph", b"saddex", b"spersist", b"spexpire", b"v"];
    let has_foreign_name =
        name.contains(&b'.') || PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    has_foreign_name && commands::find(name).is_none()
}

/// Replaces a command of the stream that SageDB lacks, if one of ours has its effect. Returns the
/// new name, which is in lower case like the old one.
pub(super) fn translate<'a>(name: &'a [u8], args: &mut Vec<Bytes>) -> &'a [u8] {
    let ours: &[u8] = match name {
        // Native bitmaps are strings here. The conversion creates a key that is missing.
        b"bitconvert" => {
            args.push(Bytes::new());
            b"append"
        }
        b"bitroarop" => b"bitop",
        b"saddex" => {
            let Some(members) = plain_members(args) else { return name };
            args.drain(2..members);
            b"sadd"
        }
        _ => return name,
    };
    args[0] = Bytes::from_static(ours);
    ours
}

/// The position of the members of `SADDEX`, if it only adds them, without an expiry.
fn plain_members(args: &[Bytes]) -> Option<usize> {
    let is_plain = |arg: &Bytes| {
        [&b"mnx"[..], b"mxx", b"keepttl"].iter().any(|option| arg.eq_ignore_ascii_case(option))
    };
    let keyword = 2 + args.get(2..)?.iter().position(|arg| !is_plain(arg))?;
    let count: usize = str::from_utf8(args.get(keyword + 1)?).ok()?.parse().ok()?;
    let is_last = args.len() - (keyword + 2) == count;
    (args[keyword].eq_ignore_ascii_case(b"members") && is_last).then_some(keyword + 2)
}

/// The commands that have the effect of one of the stream on all keys that are not skipped, each
/// with its database.
///
/// For example, `RENAME filter k` must delete the string `k`, although SageDB lacks `filter`. It
/// becomes `DEL k`, `COPY filter k` and `DEL filter`. Redis replicates only commands that have
/// succeeded, so their conditions need no check.
pub(super) fn rewrite(database: u8, args: Vec<Bytes>) -> Vec<(u8, Vec<Bytes>)> {
    let name = args.first().map(|name| name.to_ascii_lowercase()).unwrap_or_default();
    let delete = |database, key: &Bytes| (database, vec!["DEL".into(), key.clone()]);

    match (&name[..], &args[..]) {
        (b"rename" | b"renamenx", [_, from, to]) if from != to => {
            let copy = (database, vec!["COPY".into(), from.clone(), to.clone()]);
            vec![delete(database, to), copy, delete(database, from)]
        }
        (b"copy", [_, _, to, options @ ..]) => {
            let other = options.windows(2).rfind(|pair| pair[0].eq_ignore_ascii_case(b"db"));
            let other = other.and_then(|pair| names::database(&pair[1]).ok());
            let deletion = delete(other.unwrap_or(database), to);
            vec![deletion, (database, args)]
        }
        (b"set", [_, _, _, ..]) => vec![(database, without_xx(args, 3))],
        (b"msetex", [_, keys, ..]) => {
            let keys = str::from_utf8(keys).ok().and_then(|keys| keys.parse::<usize>().ok());
            let first_option = keys.unwrap_or(0).saturating_mul(2).saturating_add(2);
            vec![(database, without_xx(args, first_option))]
        }
        (b"restore", [_, key, _, payload, ..]) if is_foreign_payload(payload) => {
            vec![delete(database, key)]
        }
        // An ordinary set or bitmap becomes one that is skipped.
        (b"setbit", [_, key, offset, _]) if is_beyond_strings(offset) => {
            vec![delete(database, key)]
        }
        (b"saddex" | b"spexpireat", [_, key, ..]) => vec![delete(database, key)],
        _ if is_foreign_command(&name) => Vec::new(),
        _ => vec![(database, args)],
    }
}

/// Removes the condition that the keys exist, because a skipped key doesn't.
fn without_xx(mut args: Vec<Bytes>, first_option: usize) -> Vec<Bytes> {
    let options = args.split_off(first_option.min(args.len()));
    args.extend(options.into_iter().filter(|option| !option.eq_ignore_ascii_case(b"xx")));
    args
}

fn is_foreign_payload(payload: &[u8]) -> bool {
    matches!(rdb::restore(payload, None), Err(RdbError { problem: RdbProblem::Foreign(_), .. }))
}

fn is_beyond_strings(bit: &[u8]) -> bool {
    let bit = str::from_utf8(bit).ok().and_then(|bit| bit.parse::<usize>().ok());
    bit.is_some_and(|bit| bit / 8 >= VALUE_BYTES_MAX)
}
