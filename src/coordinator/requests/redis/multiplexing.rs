//! Multiplexes the commands of different clients for one group into one request.
//!
//! A request costs more than most commands: its write id and cached result, tasks, timers and
//! messages. To avoid head-of-line blocking, the leader stops at a command that meets a lock, is
//! slow, or whose key has moved. Each client without a reply then sends its own request.
//! That also happens if the request is dropped, because one of its clients has [left](presence).

use std::sync::Arc;

use keyspace::command::Run;
use keyspace::effect::LogPosition;
use parking_lot::Mutex;
use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;
use sagedb_base::presence::{self, ClientLeft, Presence};
use sagedb_base::runtime::boxed_in_place;
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::WriteRequest;
use sagedb_protocol::output::PipelineReply;
use sagedb_protocol::redis::{Pipeline, Query, Unit};
use sagedb_rpc::gather;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::ids::GroupId;
use sagedb_types::ring::topology::WrongShard;
use tokio::sync::oneshot;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;

/// The limits of a shared request, in units and in bytes.
const UNITS_MAX: usize = 256;
const BYTES_MAX: usize = 64 * 1024;
/// More scripts than this cost more than a request, so sharing one would only delay their replies.
const SCRIPTS_MAX: usize = 4;

/// A leader's reply and, unless the request only reads, its entry.
type LoggedReply = (PipelineReply, Option<LogPosition>);
/// The result for one client; `None` if none of its units was executed.
type Share<T = LoggedReply> = Option<Result<T, Error>>;

/// A request that still accepts units.
#[derive(Debug)]
struct OpenRequest {
    pipeline: Pipeline,
    bytes: usize,
    deadline: Deadline,
    senders: Vec<Sharer>,
}

/// One of the clients of a request.
#[derive(Debug)]
struct Sharer {
    /// How many units of the request are this client's.
    units: usize,
    /// `None` for reads, and for the node's own writes.
    presence: Option<Arc<Presence>>,
    result: oneshot::Sender<Share>,
}

pub(super) struct Multiplexer {
    dispatcher: Arc<Dispatcher>,
    open: Mutex<SmallMap<GroupId, Vec<OpenRequest>>>,
    /// Counts the clients that wait for a reply: each holds a clone.
    busy: Arc<()>,
}

impl Multiplexer {
    pub(super) fn new(dispatcher: &Arc<Dispatcher>) -> Arc<Self> {
        Arc::new(Self {
            dispatcher: Arc::clone(dispatcher),
            open: Mutex::default(),
            busy: Arc::new(()),
        })
    }

    /// Sends the pipeline of one client, if possible together with others for `group`. Returns
    /// `None` if it was not executed, and must go [`alone`].
    pub(super) async fn send(
        self: &Arc<Self>,
        group: GroupId,
        pipeline: Pipeline,
        deadline: Deadline,
    ) -> Share {
        let busy = Arc::clone(&self.busy);
        let bytes = pipeline.units.iter().map(Unit::bytes).sum();

        // A shared request has one deadline. So a client with little time left doesn't share: it
        // would make the others time out, too.
        let is_late = deadline.instant() < host::now() + REQUEST_TIMEOUT_DEFAULT * 9 / 10;
        let calls = pipeline.units.iter().flat_map(Unit::calls);
        let scripts = calls
            .filter_map(|call| call.args.command())
            .filter(|command| matches!(command.run, Run::Script));
        let is_large = pipeline.units.len() > UNITS_MAX / 2
            || bytes > BYTES_MAX / 2
            || scripts.count() > SCRIPTS_MAX;
        // One reference is the multiplexer's, and one is this client's.
        let is_only_client = Arc::strong_count(&busy) == 2;
        if is_only_client || is_late || is_large {
            // Boxed, so that the future of each shared request stays small.
            return Some(boxed_in_place(|| alone(&self.dispatcher, pipeline, deadline)).await);
        }

        let (result, share) = oneshot::channel();
        let presence = if pipeline.only_reads { None } else { presence::current() };
        let sender = Sharer { units: pipeline.units.len(), presence, result };
        if self.add(group, sender, pipeline, bytes, deadline) {
            // In a task of its own, because this client may leave.
            tokio::spawn(Arc::clone(self).flush(group));
        }

        let stopped = |_| Some(Err(Error::outcome_unknown("the coordinator is stopping")));
        share.await.unwrap_or_else(stopped)
    }

