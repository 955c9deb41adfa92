//! Connections between the processes of a cluster. Replicas exchange Raft messages over them, and
//! coordinators and followers forward requests to leaders.
//!
//! A connection begins as HTTP on the replica's port and is upgraded ([`dial`]). Both sides then
//! exchange a hello and a welcome ([`handshake`]), and after that frames ([`frame`],
//! [`connection`]). Each connection has one purpose, its *lane*, so that a snapshot never delays a
//! heartbeat:
//!
//! - **Calls.** [`Caller::call`] queues a request under an id ([`pending`]). Calls are multiplexed:
//!   one task writes all queued requests together and returns the replies, which arrive in any
//!   order ([`calls`]). The connection opens with the first call, and again after it was lost
//!   ([`caller`]). On a thin link, calls wait in that queue, and not in the socket ([`window`]).
//! - **Append** and **Snapshot.** [`Dialer::open`] opens a stream of messages in both directions
//!   ([`stream`]).
//!
//! Host names keep their last addresses ([`upgrade`]), and handshakes measure the distance.
//!
//! [`serve()`] is the server's side of all lanes, in front of a [`Service`].
//!
//! Errors state reliably whether a call was sent: after [`CallError::Lost`] and [`CallError::Late`]
//! it may have been, and after the others it was not. No call is executed twice: this crate resends
//! only the [`writes`] that a server has refused as stale, and `retry` decides about all others.
//! Every queue and every wait has a limit, and a peer that falls silent is detected ([`liveness`]).
//! No input makes it panic.

mod caller;
mod calls;
mod connection;
mod dial;
mod frame;
pub mod fuzz;
mod handshake;
mod liveness;
mod pending;
mod serve;
mod stream;
mod upgrade;
mod window;
mod writes;

#[cfg(test)]
mod tests;

use std::future::Future;

pub use self::caller::{Caller, encode_request};
pub use self::connection::Transport;
pub use self::connection::{Gatherer, gather};
pub use self::dial::{Connecting, Connector, Dialer};
pub use self::liveness::{Watchdog, Working, within};
pub use self::serve::serve;
pub use self::stream::{FrameReceiver, FrameSender, StreamEvent, exchange, from_frame, to_frame};
pub use self::upgrade::{PeerGate, PeerSecret, SECRET_MISMATCH, is_upgrade};
pub use self::writes::check_clients;

use sagedb_protocol::peer::{Hello, Request, Response};
use sagedb_types::ids::{GroupId, NodeId};

/// The replica that a connection is for.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RpcTarget {
    /// Its URL: `http://host:port`, with a path if it belongs to a node.
    pub url: String,
    /// The node that must be there; `None` for any.
    pub node: Option<NodeId>,
    /// The group that the node must belong to; `None` for any.
    pub group: Option<GroupId>,
}

/// Why a call has no reply, and whether it may have been executed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CallError {
    /// The call was not sent, or the server did not accept it. It will never be executed.
    #[error("{0}")]
    NotSent(String),
    /// Too many calls are in flight or too many bytes are queued. The call was not sent.
    #[error("too many calls in flight to {0}")]
    Overloaded(String),
    /// The call is a write, and one of its clients has left during an outage. It was not sent.
    #[error("the client has left")]
    Abandoned,
    /// The connection broke before the reply arrived. The call may have been executed.
    #[error("{0}")]
    Lost(String),
    /// The reply did not arrive in time, although the connection works. The call may have been
    /// executed.
    #[error("{0}")]
    Late(String),
}

impl CallError {
    /// Whether the peer's machine has reported that no process listens at the port.
    pub fn is_connection_refused(&self) -> bool {
        // Connectors pass on only the text of the operating system's error.
        matches!(self, Self::NotSent(reason) if reason.contains("Connection refused"))
    }
}

/// A server behind connections.
pub trait Service: Send + Sync + 'static {
    /// Accepts or refuses a connection. The client logs the reason of a refusal.
    fn welcome(&self, hello: &Hello) -> Result<(), String>;

    /// Serves one call. The calls of one connection run concurrently. When the connection ends, the
    /// future is dropped. A panic ends the connection.
    fn call(&self, from: Option<NodeId>, request: Request)
    -> impl Future<Output = Response> + Send;

    /// Serves one stream. When the process stops, the receiver returns an error. If the future has
    /// not ended [`DRAIN_TIMEOUT`](sagedb_base::limits::DRAIN_TIMEOUT) later, it is dropped.
    fn stream(
        &self,
        hello: Hello,
        sender: FrameSender,
        receiver: FrameReceiver,
    ) -> impl Future<Output = ()> + Send;
}
