//! Decides when a process logs that a group has no leader, or none that reaches a majority.
//!
//! Replicas and coordinators check each group regularly and pass the result to [`Outage::observe`].
//! An outage shorter than [`OUTAGE_BEFORE_LOG`], such as a failover, is not logged.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::limits::{OUTAGE_BEFORE_LOG, OUTAGE_LOG_INTERVAL};

/// The state of one group's outage.
#[derive(Debug, Default)]
pub struct Outage {
    /// When the group was first seen without a leader.
    began: Option<Instant>,
    /// When the outage was last logged.
    logged: Option<Instant>,
    /// The members that don't respond, and since when.
    unreachable: BTreeMap<String, Instant>,
}

/// An event to log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Notice {
    /// The group has no leader.
    Lost {
        /// The duration of the outage so far, in whole seconds.
        lasts: Duration,
        /// The members that don't respond, each with its duration.
        unreachable: String,
    },
    /// The group has a leader again.
    Over {
        /// The duration of the outage, in whole seconds.
        lasted: Duration,
    },
}

impl Outage {
    /// Records whether the group has a leader at `now`, and which members don't respond.
    pub fn observe(&mut self, now: Instant, led: bool, unreachable: &[String]) -> Option<Notice> {
        self.unreachable.retain(|url, _| unreachable.contains(url));
        for url in unreachable {
            self.unreachable.entry(url.clone()).or_insert(now);
        }

        if led {
            let began = self.began.take()?;
            // Report the end of an outage only if the outage itself was reported.
            self.logged.take()?;
            return Some(Notice::Over { lasted: whole_seconds(now - began) });
        }

        let began = *self.began.get_or_insert(now);
        let due = self.logged.map_or(began + OUTAGE_BEFORE_LOG, |at| at + OUTAGE_LOG_INTERVAL);
        if now < due {
            return None;
        }
        self.logged = Some(now);

        let unreachable = self.unreachable.iter();
        let unreachable =
            unreachable.map(|(url, since)| format!("{url} for {:?}", whole_seconds(now - *since)));
        let unreachable = unreachable.collect::<Vec<_>>().join(", ");
        Some(Notice::Lost { lasts: whole_seconds(now - began), unreachable })
    }
}

fn whole_seconds(duration: Duration) -> Duration {
    Duration::from_secs(duration.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The log of a group that is checked every second: times and events.
    fn logged(seconds: u64, seen: impl Fn(u64) -> (bool, Vec<String>)) -> Vec<(u64, Notice)> {
        let mut outage = Outage::default();
        let start = Instant::now();
        let checks = (0..seconds).filter_map(|second| {
            let (led, unreachable) = seen(second);
            let now = start + Duration::from_secs(second);
            Some((second, outage.observe(now, led, &unreachable)?))
        });
        checks.collect()
    }

    #[test]
    fn an_outage_is_logged_once_then_every_minute_and_when_it_is_over() {
        let members = ["http://a", "http://b"].map(String::from);
        // `b` has been unreachable since before the outage.
        let seen = |second| match second {
            0..10 => (true, members[1..].to_vec()),
            10..140 => (false, members.to_vec()),
            _ => (true, Vec::new()),
        };
        let lost = |lasts, unreachable: &str| Notice::Lost {
            lasts: Duration::from_secs(lasts),
            unreachable: unreachable.into(),
        };
        let expected = [
            (13, lost(3, "http://a for 3s, http://b for 13s")),
            (73, lost(63, "http://a for 63s, http://b for 73s")),
            (133, lost(123, "http://a for 123s, http://b for 133s")),
            (140, Notice::Over { lasted: Duration::from_secs(130) }),
        ];
        assert_eq!(logged(300, seen), expected);
    }

    #[test]
    fn a_failover_is_not_logged() {
        assert_eq!(logged(300, |second| (second % 5 > 2, Vec::new())), []);
    }
}
