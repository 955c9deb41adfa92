//! Carries out commands on drafts.
//!
//! Clients often run scripts on the same keys: those of a queue, or of a rate limit. Each changes
//! what the others have read, so they take turns. Whoever has its turn also carries out the
//! commands of those that wait for its keys, all in one transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use rand::random;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use crate::api::Kv;
use crate::planted::{self, Bug};
use crate::resp::draft::{Draft, KeyPattern, read_small};
use crate::resp::fault::{Fault, Missing};
use crate::resp::reply::Reply;
use crate::resp::run::retry::Retry;
use crate::resp::run::{PAUSE_MAX, Ready, Runner, TURN_PATIENCE, Watched, join, partly};
use crate::resp::scripts;
use crate::resp::step::Step;
use crate::types::clock::{Clock, SystemClock};
use crate::types::error::Error;
use crate::types::host;
use crate::types::key::Key;
use crate::types::kv::Access;
use crate::types::limits::{ATOMIC_OPS_MAX, TXN_OPS_MAX};
use crate::types::txn::{Compare, Op, OpError, OpResult};
use crate::users::User;

/// The time that a client must have left to carry out the commands of others.
const SHARED_TIME_MIN: Duration = Duration::from_secs(3);
/// How long commands may run that share a transaction only to save time.
const TOGETHER_MAX: Duration = Duration::from_millis(50);
/// How long commands may run before other tasks get their turn.
const PAUSE_AFTER: Duration = Duration::from_millis(1);
/// The time that a client must have left to read more keys.
const FETCH_TIME_MIN: Duration = Duration::from_millis(50);
/// The most clients whose commands share a transaction.
const CLIENTS_MAX: usize = 64;
/// The most operations that a group tries for one key of a draft. Then all its elements are read.
const TRIES_MAX: usize = 32;

/// The commands of clients that wait for the turn of their keys.
#[derive(Default)]
pub(in crate::resp) struct Jobs {
    last: AtomicU64,
    waiting: Mutex<BTreeMap<u64, Job>>,
}

/// The commands of one client.
struct Job {
    commands: Arc<[Ready]>,
    written: BTreeSet<Key>,
    user: Option<Arc<User>>,
    /// Gets the replies to the first commands; none if nobody has carried them out.
    done: oneshot::Sender<Vec<Reply>>,
}

/// A job that waits. It does so no longer when this is dropped.
struct Place<'a> {
    jobs: &'a Jobs,
    id: u64,
}

impl Jobs {
    fn add(&self, job: Job) -> Place<'_> {
        let id = self.last.fetch_add(1, Relaxed);
        self.waiting.lock().insert(id, job);
        Place { jobs: self, id }
    }

    /// Takes the jobs of the same user that write some of the same keys, first come, first served.
    fn take_like(&self, job: &Job) -> Vec<Job> {
        let user = |job: &Job| job.user.as_ref().map(Arc::as_ptr);
        let is_like =
            |other: &Job| user(other) == user(job) && !other.written.is_disjoint(&job.written);
        let mut waiting = self.waiting.lock();
        let like = waiting.iter().filter(|(_, other)| is_like(other)).map(|(id, _)| *id);
        let like: Vec<u64> = like.take(CLIENTS_MAX).collect();
        like.iter().filter_map(|id| waiting.remove(id)).collect()
    }
}

impl Place<'_> {
    /// Takes the job, unless another client has taken it.
    fn take(&self) -> Option<Job> {
        self.jobs.waiting.lock().remove(&self.id)
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.take();
    }
}

/// The keys that commands name and write.
fn written<'a>(commands: impl IntoIterator<Item = &'a Ready>) -> BTreeSet<Key> {
    let written = commands.into_iter().filter(|command| command.writes);
    written.flat_map(|command| &command.keys).cloned().collect()
}

