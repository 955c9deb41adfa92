//! Online checker: checks every response cheaply as it arrives, so that a run can stop at the first
//! anomaly:
//!
//! - One group serves a key, the one that owns it, unless keys move.
//! - A write has one version, and no other write of the key has the same.
//! - A compare-and-set makes the next version after the one that it replaces.
//! - Versions never go back in real time: a read sees every write that had been acknowledged or
//!   read before it was invoked. A stale read sees those that were acknowledged before the time
//!   from which its state claims to be.
//! - The sum of all accounts of a bank never changes.

use std::collections::HashMap;
use std::sync::Arc;

use crate::anomaly::{Anomaly, Kind};
use crate::event::{Action, Event, NS_PER_MS, Stage};
use crate::names::is_credit_bank;
use crate::value::{ACCOUNTS, Account, OPENING_BALANCE, Value};

#[derive(Debug, Default)]
pub struct Online {
    /// Whether keys move between groups.
    keys_move: bool,
    keys: HashMap<Arc<str>, Key>,
    /// The operations in flight, by process and key.
    open: HashMap<(u32, Arc<str>), Invocation>,
    anomalies: Vec<Anomaly>,
}

#[derive(Debug, Default)]
struct Key {
    /// The group that served the key first, and the position of that event.
    owner: Option<(Arc<str>, usize)>,
    by_number: HashMap<u64, Sighting>,
    by_version: HashMap<u64, Sighting>,
    /// The newest version in any response.
    newest: Sighting,
    /// The newest acknowledged version as of each acknowledgement, with its time.
    acknowledged: Vec<(u64, Sighting)>,
    /// Whether a delete was ever sent.
    deletes: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Invocation {
    at: usize,
    time: u64,
    /// The newest version of the key that was known then.
    newest: Sighting,
}

/// A response that showed the number of a write together with its version.
#[derive(Clone, Copy, Debug, Default)]
struct Sighting {
    number: u64,
    version: u64,
    at: usize,
}

impl Online {
    /// A checker for a run in which keys may move between groups.
    pub fn new(keys_move: bool) -> Self {
        Self { keys_move, ..Self::default() }
    }

    /// Checks the next event, at position `at` of the history.
    pub fn observe(&mut self, at: usize, event: &Event) {
        self.check_owner(at, event);
        if let Value::Bank(accounts) = &event.value {
            self.check_sum(at, event, accounts);
        }

        match event.stage {
            Stage::Invoke => {
                let key = self.keys.entry(Arc::clone(&event.key)).or_default();
                key.deletes |= event.action.is_write() && event.value.number() == 0;
                let invocation = Invocation { at, time: event.time, newest: key.newest };
                self.open.insert((event.process, Arc::clone(&event.key)), invocation);
            }
            Stage::Ok => self.check_version(at, event),
            Stage::Fail | Stage::Info => {
                self.open.remove(&(event.process, Arc::clone(&event.key)));
            }
        }
    }

    pub fn anomalies(&self) -> &[Anomaly] {
        &self.anomalies
    }

    fn check_owner(&mut self, at: usize, event: &Event) {
        let Some(group) = &event.group else { return };
        let key = self.keys.entry(Arc::clone(&event.key)).or_default();
        let (owner, first) = key.owner.get_or_insert_with(|| (Arc::clone(group), at));
        if owner != group && !self.keys_move {
            let detail = format!("{} of {group} served it, {owner} did before", event.node);
            self.anomalies.push(Anomaly::new(Kind::TwoOwners, &event.key, detail, [*first, at]));
        }
    }

