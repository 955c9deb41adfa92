//! Cluster settings: a few named values that are the same for all nodes.
//!
//! The stored values are [cluster metadata](sagedb_base::metadata). A setting that is not stored
//! has the value of its flag, or else its default. Stored names that this version doesn't know are
//! kept. `docs/decisions/redis.md` has the reasons.
//!
//! **To add a setting**, add a row to `TABLE`.

use std::collections::BTreeMap;

use keyspace::redis::glob::{self, Pattern, Steps};
use sagedb_base::limits::GROUP_NAME_BYTES_MAX;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_types::error::Error;
use sagedb_types::http::settings::{SettingBody, SettingChanges, SettingsBody};
use sagedb_types::kv::eviction::MemoryPolicy;
use serde::{Deserialize, Serialize};

/// The longest value, in bytes. Each report of each replica carries all values.
const VALUE_BYTES_MAX: usize = 4096;

/// The zones in which leaders should be, separated by commas.
pub const LEADER_ZONES: &str = "leader-zones";
/// What happens at the memory limit.
pub const MAXMEMORY_POLICY: &str = "maxmemory-policy";
/// The classes of keyspace events that subscribers get, as Redis's letters.
pub const KEYSPACE_EVENTS: &str = "notify-keyspace-events";
/// The patterns of the lists whose popped elements are kept until delivery, separated by spaces.
pub const REDELIVER_KEYS: &str = "redeliver-keys";
/// The most patterns of that setting. Each pop is compared with all of them.
const PATTERNS_MAX: usize = 64;

const TABLE: &[Setting] = &[
    Setting { name: LEADER_ZONES, default: "", normalize: zones },
    Setting { name: MAXMEMORY_POLICY, default: "noeviction", normalize: policy },
    Setting { name: KEYSPACE_EVENTS, default: "", normalize: event_classes },
    Setting { name: REDELIVER_KEYS, default: "", normalize: patterns },
];

struct Setting {
    name: &'static str,
    default: &'static str,
    /// Returns the canonical form of a value, or why it is invalid.
    normalize: fn(&str) -> Result<String, String>,
}

/// Values by the names of their settings.
pub type SettingValues = BTreeMap<String, String>;

/// The settings, as one process knows them.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// The stored values. A replica's identity has them as JSON, so the name on the wire is fixed.
    #[serde(rename = "document")]
    pub metadata: ClusterMetadata,
    /// The values of the flags that were given.
    pub flags: SettingValues,
}

impl Settings {
    /// The stored values, including those of later versions.
    pub fn stored(&self) -> SettingValues {
        serde_json::from_str(&self.metadata.text).unwrap_or_default()
    }

    /// The value of a setting, if it is stored or given by a flag.
    pub fn given(&self, name: &str) -> Option<String> {
        self.stored().remove(name).or_else(|| self.flags.get(name).cloned())
    }

    /// The effective value of a setting.
    pub fn get(&self, name: &str) -> String {
        self.given(name).or_else(|| Some(find(name)?.default.to_owned())).unwrap_or_default()
    }

    /// The effective `maxmemory-policy`. A policy of a later version evicts nothing.
    pub fn memory_policy(&self) -> MemoryPolicy {
        MemoryPolicy::named(&self.get(MAXMEMORY_POLICY)).unwrap_or_default()
    }

    /// The effective `leader-zones`; empty for no preference.
    pub fn leader_zones(&self) -> Vec<String> {
        self.get(LEADER_ZONES).split_terminator(',').map(str::to_owned).collect()
    }

    /// The patterns of `redeliver-keys`.
    pub fn redelivered_keys(&self) -> Vec<Pattern> {
        let compile = |source: &str| Pattern::new(source.as_bytes(), &mut Steps::default()).ok();
        self.get(REDELIVER_KEYS).split_ascii_whitespace().filter_map(compile).collect()
    }

    /// The flags that have no effect, because another value is stored.
    pub fn overridden_flags(&self) -> SettingValues {
        let mut flags = self.flags.clone();
        flags.retain(|name, flag| normalize(name, flag) != normalize(name, &self.get(name)));
        flags
    }

    /// All settings that this version knows, and all that are stored.
    pub fn body(&self) -> SettingsBody {
        let stored = self.stored();
        let describe = |name: String| {
            let body = SettingBody { value: self.get(&name), stored: stored.contains_key(&name) };
            (name, body)
        };
        let all = names().map(str::to_owned).chain(stored.keys().cloned());
        SettingsBody { settings: all.map(describe).collect() }
    }

    /// The next version of the stored values.
    ///
    /// # Errors
    /// [`Error::BadRequest`] if a name or a value is invalid.
    pub fn changed(&self, changes: &SettingChanges) -> Result<ClusterMetadata, Error> {
        let mut stored = self.stored();
        for (name, value) in &changes.changes {
            let invalid = |reason| Error::BadRequest(format!("{name:.64}: {reason}"));
            if let Some(value) = value {
                stored.insert(name.clone(), normalize(name, value).map_err(invalid)?);
            } else if stored.remove(name).is_none() && find(name).is_none() {
                return Err(invalid(unknown()));
            }
        }

        let text = serde_json::json!(stored).to_string().into();
        Ok(ClusterMetadata { version: self.metadata.version.saturating_add(1), text })
    }
}

