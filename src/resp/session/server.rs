//! Commands that tell something about the server or the connection.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use tokio::task::coop::unconstrained;

use crate::api::RedisKv;
use crate::metrics::resident_memory;
use crate::resp::Server;
use crate::resp::call::Call;
use crate::resp::pace::pace;
use crate::resp::session::Session;
use crate::scripts::{Node, REDIS_VERSION};
use crate::types::eviction::MemoryReport;
use crate::types::host;
use crate::types::status::Role;
use crate::users::User;
use keyspace::command::{Access, Command, Keys};
use keyspace::commands;
use keyspace::effect::Message;
use keyspace::error::{Abort, CommandError};
use keyspace::glob::{Pattern, Steps};
use keyspace::reply::Reply;

/// How long the number of copies is used again. To count them, all replicas are asked.
const COPIES_KNOWN: Duration = Duration::from_secs(10);

/// How long after its start a server may say that it is loading. After that, a group without a
/// leader must not keep clients away from the others.
const LOADING_SECS_MAX: u64 = 60;

/// The parameter for keyspace events, the only one that can be set.
const EVENTS: &str = "notify-keyspace-events";
/// Parameters without a meaning here. Nobody waits for another client's script, for example.
const TUNING: &[&[u8]] = &[
    b"*-max-listpack-*",
    b"*-max-ziplist-*",
    b"*-max-intset-*",
    b"busy-reply-threshold",
    b"lazyfree-*",
    b"list-compress-depth",
    b"lua-time-limit",
    b"stream-node-max-*",
];
/// The constant parameters that programs read at their start, and their values.
const PARAMETERS: &[(&str, &str)] = &[
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("databases", "16"),
    ("save", ""),
    ("timeout", "0"),
];

impl<K: RedisKv> Session<K> {
    /// `ACL WHOAMI`
    pub(super) fn acl(&self, call: &Call<'_>) -> Result<Reply, CommandError> {
        if !call.is(1, "whoami") {
            return Err(call.unknown_subcommand());
        }
        Ok(Reply::bulk(self.about().user_name()))
    }

    /// `WAIT replicas timeout`. Returns how many copies each write has, besides that of the leader,
    /// once its client has the reply: the majority of the smallest group.
    pub(super) async fn copies(&self, call: &Call<'_>) -> Result<Reply, CommandError> {
        call.integer(1)?;
        call.integer(2)?;
        let counted = *self.server.copies.lock();
        if let Some((at, copies)) = counted
            && at.elapsed() < COPIES_KNOWN
        {
            return Ok(Reply::count(copies));
        }
        let mut voters: BTreeMap<String, usize> = BTreeMap::new();
        for member in self.server.kv.members(self.deadline).await? {
            if member.role != Some(Role::Learner) {
                *voters.entry(member.group).or_default() += 1;
            }
        }
        let copies = voters.into_values().min().unwrap_or(0) / 2;
        *self.server.copies.lock() = Some((host::now(), copies));
        Ok(Reply::count(copies))
    }

