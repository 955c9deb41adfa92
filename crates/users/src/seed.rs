//! The file of `--users`, and the rules that `sage user add` gives.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use serde::Deserialize;
use tempfile::NamedTempFile;

use crate::table::UserTable;

/// The commands of an application: none that manages the server or other clients' scripts, but
/// those that client libraries send to inspect it.
const APPLICATION: &str = "+@all -@admin +config|get +client|list +role +slowlog -script|flush \
    -script|kill -function +function|list +function|dump +function|stats";
/// Keyspace events are filtered by key. The other two serve client-side caches and Sentinel.
const SERVER_CHANNELS: &str = "&__key* &__redis__:invalidate &+switch-master";

/// Each role includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UserRole {
    /// Reads keys.
    Read,
    /// Reads and writes keys.
    Write,
    /// Deletes many keys at once. With all keys, it may do everything.
    Admin,
}

/// A role for the keys and channels with a prefix.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// Empty for all keys.
    pub prefix: String,
    /// What the user may do with those keys.
    #[serde(rename = "right")]
    pub role: UserRole,
}

/// A user in the JSON file of version 0.1.0.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LegacyUser {
    name: String,
    token_hashes: Vec<String>,
    grants: Vec<Grant>,
}

/// The rules for some grants.
pub fn rules(grants: &[Grant]) -> Vec<String> {
    let split = |rules: &str| rules.split(' ').map(String::from).collect::<Vec<_>>();
    if grants.iter().any(|grant| grant.role == UserRole::Admin && grant.prefix.is_empty()) {
        return split("~* &* +@all");
    }

    let patterns = |marker: &str, role| {
        let granted = grants.iter().filter(|grant| grant.role >= role);
        let mut rules: Vec<_> =
            granted.map(|grant| format!("{marker}{}", pattern(&grant.prefix))).collect();
        // No pattern may follow `*`.
        rules.sort_by_key(|rule| rule.len() == marker.len() + 1);
        rules
    };

    let mut rules = [
        patterns("%R~", UserRole::Read),
        patterns("~", UserRole::Write),
        split(SERVER_CHANNELS),
        patterns("&", UserRole::Read),
        split(APPLICATION),
    ]
    .concat();

    // These commands need a higher role. If only some grants have it, a selector confines the
    // commands to their prefixes.
    for (role, marker, [one, other]) in [
        (UserRole::Write, "&", ["publish", "spublish"]),
        (UserRole::Admin, "~", ["flushall", "flushdb"]),
    ] {
        let patterns = patterns(marker, role);
        if patterns.is_empty() || patterns.len() < grants.len() {
            rules.extend([format!("-{one}"), format!("-{other}")]);
        }
        if !patterns.is_empty() && patterns.len() < grants.len() {
            rules.push(format!("({} +{one} +{other})", patterns.join(" ")));
        }
    }
    rules
}

fn pattern(prefix: &str) -> String {
    let mut pattern = String::new();
    for character in prefix.chars() {
        if "*?[]\\".contains(character) {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern + "*"
}

/// Reads an ACL file, or the JSON of version 0.1.0.
pub fn read(path: &Path) -> Result<UserTable, String> {
    let text = sagedb_base::text::read(path).map_err(|error| error.to_string());
    text.and_then(|text| parse(&text)).map_err(|reason| format!("{}: {reason}", path.display()))
}

pub(super) fn parse(text: &str) -> Result<UserTable, String> {
    if !text.trim_start().starts_with('[') {
        return UserTable::parse(text);
    }

    let mut table = UserTable::parse("")?;
    // serde's own message would quote the value.
    let users: Vec<LegacyUser> = serde_json::from_str(text)
        .map_err(|error| format!("line {}: expected a JSON list of users", error.line()))?;
    for user in users {
        let mut rules = rules(&user.grants);
        rules.extend(user.token_hashes.iter().map(|hash| format!("#{hash}")));
        rules.push("on".into());
        table.set_from_file(&user.name, &rules)?;
    }
    Ok(table)
}

/// Replaces a file of users. Only its owner can read it; an existing file keeps its owner and mode,
/// so that the servers can still read it.
pub fn write(path: &Path, table: &UserTable) -> io::Result<()> {
    // If the path is a symbolic link, the file behind it is replaced.
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let mut file = NamedTempFile::new_in(dir.unwrap_or(Path::new(".")))?;
    file.write_all(table.to_string().as_bytes())?;
    file.as_file().sync_all()?;

    if let Ok(old) = fs::metadata(path) {
        chown(file.path(), Some(old.uid()), Some(old.gid()))?;
        file.as_file().set_permissions(old.permissions())?;
    }
    file.persist(path)?;
    Ok(())
}
