//! Commands about the settings and the activity of this node.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use keyspace::effect::Message;
use keyspace::encoding::number;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::glob::{Pattern, Steps};
use keyspace::redis::reply::Reply;
use tokio::task::coop::unconstrained;

use crate::backend::{RedisKv, SlowCommand};
use crate::limits::REQUEST_TIMEOUT_MAX;
use crate::resp::RespServer;
use crate::resp::activity::SLOW_ENTRIES_MAX;
use crate::resp::call::{LocalCall, map};
use crate::resp::pace::pace;
use crate::resp::session::RespSession;
use crate::scripts::ScriptHost;
use crate::types::deadline::Deadline;
use crate::users::{User, denials};

/// The parameters that can be set.
const EVENTS: &str = "notify-keyspace-events";
const DENIAL_ENTRIES: &str = "acllog-max-len";
const SLOW_MICROS: &str = "slowlog-log-slower-than";
const SLOW_ENTRIES: &str = "slowlog-max-len";
/// Parameters that have no effect here. For example, scripts don't block other clients.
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

impl<K: RedisKv> RespSession<K> {
    /// `WAIT replicas timeout`, and `WAITAOF local replicas timeout`. A follower acknowledges only
    /// what is on its disk, so both count the same.
    pub(super) async fn wait(&self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let numbers: Vec<i64> =
            (1..call.args.len()).map(|at| call.integer(at)).collect::<Result<_, _>>()?;
        let (local, &[wanted, timeout]) =
            numbers.split_last_chunk().ok_or_else(CommandError::syntax)?;
        let timeout =
            u64::try_from(timeout).map_err(|_| CommandError::error("timeout is negative"))?;
        let timeout =
            if timeout == 0 { REQUEST_TIMEOUT_MAX } else { Duration::from_millis(timeout) };
        let until = Deadline::after(timeout.min(REQUEST_TIMEOUT_MAX));
        let copies = Reply::count(
            self.server.copies(wanted.try_into().unwrap_or(0), until, self.deadline).await?,
        );
        Ok(if local.is_empty() { copies } else { Reply::Array(vec![Reply::Integer(1), copies]) })
    }

    /// `SLOWLOG`
    pub(super) fn slowlog(&self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let log = &self.server.options.slow_log;
        let count = call.args.get(2).map_or(Some(10), |it| number::integer(it));
        match (&call.arg(1)?.to_ascii_lowercase()[..], &call.args[2..], count) {
            (b"get", [] | [_], Some(count @ -1..)) => {
                let newest = log
                    .commands(self.user())
                    .into_iter()
                    .take(count.try_into().unwrap_or(usize::MAX));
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
                let mut known = BTreeSet::new();
                let mut steps = Steps::default();
                for pattern in &call.args[2..] {
                    let pattern = Pattern::new(&pattern.to_ascii_lowercase(), &mut steps)?;
                    known.extend(
                        parameters.iter().filter(|it| pattern.matches(it.0.as_bytes(), &mut steps)),
                    );
                    pace(&mut steps).await;
                }
                Ok(map(known.into_iter().map(|(name, value)| (*name, Reply::bulk(value)))))
            }
            (b"set", (pairs @ [_, ..], [])) => {
                for [name, value] in pairs {
                    self.set_parameter(name, value).await?;
                }
                Ok(Reply::OK)
            }
            (b"set", _) => Err(CommandError::arity("config|set")),
            (b"resetstat", _) => {
                self.server.activity.reset();
                Ok(Reply::OK)
            }
            _ => Err(call.unknown_subcommand()),
        }
    }

    fn parameters(&self) -> Vec<(&'static str, String)> {
        let server = &self.server;
        let memory = self.server.kv.memory();
        let constants = PARAMETERS.iter().map(|(name, value)| (*name, (*value).to_owned()));
        let variables = [
            (EVENTS, server.broker.events()),
            (SLOW_MICROS, server.activity.slow_micros.load(Relaxed).to_string()),
            (SLOW_ENTRIES, server.activity.slow_entries.load(Relaxed).to_string()),
            (DENIAL_ENTRIES, denials::LOG_ENTRIES.load(Relaxed).to_string()),
            ("availability-zone", server.discovery.options.zone.clone().unwrap_or_default()),
            ("maxmemory", memory.max.to_string()),
            ("maxmemory-policy", memory.policy.name().to_owned()),
            ("proto-max-bulk-len", server.options.max_value_bytes.to_string()),
        ];
        constants.chain(variables).collect()
    }

    async fn set_parameter(&mut self, name: &Bytes, value: &Bytes) -> Result<(), CommandError> {
        let server = &self.server;
        let lower = String::from_utf8_lossy(name).to_lowercase();
        let failed = |why: &str| {
            CommandError::error(format!(
                "CONFIG SET failed (possibly related to argument '{}') - {why}",
                LocalCall::show(name)
            ))
        };
        let (setting, range) = match &*lower {
            EVENTS => {
                return server.broker.set_events(&server.kv, value, self.deadline).await;
            }
            "requirepass" => return self.require_password(value).await,
            DENIAL_ENTRIES => (&denials::LOG_ENTRIES, 0..=SLOW_ENTRIES_MAX),
            SLOW_MICROS => (&server.activity.slow_micros, -1..=i64::MAX),
            SLOW_ENTRIES => (&server.activity.slow_entries, 0..=SLOW_ENTRIES_MAX),
            _ if is_tuning(name)
                || self.parameters().iter().any(|it| it.0 == lower && it.1 == *value) =>
            {
                return Ok(());
            }
            _ => {
                return Err(failed(
                    "can't set immutable config; see the flags in sage node --help",
                ));
            }
        };
        let invalid = || {
            failed(&format!(
                "argument must be between {} and {} inclusive",
                range.start(),
                range.end()
            ))
        };
        setting.store(
            number::integer(value).filter(|it| range.contains(it)).ok_or_else(invalid)?,
            Relaxed,
        );
        Ok(())
    }
}

impl<K: RedisKv> ScriptHost for RespServer<K> {
    fn receivers(&self, message: &Message) -> usize {
        self.broker.receivers(message)
    }

    fn inspect(
        &self,
        args: &[Bytes],
        user: Option<&User>,
        deadline: Option<Instant>,
    ) -> Result<Reply, CommandError> {
        let call = LocalCall { args };
        if call.is(0, "info") {
            return Ok(Reply::bulk(self.show_info(
                &call,
                user,
                None,
                self.last_statistics().as_deref(),
            )));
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
        Pattern::new(pattern, &mut steps).is_ok_and(|it| it.matches(name, &mut steps))
    })
}
