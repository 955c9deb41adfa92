//! openraft's traits, implemented with the types of this crate. Each method converts, calls `store`
//! once, and converts back.

pub(crate) mod config;
pub(crate) mod convert;
pub(crate) mod log_store;
pub(crate) mod mpsc;
pub(crate) mod runtime;
pub(crate) mod server_changes;
pub(crate) mod state_machine;
pub(crate) mod type_config;
pub(crate) mod watch;
