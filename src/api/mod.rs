//! The HTTP API of any [backend](crate::backend): a replica of one group, or a coordinator.
//!
//! ```text
//! routes                 maps the operations of `sagedb_openapi` to handlers
//! handlers/              one file for each group of paths
//! commands/              Redis commands as JSON
//! query, headers, body   strict parsers for a request
//! sender                 authenticates a request
//! state                  what the handlers share: the backend, behind a check of rights
//! response, error        responses and their headers
//! cross_origin           what web pages of other origins may do
//! console/, openapi      the web page at /, /openapi.json and /docs
//! ```
//!
//! Every request ends by its deadline, even if the backend does not answer. A write that may have
//! been applied is never reported as refused. Unknown parameters are refused, never ignored.

mod body;
mod commands;
mod console;
mod cross_origin;
mod error;
mod handlers;
mod headers;
mod openapi;
mod query;
mod response;
mod routes;
mod sender;
mod state;

pub(crate) use body::drain_unread_body;
pub(crate) use cross_origin::{AllowedOrigin, Page};
pub(crate) use error::{challenge_peer, refuse_client, refuse_unauthenticated};
pub use handlers::upgrade::Rpc;
pub use routes::{coordinator_router, replica_router};
pub(crate) use routes::{peers_router, refusing_router};
pub(crate) use sender::AdmitClient;
