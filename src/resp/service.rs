//! Answers the calls of [other nodes](super::other_nodes) about the clients of this main port.

use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::Protocol;
use sagedb_base::limits::{REPLY_BYTES_MAX, REQUEST_TIMEOUT_DEFAULT};
use sagedb_protocol::peer::clients::{ClientsCall, ClientsReply, ClientsRequest};
use sagedb_protocol::peer::{Hello, Lane, Request, Response};
use sagedb_rpc::{FrameReceiver, FrameSender, Service};
use sagedb_scripts::ScriptCache;
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::NodeId;
use sagedb_types::kv::consistency::Consistency;

use crate::backend::Searcher;
use crate::resp::RespServer;
use crate::resp::commands::describe_running_function;
use crate::resp::other_nodes::OtherNodes;
use crate::resp::pubsub::inspect;

impl Service for RespServer {
    fn welcome(&self, hello: &Hello) -> Result<(), String> {
        if hello.lane == Lane::Calls { Ok(()) } else { Err("a node has no streams".into()) }
    }

    async fn call(&self, _: Option<NodeId>, request: Request) -> Response {
        #[cfg(feature = "planted-bugs")]
        let request = if let Request::Next(request) = request { *request } else { request };
        let (Request::Clients(call), Some(others)) = (request, &self.others) else {
            return Response::NotReady("not a call about the clients of a node".into());
        };

        // A node that is starting has no ring yet, but needs the summaries for its first clients.
        let is_foreign = self.kv.cluster_id().is_some_and(|own| own != call.cluster);
        if is_foreign || call.to != others.url {
            return Response::NotReady(format!("another node runs at {}", call.to));
        }

        others.record_call_from(&call.from);
        let reply = self.answer_node(others, *call).await;
        Response::Clients(reply.unwrap_or_else(|error| ClientsReply::Refused(error.into_text())))
    }

    async fn stream(&self, _: Hello, _: FrameSender, _: FrameReceiver) {}
}

impl RespServer {
    async fn answer_node(
        &self,
        others: &OtherNodes,
        call: ClientsCall,
    ) -> Result<ClientsReply, CommandError> {
        let reply = match call.request {
            ClientsRequest::Probe => ClientsReply::Affected(0),
            ClientsRequest::Summary(update) => {
                ClientsReply::Version(others.copies.apply(&call.from, update))
            }
            ClientsRequest::Subscriptions(query) => inspect(&*self.broker, &query).await?,
            ClientsRequest::List(filters) => ClientsReply::Listed(self.list_clients(&filters)),
            ClientsRequest::Kill(filters) => ClientsReply::Affected(self.kill_clients(&filters)),
            ClientsRequest::Unblock { filters, with_error } => {
                ClientsReply::Affected(self.unblock_client(&filters, with_error).into())
            }
            ClientsRequest::KillScripts => {
                let was_running = sagedb_scripts::is_running();
                if was_running {
                    sagedb_scripts::kill();
                }
                ClientsReply::Affected(was_running.into())
            }
            ClientsRequest::RunningFunction { viewer } => {
                ClientsReply::Function(describe_running_function(viewer.as_deref()))
            }
            ClientsRequest::Cursor { user, call: command, is_resp3 } => {
                let Some(search) = &self.options.search else {
                    return Ok(ClientsReply::Cursor(None));
                };
                let searcher = Searcher {
                    user: user.as_ref(),
                    database: command.database,
                    consistency: Consistency::Linearizable,
                    deadline: Deadline::after(REQUEST_TIMEOUT_DEFAULT),
                };
                let protocol = if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
                let result = search.forwarded_cursor(searcher, &command.args, protocol).await;
                ClientsReply::Cursor(result.ok())
            }
            ClientsRequest::FlushScripts => {
                *self.node.scripts.lock() = ScriptCache::default();
                ClientsReply::Affected(0)
            }
        };

        if reply.bytes() > call.reply_bytes_max.min(REPLY_BYTES_MAX) {
            return Err(Abort::ReplyLimit.into());
        }
        Ok(reply)
    }
}
