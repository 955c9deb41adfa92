//! Blocking commands that wait in the executor, as in Valkey's `blocked.c`.
//!
//! A command that finds nothing is *parked* on its keys. After each command, transaction or script
//! that changes such a key, the parked commands run in their order of arrival, before the next one.
//!
//! # Rules
//!
//! 1. Parking is not logged, and doesn't consume the write id. Each attempt looks the id up again.
//! 2. A command that is cancelled consumes its id, unless its only attempt is parked here.
//!    Otherwise a delayed attempt could pop an element after its client has got nil.
//! 3. A command takes nothing unless its node is [ready](Pollers::is_ready) for the result: the
//!    node may have died unnoticed, or may have many results to collect. Meanwhile the command
//!    keeps its place.
//! 4. A new result always goes to the node's mailbox, also if the command never had to wait. So
//!    its memory is counted, and a timeout that drops the call to park loses nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::{fmt, mem};

use keyspace::Effect;
use keyspace::collections::{Collection, Kind, Mutation};
use keyspace::command::Keys;
use keyspace::effect::EffectOp;
use keyspace::event::KeyEvent;
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use rustc_hash::FxHashMap;
use sagedb_base::knobs;
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::blocking::{Cancel, Park, PollerId};
use sagedb_protocol::command::{ClientWrite, Outcome};
use sagedb_protocol::output::{Applied, Output};
use sagedb_protocol::redis::{Awaited, Invocation, Unit};
use sagedb_types::error::Error;
use sagedb_types::ids::SessionId;
use sagedb_types::key::Key;
use sagedb_types::kv::write_id::{SessionWriteId, WriteId};

use crate::executor::writes::{Ids, Logging};
use crate::executor::{Executed, Executor, Inputs, TimeLimit};

/// The memory charged for a command and for each of its keys, besides their bytes.
const OVERHEAD_BYTES: usize = 512;

/// The nodes that collect the results of parked commands. Their state changes outside of the
/// executor, so that a long job delays no sign of life.
pub(crate) trait Pollers: fmt::Debug + Send + Sync {
    /// Whether a node was heard recently, acknowledges its results in time, and there is memory
    /// for another result for it.
    fn is_ready(&self, poller: PollerId) -> bool;

    /// Counts a result of this many bytes until the node has received it.
    fn reserve(&self, poller: PollerId, bytes: u64);
}

/// The parked commands of a group.
#[derive(Clone, Debug, Default)]
pub(in crate::executor) struct Blocked {
    commands: BTreeMap<Arrival, ParkedCommand>,
    /// The command of each session slot. A slot has only one write in flight.
    by_slot: FxHashMap<(SessionId, u32), Arrival>,
    /// For each key, the commands that compete for the same thing.
    queues: BTreeMap<Key, BTreeMap<Awaited, BTreeSet<Arrival>>>,
    /// `None` means that every node is ready.
    pollers: Option<Arc<dyn Pollers>>,
    /// Keys whose commands may find something now.
    ready: VecDeque<Key>,
    /// Keys whose commands have met a lock. They become ready after each job.
    deferred: BTreeSet<Key>,
    /// Keys whose commands were skipped because their nodes were not ready.
    postponed: BTreeSet<Key>,
    /// Whether `ready` must be served before the next job.
    pub(in crate::executor) is_interrupted: bool,
    /// The commands that have ended, until [`Executor::take_woken`].
    woken: Vec<Woken>,
    /// The highest rank so far.
    last: Arrival,
    /// The memory that is charged for all parked commands.
    bytes: usize,
}

/// The rank of a command in the order of arrival.
type Arrival = u64;

#[derive(Clone, Debug)]
struct ParkedCommand {
    park: Park,
    keys: Vec<Key>,
    awaited: Awaited,
    bytes: usize,
}

/// A command that is no longer parked.
#[derive(Clone, Debug)]
pub(crate) struct Woken {
    pub(crate) id: SessionWriteId,
    pub(crate) poller: PollerId,
    pub(crate) executed: Executed,
    /// What is [reserved](Pollers::reserve) for its result.
    pub(crate) bytes: u64,
}

/// The commands that one pass over a queue leaves out.
#[derive(Default)]
struct Skipped {
    /// Those that have met a lock.
    commands: BTreeSet<Arrival>,
    /// All those of the nodes that are not ready.
    pollers: BTreeSet<PollerId>,
}

