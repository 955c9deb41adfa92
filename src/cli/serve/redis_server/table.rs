//! What each Redis directive means here. `docs/container.md` has the same table.
//!
//! A directive that is not listed is refused, because it may protect data or restrict clients.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, ToSocketAddrs};

use anyhow::{Context, anyhow, bail, ensure};
use keyspace::redis::glob::{Pattern, Steps};
use keyspace::redis::names::DATABASES;
use sagedb_protocol::settings::{self, MAXMEMORY_POLICY};
use sagedb_types::units::parse_bytes;

use self::Meaning::{Flag, Only, Other, Persistence, Tuning};
use super::directives::Directive;

/// Patterns of names, and their meaning.
const TABLE: &[(&str, Meaning)] = &[
    ("port", Flag("port", text)),
    ("bind", Flag("listen", address)),
    ("dir", Flag("data", text)),
    ("requirepass", Flag("requirepass", text)),
    ("aclfile", Flag("users", text)),
    ("maxmemory", Flag("max-memory", size)),
    ("maxmemory-policy", Flag("max-memory-policy", policy)),
    ("notify-keyspace-events", Flag("notify-keyspace-events", text)),
    ("loglevel", Other(log_filter)),
    ("protected-mode", Other(yes_or_no)),
    ("databases", Other(databases)),
    ("daemonize cluster-enabled", Only("no")),
    ("timeout latency-monitor-threshold", Only("0")),
    ("logfile", Only("")),
    ("slowlog-log-slower-than", Only("10000")),
    ("slowlog-max-len acllog-max-len", Only("128")),
    ("save dbfilename rdb* stop-writes-on-bgsave-error *append* *aof-*", Persistence),
    ("*-max-listpack-* *-max-ziplist-* *-max-intset-* list-compress-depth", Tuning),
    ("hll-* stream-node-* array-* lazyfree-* maxmemory-samples active* jemalloc-*", Tuning),
    ("*hz io-threads* tcp-* client-output-buffer-limit disable-thp oom-score-*", Tuning),
    ("lua-time-limit busy-reply-threshold repl-* replica-* masterauth", Tuning),
    ("pidfile supervised always-show-logo *proc-title* locale-collate", Tuning),
];

/// Checks the values of a directive, and converts them to ours.
type Convert = fn(&[String]) -> anyhow::Result<String>;

#[derive(Clone, Copy)]
enum Meaning {
    /// It sets this flag of `sage node`.
    Flag(&'static str, Convert),
    /// It applies, but not through a flag of `sage node`.
    Other(Convert),
    /// SageDB behaves as Redis does with this value, and refuses any other.
    Only(&'static str),
    /// It is needless, because every write is durable.
    Persistence,
    /// It concerns Redis internals that SageDB doesn't have.
    Tuning,
}

/// The directives of one start, by their meaning.
#[derive(Default, Debug)]
pub(super) struct Translation {
    /// The flags of `sage node`, without dashes.
    pub(super) flags: BTreeMap<&'static str, String>,
    pub(super) other: BTreeMap<String, String>,
    pub(super) persistence: BTreeMap<String, String>,
    pub(super) tuning: BTreeSet<String>,
}

/// Looks up each directive. The error names all that are refused.
pub(super) fn translate(directives: Vec<Directive>) -> anyhow::Result<Translation> {
    // The last directive of a name counts, so a flag overrides the file.
    let last: BTreeMap<_, _> =
        directives.into_iter().map(|Directive { name, values }| (name, values)).collect();

    let mut translation = Translation::default();
    let mut refused = Vec::new();
    for (name, values) in last {
        if let Err(reason) = translation.add(name.clone(), &values) {
            // `--requirepass=secret` is a common mistake, and the log must not have its value.
            let shown = name.split_inclusive('=').next().unwrap_or_default();
            refused.push(format!("--{shown}: {reason}"));
        }
    }
    ensure!(refused.is_empty(), "{}", refused.join("; "));

    // An empty value, such as the password of an unset variable, means none.
    translation.flags.retain(|_, value| !value.is_empty());
    // Redis accepts a policy without a limit.
    if translation.flags.get("max-memory").is_some_and(|bytes| bytes == "0") {
        translation.flags.remove("max-memory-policy");
    }
    Ok(translation)
}

impl Translation {
    fn add(&mut self, name: String, values: &[String]) -> anyhow::Result<()> {
        ensure!(!name.contains('='), "write a space between the name and the value");
        match meaning_of(&name).context("SageDB has no such option, so remove it")? {
            Flag(flag, convert) => _ = self.flags.insert(flag, convert(values)?),
            Other(convert) => _ = self.other.insert(name, convert(values)?),
            Only(value) => {
                ensure!(text(values)?.eq_ignore_ascii_case(value), "only {value:?} is supported");
            }
            // In `--appendonly $UNSET --requirepass secret`, the password must not be ignored.
            Persistence | Tuning if values.iter().any(|value| value.starts_with("--")) => {
                bail!("its value is missing");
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

fn policy(values: &[String]) -> anyhow::Result<String> {
    settings::normalize(MAXMEMORY_POLICY, &text(values)?).map_err(|reason| anyhow!(reason))
}

/// A number of bytes. In Redis, `1k` is 1,000, and `1kb` is 1,024.
fn size(values: &[String]) -> anyhow::Result<String> {
    let mut size = text(values)?.to_ascii_lowercase();
    for (unit, zeros) in [('k', "000"), ('m', "000000"), ('g', "000000000")] {
        if let Some(number) = size.strip_suffix(unit) {
            size = format!("{number}{zeros}");
        }
    }
    Ok(parse_bytes(&size)?.to_string())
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
