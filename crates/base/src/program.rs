//! What holds for this whole process: its version, its start, and whether a test runs it.

#[cfg(feature = "planted-bugs")]
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::time::SystemTime;

#[cfg(feature = "planted-bugs")]
use serde::{Deserialize, Deserializer};

/// For `Bug::NextVersion`: whether this process knows the next version of the protocol.
#[cfg(feature = "planted-bugs")]
pub static KNOWS_NEXT: AtomicBool = AtomicBool::new(false);

/// For serde: decodes what only the next version of the protocol has.
#[cfg(feature = "planted-bugs")]
pub fn next<'de, T: Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<Box<T>, D::Error> {
    if KNOWS_NEXT.load(Ordering::Relaxed) {
        return Box::deserialize(from);
    }
    Err(serde::de::Error::custom("this version does not know it"))
}

static VERSION: OnceLock<String> = OnceLock::new();

/// Records that the process starts now, and adds the commit that it was built from to its version,
/// unless that is empty.
pub fn start(commit: &str) {
    started();
    if !commit.is_empty() {
        VERSION.get_or_init(|| format!("{} ({commit})", env!("CARGO_PKG_VERSION")));
    }
}

/// The version, such as `1.2.0 (8c4215d)`, or `1.2.0` if the commit is not known.
pub fn version() -> &'static str {
    VERSION.get().map_or(env!("CARGO_PKG_VERSION"), String::as_str)
}

/// When the process has started.
#[expect(clippy::disallowed_methods, reason = "only for metrics")]
pub fn started() -> SystemTime {
    static STARTED: LazyLock<SystemTime> = LazyLock::new(SystemTime::now);
    *STARTED
}

/// Whether this process checks what is too slow or too drastic to check in production. Tests run
/// the same program as users do, and ask for that with the environment variable `SAGE_VERIFY`.
pub fn is_verifying() -> bool {
    static IS_SET: LazyLock<bool> = LazyLock::new(|| std::env::var_os("SAGE_VERIFY").is_some());
    *IS_SET || sagedb_types::host::is_simulated()
}