impl Blocked {
    /// Whether an effect may let a parked command end.
    pub(super) fn may_wake(&self, effect: &Effect) -> bool {
        use KeyEvent::{Xadd, XgroupDestroy, XgroupSetid, Xsetid};

        if !self.queues.contains_key(&effect.key) {
            return false;
        }

        // Only these mutations of a stream matter to its blocked readers.
        if matches!(effect.event, Some(Xadd | XgroupDestroy | XgroupSetid | Xsetid)) {
            return true;
        }
        !matches!(effect.op, EffectOp::Mutate(Mutation::Stream(_))) && !effect.op.is_signal()
    }

    /// Whether a command is parked on a key.
    pub(in crate::executor) fn is_awaited(&self, key: &Key) -> bool {
        self.queues.contains_key(key)
    }

    /// Whether later commands could tell if those on a key were served only after several writes. A
    /// move changes another key, and a second `ZADD` may replace the member of the first.
    pub(in crate::executor) fn must_serve_at_once(&self, key: &Key) -> bool {
        let moves = |arrival: &Arrival| {
            let calls = self.commands[arrival].park.pipeline.units.iter().flat_map(Unit::calls);
            calls.filter_map(|call| call.args.command()).any(|command| command.keys == Keys::TWO)
        };
        let mut queues = self.queues.get(key).into_iter().flatten();
        queues.any(|(awaited, queue)| *awaited == Awaited::Members || queue.iter().any(moves))
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Records the effects of a commit.
    pub(super) fn observe(&mut self, effects: &[Effect]) {
        for effect in effects {
            if self.may_wake(effect) && self.ready.back() != Some(&effect.key) {
                self.ready.push_back(effect.key.clone());
            }
        }
    }

    /// Records that keys have changed outside of a commit, for example by expiry.
    pub(in crate::executor) fn mark(&mut self, keys: Vec<Key>) {
        if keys.iter().any(|key| names::locked_database(key).is_some()) {
            return self.mark_all();
        }
        self.ready.extend(keys.into_iter().filter(|key| self.queues.contains_key(key)));
    }

    /// Records that any key may have changed.
    pub(in crate::executor) fn mark_all(&mut self) {
        self.ready = self.queues.keys().cloned().collect();
    }

    /// Drops the commands that `is_dropped` selects. Their nodes park them again.
    pub(in crate::executor) fn release(&mut self, is_dropped: impl Fn(&Park) -> bool) {
        let dropped = self.commands.iter().filter(|(_, command)| is_dropped(&command.park));
        for arrival in dropped.map(|(arrival, _)| *arrival).collect::<Vec<_>>() {
            self.wake(arrival, unparked());
        }
    }

    /// Records that nodes may be ready again.
    pub(in crate::executor) fn resume(&mut self) {
        self.ready.extend(mem::take(&mut self.postponed));
    }

    fn is_ready(&self, poller: PollerId) -> bool {
        self.pollers.as_ref().is_none_or(|pollers| pollers.is_ready(poller))
    }

    /// The command that is parked in the slot of an id.
    fn in_slot(&self, id: SessionWriteId) -> Option<(Arrival, SessionWriteId)> {
        let arrival = *self.by_slot.get(&(id.session, id.slot))?;
        Some((arrival, self.commands[&arrival].park.id))
    }

    fn insert(&mut self, arrival: Arrival, command: ParkedCommand) {
        for key in &command.keys {
            let queues = self.queues.entry(key.clone()).or_default();
            queues.entry(command.awaited.clone()).or_default().insert(arrival);
        }
        self.by_slot.insert((command.park.id.session, command.park.id.slot), arrival);
        self.bytes += command.bytes;
        self.commands.insert(arrival, command);
    }

    fn remove(&mut self, arrival: Arrival) -> Park {
        let ParkedCommand { park, keys, awaited, bytes } =
            self.commands.remove(&arrival).expect("the command is parked");

        // Empty queues are removed, because a key in `queues` counts as awaited.
        for key in keys {
            let Some(queues) = self.queues.get_mut(&key) else { continue };
            if let Some(queue) = queues.get_mut(&awaited) {
                let was_queued = queue.remove(&arrival);
                if was_queued && queue.is_empty() {
                    queues.remove(&awaited);
                }
            }
            if queues.is_empty() {
                self.queues.remove(&key);
            }
        }

        self.by_slot.remove(&(park.id.session, park.id.slot));
        self.bytes -= bytes;
        park
    }

    /// Unparks a command, and posts its result.
    fn wake(&mut self, arrival: Arrival, executed: Executed) {
        let park = self.remove(arrival);
        self.post(&park, executed);
    }

    /// Sends the result of a command on its way to the mailbox.
    fn post(&mut self, park: &Park, executed: Executed) {
        let bytes = match &executed {
            Executed::Logged(_, Outcome::Applied(applied))
            | Executed::Unlogged(_, Outcome::Applied(applied)) => applied.bytes(),
            _ => 0,
        };

        if let Some(pollers) = &self.pollers {
            pollers.reserve(park.poller, bytes);
        }
        self.woken.push(Woken { id: park.id, poller: park.poller, executed, bytes });
    }

    /// The next command of a queue whose node is ready (rule 3).
    fn next(&self, key: &Key, awaited: &Awaited, skipped: &mut Skipped) -> Option<Arrival> {
        let queue = self.queues.get(key)?.get(awaited)?;
        for arrival in queue.difference(&skipped.commands) {
            let poller = self.commands[arrival].park.poller;
            if !skipped.pollers.contains(&poller) && self.is_ready(poller) {
                return Some(*arrival);
            }
            skipped.pollers.insert(poller);
        }
        None
    }
}

impl Executor {
    /// Serves parked commands only while their nodes are ready.
    pub(crate) fn with_pollers(mut self, pollers: Arc<dyn Pollers>) -> Self {
        self.blocked.pollers = Some(pollers);
        self
    }