    /// `CONFIG`
    pub(super) async fn config(&self, call: &Call<'_>) -> Result<Reply, CommandError> {
        let (broker, memory) = (&self.server.broker, self.server.kv.memory());
        let constants = PARAMETERS.iter().map(|(name, value)| (*name, (*value).to_owned()));
        let parameters: Vec<_> = constants
            .chain([(EVENTS, broker.events()), ("maxmemory", memory.max.to_string())])
            .chain([("maxmemory-policy", memory.policy.name().to_owned())])
            .collect();
        match () {
            () if call.is(1, "get") => {
                let (mut known, mut steps) = (BTreeSet::new(), Steps::default());
                for pattern in &call.args[2..] {
                    let pattern = Pattern::new(&pattern.to_ascii_lowercase(), &mut steps)?;
                    let all = parameters.iter();
                    known.extend(
                        all.filter(|(name, _)| pattern.matches(name.as_bytes(), &mut steps)),
                    );
                    pace(&mut steps).await;
                }
                let pair = |(name, value): &(&str, String)| {
                    (Reply::bulk(*name), Reply::bulk(value.as_str()))
                };
                Ok(Reply::Map(known.into_iter().map(pair).collect()))
            }
            () if call.is(1, "set") && call.is(2, EVENTS) => {
                self.check_admin()?;
                broker.set_events(&self.server.kv, call.arg(3)?, self.deadline).await?;
                Ok(Reply::OK)
            }
            () if call.is(1, "set") && is_set(&parameters, &call.args[2..]) => Ok(Reply::OK),
            () if call.is(1, "set") => {
                let name = call.arg(2)?.escape_ascii();
                Err(CommandError::error(format!(
                    "CONFIG SET failed (possibly related to argument '{name}') - can't set immutable config; see the flags in sage node --help"
                )))
            }
            () if call.is(1, "resetstat") => Ok(Reply::OK),
            () => Err(call.unknown_subcommand()),
        }
    }
}

impl<K: RedisKv> Server<K> {
    /// `INFO`
    pub(super) fn info(&self, call: &Call<'_>) -> String {
        let version = crate::types::program::version();
        let (connected, blocked) = {
            let clients = self.clients.lock();
            (clients.len(), clients.values().filter(|client| client.is_blocked).count())
        };
        let uptime = self.started.elapsed().as_secs();
        let days = uptime / (24 * 60 * 60);
        let is_isolated = self.is_isolated();
        let MemoryReport { max, policy, evicted_keys } = self.kv.memory();
        // Some clients wait for this before they subscribe. They must not wait at an isolated node.
        let is_loading =
            uptime < LOADING_SECS_MAX && !is_isolated && self.kv.ready().reason.is_some();
        let sections = [
            (
                "Server",
                format!(
                    "redis_version:{REDIS_VERSION}\r\nserver_name:sagedb\r\nsagedb_version:{version}\r\nredis_mode:standalone\r\narch_bits:64\r\nuptime_in_seconds:{uptime}\r\nuptime_in_days:{days}\r\n"
                ),
            ),
            ("Clients", format!("connected_clients:{connected}\r\nblocked_clients:{blocked}\r\n")),
            (
                "Memory",
                format!(
                    "used_memory:{}\r\nused_memory_rss:{}\r\nmaxmemory:{max}\r\nmaxmemory_policy:{}\r\nnumber_of_cached_scripts:{}\r\n",
                    heap::bytes_in_use(),
                    resident_memory().unwrap_or_default(),
                    policy.name(),
                    self.scripts.lock().len()
                ),
            ),
            (
                "Stats",
                format!(
                    "total_connections_received:{}\r\ntotal_commands_processed:{}\r\nevicted_keys:{evicted_keys}\r\n",
                    self.last_client.load(Relaxed),
                    self.commands.load(Relaxed)
                ),
            ),
            ("Persistence", format!("loading:{}\r\naof_enabled:1\r\n", u8::from(is_loading))),
            ("Replication", "role:master\r\nconnected_slaves:0\r\n".into()),
            (
                "Cluster",
                format!("cluster_enabled:0\r\nsagedb_isolated:{}\r\n", u8::from(is_isolated)),
            ),
        ];
        let is_wanted = |name: &str| {
            let all = ["all", "default", "everything"];
            call.args.len() == 1
                || (1..call.args.len())
                    .any(|at| call.is(at, name) || all.iter().any(|all| call.is(at, all)))
        };
        let sections = sections.iter().filter(|(name, _)| is_wanted(name));
        let sections: Vec<_> = sections.map(|(name, text)| format!("# {name}\r\n{text}")).collect();
        sections.join("\r\n")
    }
}

impl<K: RedisKv> Node for Server<K> {
    fn receivers(&self, message: &Message) -> usize {
        self.broker.receivers(message)
    }

