//! Names: of groups, of the keys of each workload, and of enum variants.

use serde::Serialize;

/// The scope of a watch on every key; a watch on one group adds ` of <group>`.
pub const WATCH_ALL: &str = "watch-*";
/// What every watched key starts with.
pub const WATCH_PREFIX: &str = "watch-{";
/// What the name of every bank that gives credit starts with.
pub const CREDIT_BANK_PREFIX: &str = "credit-";
/// What the name of every queue in `redeliver-keys` starts with.
pub const REDELIVERED_PREFIX: &str = "queue-2-";
/// What the key of every client that resends starts with.
pub const RISING_PREFIX: &str = "rising-";
/// What the key of every client that increments starts with.
pub const COUNTER_PREFIX: &str = "counter-";
/// What the key of every burst of a client that sends and closes starts with.
pub const BURST_PREFIX: &str = "burst-";
/// The counters that every transaction of `hot-keys` increments. They belong to different groups.
pub const HOT_KEYS: [&str; 2] = ["counter-{a}", "counter-{b}"];

/// An enum variant as the command line, the files and the report spell it: `list-append`.
pub fn name_of(variant: &impl Serialize) -> String {
    let json = serde_json::to_value(variant).expect("a unit variant has a JSON form");
    json.as_str().expect("the JSON form of a unit variant is its name").to_string()
}

/// The first group, number 0, is `shard-1`, as `sage node` names it.
pub fn group_name(group: usize) -> String {
    format!("shard-{}", group + 1)
}

/// Whether a watch with this scope follows a single key.
pub fn watches_one_key(scope: &str) -> bool {
    !scope.starts_with(WATCH_ALL)
}

/// Whether a key of the history stands for all accounts of a bank.
pub fn is_bank(key: &str) -> bool {
    key.starts_with("bank-")
}

/// Whether a key of the history stands for a bank whose accounts start at 0 and may be overdrawn.
pub fn is_credit_bank(key: &str) -> bool {
    key.starts_with(CREDIT_BANK_PREFIX)
}

/// Whether a key of the history stands for a queue and the jobs that were taken from it.
pub fn is_queue(key: &str) -> bool {
    key.starts_with("queue-")
}

/// Whether the jobs of a queue are popped, so that they are nowhere once they are taken.
pub fn is_popped(queue: &str) -> bool {
    queue.starts_with("queue-4-") || is_redelivered(queue)
}

/// Whether `redeliver-keys` has a queue.
pub fn is_redelivered(queue: &str) -> bool {
    queue.starts_with(REDELIVERED_PREFIX)
}

/// The key of the jobs that were taken from a queue. It may belong to another group.
pub fn taken_key(queue: &str) -> String {
    format!("taken-from-{queue}")
}

/// Whether a key of the history stands for a set of lists.
pub fn is_list_set(key: &str) -> bool {
    key.starts_with("lists-") && !key.contains(':')
}

/// Whether a key holds a list.
pub fn is_list(key: &str) -> bool {
    key.starts_with("lists-") && key.contains(':')
}
