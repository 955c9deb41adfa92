//! Colocation rules: hash tags for programs that have none.
//!
//! The rule `bull:*:` makes `bull:mail:` the tag of `bull:mail:wait` and of `bull:mail:17`, so a
//! script on these keys runs in one group. Redis Enterprise calls this a hashing policy.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The most rules of a ring. Each key without a tag is tried against all of them.
pub const RULES_MAX: usize = 32;
/// The longest rule, in bytes.
const RULE_BYTES_MAX: usize = 128;

/// A pattern for the prefix of keys. `*` matches as few bytes as possible.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ColocationRule(String);

impl ColocationRule {
    /// The prefix of a key's name that the rule matches.
    pub fn prefix_of<'a>(&self, name: &'a [u8]) -> Option<&'a [u8]> {
        let mut literals = self.0.as_bytes().split(|byte| *byte == b'*');
        let mut rest = name.strip_prefix(literals.next()?)?;
        for literal in literals {
            let at = rest.windows(literal.len()).position(|window| window == literal)?;
            rest = &rest[at + literal.len()..];
        }
        Some(&name[..name.len() - rest.len()])
    }

    /// The text before the first `*`, with which all matching names begin.
    pub fn literal_prefix(&self) -> &str {
        self.0.split('*').next().unwrap_or_default()
    }

    /// A rule that gives these names one slot, if they begin with the same segments. Only the first
    /// segment stays literal, so that other queues or users get other slots.
    pub fn for_names(names: &[impl AsRef<[u8]>]) -> Option<Self> {
        let first = names.first()?.as_ref();
        let shared = |name: &[u8]| first.iter().zip(name).take_while(|(a, b)| a == b).count();
        let common = &first[..names.iter().map(|name| shared(name.as_ref())).min()?];
        let mut colons = (0..common.len()).filter(|at| common[*at] == b':');
        let literal = std::str::from_utf8(&common[..=colons.next()?]).ok()?;
        format!("{literal}{}", "*:".repeat(colons.count())).parse().ok()
    }
}

impl TryFrom<String> for ColocationRule {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let is_reserved =
            |character: &char| character.is_control() || "?[]\\{},".contains(*character);
        if text.is_empty() || text.len() > RULE_BYTES_MAX {
            return Err(format!("a rule has 1 to {RULE_BYTES_MAX} bytes, as in 'bull:*:'"));
        }
        if let Some(reserved) = text.chars().find(is_reserved) {
            return Err(format!("a rule can't contain {reserved:?}; its only wildcard is *"));
        }
        if text.ends_with('*') || text.contains("**") {
            return Err(
                "a rule matches a prefix, so text must follow each *, as in 'bull:*:'".into()
            );
        }
        Ok(Self(text))
    }
}

impl FromStr for ColocationRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.to_owned().try_into()
    }
}

impl fmt::Display for ColocationRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_rule_matches_the_shortest_prefix() {
        for (rule, name, prefix) in [
            ("bull:*:", "bull:mail:17:lock", Some("bull:mail:")),
            ("bull:*:", "bull:mail:", Some("bull:mail:")),
            ("bull:*:", "bull:mail", None),
            ("bull:*:", "a:bull:mail:", None),
            ("rq:", "rq:job:1", Some("rq:")),
            ("*::*::", "a:b::c::d::", Some("a:b::c::")),
        ] {
            let rule: ColocationRule = rule.parse().expect("valid");
            assert_eq!(rule.prefix_of(name.as_bytes()), prefix.map(str::as_bytes), "{rule} {name}");
        }
        for invalid in ["", "*", "bull:*", "a**:", "{a}", "a?", "a\n", &"a".repeat(129)] {
            assert!(invalid.parse::<ColocationRule>().is_err(), "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn a_suggested_rule_colocates_its_names(names in vec("[a:*]{0,6}", 1..4)) {
            if let Some(rule) = ColocationRule::for_names(&names) {
                let prefix = rule.prefix_of(names[0].as_bytes());
                prop_assert!(prefix.is_some());
                prop_assert!(names.iter().all(|name| rule.prefix_of(name.as_bytes()) == prefix));
            }
        }
    }
}
