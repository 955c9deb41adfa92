//! The Redis and Valkey commands that `SageDB` leaves out, and why. `docs/redis.md` lists them.
//! Each kind of port also lacks those that its kind of Redis lacks, and HTTP lacks a few more.

use bytes::Bytes;
use keyspace::command::{Command, Run, Timeout};
use keyspace::redis::args::Args;
use keyspace::redis::error::CommandError;
use sagedb_protocol::redis::Argv;
use sagedb_users::channels::{SENTINEL_HELLO, reserved_error};

/// An error quotes at most this many bytes of an argument.
const SHOWN_BYTES_MAX: usize = 128;

/// Commands or subcommands, and what to use instead. Libraries look for those of search in upper
/// case.
const UNSUPPORTED: &[(&[&str], &str)] = &[
    (
        &["migrate", "psync", "replicaof", "slaveof"],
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
    (
        &[
            "sentinel config",
            "sentinel debug",
            "sentinel flushconfig",
            "sentinel info-cache",
            "sentinel is-master-down-by-addr",
            "sentinel simulate-failure",
        ],
        "Raft elects the primary; use `sage status`",
    ),
    (&["acl load"], "users are stored in the cluster; use ACL SETUSER"),
    (&["module load", "module loadex", "module unload"], "MODULE LIST shows what is built in"),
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
    (&["FT.CONFIG"], "pass TIMEOUT and DIALECT with each query"),
    (&["FT.EXPLAIN", "FT.EXPLAINCLI", "FT.PROFILE"], "use SLOWLOG or `GET /metrics`"),
    (&["FT.ADD", "FT.DEL", "FT.GET", "FT.MGET"], "use HSET, DEL and HGETALL"),
    (
        &[
            "FT.DICTADD",
            "FT.DICTDEL",
            "FT.DICTDUMP",
            "FT.SPELLCHECK",
            "FT.SUGADD",
            "FT.SUGDEL",
            "FT.SUGGET",
            "FT.SUGLEN",
            "FT.SYNDUMP",
            "FT.SYNUPDATE",
        ],
        "search for prefixes, fuzzy terms or alternatives instead",
    ),
    (
        &[
            "vadd",
            "vcard",
            "vdim",
            "vemb",
            "vgetattr",
            "vinfo",
            "vismember",
            "vlinks",
            "vrandmember",
            "vrange",
            "vrem",
            "vsetattr",
            "vsim",
        ],
        "there are no vector sets; use a VECTOR field of FT.CREATE",
    ),
    (
        &[
            "arcount",
            "ardel",
            "ardelrange",
            "arget",
            "argetrange",
            "argrep",
            "arinfo",
            "arinsert",
            "arlastitems",
            "arlen",
            "armget",
            "armset",
            "arnext",
            "arop",
            "arring",
            "arscan",
            "arseek",
            "arset",
        ],
        "there are no arrays; use a list or a hash",
    ),
];

/// The prefixes of modules that are left out as a whole, and what to use instead.
const UNSUPPORTED_MODULES: &[(&[&str], &str)] = &[
    (&["BF.", "CF."], "there are no Bloom or cuckoo filters; use a set or a bitmap"),
    (&["CMS.", "TDIGEST.", "TOPK."], "there are no such sketches; use a sorted set"),
    (&["TS."], "there are no time series; use a sorted set or a stream"),
];

/// The commands of a Sentinel port that every user may call. They show only the nodes.
const SENTINEL_PUBLIC: &[&str] =
    &["ping", "psubscribe", "punsubscribe", "role", "sentinel", "subscribe", "unsubscribe"];
/// Its other commands. `ACL` is left out: a real Sentinel has users of its own, so a tool that
/// sets them up would overwrite those of the cluster.
const SENTINEL_OTHERS: &[&str] = &["auth", "client", "command", "hello", "info", "quit"];

/// The commands that an HTTP request can't have, because its connection ends with it.
const NOT_OVER_HTTP: &[(&[&str], &str)] = &[
    (&["auth", "hello"], "send the header Authorization"),
    (&["select"], "add ?db=NUMBER to the URL"),
    (&["multi", "exec", "discard"], "send a transaction to /multi-exec"),
    (&["watch", "unwatch"], "use a script, or the conditions of /txn"),
    (
        &["subscribe", "psubscribe", "ssubscribe", "unsubscribe", "punsubscribe", "sunsubscribe"],
        "subscribe with a Redis client, or use GET /watch",
    ),
    (
        &[
            "asking",
            "monitor",
            "quit",
            "readonly",
            "readwrite",
            "replconf",
            "reset",
            "sync",
            "client caching",
            "client import-source",
            "client no-evict",
            "client no-touch",
            "client reply",
            "client setname",
            "client tracking",
        ],
        "it changes the connection; use a Redis client",
    ),
];

/// The commands that a port has.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum CommandSet {
    /// Main ports and cluster ports.
    #[default]
    Server,
    Sentinel,
}

