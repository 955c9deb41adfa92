//! Serves the connection that all replicas of another node share, and passes each call to the
//! replica that it names. It also tells an empty node which shards this one has.

use sagedb_base::limits::HANDSHAKE_BYTES_MAX;
use sagedb_protocol::peer::{Hello, Lane, Request, Response};
use sagedb_protocol::versions::versions;
use sagedb_rpc::{FrameReceiver, FrameSender, Service};
use sagedb_types::codec;
use sagedb_types::ids::NodeId;

use crate::raft::Siblings;

/// The replicas of a node. They get calls until they are shut down, because a handover needs them.
pub(super) struct PeerRouter {
    pub(super) siblings: Siblings,
    /// The number of replicas, including those that are not open yet.
    pub(super) replicas: usize,
}

impl PeerRouter {
    /// The shards of which this node has data, once all its replicas are open.
    fn list_shards(&self) -> Result<Response, String> {
        let running = self.siblings.running();
        if running.len() < self.replicas {
            return Err("not all replicas of the node are open".into());
        }

        let with_data = running.iter().filter(|replica| !replica.is_fresh());
        let shards = with_data.filter_map(|replica| replica.options.name.clone());
        Ok(Response::Shards(shards.collect()))
    }

    async fn route(&self, request: Request) -> Result<Response, String> {
        #[cfg(feature = "planted-bugs")]
        let request = if let Request::Next(request) = request { *request } else { request };
        if request == Request::ListShards {
            return self.list_shards();
        }
        let Request::Routed { from, to, group, request } = request else {
            return Err("a call to a node must name a replica".into());
        };
        let replica =
            self.siblings.find(to).ok_or_else(|| format!("replica {to} does not run there"))?;

        // The connection is shared, so each call passes the checks of the replica's handshake.
        replica.welcome(&Hello {
            versions: versions(),
            lane: Lane::Calls,
            from: Some(from),
            to: Some(to),
            group: Some(group),
        })?;

        let request = codec::decode(&request, HANDSHAKE_BYTES_MAX)
            .map_err(|error| format!("the call is {error}"))?;
        Ok(Service::call(&replica, Some(from), request).await)
    }
}

impl Service for PeerRouter {
    fn welcome(&self, hello: &Hello) -> Result<(), String> {
        if hello.lane == Lane::Calls { Ok(()) } else { Err("a node has no streams".into()) }
    }

    async fn call(&self, _: Option<NodeId>, request: Request) -> Response {
        self.route(request).await.unwrap_or_else(Response::NotReady)
    }

    async fn stream(&self, _: Hello, _: FrameSender, _: FrameReceiver) {}
}
