//! What each Redis directive means here. `docs/container.md` has the same table.
//!
//! A directive with a counterpart applies. One that only tunes gets the nearest behaviour, with a
//! warning. One that protects data or restricts clients is applied or refused, and never ignored.
//! So a directive that is not listed is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, ToSocketAddrs};

use anyhow::{Context, anyhow, bail, ensure};
use keyspace::redis::glob::{Pattern, Steps};
use keyspace::redis::names::DATABASES;
use sagedb_base::limits::{CLIENT_CONNECTIONS_MAX, VALUE_BYTES_MAX};
use sagedb_protocol::settings::{self, MAXMEMORY_POLICY};
use sagedb_types::units::parse_bytes;
use sagedb_users::UserTable;

use self::Meaning::{Flag, Number, Only, Other, Persistence, Refused, Tls, Tuning, User};
use super::directives::Directive;
use crate::resp::SLOW_ENTRIES_MAX;

/// Patterns of names, and their meaning. The first match counts.
const TABLE: &[(&str, Meaning)] = &[
    ("port", Flag("port", text)),
    ("bind", Flag("listen", address)),
    ("dir", Flag("data", text)),
    ("requirepass", Flag("requirepass", text)),
    ("maxmemory", Flag("max-memory", size)),
    ("maxmemory-policy", Flag("max-memory-policy", policy)),
    ("proto-max-bulk-len", Flag("max-value-size", size)),
    ("notify-keyspace-events", Flag("notify-keyspace-events", text)),
    ("availability-zone", Flag("zone", text)),
    ("user", User),
    ("aclfile", Other(text)),
    ("loglevel", Other(log_filter)),
    ("protected-mode hide-user-data-from-log", Other(yes_or_no)),
    ("databases", Other(databases)),
    ("loadmodule", Other(built_in_module)),
    ("maxclients", Number { min: 1 }),
    ("timeout slowlog-max-len acllog-max-len tracking-table-max-keys", Number { min: 0 }),
    ("slowlog-log-slower-than", Number { min: -1 }),
    ("daemonize cluster-enabled", Only("no")),
    ("min-*-to-write socket-mark-id", Only("0")),
    ("bind-source-addr", Only("")),
    ("acl-pubsub-default", Only("resetchannels")),
    ("stream-idmp-duration stream-idmp-maxsize", Only("100")),
    ("tls-port", Other(no_tls_port)),
    ("tls-auth-clients", Tls(|value| matches!(value, "no" | "optional"))),
    ("tls-protocols", Tls(allows_our_protocols)),
    ("tls-ciphers tls-ciphersuites", Tls(str::is_empty)),
    ("replicaof slaveof", Refused("for replicas, run three nodes with `sage node`")),
    ("rename-command", Refused("deny the command in a `user` line instead, as with -flushall")),
    ("unixsocket", Refused("SageDB has no Unix socket, so connect over TCP")),
    ("save dbfilename rdb* stop-writes-on-bgsave-error *append* *aof-*", Persistence),
    ("shutdown-on-sigterm", Persistence),
    ("backupdirname backup-sealed-ttl", Persistence),
    // Encodings, memory and threads.
    ("hash-*-template-*", Tuning),
    ("*-max-listpack-* *-max-ziplist-* *-max-intset-* list-compress-depth", Tuning),
    ("hll-* stream-node-* array-* vset-* lazyfree-* active* jemalloc-* lfu-*", Tuning),
    ("maxmemory-samples maxmemory-eviction-tenacity disable-thp oom-score-*", Tuning),
    ("*hz io-threads* *cpulist lookahead prefetch-* max-new-* tcp-* shutdown-*", Tuning),
    // SageDB has its own limits for these.
    ("client-*-buffer-limit maxmemory-clients lua-* busy-reply-threshold", Tuning),
    // SageDB always behaves as with the strictest value.
    ("enable-debug-command enable-module-command enable-protected-configs", Tuning),
    ("sanitize-dump-payload", Tuning),
    // These depend on a directive that is refused above.
    (
        "repl-* replica-* slave-* masterauth masteruser primaryauth primaryuser dual-channel-*",
        Tuning,
    ),
    ("min-*-max-lag propagation-error-behavior cluster-* tls-* unixsocketperm", Tuning),
    // Logs and diagnostics.
    ("logfile syslog-* crash-* latency-* key-memory-histograms ignore-warnings", Tuning),
    ("slowlog-entry-* commandlog-* log-format log-timestamp-format off-cpu-tracking", Tuning),
    ("pidfile supervised always-show-logo *proc-title* locale-collate", Tuning),
];

