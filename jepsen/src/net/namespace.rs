//! A mount namespace and a network namespace, in which the harness may replace the resolver's files
//! and shape traffic without privileges.

use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Set in the harness that [`isolate`] has started.
const ISOLATED: &str = "JEPSEN_ISOLATED";

/// Restarts the harness in namespaces of its own. Returns if it runs in them already, or if the
/// system allows none.
pub(crate) fn isolate() -> Result<()> {
    if is_isolated() {
        // With the loopback's usual MTU of 64 KiB, one packet would fill the queue of a thin link.
        return run("ip", &["link", "set", "lo", "up", "mtu", "1500"]).map(drop);
    }
    if run("unshare", &["-rmn", "ip", "link", "set", "lo", "up"]).is_err() {
        return Ok(());
    }

    let mut command = Command::new("unshare");
    command.arg("-rmn").arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
    Err(command.env(ISOLATED, "1").exec()).context("unshare")
}

/// Whether [`isolate`] has succeeded.
pub(crate) fn is_isolated() -> bool {
    std::env::var_os(ISOLATED).is_some()
}

/// Runs a program, and returns its output.
pub(super) fn run(program: &str, args: &[&str]) -> Result<Vec<u8>> {
    let output = Command::new(program).args(args).output().context(program.to_owned())?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program}: {}", error.trim());
    Ok(output.stdout)
}
