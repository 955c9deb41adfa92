//! An empty crate, whose manifest enables the features that dependencies have in the program.
//!
//! Cargo unifies features only among the selected packages. Without this crate, `-p jepsen` would
//! ask for a `libc` with fewer features, and build all that depends on it again. `.ci/features`
//! names the features that are missing here.
//!
//! Delete this crate once Cargo's `resolver.feature-unification` is stable (RFC 3692).