    fn check_sum(&mut self, at: usize, event: &Event, accounts: &[Account]) {
        let gives_credit = is_credit_bank(&event.key);
        let is_open = !gives_credit && accounts.iter().any(|account| account.by > 0);
        let expected = if is_open { i128::from(OPENING_BALANCE) * ACCOUNTS as i128 } else { 0 };
        let sum: i128 = accounts.iter().map(|account| i128::from(account.balance)).sum();
        let overdrawn = !gives_credit && accounts.iter().any(|account| account.balance < 0);
        if sum != expected || overdrawn || accounts.len() != ACCOUNTS {
            let detail = format!("{} add up to {sum}, not to {expected}", event.value);
            self.anomalies.push(Anomaly::new(Kind::BankBroken, &event.key, detail, [at]));
        }
    }

    fn check_version(&mut self, at: usize, event: &Event) {
        let invocation =
            self.open.remove(&(event.process, Arc::clone(&event.key))).unwrap_or_default();
        let key = self.keys.entry(Arc::clone(&event.key)).or_default();
        let number = event.value.number();
        let has_no_value = event.action.is_read() && number == 0 && !key.deletes;
        // A key that was never deleted has version 0 as long as it has no value.
        let Some(version) = event.version.or(has_no_value.then_some(0)) else { return };

        // A delete of nothing reports the version of an earlier write.
        let finds_nothing = event.action == Action::Delete && event.existed != Some(true);
        let writes = event.action.is_write() && !finds_nothing;
        let seen = Sighting { number, version, at };
        if version > key.newest.version {
            key.newest = seen;
        }

        let mut report = |kind, detail, other: Sighting| {
            let events = [other.at, invocation.at, at];
            self.anomalies.push(Anomaly::new(kind, &event.key, detail, events));
        };

        let floor = match event.action {
            Action::StaleRead => key.acknowledged_by(as_of(invocation.time, event.lag_ms)),
            _ => invocation.newest,
        };
        if version < floor.version || (writes && version == floor.version) {
            let is_final = event.action == Action::FinalRead;
            let kind = if is_final { Kind::LostWrite } else { Kind::StaleRead };
            let lag = event.lag_ms.map(|lag| format!(", at most {lag} ms old,"));
            let value = &event.value;
            let lag = lag.unwrap_or_default();
            let newer = floor.version;
            let detail = format!("{value} has version {version}{lag} after {newer} was seen");
            report(kind, detail, floor);
        }

        if let Value::Cas { from, .. } = event.value
            && let Some(first) = key.by_number.get(&from).filter(|seen| seen.version + 1 != version)
        {
            let detail = format!("{} replaced version {} by {version}", event.value, first.version);
            report(Kind::NotLinearizable, detail, *first);
        }

        if writes {
            let last = key.acknowledged.last().map(|(_, last)| *last);
            let newest = last.filter(|last| last.version > version).unwrap_or(seen);
            key.acknowledged.push((event.time, newest));
        }

        if finds_nothing || (number == 0 && !writes) {
            return;
        }

        let first = *key.by_version.entry(version).or_insert(seen);
        let both_delete = writes && number == 0 && first.at != at;
        if first.number != number || both_delete {
            let detail = format!("{} and {number} both have version {version}", first.number);
            report(Kind::VersionReused, detail, first);
        }

        if number > 0 {
            let first = *key.by_number.entry(number).or_insert(seen);
            if first.version != version {
                let detail = format!("{number} has versions {} and {version}", first.version);
                report(Kind::AppliedTwice, detail, first);
            }
        }
    }
}

impl Key {
    /// The newest version that had been acknowledged at `time`.
    fn acknowledged_by(&self, time: u64) -> Sighting {
        let count = self.acknowledged.partition_point(|(acknowledged, _)| *acknowledged <= time);
        count.checked_sub(1).map(|last| self.acknowledged[last].1).unwrap_or_default()
    }
}

/// The time that the state of a stale read includes at least. The lag is rounded down.
fn as_of(invoked: u64, lag_ms: Option<u64>) -> u64 {
    lag_ms.map_or(0, |lag| invoked.saturating_sub(lag.saturating_add(1).saturating_mul(NS_PER_MS)))
}
