//! What every part of a SageDB server may use: its limits, logs, threads and TLS, and the hooks for
//! tests. `docs/architecture.md` lists the layers.

pub mod invariants;
pub mod knobs;
pub mod limits;
pub mod logs;
pub mod metadata;
pub mod panics;
pub mod planted;
pub mod presence;
pub mod program;
pub mod runtime;
pub mod small;
pub mod socket;
pub mod text;
pub mod tls;
pub mod upload;