    /// Executes a blocking command, and parks it if it finds nothing.
    pub(in crate::executor) fn park(&mut self, park: &Park, inputs: &Inputs) -> Executed {
        let Some((keys, awaited)) =
            only_call(park).and_then(|call| call.awaited(self.blocked.last))
        else {
            return Executed::Refused(Error::BadRequest("the command can't be parked".into()));
        };

        // A retry keeps its place in the queue. If the slot holds an older command instead, no
        // client waits for that command any more.
        let mut arrival = None;
        if let Some((earlier, id)) = self.blocked.in_slot(park.id) {
            if id.seq > park.id.seq {
                return Executed::Refused(Error::unavailable("a later command has the write id"));
            }
            if id == park.id && self.blocked.commands[&earlier].park.poller == park.poller {
                return Executed::Parked;
            }

            // This attempt may be the older one, so the other poller must learn of it.
            self.blocked.wake(earlier, unparked());
            if id == park.id {
                arrival = Some(earlier);
            }
        }

        if let Some(recalled) = self.recall(&Ids::new(Some(park.id), None)) {
            return recalled;
        }

        // Try the command once, unless its node can't take a result now (rule 3).
        if self.blocked.is_ready(park.poller) {
            match self.attempt(park, inputs) {
                Executed::Parked => {}
                Executed::Blocked(_) => self.blocked.deferred.extend(keys.iter().cloned()),
                refused @ Executed::Refused(_) => return refused,
                executed if planted::bug(Bug::DropPark) => return executed,
                // The call waits for the commit, so that `CLIENT PAUSE` can wait for the call.
                logged @ Executed::Logged(index, _) => {
                    self.blocked.post(park, logged);
                    return Executed::Logged(index, Outcome::Done);
                }
                executed => {
                    self.blocked.post(park, executed);
                    return Executed::Parked;
                }
            }
        } else {
            self.blocked.postponed.extend(keys.iter().cloned());
        }

        // Without memory to park the command, it ends with nil, which consumes its id.
        let key_bytes = keys.iter().map(|key| key.as_bytes().len() + OVERHEAD_BYTES);
        let bytes = park.pipeline.units[0].bytes() + OVERHEAD_BYTES + key_bytes.sum::<usize>();
        if self.blocked.bytes + bytes > knobs::PARKED_BYTES_MAX.get() {
            return self.remember(Ids::new(Some(park.id), None), inputs.wall_ms, Ok(nil()));
        }

        self.blocked.last += 1;
        let command = ParkedCommand { park: park.clone(), keys, awaited, bytes };
        self.blocked.insert(arrival.unwrap_or(self.blocked.last), command);
        Executed::Parked
    }

    /// Ends a command with nil, unless it has a result (rule 2).
    pub(in crate::executor) fn cancel(&mut self, cancel: Cancel, inputs: &Inputs) -> Executed {
        let was_parked = match self.blocked.in_slot(cancel.id) {
            Some((arrival, id)) if id == cancel.id => {
                self.blocked.remove(arrival);
                true
            }
            _ => false,
        };

        // If the only attempt was parked here, no delayed attempt can pop later.
        let ids = Ids::new(Some(cancel.id), None);
        let needs_no_entry = was_parked && cancel.was_sent_once;
        if !needs_no_entry && let Some(recalled) = self.recall(&ids) {
            return recalled;
        }

        if needs_no_entry || planted::bug(Bug::ForgetCancel) {
            let index = self.batches.tip.index();
            let applied = Applied { index, ts: inputs.wall_ms, result: Ok(nil()) };
            return Executed::Unlogged(index, Outcome::Applied(applied));
        }
        self.remember(ids, inputs.wall_ms, Ok(nil()))
    }

