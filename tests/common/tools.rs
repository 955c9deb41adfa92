//! Other programs that some tests need. `.ci/tools` installs them.
//!
//! Such a test is marked `#[ignore = "needs …"]`. If it runs without its program, it fails.

use std::net::TcpStream;
use std::process::Command;

use super::process::Process;
use super::until::until;
use super::world::World;

/// Starts a TCP proxy in front of the server at `host:port`. Returns its port on 127.0.0.1.
pub(crate) async fn haproxy(world: &mut World, server: &str) -> (Process, u16) {
    let port = world.port();
    let config = format!(
        "global\n maxconn 100\nlisten redis\n bind 127.0.0.1:{port}\n server node {server}\n"
    );
    std::fs::write(world.directory().join("haproxy.cfg"), config).expect("written");

    let launch = world.launch("haproxy", "haproxy", &["-db", "-f", "haproxy.cfg"]);
    let process = Process::start(&launch).expect("haproxy is installed");
    let connect =
        async || TcpStream::connect(("127.0.0.1", port)).map_err(|error| error.to_string());
    until("the proxy listens", connect).await;
    (process, port)
}

/// Set in the process that runs under `unshare`.
const ISOLATED: &str = "TEST_ISOLATED";

/// Executes the body of the calling test where it may mount file systems.
pub(crate) fn with_mounts(body: impl AsyncFnOnce()) {
    isolate("-rm", test_name(&body), body);
}

/// The name of the test that contains `closure`, whose type is named after that function.
pub(crate) fn test_name<F>(closure: &F) -> &'static str {
    let (_crate, path) = std::any::type_name_of_val(closure).split_once("::").expect("a path");
    path.trim_end_matches("::{{closure}}")
}

/// Runs `test` again under `unshare` with these flags, and executes `body` there.
///
/// In a user namespace, a test may mount disks and build networks without being root. A process
/// with threads can't enter one, so the test needs a new process.
pub(crate) fn isolate(flags: &str, test: &str, body: impl AsyncFnOnce()) {
    if std::env::var_os(ISOLATED).is_some() {
        return tokio::runtime::Runtime::new().expect("a runtime").block_on(body());
    }

    let mut command = Command::new("unshare");
    command.arg(flags).arg(std::env::current_exe().expect("this program"));
    command.args(["--exact", "--include-ignored", test]).env(ISOLATED, "1");
    let output = command.output().expect("unshare is installed");

    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(printed.contains("ok. 1 passed"), "{printed}");
}
