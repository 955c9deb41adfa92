//! Blocking commands, such as `BLPOP` and `XREAD`: try, wait for a change of the key, and retry.
//! Each attempt is an ordinary request, so a failover needs no special case.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use keyspace::commands::claimed_after_ms;
use keyspace::event::KeyEvent::{Lpop, Lrem, Rpop, Zpopmax, Zpopmin, Zrem};
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::backend::{Permit, RedisKv};
use crate::limits::{REQUEST_TIMEOUT_DEFAULT, WATCH_FILTERS_MAX};
use crate::protocol::redis::{Invocation, Unit, UnitResult};
use crate::protocol::watch::{Change, Filter};
use crate::resp::RespServer;
use crate::resp::commands::Client;
use crate::types::deadline::Deadline;
use crate::types::key::Key;
use crate::users::User;
use crate::watch::{Interest, Notification, Watch, Watcher};

/// The most changes that one attempt covers.
const SKIPPED_MAX: usize = 1024;
/// Longer timeouts are clamped to this.
const TIMEOUT_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
/// How long a new client leaves elements to blocked ones, which may be unable to take them.
const FAIRNESS_TIMEOUT: Duration = Duration::from_secs(1);
/// How often it checks whether they have.
const FAIRNESS_PAUSE: Duration = Duration::from_millis(2);
/// How often `XREADGROUP` with `CLAIM` retries. No event tells that an entry is idle or released.
const CLAIM_PAUSE: Duration = Duration::from_millis(100);

impl<K: RedisKv> Client<K> {
    /// Executes a blocking command. Returns `None` if `cancel` has ended it without an effect.
    pub(in crate::resp) async fn block(
        &mut self,
        mut call: Invocation,
        timeout: Duration,
        cancel: &CancellationToken,
    ) -> Option<UnitResult> {
        let until = Instant::now() + timeout.min(TIMEOUT_MAX);
        let mut keys = Vec::new();
        call.add_keys(&mut keys);
        if keys.len() > WATCH_FILTERS_MAX {
            let most = format!("a client can wait for at most {WATCH_FILTERS_MAX} keys");
            return Some(Err(CommandError::error(most)));
        }
        self.deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
        let name = call.command().map_or("", |command| command.name);
        match name {
            "blmove" | "brpoplpush" => keys.truncate(1),
            "xread" => {
                if let Err(error) = self.pin_last_ids(&mut call, &keys).await {
                    return Some(Err(error));
                }
            }
            _ => {}
        }
        let unit = Unit::Call(call);
        let fair_until = Instant::now() + FAIRNESS_TIMEOUT;
        while self.would_overtake(name, &keys).await && Instant::now() < fair_until {
            cancel.run_until_cancelled(sleep(FAIRNESS_PAUSE)).await?;
        }
        if let Some(result) = self.attempt(&unit).await.transpose() {
            return Some(result);
        }
        let (unblock, unblocked) = mpsc::channel(1);
        self.about.unblock = Some(unblock);
        self.show();
        let keys = keys.into_iter().collect();
        let result = self.wait_and_retry(name, &unit, keys, until, unblocked, cancel).await;
        self.about.unblock = None;
        self.show();
        result
    }

    /// Whether a pop would take an element that is due to a client which is already blocked.
    /// Surplus elements are taken at once: otherwise a queue, once formed, would serialize all
    /// workers.
    async fn would_overtake(&self, name: &str, keys: &[Key]) -> bool {
        let Some((wanted, count)) = popped_by(name) else { return false };
        let ahead = keys.iter().map(|key| self.server.waiting.len(&(key.clone(), wanted.into())));
        let ahead: Vec<usize> = ahead.collect();
        if ahead.iter().all(|ahead| *ahead == 0) {
            return false;
        }
        let unit = |key| {
            let (database, name) = names::name(key);
            Unit::Call(Invocation::new(database, vec![count.into(), name].into()))
        };
        let lengths = self.execute_all(&keys.iter().map(unit).collect::<Vec<_>>()).await;
        // The command pops from the first key that has elements.
        let mut lengths = lengths.into_iter().flatten().zip(ahead);
        match lengths.find(|(length, _)| *length != Reply::Integer(0)) {
            Some((Reply::Integer(length), ahead)) => {
                usize::try_from(length).is_ok_and(|it| it <= ahead)
            }
            _ => false,
        }
    }

    /// Replaces each `$` of an `XREAD` by the last id that its stream has now.
    async fn pin_last_ids(&self, call: &mut Invocation, keys: &[Key]) -> Result<(), CommandError> {
        let mut args = call.args.to_vec();
        let first_id = args.len() - keys.len();
        let (ids, units): (Vec<&mut Bytes>, Vec<Unit>) = (args[first_id..].iter_mut().zip(keys))
            .filter(|(id, _)| **id == "$")
            .map(|(id, key)| (id, Unit::LastId(key.clone())))
            .unzip();
        for (id, reply) in ids.into_iter().zip(self.execute_all(&units).await?) {
            if let Reply::Bulk(last) = reply {
                *id = last;
            }
        }
        call.args = args.into();
        Ok(())
    }

    /// Executes the command once; `None` if it has found nothing. The command's timeout must not
    /// interrupt this: an element could be taken without a reply.
    async fn attempt(&mut self, unit: &Unit) -> Result<Option<Reply>, CommandError> {
        unit.calls().iter().try_for_each(|call| self.authorize_again(call))?;
        let reply = self.execute_all(std::slice::from_ref(unit)).await?.pop();
        Ok(reply.filter(|reply| !matches!(reply, Reply::Nil | Reply::NilArray)))
    }

