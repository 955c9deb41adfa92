//! Other programs that some tests need. `.ci/tools` installs them.

use std::io::Write;
use std::process::Command;

/// Whether a program can be started. If not, the test is [skipped](skip).
pub(crate) fn is_installed(program: &str) -> bool {
    let found = Command::new(program).arg("--version").output().is_ok();
    if !found {
        skip(&format!("{program} is not installed"));
    }
    found
}

/// Reports that a test is skipped. Fails the test if the variable `CI` is set.
pub(crate) fn skip(reason: &str) {
    assert!(std::env::var_os("CI").is_none(), "{reason}, and CI skips no test");
    // Unlike `eprintln`, this is shown although the test succeeds.
    writeln!(std::io::stderr(), "skipped: {reason}").expect("stderr is open");
}
