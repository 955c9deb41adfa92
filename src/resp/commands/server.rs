//! Commands about the settings of the cluster and of this node, and about its activity.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use keyspace::encoding::number;
use keyspace::redis::error::CommandError;
use keyspace::redis::glob::{Pattern, Steps};
use keyspace::redis::reply::Reply;
use sagedb_protocol::settings::{self, KEYSPACE_EVENTS};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::settings::SettingChanges;
use sagedb_types::timeouts::distance;
use sagedb_users::denials;
use sagedb_users::user::ADMIN_COMMAND;
use tokio::time::sleep;

use crate::backend::{CoordinatorApi, Kv, SaveRules, SlowCommand};
use crate::resp::RespServer;
use crate::resp::activity::SLOW_ENTRIES_MAX;
use crate::resp::call::{LocalCall, map};
use crate::resp::commands::Client;
use crate::resp::pace::pace;

/// How long `CONFIG GET` waits for the newest cluster settings.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a node looks for a change of `notify-keyspace-events` in its own memory.
const EVENTS_INTERVAL: Duration = Duration::from_millis(100);
/// The parameters of one node that can be set.
const DENIAL_ENTRIES: &str = "acllog-max-len";
const PROTECTED_MODE: &str = "protected-mode";
const SLOW_MICROS: &str = "slowlog-log-slower-than";
const SLOW_ENTRIES: &str = "slowlog-max-len";
const TRACKED_KEYS: &str = "tracking-table-max-keys";
/// Parameters that have no effect here. For example, scripts don't block other clients.
const TUNING: &[&[u8]] = &[
    b"*-max-listpack-*",
    b"*-max-ziplist-*",
    b"*-max-intset-*",
    b"busy-reply-threshold",
    b"hz",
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

/// The valid arguments of one `CONFIG SET`.
#[derive(Default)]
struct ConfigChanges<'a> {
    cluster: SettingChanges,
    password: Option<&'a [u8]>,
    is_protected: Option<bool>,
    numbers: Vec<(&'a AtomicI64, i64)>,
    save_rules: Option<SaveRules>,
}

impl Client {
    /// `SLOWLOG`
    pub(super) fn slowlog(&self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let log = &self.server.activity.slow;
        let count = match call.args.get(2) {
            Some(count) => number::integer(count),
            None => Some(10),
        };

        match (&call.arg(1)?.to_ascii_lowercase()[..], &call.args[2..], count) {
            (b"get", [] | [_], Some(count @ -1..)) => {
                // A count of -1 asks for all entries.
                let count = usize::try_from(count).unwrap_or(usize::MAX);
                let newest = log.commands(self.user()).into_iter().take(count);
                Ok(Reply::Array(newest.map(|command| slow_entry(&command)).collect()))
            }
            (b"get", [_], _) => {
                Err(CommandError::error("count should be greater than or equal to -1"))
            }
            (b"len", [], _) => Ok(Reply::count(log.commands(self.user()).len())),
            (b"reset", [], _) => {
                log.reset(self.user());
                Ok(Reply::OK)
            }
            _ => Err(call.unknown_subcommand()),
        }
    }

    /// `CONFIG`
    pub(super) async fn config(&mut self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        match (&call.arg(1)?.to_ascii_lowercase()[..], call.args[2..].as_chunks()) {
            (b"get", _) => {
                let parameters = self.parameters();
                let mut matched: BTreeSet<&str> = BTreeSet::new();
                let mut steps = Steps::default();
                for pattern in &call.args[2..] {
                    let pattern = Pattern::new(&pattern.to_ascii_lowercase(), &mut steps)?;
                    for &name in parameters.keys() {
                        if pattern.matches(name.as_bytes(), &mut steps) {
                            matched.insert(name);
                        }
                    }
                    pace(&mut steps).await;
                }

                // Another node may just have changed a cluster setting.
                if settings::names().any(|name| matched.contains(name)) {
                    self.server.refresh_settings(SETTINGS_TIMEOUT).await;
                }
                let mut values = self.parameters();
                values.retain(|name, _| matched.contains(name));
                Ok(map(values.into_iter().map(|(name, value)| (name, Reply::bulk(value)))))
            }
            (b"set", (pairs @ [_, ..], [])) => self.set_parameters(pairs).await.map(|()| Reply::OK),
            (b"set", ([_, ..], _)) => Err(CommandError::syntax()),
            (b"set", _) => Err(CommandError::arity("config|set")),
            (b"resetstat", _) => {
                self.server.activity.reset();
                Ok(Reply::OK)
            }
            _ => Err(call.unknown_subcommand()),
        }
    }

    /// All parameters that `CONFIG GET` shows, with their values.
    fn parameters(&self) -> BTreeMap<&'static str, String> {
        let server = &self.server;
        let cluster = server.kv.settings();
        let cluster = settings::names().map(|name| (name, cluster.get(name)));
        let constants = PARAMETERS.iter().map(|(name, value)| (*name, (*value).to_owned()));

        let yes_or_no = |is_on| if is_on { "yes" } else { "no" }.to_owned();
        let variables = [
            (PROTECTED_MODE, yes_or_no(server.options.is_protected.load(Relaxed))),
            (SLOW_MICROS, server.activity.slow_micros.load(Relaxed).to_string()),
            (SLOW_ENTRIES, server.activity.slow_entries.load(Relaxed).to_string()),
            (DENIAL_ENTRIES, denials::LOG_ENTRIES.load(Relaxed).to_string()),
            (TRACKED_KEYS, server.broker.tracking.keys_max.load(Relaxed).to_string()),
            ("availability-zone", server.node.advertising.options.zone.clone().unwrap_or_default()),
            ("cluster-enabled", yes_or_no(self.about.endpoint.replica.is_some())),
            ("maxclients", (server.options.statistics)().clients_max.to_string()),
            ("maxmemory", server.kv.memory(None).max.to_string()),
            ("proto-max-bulk-len", server.options.max_value_bytes.to_string()),
        ];
        let timeout = server.options.parameters.get("timeout");
        let timeout = timeout.map(|seconds| ("timeout", seconds.to_string()));
        let path = server.saves().ok().map(|saves| saves.path());
        let file = [
            ("dir", path.and_then(Path::parent).map(Path::as_os_str)),
            ("dbfilename", path.and_then(Path::file_name)),
        ];
        let file =
            file.into_iter().filter_map(|(name, text)| Some((name, text?.display().to_string())));
        let rules = server.save_rules().map(|rules| ("save", rules.lock().to_string()));
        constants.chain(timeout).chain(file).chain(rules).chain(variables).chain(cluster).collect()
    }

    /// `CONFIG SET`. An invalid argument or a missing right changes nothing. The changes that can
    /// fail in an outage come first.
    async fn set_parameters(&mut self, pairs: &[[Bytes; 2]]) -> Result<(), CommandError> {
        let server = Arc::clone(&self.server);
        let current = self.parameters();
        let mut changes = ConfigChanges::default();
        let failed = |name, reason: &str| {
            let name = LocalCall::show(name);
            CommandError::error(format!(
                "CONFIG SET failed (possibly related to argument '{name}') - {reason}"
            ))
        };

        // Check all arguments before the first change.
        let mut names = BTreeSet::new();
        for [name, _] in pairs {
            if !names.insert(name.to_ascii_lowercase()) {
                return Err(failed(name, "duplicate parameter"));
            }
        }
        for [name, value] in pairs {
            let lower = String::from_utf8_lossy(name).to_lowercase();
            changes
                .add(&server, &current, &lower, value)
                .map_err(|reason| failed(name, &reason))?;
        }
        if changes.password.is_some() || changes.is_protected.is_some() {
            self.check_admin()?;
        }

        let old_events = server.kv.settings().given(KEYSPACE_EVENTS);
        self.change_settings(&changes.cluster).await?;
        if let Some(password) = changes.password {
            self.require_password(password).await?;
        }
        if let Some(events) = changes.cluster.changes.get(KEYSPACE_EVENTS) {
            server.broker.update_events(&server.kv, self.deadline).await?;
            if *events != old_events {
                // Give the other ports time to apply it before this client's next write.
                sleep(2 * EVENTS_INTERVAL + distance::farthest()).await;
            }
        }
        if let Some(is_on) = changes.is_protected {
            server.options.is_protected.store(is_on, Relaxed);
        }
        if let Some((rules, changed)) = server.save_rules().zip(changes.save_rules) {
            *rules.lock() = changed;
        }
        for (parameter, number) in changes.numbers {
            parameter.store(number, Relaxed);
        }

        // `tracking-table-max-keys` may be lower now.
        server.broker.tracking.shrink();
        Ok(())
    }

    /// Stores cluster settings. Programs set what they need at their start. So setting the values
    /// that are already in force succeeds, even if a change would be refused.
    async fn change_settings(&self, changes: &SettingChanges) -> Result<(), CommandError> {
        if changes.changes.is_empty() {
            return Ok(());
        }

        let kv = &self.server.kv;
        let is_unchanged = || {
            let current = kv.settings();
            changes.changes.iter().all(|(name, value)| *value == Some(current.get(name)))
        };

        // Applications choose their own events, which can neither delete nor reveal a key.
        let needs_admin = changes.changes.keys().any(|name| name != KEYSPACE_EVENTS);
        if needs_admin && !self.may_call(ADMIN_COMMAND) {
            kv.read_settings(self.deadline).await?;
            return if is_unchanged() { Ok(()) } else { self.check_admin() };
        }

        // A change needs every shard, but a program must start while one is down.
        if !needs_admin {
            kv.read_settings(self.deadline).await?;
            if is_unchanged() && kv.settings().stored().contains_key(KEYSPACE_EVENTS) {
                return Ok(());
            }
        }

        match kv.change_settings(changes, self.deadline).await {
            Ok(_) => {
                let user = self.context.login.as_ref().map(|login| &*login.account.user.name);
                let change = &changes.changes;
                tracing::info!(user, from = %self.remote_ip(), ?change, "a change of settings");
                Ok(())
            }
            Err(Error::ChangeRefused { .. }) if is_unchanged() => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

impl<'a> ConfigChanges<'a> {
    /// Adds a parameter with a name in lower case, or returns why it can't have this value.
    fn add(
        &mut self,
        server: &'a RespServer,
        current: &BTreeMap<&str, String>,
        name: &str,
        value: &'a [u8],
    ) -> Result<(), String> {
        let text = || str::from_utf8(value).map_err(|_| "argument must be valid UTF-8");
        let mut add_number = |parameter, min: i64, max: i64| match number::integer(value) {
            Some(number) if (min..=max).contains(&number) => {
                self.numbers.push((parameter, number));
                Ok(())
            }
            _ => Err(format!("argument must be between {min} and {max} inclusive")),
        };

        match name {
            DENIAL_ENTRIES => add_number(&denials::LOG_ENTRIES, 0, SLOW_ENTRIES_MAX)?,
            SLOW_MICROS => add_number(&server.activity.slow_micros, -1, i64::MAX)?,
            SLOW_ENTRIES => add_number(&server.activity.slow_entries, 0, SLOW_ENTRIES_MAX)?,
            TRACKED_KEYS => add_number(&server.broker.tracking.keys_max, 0, i64::MAX)?,
            PROTECTED_MODE => match &value.to_ascii_lowercase()[..] {
                b"yes" => self.is_protected = Some(true),
                b"no" => self.is_protected = Some(false),
                _ => return Err("argument must be 'yes' or 'no'".into()),
            },
            "save" if server.save_rules().is_some() => self.save_rules = Some(text()?.parse()?),
            "requirepass" => self.password = Some(value),
            _ if settings::names().any(|setting| setting == name) => {
                let value = settings::normalize(name, text()?)?;
                self.cluster.changes.insert(name.to_owned(), Some(value));
            }
            _ if is_tuning(name.as_bytes())
                || current.get(name).is_some_and(|current| current.as_bytes() == value) => {}
            _ => return Err("can't set immutable config; see the flags in sage node --help".into()),
        }
        Ok(())
    }
}

impl RespServer {
    /// Gives the parameters of this port the values that the process has started with.
    pub(in crate::resp) fn apply_parameters(&self) {
        for (name, parameter) in [
            (DENIAL_ENTRIES, &denials::LOG_ENTRIES),
            (SLOW_MICROS, &self.activity.slow_micros),
            (SLOW_ENTRIES, &self.activity.slow_entries),
            (TRACKED_KEYS, &self.broker.tracking.keys_max),
        ] {
            if let Some(value) = self.options.parameters.get(name) {
                parameter.store(*value, Relaxed);
            }
        }
    }

    /// Applies each change of `notify-keyspace-events` at all ports of the node. Never returns.
    pub(in crate::resp) async fn follow_event_classes(&self) {
        let mut applied = None;
        loop {
            sleep(EVENTS_INTERVAL).await;

            // This compares the version, too: a port may have applied a value in between.
            let settings = Some(self.kv.settings());
            if settings == applied {
                continue;
            }

            let deadline = Deadline::after(distance::timeout(SETTINGS_TIMEOUT));
            let updates: Vec<_> =
                self.ports().map(|port| port.broker.update_events(&self.kv, deadline)).collect();
            if join_all(updates).await.iter().all(Result::is_ok) {
                applied = settings;
            }
        }
    }
}

fn slow_entry(command: &SlowCommand) -> Reply {
    Reply::Array(vec![
        Reply::count(command.id),
        Reply::count(command.ended / 1000),
        Reply::count(command.took.as_micros()),
        Reply::Array(command.args.iter().cloned().map(Reply::Bulk).collect()),
        Reply::bulk(command.address.to_string()),
        Reply::Bulk(command.client_name.clone()),
    ])
}

fn is_tuning(name: &[u8]) -> bool {
    let mut steps = Steps::default();
    TUNING.iter().any(|pattern| {
        Pattern::new(pattern, &mut steps).is_ok_and(|pattern| pattern.matches(name, &mut steps))
    })
}