    /// Adds the units of a client to an open request. Returns whether they are the group's first.
    fn add(
        &self,
        group: GroupId,
        sender: Sharer,
        mut pipeline: Pipeline,
        bytes: usize,
        deadline: Deadline,
    ) -> bool {
        let mut open = self.open.lock();
        let open = open.entry(group).or_default();
        let is_first = open.is_empty();

        let fitting = open.iter_mut().rfind(|shared| {
            shared.pipeline.only_reads == pipeline.only_reads
                && shared.pipeline.client == pipeline.client
                && shared.pipeline.units.len() + pipeline.units.len() <= UNITS_MAX
                && shared.bytes + bytes <= BYTES_MAX
        });

        match fitting {
            Some(shared) => {
                shared.pipeline.units.append(&mut pipeline.units);
                shared.pipeline.connections += 1;
                shared.bytes += bytes;
                shared.deadline = shared.deadline.min(deadline);
                shared.senders.push(sender);
            }
            None => open.push(OpenRequest { pipeline, bytes, deadline, senders: vec![sender] }),
        }
        is_first
    }

    /// Sends the open requests of a group, once no other client is about to add to them.
    async fn flush(self: Arc<Self>, group: GroupId) {
        let clients =
            |open: &Vec<OpenRequest>| open.iter().map(|request| request.senders.len()).sum();
        gather(|| self.open.lock().get(&group).map_or(0, clients)).await;

        for mut request in self.open.lock().remove(&group).into_iter().flatten() {
            let mut clients = Vec::with_capacity(request.senders.len());
            clients.extend(request.senders.iter_mut().filter_map(|sender| sender.presence.take()));
            let sending = send_shared(Arc::clone(&self.dispatcher), group, request);
            tokio::spawn(presence::on_behalf_of(clients, sending));
        }
    }
}

/// Sends a request, and gives each of its clients a share of the result.
async fn send_shared(dispatcher: Arc<Dispatcher>, group: GroupId, request: OpenRequest) {
    let OpenRequest { pipeline, deadline, mut senders, .. } = request;
    let all_have_left = async {
        for sender in &mut senders {
            sender.result.closed().await;
        }
    };
    let result = tokio::select! {
        biased;
        result = to_group(&dispatcher, group, pipeline, deadline) => result,
        () = all_have_left => return,
    };

    let at = result.as_ref().ok().and_then(|(_, at)| *at);
    let counts: Vec<_> = senders.iter().map(|sender| sender.units).collect();
    let shares = split(result.map(|(reply, _)| reply), &counts);
    for (sender, share) in senders.into_iter().zip(shares) {
        sender.result.send(share.map(|share| Ok((share?, at)))).ok();
    }
}

/// Sends the pipeline of one client. It follows its keys if they move.
pub(super) async fn alone(
    dispatcher: &Dispatcher,
    pipeline: Pipeline,
    deadline: Deadline,
) -> Result<LoggedReply, Error> {
    let pipeline = &Arc::new(pipeline);
    let send = |group: Arc<GroupView>| async move {
        send(dispatcher, &group, Arc::clone(pipeline), deadline).await
    };
    dispatcher.follow(|ring| Ok(ring.owner(&pipeline.route)), send, deadline).await
}