/// Each of these directives adds to the earlier ones of its name.
const REPEATABLE: [&str; 2] = ["user", "loadmodule"];
/// The directives that must never be taken for the arguments of a module.
const PROTECTING: [&str; 5] = ["requirepass", "user", "aclfile", "bind", "protected-mode"];
const SHUTDOWN_MODES: [&str; 7] = ["default", "save", "nosave", "now", "force", "safe", "failover"];
/// The files of the Redis modules whose commands are built in.
const MODULES: [&str; 3] = ["rejson.so", "redisearch.so", "rediscompat.so"];

/// Checks the values of a directive, and converts them to ours.
type Convert = fn(&[String]) -> anyhow::Result<String>;

#[derive(Clone, Copy)]
enum Meaning {
    /// It sets this flag of `sage node`.
    Flag(&'static str, Convert),
    /// It applies, but not through a flag of `sage node`.
    Other(Convert),
    /// It sets the numeric parameter of the same name.
    Number { min: i64 },
    /// It defines a user.
    User,
    /// SageDB behaves as Redis does with this value, and refuses any other.
    Only(&'static str),
    /// It has no counterpart. The text says what to do instead.
    Refused(&'static str),
    /// It restricts TLS clients, and has no effect. The function says whether SageDB is as strict
    /// as a value in lower case demands.
    Tls(fn(&str) -> bool),
    /// It is needless, because every write is durable.
    Persistence,
    /// It has no effect, and SageDB is as safe without it.
    Tuning,
}

/// The directives of one start, by their meaning.
#[derive(Default, Debug)]
pub(super) struct Translation {
    /// The flags of `sage node`, without dashes.
    pub(super) flags: BTreeMap<&'static str, String>,
    pub(super) other: BTreeMap<String, String>,
    pub(super) numbers: BTreeMap<String, i64>,
    /// Has a default user only if a `user` directive defines one.
    pub(super) users: UserTable,
    /// What was used in place of the values that SageDB doesn't have.
    pub(super) approximations: Vec<String>,
    pub(super) persistence: BTreeMap<String, String>,
    pub(super) tuning: BTreeSet<String>,
    /// The flags that must be refused if TLS is on.
    pub(super) unmet_with_tls: Vec<String>,
}

/// Looks up each directive. The error names all that are refused.
pub(super) fn translate(directives: Vec<Directive>) -> anyhow::Result<Translation> {
    // The last directive of a name counts, so a flag overrides the file. But the form of each is
    // checked, because its line may have swallowed the next one.
    let mut refused = Vec::new();
    let mut last: BTreeMap<_, (Meaning, Vec<String>)> = BTreeMap::new();
    for (at, mut directive) in directives.into_iter().enumerate() {
        match check_form(&directive) {
            Ok(meaning) => {
                // As in Redis, `save` adds to the earlier rules, unless it is empty.
                if directive.name == "save"
                    && directive.values.iter().any(|value| !value.trim().is_empty())
                    && let Some((_, earlier)) = last.remove(&(directive.name.clone(), None))
                {
                    directive.values.splice(..0, earlier);
                }
                let occurrence = REPEATABLE.contains(&&*directive.name).then_some(at);
                last.insert((directive.name, occurrence), (meaning, directive.values));
            }
            Err(reason) => refused.push(format!("{}: {reason}", describe(&directive))),
        }
    }

    let mut translation = Translation::default();
    for ((name, _), (meaning, mut values)) in last {
        if let [value] = &mut values[..]
            && let Some(used) = nearest(&name, &value.to_ascii_lowercase())
        {
            let shown = if used.is_empty() { "its default" } else { &used };
            translation.approximations.push(format!("--{name} {value}: SageDB uses {shown}"));
            if used.is_empty() {
                continue;
            }
            *value = used;
        }

        if let Err(reason) = translation.add(name.clone(), meaning, &values) {
            refused.push(format!("--{name}: {reason}"));
        }
    }
    ensure!(refused.is_empty(), "{}", refused.join("; "));

    // An empty value, such as the password of an unset variable, means none.
    translation.flags.retain(|_, value| !value.is_empty());
    translation.other.retain(|_, value| !value.is_empty());
    // Redis accepts a policy without a limit.
    if translation.flags.get("max-memory").is_some_and(|bytes| bytes == "0") {
        translation.flags.remove("max-memory-policy");
    }
    Ok(translation)
}

/// Names a directive in an error. Another word of a file than a listed name may be a password, and
/// so may the end of `--requirepass=secret`, which is a common mistake.
fn describe(Directive { name, line, .. }: &Directive) -> String {
    let shown = name.split_inclusive('=').next().unwrap_or_default();
    let is_listed = TABLE.iter().any(|(names, _)| names.split(' ').any(|listed| listed == name));
    match line {
        Some(line) if !is_listed => format!("line {line} of the configuration"),
        Some(line) => format!("--{shown} in line {line}"),
        None => format!("--{shown}"),
    }
}

/// Checks that a directive is known, and has as many values as Redis requires.
fn check_form(Directive { name, values, .. }: &Directive) -> anyhow::Result<Meaning> {
    ensure!(!name.contains('='), "write a space between the name and the value");
    let meaning = meaning_of(name).context("SageDB has no such option, so correct or remove it")?;

    // In `--appendonly $UNSET --requirepass secret`, the password must not be ignored.
    let words: Vec<&str> = values.iter().flat_map(|value| value.split_whitespace()).collect();
    let is_ignored = matches!(meaning, Persistence | Tuning | Tls(_));
    ensure!(
        !is_ignored || !words.iter().any(|word| word.starts_with("--")),
        "its value is missing"
    );

    let are_numbers = |words: &[&str]| words.iter().all(|word| word.parse::<f64>().is_ok());
    let (is_valid, expected) = match name.as_str() {
        _ if matches!(meaning, Refused(_)) => return Ok(meaning),
        "user" | "bind" => return Ok(meaning),
        "loadmodule" => {
            let protects = |word: &&str| PROTECTING.contains(&&*word.to_ascii_lowercase());
            (!words.iter().any(protects), "the next directive on a line of its own")
        }
        "save" => (words.len().is_multiple_of(2) && are_numbers(&words), "pairs of numbers"),
        "oom-score-adj-values" => (words.len() == 3 && are_numbers(&words), "three numbers"),
        "aof-offload-write-timeout" => (words.len() == 2 && are_numbers(&words), "two numbers"),
        "latency-tracking-info-percentiles" => (are_numbers(&words), "numbers"),
        "client-output-buffer-limit" => {
            let is_limit = |limit: &[&str]| limit.len() == 4 && are_numbers(&limit[3..]);
            (!words.is_empty() && words.chunks(4).all(is_limit), "a class and three limits")
        }
        "shutdown-on-sigint" | "shutdown-on-sigterm" => {
            let is_mode = |word: &&str| SHUTDOWN_MODES.contains(&&*word.to_ascii_lowercase());
            (!words.is_empty() && words.iter().all(is_mode), "modes such as save or now")
        }
        _ => return text(values).map(|_| meaning),
    };
    ensure!(is_valid, "expected {expected}");
    Ok(meaning)
}

impl Translation {
    fn add(&mut self, name: String, meaning: Meaning, values: &[String]) -> anyhow::Result<()> {
        match meaning {
            Flag(flag, convert) => _ = self.flags.insert(flag, convert(values)?),
            Other(convert) => _ = self.other.insert(name, convert(values)?),
            Number { min } => {
                let number = text(values)?.parse().ok().filter(|number| *number >= min);
                let number = number.with_context(|| format!("expected at least {min}"))?;
                self.numbers.insert(name, number);
            }
            User => {
                let [user, rules @ ..] = values else { bail!("expected a name and rules") };
                ensure!(self.users.get(user).is_none(), "{user} is defined twice");
                self.users.set_from_file(user, rules).map_err(|reason| anyhow!(reason))?;
            }
            Refused(advice) => bail!(advice),
            Only(value) => {
                ensure!(text(values)?.eq_ignore_ascii_case(value), "only {value:?} is supported");
            }
            Tls(is_met) => {
                if !is_met(&values.join(" ").to_ascii_lowercase()) {
                    self.unmet_with_tls.push(format!("--{name}"));
                }
                self.tuning.insert(name);
            }
            Persistence => _ = self.persistence.insert(name, values.join(" ")),
            Tuning => _ = self.tuning.insert(name),
        }
        Ok(())
    }
}

fn meaning_of(name: &str) -> Option<Meaning> {
    let matches = |pattern: &str| {
        let mut steps = Steps::default();
        let pattern = Pattern::new(pattern.as_bytes(), &mut steps);
        pattern.is_ok_and(|pattern| pattern.matches(name.as_bytes(), &mut steps))
    };
    let (_, meaning) = TABLE.iter().find(|(patterns, _)| patterns.split(' ').any(matches))?;
    Some(*meaning)
}

/// The nearest value that SageDB has, if it lacks this one. An empty one stands for the default.
fn nearest(name: &str, value: &str) -> Option<String> {
    let at_most = |max: u64| (value.parse::<u64>().ok()? > max).then(|| max.to_string());
    match name {
        "maxmemory-policy" => match value.split_once('-')? {
            (keys, "lfu" | "lrm" | "random") => Some(format!("{keys}-lru")),
            _ => None,
        },
        "maxclients" => at_most(CLIENT_CONNECTIONS_MAX as u64),
        "slowlog-max-len" | "acllog-max-len" => at_most(SLOW_ENTRIES_MAX.unsigned_abs()),
        // The default is the largest value that is safe with the memory limit.
        "proto-max-bulk-len" => (bytes(value).ok()? > VALUE_BYTES_MAX as u64).then(String::new),
        _ => None,
    }
}

fn text(values: &[String]) -> anyhow::Result<String> {
    let [value] = values else { bail!("expected one value, not {}", values.len()) };
    Ok(value.clone())
}

fn yes_or_no(values: &[String]) -> anyhow::Result<String> {
    let value = text(values)?.to_ascii_lowercase();
    ensure!(value == "yes" || value == "no", "expected yes or no");
    Ok(value)
}

fn databases(values: &[String]) -> anyhow::Result<String> {
    let value = text(values)?;
    let fits = value.parse().is_ok_and(|count: u8| count <= DATABASES);
    ensure!(fits, "at most {DATABASES} are supported");
    Ok(value)
}

fn built_in_module(values: &[String]) -> anyhow::Result<String> {
    let path = values.first().context("expected a file")?;
    let is_built_in = MODULES.iter().any(|module| path.ends_with(module));
    ensure!(is_built_in, "{path} can't be loaded; only JSON and search are built in");
    Ok(path.clone())
}

/// Redis's certificates are no counterpart of ours: a client certificate of the same authority
/// would make its holder a peer, to whom no user's rules apply.
fn no_tls_port(values: &[String]) -> anyhow::Result<String> {
    let port = text(values)?;
    ensure!(port == "0", "use --port, with SAGE_TLS_CERT, SAGE_TLS_KEY and SAGE_TLS_CA");
    Ok(port)
}

/// SageDB speaks TLS 1.2 and 1.3, which is also what an empty list means in Redis.
fn allows_our_protocols(list: &str) -> bool {
    let allows = |version| list.split_whitespace().any(|allowed| allowed == version);
    list.is_empty() || (allows("tlsv1.2") && allows("tlsv1.3"))
}

fn policy(values: &[String]) -> anyhow::Result<String> {
    settings::normalize(MAXMEMORY_POLICY, &text(values)?).map_err(|reason| anyhow!(reason))
}

fn size(values: &[String]) -> anyhow::Result<String> {
    Ok(bytes(&text(values)?)?.to_string())
}

/// A number of bytes. In Redis, `1k` is 1,000, and `1kb` is 1,024.
fn bytes(size: &str) -> anyhow::Result<u64> {
    let mut size = size.to_ascii_lowercase();
    for (unit, zeros) in [('k', "000"), ('m', "000000"), ('g', "000000000")] {
        if let Some(number) = size.strip_suffix(unit) {
            size = format!("{number}{zeros}");
        }
    }
    Ok(parse_bytes(&size)?)
}

fn log_filter(values: &[String]) -> anyhow::Result<String> {
    let level = match &*text(values)?.to_ascii_lowercase() {
        "debug" => "info,sagedb=debug",
        "verbose" | "notice" => "info",
        "warning" => "warn",
        "nothing" => "off",
        _ => bail!("expected debug, verbose, notice, warning or nothing"),
    };
    Ok(format!("{level},openraft=error"))
}

/// The one address that a node listens on.
fn address(values: &[String]) -> anyhow::Result<String> {
    let mut addresses = Vec::new();
    for host in values.iter().flat_map(|value| value.split_whitespace()) {
        // A dash marks an address that may be missing.
        let host = match host.trim_start_matches('-') {
            "*" => "0.0.0.0",
            "::*" => "::",
            host => host,
        };
        addresses.extend((host, 0).to_socket_addrs()?.map(|socket| socket.ip()).min());
    }

    // IPv4 sorts first, and our `::` includes it.
    addresses.sort_unstable();
    let first = addresses.first().context("expected an address")?;
    if first.is_unspecified() && addresses.contains(&Ipv6Addr::UNSPECIFIED.into()) {
        return Ok("::".to_owned());
    }
    let is_enough =
        first.is_unspecified() || addresses.len() == 1 || addresses.iter().all(IpAddr::is_loopback);
    ensure!(is_enough, "name one address, or * for all");
    Ok(first.to_string())
}