impl<K: Kv> Runner<'_, K> {
    /// Carries out commands that share a transaction only to save time. Returns the replies to the
    /// first ones, at least to one.
    pub(super) async fn share(&self, commands: Arc<[Ready]>) -> Vec<Reply> {
        let written = written(&*commands);
        let mut next = pin!(timeout(TURN_PATIENCE, self.turns.wait(written.clone())));
        // It lasts until there are replies.
        let mut turn = None;
        loop {
            let (done, mut replies) = oneshot::channel();
            let (own, user) = (Arc::clone(&commands), self.caller.user.clone());
            let place = self.jobs.add(Job { commands: own, written: written.clone(), user, done });
            let early = if turn.is_some() {
                None
            } else {
                tokio::select! {
                    biased;
                    replies = &mut replies => Some(replies),
                    began = &mut next => {
                        turn = Some(began);
                        None
                    }
                }
            };
            let replies = if let Some(replies) = early {
                replies
            } else {
                if let Some(job) = place.take() {
                    self.carry_out(job).await;
                }
                replies.await
            };
            match replies {
                // Another client took the commands, but has not carried them out.
                Ok(replies) if replies.is_empty() => {}
                Ok(replies) => return replies,
                Err(_) => {
                    let lost = Error::outcome_unknown("the commands have no result");
                    return vec![Fault::from(lost).into(); commands.len()];
                }
            }
        }
    }

    /// Carries out the commands of a client, at least the first one, and those of others that want
    /// some of the same keys.
    async fn carry_out(&self, job: Job) {
        let mut jobs = vec![job];
        // Those of others must not fail because this client has little time left.
        if self.deadline.left() > SHARED_TIME_MIN {
            jobs.extend(self.jobs.take_like(&jobs[0]));
        }
        let commands: Vec<&Ready> = jobs.iter().flat_map(|job| job.commands.iter()).collect();
        let replies = self.draft(&commands, &Watched::default(), false).await;
        let mut replies = match replies {
            Ok(replies) => replies.unwrap_or_default().into_iter(),
            Err(fault) => vec![Reply::from(fault); commands.len()].into_iter(),
        };
        for job in jobs {
            // A client that has left needs none.
            job.done.send(replies.by_ref().take(job.commands.len()).collect()).ok();
        }
    }

    /// Carries out commands that must all take effect at one moment. Returns `None` if a watched
    /// key has another version.
    pub(super) async fn together(
        &self,
        commands: &[Ready],
        watched: &Watched,
    ) -> Result<Option<Vec<Reply>>, Fault> {
        // Whoever has the turn may wait for the client's reservation.
        let keys = watched.reservation.map_or_else(|| written(commands), |_| BTreeSet::new());
        let _turn = timeout(TURN_PATIENCE, self.turns.wait(keys)).await;
        self.draft(&commands.iter().collect::<Vec<_>>(), watched, true).await
    }

    /// Runs commands on a copy of their keys, and makes the changes if no key has changed
    /// meanwhile. If the commands are not atomic, only the first ones may have replies.
    async fn draft(
        &self,
        mut commands: &[&Ready],
        watched: &Watched,
        is_atomic: bool,
    ) -> Result<Option<Vec<Reply>>, Fault> {
        let has_script = commands.iter().any(|command| matches!(command.step, Step::Script(_)));
        let writes = commands.iter().any(|command| command.writes);
        let (mut reserved, mut retry) = (watched.reservation, Retry::new());
        loop {
            let mut draft = self.empty_draft();
            draft.reservation = reserved.take();
            let mut keys: BTreeSet<Key> = watched.versions.keys().cloned().collect();
            for key in &retry.contended {
                if keys.len() < TXN_OPS_MAX {
                    keys.insert(key.clone());
                }
            }
            // Most scripts read their keys, and running them twice takes longer than reading.
            if has_script && retry.contended.is_empty() {
                keys.extend(named(commands));
            }
            let access = match () {
                () if draft.reservation.is_some() => Access::Any,
                () if retry.contended.is_empty() && writes => Access::Free,
                () if retry.contended.is_empty() || retry.is_slow => Access::Any,
                () if !self.caller.may_write(&keys) => Access::Any,
                () => Access::Reserve(*draft.reservation.insert(random())),
            };
            let first = (keys.clone(), access, &retry);
            let ended = self.attempt(commands, watched, is_atomic, (&mut draft, first)).await;
            if let Some(reservation) = draft.reservation {
                self.release(reservation, keys.iter()).await;
            }
            let (replies, committed) = match ended {
                Ok(Some(ended)) => ended,
                // The reason may be the key of another command.
                Err(_) if !is_atomic && commands.len() > 1 => {
                    (commands, retry) = (&commands[..1], Retry::new());
                    continue;
                }
                Err(fault) if !is_atomic => return Ok(Some(vec![fault.into()])),
                Err(fault) => return Err(fault),
                Ok(None) => return Ok(None),
            };
            match committed {
                Ok(Ok(true)) => return Ok(Some(replies)),
                Ok(Ok(false)) => {
                    let now = self.versions(watched.versions.keys(), None).await?;
                    if now != watched.versions {
                        return Ok(None);
                    }
                    self.learn(&mut retry, keys, &draft).await;
                    if access == Access::Any {
                        sleep(PAUSE_MAX.mul_f64(host::jitter())).await;
                    }
                }
                // One command that is not possible must not hinder the others.
                Ok(Err(_)) | Err(Fault::TooLarge) if !is_atomic && commands.len() > 1 => {
                    (commands, retry) = (&commands[..(replies.len() / 2).max(1)], Retry::new());
                }
                // A full server refuses only some commands, such as `XADD`, and not `XREADGROUP`.
                Err(fault) if fault.is_full() && !is_atomic && commands.len() > 1 => {
                    (commands, retry) = (&commands[..(replies.len() / 2).max(1)], Retry::new());
                }
                Ok(Err(error)) if !is_atomic => return Ok(Some(vec![Fault::from(error).into()])),
                Ok(Err(error)) => return Err(error.into()),
                Err(fault) if !is_atomic => return Ok(Some(vec![fault.into(); replies.len()])),
                Err(fault) => return Err(fault),
            }
        }
    }

    /// Reads keys, runs commands, and makes the changes. Returns the replies, and the result of
    /// [`commit`](Self::commit). Returns `None` if a watched key has another version.
    async fn attempt(
        &self,
        commands: &[&Ready],
        watched: &Watched,
        is_atomic: bool,
        (draft, (keys, access, retry)): (&mut Draft, (BTreeSet<Key>, Access, &Retry)),
    ) -> Result<Option<(Vec<Reply>, Result<Result<bool, OpError>, Fault>)>, Fault> {
        if !self.read(draft, Vec::new(), keys, access).await? {
            return Ok(Some((Vec::new(), Ok(Ok(false)))));
        }
        if !draft.expect(&watched.versions) {
            return Ok(None);
        }
        self.read_ahead(retry, draft).await;
        let replies = self.run(commands, draft, is_atomic, retry.waits_max).await;
        if draft.has_guessed() {
            return Ok(Some((Vec::new(), Ok(Ok(false)))));
        }
        let replies = replies?;
        let committed = if draft.is_torn { Ok(Ok(false)) } else { self.commit(draft).await };
        Ok(Some((replies, committed)))
    }

    pub(super) fn empty_draft(&self) -> Draft {
        Draft::new(SystemClock.now_ms(), [].into_iter(), self.caller.clone())
    }

    /// Adds to a draft what it lacks, and keys.
    async fn fetch(
        &self,
        draft: &mut Draft,
        missing: Missing,
        keys: BTreeSet<Key>,
    ) -> Result<(), Fault> {
        if draft.read.len() >= ATOMIC_OPS_MAX {
            return Err(Fault::TooLarge);
        }
        // Otherwise, the error would blame the group that had no time left to answer.
        if self.deadline.left() < FETCH_TIME_MIN {
            return Err(too_long());
        }
        match missing {
            Missing::Reads(ops) => self.read(draft, ops, keys, Access::Any).await.map(drop),
            Missing::Names(database, pattern) => {
                let pattern = KeyPattern::new(database, &pattern)?;
                let found = self.list(&pattern, draft.room_for_names()).await?;
                draft.add_names(pattern, found);
                Ok(())
            }
        }
    }

    /// Adds the results of operations to a draft, and keys. Each group reads its keys at a moment
    /// of its own, so what follows from several keys holds only if the transaction of the draft
    /// succeeds. Returns `false` if others have reserved one of the keys.
    async fn read(
        &self,
        draft: &mut Draft,
        mut ops: Vec<Op>,
        mut keys: BTreeSet<Key>,
        access: Access,
    ) -> Result<bool, Fault> {
        for op in &ops {
            keys.remove(op.key());
        }
        ops.extend(keys.into_iter().filter(|key| !draft.has(key)).map(read_small));
        for op in &mut ops {
            if draft.tries(op.key()) >= TRIES_MAX {
                *op = Op::Get { key: op.key().clone() };
            }
        }
        if ops.is_empty() {
            return Ok(true);
        }
        let results = self.send(ops.clone(), Some(access)).await;
        if results.iter().any(|result| matches!(result, Ok((_, OpResult::Unmet)))) {
            return Ok(false);
        }
        let results = join(self.repeat(&ops, results).await)?;
        let is_tried = |op: &Op| matches!(op, Op::Try { .. });
        for (op, result) in ops.iter().zip(&results.list) {
            if let OpResult::Failed(error) = result
                && !is_tried(op)
            {
                return Err((*error).into());
            }
        }
        draft.add(results.now, ops.into_iter().zip(results.list).collect());
        Ok(true)
    }

    /// Runs commands on a draft. If they are not atomic, it stops after some time. A script that
    /// has waited for keys `waits_max` times [guesses](Draft::guess), if it can run again in time.
    async fn run(
        &self,
        commands: &[&Ready],
        draft: &mut Draft,
        is_atomic: bool,
        waits_max: usize,
    ) -> Result<Vec<Reply>, Fault> {
        let (begun, mut replies) = (host::now(), Vec::with_capacity(commands.len()));
        let mut last_pause = begun;
        while let Some(command) = commands.get(replies.len()) {
            let can_stop = !is_atomic && !replies.is_empty();
            if can_stop && begun.elapsed() > TOGETHER_MAX {
                break;
            }
            if self.deadline.has_passed() {
                return Err(too_long());
            }
            let reply = if let Step::Script(_) = command.step {
                let run = |turn: &mut scripts::Turn| {
                    let mut waits = 0;
                    let mut fetch = |draft: &mut Draft, missing| {
                        let Some(missing) = draft.supply(missing) else { return Ok(()) };
                        let has_time = 2 * begun.elapsed() < self.deadline.left();
                        if waits >= waits_max && has_time && draft.guess(&missing) {
                            return Ok(());
                        }
                        if !has_time && draft.has_guessed() {
                            return Err(too_long());
                        }
                        waits += 1;
                        turn.wait(self.fetch(draft, missing, BTreeSet::new()))?
                    };
                    command.step.run_with(draft, &mut fetch)
                };
                scripts::in_turn(self.deadline, run).await?
            } else {
                command.step.run(draft)
            };
            match reply {
                _ if draft.has_guessed() => break,
                // Another operation on this key would read all its elements.
                Err(Fault::Unread(Missing::Reads(ops)))
                    if can_stop && ops.iter().any(|op| draft.tries(op.key()) >= TRIES_MAX) =>
                {
                    break;
                }
                Err(Fault::Unread(missing)) => {
                    let Some(missing) = draft.supply(missing) else { continue };
                    let keys = named(&commands[replies.len()..]).collect();
                    match self.fetch(draft, missing, keys).await {
                        Err(_) if can_stop => break,
                        fetched => fetched?,
                    }
                }
                Err(Fault::TooLarge) if can_stop => break,
                Err(Fault::TooLarge) => return Err(Fault::TooLarge),
                reply => replies.push(reply.unwrap_or_else(Reply::from)),
            }
            // Other tasks can't wait for a thousand commands that copy large values.
            if last_pause.elapsed() > PAUSE_AFTER {
                yield_now().await;
                last_pause = host::now();
            }
        }
        Ok(replies)
    }

    /// Makes the changes of a draft, and sends its messages. Returns whether all keys were as the
    /// draft had read them.
    ///
    /// # Errors
    /// `Ok(Err(error))` if a change is not possible. Then nothing has changed.
    async fn commit(&self, draft: &mut Draft) -> Result<Result<bool, OpError>, Fault> {
        let messages = std::mem::take(&mut draft.messages);
        let (compare, then) = draft.finish();
        let compare = if planted::bug(Bug::LoseJobs) { Vec::new() } else { compare };
        let has_changed = !then.is_empty();
        // Without changes, the keys can be compared in several steps: none has changed since it was
        // read, so all had their values together when the last one was read.
        let most = if has_changed { usize::MAX } else { TXN_OPS_MAX };
        let mut parts: Vec<Vec<Compare>> = compare.chunks(most).map(<[_]>::to_vec).collect();
        let last = parts.pop().unwrap_or_default();
        let parts = parts.into_iter().map(|part| (part, Vec::new())).chain([(last, then)]);
        for (compare, then) in parts {
            match self.transact(compare, then).await? {
                Ok(Some(_)) => {}
                Ok(None) => return Ok(Ok(false)),
                Err(OpError::TooLong) => return Err(Fault::TooLarge),
                Err(error) => return Ok(Err(error)),
            }
        }
        // Such a transaction has ended the reservation in each group.
        draft.reservation = draft.reservation.filter(|_| !has_changed);
        match join(self.operate(messages).await) {
            Err(fault) if has_changed => Err(partly(fault)),
            sent => sent.map(|_| Ok(true)),
        }
    }
}

fn too_long() -> Fault {
    Error::unavailable("the commands took too long").into()
}

/// The keys that commands name.
fn named<'a>(commands: &'a [&'a Ready]) -> impl Iterator<Item = Key> + 'a {
    commands.iter().flat_map(|command| &command.keys).cloned()
}
