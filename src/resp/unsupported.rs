//! The commands of Redis and Valkey that `SageDB` leaves out, and why. `docs/redis.md` lists them.

use bytes::Bytes;
use keyspace::redis::error::CommandError;

/// Commands or subcommands, and what to use instead.
const UNSUPPORTED: &[(&[&str], &str)] = &[
    (
        &["save", "bgsave", "bgrewriteaof"],
        "every write is on disk already; `sage backup out.rdb` writes a file",
    ),
    (
        &["migrate", "psync", "sync", "replconf", "replicaof", "slaveof"],
        "Raft replicates the data; to copy it, use `sage migrate` or `sage backup`",
    ),
    (
        &[
            "failover",
            "shutdown",
            "sentinel failover",
            "sentinel monitor",
            "sentinel remove",
            "sentinel reset",
            "sentinel set",
            "cluster failover",
            "cluster forget",
            "cluster meet",
            "cluster replicate",
            "cluster reset",
            "cluster bumpepoch",
            "cluster set-config-epoch",
            "cluster saveconfig",
            "cluster links",
            "cluster count-failure-reports",
        ],
        "use `sage member`, or stop the process with SIGTERM",
    ),
    (
        &[
            "clusterscan",
            "cluster addslots",
            "cluster delslots",
            "cluster setslot",
            "cluster countkeysinslot",
            "cluster getkeysinslot",
            "cluster addslotsrange",
            "cluster delslotsrange",
            "cluster flushslot",
            "cluster flushslots",
            "cluster migrateslots",
            "cluster getslotmigrations",
            "cluster cancelslotmigrations",
            "cluster syncslots",
            "cluster slot-stats",
        ],
        "keys are not stored by slot; use SCAN, and `sage ring` to move keys",
    ),
    (&["acl load"], "users are stored in the cluster; use ACL SETUSER"),
    (&["module load", "module loadex", "module unload"], "it has no modules"),
    (&["config rewrite"], "CONFIG SET stores cluster settings at once, and the rest are flags"),
    (
        &[
            "latency",
            "commandlog",
            "debug",
            "pfdebug",
            "pfselftest",
            "lolwut",
            "script debug",
            "memory doctor",
            "memory malloc-stats",
        ],
        "use SLOWLOG, `GET /metrics` or the log",
    ),
    (&["swapdb"], "the database is a part of each key"),
];

/// The error for a call, if it is one of those.
pub(super) fn explain(args: &[Bytes]) -> Option<CommandError> {
    let is_called = |name: &&&str| {
        let mut args = args.iter();
        name.split(' ')
            .all(|word| args.next().is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes())))
    };
    UNSUPPORTED.iter().find_map(|(names, reason)| {
        let name = names.iter().find(is_called)?;
        // Clients recognize this beginning, and fall back to other commands.
        let what = if name.contains(' ') { "subcommand" } else { "command" };
        Some(CommandError::error(format!(
            "unknown {what} '{name}', which SageDB leaves out: {reason}"
        )))
    })
}

/// The error for a command that this port doesn't have.
pub(super) fn unknown_command(args: &[Bytes]) -> CommandError {
    if let Some(explained) = explain(args) {
        return explained;
    }
    let shown = |arg: &Bytes| format!("'{}'", arg[..arg.len().min(128)].escape_ascii());
    let rest: Vec<String> = args.iter().skip(1).take(8).map(shown).collect();
    let name = args.first().map(shown).unwrap_or_default();
    CommandError::error(format!(
        "unknown command {name}, with args beginning with: {}",
        rest.join(" ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_is_documented() {
        let docs = include_str!("../../docs/redis.md");
        let names = UNSUPPORTED.iter().flat_map(|(names, _)| *names);
        // The subcommands of `CLUSTER` are described as a whole.
        for name in names.filter(|name| !name.starts_with("cluster ")) {
            assert!(name.to_uppercase().split(' ').all(|word| docs.contains(word)), "{name}");
        }
    }
}
