//! A server does not depend on the reader of its log.

use std::fs::OpenOptions;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use crate::common::group::Group;
use crate::common::http::Http;
use crate::common::metrics::Metrics;
use crate::common::until::{in_time, until};
use crate::common::world::World;

/// Starts the replica of a group with this standard error.
async fn start(group: &Group, stderr: Stdio) -> Child {
    let mut command = Command::from(group.nodes[0].launch.command());
    command.stdout(Stdio::null()).stderr(stderr).kill_on_drop(true);
    let server = command.spawn().expect("sage can be started");
    group.until_ready().await;
    server
}

/// Puts a key, which a server with `--max-memory 1MiB` refuses and logs.
async fn refuse(group: &Group) {
    group.http.put(group.url(0), "key", "value").await.expect(507);
}

async fn until_lines_are_lost(http: &Http, url: &str) {
    until("log lines are lost", async || {
        let metrics = Metrics::of(http, url).await;
        let lost = metrics.value("sage_log_lines_lost_total") > Some(0.0);
        if lost { Ok(()) } else { Err(metrics.text) }
    })
    .await;
}

/// Asks the server to stop, which must succeed without its log.
async fn stop(mut server: Child) {
    let pid = server.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("the server runs");
    kill_process(pid, Signal::TERM).expect("the server can be asked to stop");
    assert_eq!(in_time(server.wait()).await.expect("an exit status").code(), Some(0));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /dev/full")]
async fn a_server_works_although_its_log_is_on_a_full_disk_or_its_reader_has_ended() {
    let mut world = World::new();
    let full = OpenOptions::new().write(true).open("/dev/full").expect("Linux has /dev/full");
    let (_, ended) = std::io::pipe().expect("a pipe");
    for (name, stderr) in [("full", full.into()), ("ended", ended.into())] {
        let group = world.group(name, 1, &["--max-memory", "1MiB"]);
        let server = start(&group, stderr).await;
        refuse(&group).await;
        until_lines_are_lost(&world.http, group.url(0)).await;
        stop(server).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_server_works_although_the_reader_of_its_log_is_stuck() {
    let mut world = World::new();
    let group = world.group("stuck", 1, &["--max-memory", "1MiB", "--log", "trace"]);
    let mut server = start(&group, Stdio::piped()).await;
    let pipe = server.stderr.take();
    refuse(&group).await;
    // First the pipe fills up, then the queue of log lines.
    until_lines_are_lost(&world.http, group.url(0)).await;
    world.http.call("DELETE", &format!("{}/keys?all=true", group.url(0)), "").await.expect(200);
    world.http.get(group.url(0), "key").await.expect(404);
    stop(server).await;
    drop(pipe);
}
