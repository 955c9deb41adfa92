//! The secret with which a user authenticates.

use std::fmt;
use std::sync::Arc;

/// The token of a user. Its `Debug` output hides it.
#[derive(Clone, PartialEq, Eq)]
pub struct AuthToken(pub Arc<str>);

impl fmt::Debug for AuthToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuthToken(..)")
    }
}
