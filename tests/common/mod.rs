//! What the tests over real processes share. A [`World`](world::World) has a directory, free ports
//! and an HTTP client, and starts groups and coordinators.

pub(crate) mod browser;
pub(crate) mod command;
pub(crate) mod group;
pub(crate) mod http;
pub(crate) mod http_suite;
pub(crate) mod link;
pub(crate) mod load;
pub(crate) mod metrics;
pub(crate) mod node;
pub(crate) mod ports;
pub(crate) mod process;
pub(crate) mod resp;
pub(crate) mod tools;
pub(crate) mod until;
pub(crate) mod world;