/// Sends a shared pipeline. It must not follow the keys of one client to another group.
async fn to_group(
    dispatcher: &Dispatcher,
    group: GroupId,
    pipeline: Pipeline,
    deadline: Deadline,
) -> Result<LoggedReply, Error> {
    let ring = dispatcher.ring.active()?;
    let group = ring.group(group).ok_or(Error::CrossShard)?;
    send(dispatcher, group, Arc::new(pipeline), deadline).await
}

async fn send(
    dispatcher: &Dispatcher,
    group: &GroupView,
    pipeline: Arc<Pipeline>,
    deadline: Deadline,
) -> Result<LoggedReply, Error> {
    if pipeline.only_reads {
        return Ok((dispatcher.send(group, &Query(pipeline), deadline).await?, None));
    }

    // The group would say that the key is about to arrive, and the write would wait for that.
    if group.is_restoring() {
        let epoch = dispatcher.ring.active()?.topology.epoch;
        return Err(WrongShard { epoch, successor: None }.into());
    }

    let request = WriteRequest { write: ClientWrite::Redis(pipeline), write_id: None };
    let written = dispatcher.write_in(group, &request, deadline).await?.typed()?;
    Ok((written.output, Some(LogPosition { group: group.id.0, index: written.at.index })))
}

/// Splits the result of a request among clients that have these numbers of units in it. For
/// example, with the counts `[2, 2, 1]` and three replies, the first client gets two replies, the
/// second gets one, and the third gets `None`.
fn split(result: Result<PipelineReply, Error>, counts: &[usize]) -> Vec<Share<PipelineReply>> {
    match result {
        Err(Error::WrongShard(_) | Error::CrossShard) => vec![None; counts.len()],
        _ if counts.len() == 1 => vec![Some(result)],
        Err(error) if error == ClientLeft.into() => vec![None; counts.len()],
        Ok(PipelineReply::Replies(replies)) => {
            let mut replies = replies.into_iter();
            let share = |count: &usize| {
                let own: Vec<_> = replies.by_ref().take(*count).collect();
                if own.is_empty() { None } else { Some(Ok(PipelineReply::Replies(own))) }
            };
            counts.iter().map(share).collect()
        }
        Ok(PipelineReply::RepliesLost(mut executed)) => {
            let share = |count: &usize| {
                let own = executed.min(*count);
                executed -= own;
                if own == 0 { None } else { Some(Ok(PipelineReply::RepliesLost(own))) }
            };
            counts.iter().map(share).collect()
        }
        // Only some of the clients may have caused this.
        Ok(PipelineReply::Aborted(_)) | Err(Error::TooFewVoters { .. }) => vec![None; counts.len()],
        Err(error) => vec![Some(Err(error)); counts.len()],
    }
}

#[cfg(test)]
mod tests {
    use keyspace::redis::error::Abort;
    use keyspace::redis::reply::Reply;

    use super::*;

    #[test]
    fn only_clients_without_any_executed_unit_send_theirs_again() {
        let replies = |all: &[i64]| {
            Ok(PipelineReply::Replies(all.iter().copied().map(Reply::Integer).collect()))
        };
        let lost = |count| Ok(PipelineReply::RepliesLost(count));
        let counts = [1, 3, 2];
        let shares = [Some(replies(&[1])), Some(replies(&[2, 3])), None];
        assert_eq!(split(replies(&[1, 2, 3]), &counts), shares);
        assert_eq!(split(lost(3), &counts), [Some(lost(1)), Some(lost(2)), None]);
        let aborted = Ok(PipelineReply::Aborted(Box::new(Abort::Timeout)));
        assert_eq!(split(aborted.clone(), &counts), [None, None, None]);
        assert_eq!(split(aborted.clone(), &[2]), [Some(aborted)]);
        assert_eq!(split(Err(Error::CrossShard), &[2]), [None]);
        assert_eq!(split(Err(ClientLeft.into()), &counts), [None, None, None]);
        let unknown = Err(Error::outcome_unknown("no reply"));
        assert_eq!(split(unknown.clone(), &counts), vec![Some(unknown); 3]);
    }
}