    /// The commands that have ended since the last call.
    pub(crate) fn take_woken(&mut self) -> Vec<Woken> {
        mem::take(&mut self.blocked.woken)
    }

    /// Runs the parked commands that the last job, or the end of a lock, may have served.
    pub(in crate::executor) fn serve_after_job(&mut self, inputs: &Inputs) {
        if !self.blocked.deferred.is_empty() {
            self.blocked.ready.extend(mem::take(&mut self.blocked.deferred));
        }
        self.serve_ready(inputs);
    }

    /// Records that keys may have expired. Readers of their consumer groups get an error.
    pub(in crate::executor) fn mark_expired(&mut self) {
        let mut gone = Vec::new();
        for (key, queues) in &self.blocked.queues {
            if queues.keys().any(Awaited::is_group) && self.batches.tip.item(key).is_none() {
                gone.push(key.clone());
            }
        }
        self.blocked.mark(gone);
    }

    /// Runs the commands that are parked on the ready keys. Stops early if the replies take so much
    /// memory that the batches must be applied first.
    pub(super) fn serve_ready(&mut self, inputs: &Inputs) {
        while let Some(key) = self.blocked.ready.pop_front() {
            let Some(queues) = self.blocked.queues.get(&key) else { continue };
            let all_awaited: Vec<Awaited> = queues.keys().cloned().collect();

            for awaited in all_awaited {
                self.serve_queue(&key, &awaited, inputs);
                if self.must_rebase() {
                    self.blocked.ready.push_front(key);
                    self.blocked.is_interrupted = true;
                    return;
                }
            }
        }
    }

    /// Runs the commands of a queue until one finds nothing.
    fn serve_queue(&mut self, key: &Key, awaited: &Awaited, inputs: &Inputs) {
        let mut skipped = Skipped::default();
        while !self.must_rebase()
            && self.may_serve(key, awaited)
            && let Some(arrival) = self.blocked.next(key, awaited, &mut skipped)
        {
            let park = self.blocked.commands[&arrival].park.clone();
            match self.attempt(&park, inputs) {
                Executed::Parked => return,
                Executed::Blocked(locked) => {
                    self.subtxns.expire(locked.iter(), self.now_ms());
                    self.blocked.deferred.insert(key.clone());

                    // A lock on this key blocks the whole queue. A lock on another key, such as the
                    // target of `BLMOVE`, blocks only this command.
                    if locked.contains(key) {
                        return;
                    }
                    skipped.commands.insert(arrival);
                }
                Executed::Refused(_) if self.is_session_full(park.id, inputs) => {
                    skipped.pollers.insert(park.poller);
                }
                executed => self.blocked.wake(arrival, executed),
            }
        }

        if !skipped.pollers.is_empty() {
            self.blocked.postponed.insert(key.clone());
        }
    }

    /// Whether a key has what a queue waits for, or has moved. As in Redis, a command goes on
    /// waiting if its key gets another type, unless its consumer group is gone.
    fn may_serve(&self, key: &Key, awaited: &Awaited) -> bool {
        let wanted = match awaited {
            Awaited::Elements => Kind::List,
            Awaited::Members => Kind::SortedSet,
            Awaited::Entries { .. } => Kind::Stream,
            Awaited::Group(_) => return true,
        };

        let item = self.batches.tip.item(key);
        item.is_some_and(|item| item.value.as_collection().map(Collection::kind) == Some(wanted))
            || self.state().check_owned(key).is_err()
    }

    /// Executes a command once. Returns [`Executed::Parked`] if it has found nothing.
    fn attempt(&mut self, park: &Park, inputs: &Inputs) -> Executed {
        // There is no time limit, because a request can't be rolled back for a command that it has
        // woken. The size of a reply bounds the time.
        let inputs = Inputs { limit: TimeLimit::None, ..*inputs };
        self.now_us += 1;
        let write = ClientWrite::Redis(Arc::clone(&park.pipeline));
        self.write(&write, Some(&WriteId::Session(park.id)), Logging::IfFound, &inputs)
    }
}

fn only_call(park: &Park) -> Option<&Invocation> {
    let [unit] = &park.pipeline.units[..] else { return None };
    let [call] = unit.calls() else { return None };
    Some(call)
}

fn unparked() -> Executed {
    Executed::Refused(Error::unavailable("the command was unparked"))
}

fn nil() -> Output {
    Output::Replies(Arc::new(vec![Reply::NilArray]))
}
