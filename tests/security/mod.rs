//! TLS, users, and clients that misbehave.

mod acl;
pub(crate) mod hostile_clients;
mod leaks;
pub(crate) mod overload;
mod passwords;
mod peer_secret;
pub(crate) mod tls;
pub(crate) mod users;
