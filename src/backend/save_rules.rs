//! Redis's `save` rules, which say when `dump.rdb` is renewed.

use std::fmt;
use std::str::FromStr;

/// The rules of one node. Without any, the node never saves by itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SaveRules(Vec<SaveRule>);

/// A save is due if the last one is this old, and the keys have had this many changes since.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct SaveRule {
    seconds: u64,
    changes: u64,
}

impl SaveRules {
    /// The rules of a Redis without a `save` directive.
    pub const REDIS_DEFAULT: &str = "3600 1 300 100 60 10000";

    /// Whether there is no rule.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a save of this age must be renewed after this many changes.
    pub fn is_due(&self, age_seconds: u64, changes: u64) -> bool {
        self.0.iter().any(|rule| age_seconds >= rule.seconds && changes >= rule.changes)
    }
}

impl FromStr for SaveRules {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const INVALID: &str = "expected pairs of numbers, the seconds and the changes";
        let numbers = text.split_whitespace().map(str::parse).collect::<Result<Vec<u64>, _>>();
        let numbers = numbers.map_err(|_| INVALID)?;
        let (pairs, []) = numbers.as_chunks() else { return Err(INVALID) };
        if pairs.iter().any(|[seconds, _]| *seconds == 0) {
            return Err("the seconds of a rule must be at least 1");
        }
        Ok(Self(pairs.iter().map(|&[seconds, changes]| SaveRule { seconds, changes }).collect()))
    }
}

impl fmt::Display for SaveRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.iter().map(|rule| format!("{} {}", rule.seconds, rule.changes));
        f.write_str(&pairs.collect::<Vec<_>>().join(" "))
    }
}