    fn inspect(
        &self,
        args: &[Bytes],
        user: Option<&User>,
        deadline: Option<Instant>,
    ) -> Result<Reply, CommandError> {
        let call = Call { args };
        if call.is(0, "info") {
            return Ok(Reply::bulk(self.info(&call)));
        }
        // It only yields now and then, and waits for nothing.
        let mut shown = pin!(unconstrained(self.show_subscriptions(&call, user)));
        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            if let Some(reply) = shown.as_mut().now_or_never() {
                return reply;
            }
        }
        Err(Abort::Timeout.into())
    }
}

/// Whether a parameter has this value already, or no meaning here.
fn is_set(parameters: &[(&str, String)], words: &[Bytes]) -> bool {
    let [name, value] = words else { return false };
    let is_same = |(other, held): &(&str, String)| {
        name.eq_ignore_ascii_case(other.as_bytes()) && value == held.as_bytes()
    };
    let mut steps = Steps::default();
    let is_tuning = |pattern: &&[u8]| {
        Pattern::new(pattern, &mut steps).is_ok_and(|pattern| pattern.matches(name, &mut steps))
    };
    parameters.iter().any(is_same) || TUNING.iter().any(is_tuning)
}

/// `COMMAND`. Without `COMMAND DOCS`, `redis-cli` shows the help that it brings along.
pub(super) fn command(call: &Call<'_>) -> Result<Reply, CommandError> {
    let find = |word: &Bytes| commands::find(word);
    match () {
        () if call.args.len() == 1 => Ok(Reply::Array(commands::all().map(describe).collect())),
        () if call.is(1, "count") => Ok(Reply::count(commands::all().len())),
        () if call.is(1, "list") => {
            let pattern = match &call.args[2..] {
                [] => &b"*"[..],
                [_, _, pattern] if call.is(2, "filterby") && call.is(3, "pattern") => pattern,
                _ => return Err(CommandError::syntax()),
            };
            let mut steps = Steps::default();
            let pattern = Pattern::new(pattern, &mut steps)?;
            let names = commands::all().map(|command| command.name);
            let shown = names.filter(|name| pattern.matches(name.as_bytes(), &mut steps));
            Ok(Reply::Array(shown.map(Reply::bulk).collect()))
        }
        () if call.is(1, "info") => {
            let words = call.args[2..].iter();
            let found = words.map(|word| find(word).map_or(Reply::NilArray, describe));
            Ok(Reply::Array(found.collect()))
        }
        () if call.is(1, "getkeys") => {
            let words = &call.args[2..];
            let command = words.first().and_then(find);
            let command =
                command.ok_or_else(|| CommandError::error("Invalid command specified"))?;
            command.check_arity(words).map_err(|_| {
                CommandError::error("Invalid number of arguments specified for command")
            })?;
            let keys: Vec<Reply> = command.keys_of(words).cloned().map(Reply::Bulk).collect();
            if keys.is_empty() && command.keys.2 >= 0 {
                return Err(CommandError::error("The command has no key arguments"));
            }
            Ok(Reply::Array(keys))
        }
        () => Err(call.unknown_subcommand()),
    }
}

/// A command as `COMMAND INFO` shows it.
fn describe(command: &'static Command) -> Reply {
    let Keys(first, last, step) = command.keys;
    let kind = if command.access > Access::Read { "write" } else { "readonly" };
    let movable = (command.keys.2 < 0).then_some("movablekeys");
    let flags = [kind].into_iter().chain(movable).map(|flag| Reply::Status(flag.into()));
    let nothing = || Reply::Array(Vec::new());
    Reply::Array(vec![
        Reply::bulk(command.name),
        Reply::Integer(command.arity),
        Reply::Set(flags.collect()),
        Reply::Integer(first),
        Reply::Integer(last),
        Reply::Integer(step.max(0)),
        nothing(),
        nothing(),
        nothing(),
        nothing(),
    ])
}
