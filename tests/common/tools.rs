//! Other programs that some tests need. `.ci/tools` installs them.

use std::io::Write;
use std::net::TcpStream;
use std::process::Command;

use super::process::Process;
use super::until::until;
use super::world::World;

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

/// Starts a TCP proxy in front of the server at `host:port`. Returns its port on 127.0.0.1.
pub(crate) async fn haproxy(world: &mut World, server: &str) -> (Process, u16) {
    let port = world.port();
    let config = format!(
        "global\n maxconn 100\nlisten redis\n bind 127.0.0.1:{port}\n server node {server}\n"
    );
    std::fs::write(world.directory().join("haproxy.cfg"), config).expect("written");

    let launch = world.launch("haproxy", "haproxy", &["-db", "-f", "haproxy.cfg"]);
    let process = Process::start(&launch).expect("started");
    let connect =
        async || TcpStream::connect(("127.0.0.1", port)).map_err(|error| error.to_string());
    until("the proxy listens", connect).await;
    (process, port)
}