/// The names of the settings that this version knows.
pub fn names() -> impl Iterator<Item = &'static str> {
    TABLE.iter().map(|setting| setting.name)
}

/// The canonical form of a setting's value.
///
/// # Errors
/// Why the name or the value is invalid, with Redis's error text where it has one.
pub fn normalize(name: &str, value: &str) -> Result<String, String> {
    let setting = find(name).ok_or_else(unknown)?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(format!("argument must have at most {VALUE_BYTES_MAX} bytes"));
    }
    (setting.normalize)(value)
}

/// Checks the name of a zone or a shard, which must fit into headers, logs and tables.
///
/// # Errors
/// What a name may contain.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    if (1..=GROUP_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_valid) {
        return Ok(());
    }
    Err(format!(
        "a name has 1 to {GROUP_NAME_BYTES_MAX} letters, digits, dots, dashes or underscores"
    ))
}

fn find(name: &str) -> Option<&'static Setting> {
    TABLE.iter().find(|setting| setting.name == name)
}

fn unknown() -> String {
    format!("no such setting; there are {}", names().collect::<Vec<_>>().join(", "))
}

fn zones(value: &str) -> Result<String, String> {
    let mut zones: Vec<&str> = value.split_terminator(',').collect();
    zones.iter().copied().try_for_each(check_name)?;
    zones.sort_unstable();
    zones.dedup();
    Ok(zones.join(","))
}

fn patterns(value: &str) -> Result<String, String> {
    let patterns: Vec<&str> = value.split_ascii_whitespace().collect();
    if patterns.len() > PATTERNS_MAX
        || patterns.iter().any(|pattern| glob::check(pattern.as_bytes()).is_err())
    {
        return Err(format!("at most {PATTERNS_MAX} patterns of 1024 bytes each are allowed"));
    }
    Ok(patterns.join(" "))
}

fn event_classes(value: &str) -> Result<String, String> {
    /// The classes that `A` stands for, and the other letters.
    const ALL: &str = "g$lshzxetd";
    const OTHERS: &str = "nKEm";

    let is_known = |letter: char| letter == 'A' || ALL.contains(letter) || OTHERS.contains(letter);
    if !value.chars().all(is_known) {
        return Err("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.".into());
    }

    let chosen = |from: &str| -> String { from.matches(|class| value.contains(class)).collect() };
    let has_all = value.contains('A') || chosen(ALL) == ALL;
    let classes = if has_all { "A".to_owned() } else { chosen(ALL) };
    Ok(classes + &chosen(OTHERS))
}

fn policy(value: &str) -> Result<String, String> {
    MemoryPolicy::named(value).map(|policy| policy.name().to_owned()).ok_or_else(|| {
        let names = MemoryPolicy::ALL.map(MemoryPolicy::name).join(", ");
        format!("argument(s) must be one of the following: {names}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(text: &str) -> Settings {
        Settings {
            metadata: ClusterMetadata { version: 1, text: text.into() },
            ..Settings::default()
        }
    }

    #[test]
    fn a_change_is_validated_and_keeps_the_settings_of_later_versions() {
        let settings = stored(r#"{"later":"x"}"#);
        let long = "a,".repeat(VALUE_BYTES_MAX);
        for (name, value, expected) in [
            (LEADER_ZONES, Some("b,a,b"), Some(r#"{"later":"x","leader-zones":"a,b"}"#)),
            (LEADER_ZONES, Some(""), Some(r#"{"later":"x","leader-zones":""}"#)),
            (LEADER_ZONES, None, Some(r#"{"later":"x"}"#)),
            (LEADER_ZONES, Some("a b"), None),
            (LEADER_ZONES, Some("a,,b"), None),
            (LEADER_ZONES, Some(&long), None),
            (MAXMEMORY_POLICY, Some("allkeys-lfu"), None),
            ("later", None, Some("{}")),
            ("later", Some("y"), None),
            ("other", None, None),
        ] {
            let changes = [(name.to_owned(), value.map(str::to_owned))].into();
            let result = settings.changed(&SettingChanges { changes }).ok();
            assert_eq!(result.as_ref().map(|metadata| &*metadata.text), expected, "{name}");
        }
        assert!(settings.body().settings["later"].stored);
    }

    #[test]
    fn a_stored_value_overrides_a_flag() {
        for (text, zones, is_overridden) in [
            ("", &["b", "a"][..], false),
            (r#"{"leader-zones":"a,b"}"#, &["a", "b"], false),
            (r#"{"leader-zones":"c"}"#, &["c"], true),
            (r#"{"leader-zones":""}"#, &[], true),
        ] {
            let flags = [(LEADER_ZONES.to_owned(), "b,a".to_owned())].into();
            let settings = Settings { flags, ..stored(text) };
            assert_eq!(settings.leader_zones(), zones);
            assert_eq!(!settings.overridden_flags().is_empty(), is_overridden, "{text}");
        }
    }
}
