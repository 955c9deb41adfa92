//! The signals that end a command.

use std::io;
use std::sync::LazyLock;

use tokio::signal::unix::{SignalKind, signal};

/// Waits for a signal to a command that has to clean up: Ctrl-C, `kill`, or the hangup of its
/// terminal. After `nohup`, a hangup is ignored.
pub(crate) async fn interrupted() -> io::Result<()> {
    static IS_ATTACHED: LazyLock<bool> = LazyLock::new(|| !is_ignored(SignalKind::hangup()));
    // A handler for SIGHUP would hide whether the signal was ignored.
    let is_attached = *IS_ATTACHED;

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hang_up.recv(), if is_attached => {}
    }
    Ok(())
}

/// Whether this process was started with a signal ignored, as `nohup` does with SIGHUP. A handler
/// hides that.
pub(crate) fn is_ignored(signal: SignalKind) -> bool {
    sagedb_platform::ignores_signal(signal.as_raw_value())
}