impl CommandSet {
    pub(super) fn has(self, command: &Command) -> bool {
        match self {
            Self::Server => command.name != "sentinel",
            Self::Sentinel => self.is_public(command) || SENTINEL_OTHERS.contains(&command.name),
        }
    }

    /// Whether an authenticated client may call a command, whatever its user's rules say.
    pub(super) fn is_public(self, command: &Command) -> bool {
        self == Self::Sentinel && SENTINEL_PUBLIC.contains(&command.name)
    }

    /// The error for a command that the port doesn't have.
    pub(super) fn refuse(self, args: &[Bytes]) -> CommandError {
        match (self, args) {
            (Self::Sentinel, [name, channel, _]) if name.eq_ignore_ascii_case(b"publish") => {
                if channel == SENTINEL_HELLO {
                    return reserved_error();
                }
                CommandError::error("Only HELLO messages are accepted by Sentinel instances.")
            }
            // Tools probe with this command, and recognize the beginning of Redis's text.
            (Self::Server, [name, ..]) if name.eq_ignore_ascii_case(b"sentinel") => {
                let unknown = unknown_command(args);
                let advice = "give Sentinel clients the port that --sentinel-port opens";
                CommandError::error(format!("{} ({advice})", unknown.trim_end()))
            }
            _ => explain(args).unwrap_or_else(|| CommandError::error(unknown_command(args))),
        }
    }
}

/// The error for a call, if it is one of [`UNSUPPORTED`] or [`UNSUPPORTED_MODULES`].
pub(super) fn explain(args: &[Bytes]) -> Option<CommandError> {
    for (names, reason) in UNSUPPORTED {
        if let Some(name) = names.iter().find(|name| is_called(args, name)) {
            let what = if name.contains(' ') { "subcommand" } else { "command" };
            return Some(left_out(what, name, reason));
        }
    }

    let name = args.first()?;
    let name = name[..name.len().min(SHOWN_BYTES_MAX)].escape_ascii().to_string();
    let upper_case = name.to_ascii_uppercase();
    for (prefixes, reason) in UNSUPPORTED_MODULES {
        if prefixes.iter().any(|prefix| upper_case.starts_with(prefix)) {
            return Some(left_out("command", &name, reason));
        }
    }
    None
}

/// Refuses a call that blocks, subscribes or changes its connection.
pub(super) fn check_over_http(args: &Argv) -> Result<(), CommandError> {
    let refuse = |name: &str, advice: &str| {
        Err(CommandError::error(format!("'{name}' is not available over HTTP: {advice}")))
    };
    let Some(command) = args.command() else { return Ok(()) };

    // An invalid call doesn't block, and gets its usual error.
    let blocks = |timeout: Timeout| matches!(timeout(&mut Args::new(args, 0)), Ok(Some(_)));
    if command.check_arity(args).is_ok() && command.timeout.is_some_and(blocks) {
        return refuse(command.name, "it blocks; poll instead, or use a Redis client");
    }

    if matches!(command.run, Run::Session) {
        for (names, advice) in NOT_OVER_HTTP {
            if let Some(name) = names.iter().find(|name| is_called(args, name)) {
                return refuse(name, advice);
            }
        }
    }
    Ok(())
}

/// Whether the first arguments are the words of `name`.
fn is_called(args: &[Bytes], name: &str) -> bool {
    let mut args = args.iter();
    name.split(' ')
        .all(|word| args.next().is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes())))
}

/// Clients recognize the beginning of this text, and fall back to other commands.
fn left_out(what: &str, name: &str, reason: &str) -> CommandError {
    CommandError::error(format!("unknown {what} '{name}', which SageDB leaves out: {reason}"))
}

fn unknown_command(args: &[Bytes]) -> String {
    let shown = |arg: &Bytes| format!("'{}'", arg[..arg.len().min(SHOWN_BYTES_MAX)].escape_ascii());
    let rest: String = args.iter().skip(1).take(8).map(|arg| shown(arg) + " ").collect();
    let name = args.first().map(shown).unwrap_or_default();
    if rest.is_empty() {
        return format!("unknown command {name}");
    }
    format!("unknown command {name}, with args beginning with: {rest}")
}

#[cfg(test)]
mod tests {
    use keyspace::command::Flag;

    use super::*;

    #[test]
    fn an_http_request_cannot_change_its_session() {
        let flags = [Flag::SetsContext, Flag::Immediate, Flag::WhileSubscribed];
        for command in keyspace::commands::all().filter(|command| command.name != "ping") {
            if flags.into_iter().any(|flag| command.has(flag)) {
                let args = Argv::new([command.name.into()].into());
                assert!(check_over_http(&args).is_err(), "{}", command.name);
            }
        }
    }

    #[test]
    fn each_is_documented() {
        let docs = include_str!("../../docs/redis.md");
        let names = UNSUPPORTED.iter().chain(UNSUPPORTED_MODULES).flat_map(|(names, _)| *names);
        // The subcommands of `CLUSTER` are described as a whole.
        for name in names.filter(|name| !name.starts_with("cluster ")) {
            assert!(name.to_uppercase().split(' ').all(|word| docs.contains(word)), "{name}");
        }
    }
}
