//! What a command about keys does, once its words are understood.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::resp::draft::{Draft, is_blind};
use crate::resp::fault::{Fault, Missing};
use crate::resp::reply::Reply;
use crate::resp::values::{elements, entries};
use crate::types::clock::TimestampMs;
use crate::types::elements::{Edit, Elements, EntryId, Kind, Part};
use crate::types::item::Item;
use crate::types::key::Key;
use crate::types::limits::ATOMIC_OPS_MAX;
use crate::types::txn::{Holds, Op, OpError, OpResult};
use crate::types::write::{KeyWritten, Message, Write};

/// The results of a command's operations, in order.
#[derive(Default)]
pub(super) struct Results {
    /// The group's time, if the command only reads.
    pub(super) now: TimestampMs,
    pub(super) list: Vec<OpResult>,
}

/// Makes the reply from the results of a command's operations.
pub(super) type Finish = Arc<dyn Fn(Results) -> Result<Reply, Fault> + Send + Sync>;
/// Gets what a draft lacks, while a script waits for it.
pub(super) type Fetch<'a> = dyn FnMut(&mut Draft, Missing) -> Result<(), Fault> + 'a;
type OnScript = Arc<dyn Fn(&mut Draft, &mut Fetch<'_>) -> Result<Reply, Fault> + Send + Sync>;
/// Runs as often as needed; see [`Draft`].
pub(super) type OnDraft = Arc<dyn Fn(&mut Draft) -> Result<Reply, Fault> + Send + Sync>;

#[derive(Clone)]
pub(super) enum Step {
    /// The reply is known.
    Done(Reply),
    /// Carries out each operation on its own. This is the fast way: the operations of commands that
    /// arrive together share one entry in the log of each group.
    Ops(Vec<Op>, Finish),
    /// Carries out all operations at one moment, or none.
    Txn(Vec<Op>, Finish),
    /// Reads keys before it knows what to write.
    Draft(OnDraft),
    /// The same, but may take long.
    Script(OnScript),
    /// Sends a message, after all changes before it.
    Publish(Message),
    /// Carries out the first of several steps that finds something.
    First(First),
    /// Reads the entries that streams have got.
    Follow(Follow),
    /// Runs a draft until it has found something.
    Await(Await),
}

#[derive(Clone)]
pub(super) struct First {
    /// The kind of elements that the keys must have.
    pub(super) kind: Kind,
    /// Each step needs a value of the key beside it. Its reply is [`Reply::Nil`] if it has found
    /// nothing.
    pub(super) steps: Vec<(Key, Step)>,
    /// How long the client waits until there is something. Transactions and scripts never wait.
    pub(super) patience: Duration,
}

#[derive(Clone)]
pub(super) struct Await {
    /// Returns [`Reply::NilArray`] if it has found nothing.
    pub(super) run: OnDraft,
    /// Clients that give the same name get what they wait for in the order in which they came.
    pub(super) line: Bytes,
    /// How long the client waits until there is something. Transactions and scripts never wait.
    pub(super) patience: Duration,
}

#[derive(Clone)]
pub(super) struct Follow {
    /// Each stream, with its name in replies, and the last entry that the client knows; `None` for
    /// the last one that there is now.
    pub(super) streams: Vec<(Key, Bytes, Option<EntryId>)>,
    /// The most entries of each stream.
    pub(super) count: i64,
    /// How long the client waits until there is an entry. Transactions and scripts never wait.
    pub(super) patience: Duration,
}

impl Step {
    pub(super) fn draft(
        run: impl Fn(&mut Draft) -> Result<Reply, Fault> + Send + Sync + 'static,
    ) -> Self {
        Self::Draft(Arc::new(run))
    }

    pub(super) fn ops(
        ops: Vec<Op>,
        finish: impl Fn(Results) -> Result<Reply, Fault> + Send + Sync + 'static,
    ) -> Self {
        Self::Ops(ops, Arc::new(finish))
    }

    pub(super) fn txn(
        ops: Vec<Op>,
        finish: impl Fn(Results) -> Result<Reply, Fault> + Send + Sync + 'static,
    ) -> Self {
        Self::Txn(ops, Arc::new(finish))
    }

    /// Reads one key. `show` gets its item and the group's time.
    pub(super) fn read(
        key: Key,
        show: impl Fn(Option<Item>, TimestampMs) -> Result<Reply, Fault> + Send + Sync + 'static,
    ) -> Self {
        Self::ops(vec![Op::Get { key }], move |results| {
            let now = results.now;
            show(results.item()?, now)
        })
    }

    /// Reads when a key expires, and its kind, but not its content.
    pub(super) fn about(
        key: Key,
        show: impl Fn(Option<Item>, TimestampMs) -> Result<Reply, Fault> + Send + Sync + 'static,
    ) -> Self {
        Self::ops(vec![Op::GetPart { key, part: Part::COUNT }], move |results| {
            let now = results.now;
            show(results.item()?, now)
        })
    }

    /// Writes one key. `show` gets the result, or `None` if `only_if` didn't hold.
    pub(super) fn write(
        (key, only_if): (Key, Option<Holds>),
        write: Write,
        show: impl Fn(Option<KeyWritten>) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let op = Op::Write { key, only_if, write };
        Self::ops(vec![op], move |results| Ok(show(results.written()?)))
    }

    /// Reads some elements of a key. `show` gets them, or none if the key has no value.
    pub(super) fn part(
        key: Key,
        kind: Kind,
        part: Part,
        show: impl Fn(Elements) -> Result<Reply, Fault> + Send + Sync + 'static,
    ) -> Self {
        Self::ops(vec![Op::GetPart { key, part }], move |results| {
            show(elements(results.item()?, kind)?)
        })
    }

    /// Changes the elements of a key. `show` gets the result, or 0 if `only_if` didn't hold.
    pub(super) fn edit(
        (key, only_if): (Key, Option<Holds>),
        edit: Edit,
        show: impl Fn(i64) -> Reply + Send + Sync + 'static,
    ) -> Self {
        Self::write((key, only_if), Write::Edit(Box::new(edit)), move |written| {
            show(written.and_then(|written| written.value).unwrap_or(0))
        })
    }

    /// Whether the client may have to wait for others.
    pub(super) fn can_wait(&self) -> bool {
        matches!(self, Self::First(_) | Self::Follow(_) | Self::Await(_))
    }

    /// How long the client may wait for others.
    pub(super) fn patience(&self) -> Duration {
        match self {
            Self::First(first) => first.patience,
            Self::Follow(follow) => follow.patience,
            Self::Await(wait) => wait.patience,
            _ => Duration::ZERO,
        }
    }

    /// Carries out the step on a draft. If it fails, it changes nothing.
    pub(super) fn run(&self, draft: &mut Draft) -> Result<Reply, Fault> {
        self.run_with(draft, &mut |_, missing| Err(Fault::Unread(missing)))
    }

    /// The same, but a script goes on with what `fetch` adds to the draft.
    pub(super) fn run_with(
        &self,
        draft: &mut Draft,
        fetch: &mut Fetch<'_>,
    ) -> Result<Reply, Fault> {
        draft.attempt(|draft| match self {
            Self::Done(reply) => Ok(reply.clone()),
            Self::Ops(ops, _) | Self::Txn(ops, _) if ops.len() > ATOMIC_OPS_MAX => {
                Err(Fault::TooLarge)
            }
            Self::Ops(ops, finish) | Self::Txn(ops, finish) => {
                draft.need(ops.iter().filter(|op| !is_blind(op)).map(Op::key))?;
                let list = ops.iter().map(|op| draft.operate(op)).collect::<Result<_, _>>()?;
                finish(Results { now: draft.now(), list })
            }
            Self::Draft(run) | Self::Await(Await { run, .. }) => run(draft),
            Self::Script(run) => run(draft, fetch),
            Self::Publish(message) => draft.publish(message),
            Self::First(first) => {
                draft.need(first.steps.iter().map(|(key, _)| key))?;
                let mut replies = first.steps.iter().map(|(_, step)| step.run(draft));
                let found = replies.find(|reply| !matches!(reply, Ok(Reply::Nil)));
                found.unwrap_or_else(|| Ok(first.nothing()))
            }
            Self::Follow(follow) => {
                let ops = follow.reads();
                draft.need(ops.iter().map(Op::key))?;
                let list = ops.iter().map(|op| draft.operate(op)).collect::<Result<_, _>>()?;
                follow.show(Results { now: draft.now(), list })
            }
        })
    }
}

impl First {
    /// The reply if there is nothing and the client doesn't wait.
    pub(super) fn nothing(&self) -> Reply {
        if let [(_, Step::Draft(_))] = &self.steps[..] { Reply::Nil } else { Reply::NilArray }
    }
}

impl Follow {
    /// Reads the entries after those that the client knows.
    pub(super) fn reads(&self) -> Vec<Op> {
        let part = |after: &Option<EntryId>| match after.map(EntryId::next) {
            Some(Some(from)) => Part::Between(from.to_name(), EntryId::MAX.to_name(), self.count),
            Some(None) | None => Part::COUNT,
        };
        let read =
            |(key, _, after): &(Key, _, _)| Op::GetPart { key: key.clone(), part: part(after) };
        self.streams.iter().map(read).collect()
    }

    /// The reply to these results: the new entries of each stream that has some.
    pub(super) fn show(&self, results: Results) -> Result<Reply, Fault> {
        let mut found = Vec::new();
        for ((_, name, after), item) in self.streams.iter().zip(results.items()) {
            let stream = elements(item?, Kind::Stream)?;
            if after.is_some() && !stream.is_empty() {
                found.push((Reply::Bulk(name.clone()), Reply::Array(entries(&stream))));
            }
        }
        Ok(if found.is_empty() { Reply::NilArray } else { Reply::Named(found) })
    }

    /// From now on, the client knows the entries in these results.
    pub(super) fn know(&mut self, results: Results) -> Result<(), Fault> {
        for ((_, _, after), item) in self.streams.iter_mut().zip(results.items()) {
            let stream = elements(item?, Kind::Stream)?;
            *after = Some(after.or_else(|| stream.last_id()).unwrap_or_default());
        }
        Ok(())
    }
}

impl Results {
    /// The item that the first operation has read.
    pub(super) fn item(self) -> Result<Option<Item>, Fault> {
        self.items().next().unwrap_or(Ok(None))
    }

    /// The item that each operation has read.
    pub(super) fn items(self) -> impl Iterator<Item = Result<Option<Item>, Fault>> {
        self.list.into_iter().map(|result| match result {
            OpResult::Read(item) => Ok(item),
            OpResult::Failed(error) => Err(error.into()),
            _ => Err(Fault::error("a write reads nothing")),
        })
    }

    /// The result of the last operation, a write; `None` if its condition didn't hold.
    pub(super) fn written(&self) -> Result<Option<KeyWritten>, Fault> {
        match self.list.last() {
            Some(OpResult::Written(written)) => Ok(Some(*written)),
            Some(OpResult::Unmet) => Ok(None),
            Some(OpResult::Failed(error)) => Err((*error).into()),
            _ => Err(Fault::error("a write has no result")),
        }
    }

    /// How many keys had a value.
    pub(super) fn existed(self) -> Result<Reply, Fault> {
        let existed = self.list.into_iter().map(|result| match result {
            OpResult::Read(item) => Ok(item.is_some()),
            OpResult::Written(written) => Ok(written.existed),
            OpResult::Unmet | OpResult::Tried(..) => Ok(false),
            // There is a value, but it was not read.
            OpResult::Failed(OpError::TooLong) => Ok(true),
            OpResult::Failed(error) => Err(error.into()),
        });
        let existed = existed.collect::<Result<Vec<bool>, Fault>>()?;
        Ok(Reply::count(existed.into_iter().filter(|existed| *existed).count()))
    }
}