    /// Repeats a command whenever it may succeed. Of the clients of this node that compete for a
    /// key, only the one that has waited longest watches it. When that one leaves, the next tries.
    async fn wait_and_retry(
        &mut self,
        name: &str,
        unit: &Unit,
        keys: BTreeSet<Key>,
        until: Instant,
        mut unblocked: mpsc::Receiver<Reply>,
        cancel: &CancellationToken,
    ) -> Option<UnitResult> {
        let args = &unit.calls()[0].args;
        let claim = if name == "xreadgroup" { claimed_after_ms(args) } else { None };
        let competes_for: Bytes = match name {
            // `XREAD` consumes nothing, so its clients don't compete.
            "xread" => format!("client {}", self.about.id).into(),
            "xreadgroup" => {
                let group =
                    args.iter().skip_while(|arg| !arg.eq_ignore_ascii_case(b"group")).nth(1);
                // A client must not wait behind one that claims fewer entries.
                let prefix = format!("shard {claim:?} ");
                [prefix.as_bytes(), &group.cloned().unwrap_or_default()[..]].concat().into()
            }
            name => popped_by(name).map_or("", |(wanted, _)| wanted).into(),
        };
        let server = Arc::clone(&self.server);
        let waiter = server
            .waiting
            .join(keys.iter().map(|key| (key.clone(), competes_for.clone())).collect());
        let mut watch = None;
        loop {
            if watch.is_some() || !waiter.is_first_of_any() {
                let polls = claim.is_some() && watch.is_some();
                let woken = async {
                    tokio::select! {
                        biased;
                        Some(reply) = unblocked.recv() => Err(reply),
                        is_alive = changed(&mut watch) => Ok(is_alive),
                        () = waiter.moved.notified() => Ok(true),
                        () = sleep_until(until) => Err(Reply::NilArray),
                        () = sleep(CLAIM_PAUSE), if polls => Ok(true),
                    }
                };
                match cancel.run_until_cancelled(woken).await? {
                    Ok(true) => {}
                    Ok(false) => watch = None,
                    Err(reply) => return Some(Ok(reply)),
                }
            }
            self.deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
            if watch.is_none() && waiter.is_first_of_any() {
                let started = start_watch(&server, self.shared_user(), &keys, self.deadline);
                match cancel.run_until_cancelled(started).await? {
                    Ok(started) => watch = Some(started),
                    Err(error) => return Some(Err(error)),
                }
            }
            // As in Redis, a client goes on waiting if its key gets another type. A move fails on
            // its target, and a consumer group is gone.
            let waits_for_type = !matches!(name, "blmove" | "brpoplpush" | "xreadgroup");
            match self.attempt(unit).await.transpose() {
                Some(Err(error)) if waits_for_type && error == CommandError::wrong_type() => {}
                Some(reply) => return Some(reply),
                None => {}
            }
            if Instant::now() >= until {
                return Some(Ok(Reply::NilArray));
            }
        }
    }

    /// Checks a call with the current rights, which may have changed while the client was blocked.
    fn authorize_again(&mut self, call: &Invocation) -> Result<(), CommandError> {
        let Some(login) = &self.context.login else { return Ok(()) };
        let revoked = || CommandError::Refused("NOAUTH Authentication required.".into());
        self.context.log_in(self.server.options.users.table().renew(login).ok_or_else(revoked)?);
        let (Some(user), Some(command)) = (self.user(), call.args.command()) else { return Ok(()) };
        user.check_call(command, &call.args).map_err(|denial| self.deny(denial))
    }
}

/// What a blocking pop takes, and the command that counts it. `None` for the readers of streams.
fn popped_by(name: &str) -> Option<(&'static str, &'static str)> {
    match name.as_bytes() {
        [b'b', b'z', ..] => Some(("members", "zcard")),
        [b'b', ..] => Some(("elements", "llen")),
        _ => None,
    }
}

async fn start_watch<K: RedisKv>(
    server: &RespServer<K>,
    user: Option<Arc<User>>,
    keys: &BTreeSet<Key>,
    deadline: Deadline,
) -> Result<(Watcher, Permit), CommandError> {
    let permit = server.options.watches.take_for(user.as_deref(), keys.len())?;
    let filters = keys.iter().cloned().map(Filter::Key).collect();
    let watch = Watch { filters, interest: Interest::Keys, since: None };
    Ok((server.kv.watch(watch, deadline).await?, permit))
}

/// Waits for a change that a blocked client may be waiting for, and skips all that follow at once.
/// Returns `false` if the watch has ended.
async fn changed(watch: &mut Option<(Watcher, Permit)>) -> bool {
    let Some((watcher, _)) = watch else { return std::future::pending().await };
    loop {
        match watcher.next().await {
            Ok(Notification::Change { event, .. }) => {
                let only_takes = matches!(event.change, Change::Collection { .. })
                    && matches!(
                        event.notice,
                        None | Some(Lpop | Lrem | Rpop | Zpopmax | Zpopmin | Zrem)
                    );
                if !only_takes {
                    break;
                }
            }
            Ok(Notification::Progress(_)) => {}
            Err(_) => return false,
        }
    }
    std::iter::from_fn(|| watcher.next().now_or_never()).take(SKIPPED_MAX).all(|next| next.is_ok())
}
