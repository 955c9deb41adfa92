//! What the parts of a SageDB server share: limits, logs, TLS, users, and the messages between
//! processes. `docs/architecture.md` lists the layers.

pub mod documents;
pub mod invariants;
pub mod limits;
pub mod logs;
pub mod panics;
pub mod planted;
pub mod program;
pub mod protocol;
pub mod runtime;
pub mod settings;
pub mod tls;
pub mod users;
