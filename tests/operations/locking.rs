//! `sage lock` runs one holder at a time, and abandons a lock that it has lost.

use std::fs;

use rustix::process::Signal;

use crate::common::command::{exit_code, stop};
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::World;

/// Records its token and runs while the file `work` exists.
const COMMAND: &str = "trap 'exit 9' TERM INT; echo $SAGE_LOCK_VERSION >>tokens
    while [ -e work ]; do sleep 0.02; done; exit 7";

/// Starts a process that runs the command under the lock.
fn lock(world: &mut World, url: &str, ttl: &str) -> Node {
    fs::write(world.directory().join("work"), "").expect("the file can be written");
    let port = world.port();
    let args = ["lock", "job", "--url", url, "--ttl", ttl, "--", "sh", "-c", COMMAND];
    let mut holder = world.server(port, &args);
    // A background job ignores SIGINT, and so would `sage` and the command.
    let sage = std::mem::replace(&mut holder.launch.program, "env".into());
    holder.launch.args.splice(..0, ["--default-signal=INT".into(), sage.display().to_string()]);
    holder.start().expect("sage can be started");
    holder
}

/// Lets all commands end.
fn finish(world: &World) {
    fs::remove_file(world.directory().join("work")).expect("the file exists");
}

/// The tokens of all holders so far.
fn tokens(world: &World) -> Vec<u64> {
    let text = fs::read_to_string(world.directory().join("tokens")).unwrap_or_default();
    text.lines().map(|line| line.parse().expect("a version")).collect()
}

async fn until_held(world: &World, times: usize) {
    until("the lock is held", async || {
        let tokens = tokens(world);
        if tokens.len() == times { Ok(()) } else { Err(format!("{tokens:?}")) }
    })
    .await;
}

async fn until_printed(node: &Node, needle: &str) {
    until("it is printed", async || {
        let log = fs::read_to_string(node.launch.log()).map_err(|error| error.to_string())?;
        if log.contains(needle) { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test]
async fn holders_of_a_lock_run_one_after_the_other() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let mut first = lock(&mut world, group.url(0), "10s");
    until_held(&world, 1).await;
    let mut second = lock(&mut world, group.url(0), "10s");
    let pid = first.process.as_ref().expect("it runs").child.id();
    until_printed(&second, "waiting for the lock job, held by ").await;
    until_printed(&second, &format!(" pid {pid}\n")).await;
    let third = ["lock", "job", "--wait", "0s", "--", "touch", "third"];
    assert_eq!(world.sage(group.url(0), &third).await.exited(124), "");
    assert_eq!(tokens(&world).len(), 1, "two holders at a time");
    finish(&world);
    assert_eq!((exit_code(&mut first).await, exit_code(&mut second).await), (Some(7), Some(7)));
    world.sage(group.url(0), &["get", "job"]).await.exited(1);
    assert!(!world.directory().join("third").exists());

    let crowd = r"for number in 1 2 3 4 5 6; do
            sage lock job -- sh -c 'mkdir busy && sage get x; rmdir busy; echo $SAGE_LOCK_VERSION' &
        done; wait";
    let ended = world.shell(group.url(0), crowd).await;
    assert!(!ended.stderr.contains("busy"), "two holders at a time: {ended:?}");
    let crowd = ended.stdout.lines().map(|line| line.parse().expect("a version"));
    let tokens: Vec<u64> = tokens(&world).into_iter().chain(crowd).collect();
    assert!(tokens.len() == 8 && tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_lock_of_a_killed_holder_expires() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let mut first = lock(&mut world, group.url(0), "3s");
    until_held(&world, 1).await;
    let mut second = lock(&mut world, group.url(0), "3s");
    until_printed(&second, "held by ").await;
    first.kill();
    until_held(&world, 2).await;
    finish(&world);
    assert_eq!(exit_code(&mut second).await, Some(7));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_command_ends_with_its_lock_and_with_signals() {
    let mut world = World::new();
    let mut group = world.start_group("group", 1, &[]).await;
    for (times, signal) in [(1, Signal::TERM), (2, Signal::INT)] {
        let mut holder = lock(&mut world, group.url(0), "2s");
        until_held(&world, times).await;
        assert_eq!(stop(&mut holder, signal).await, Some(9));
    }
    for times in [3, 4] {
        let mut holder = lock(&mut world, group.url(0), "3s");
        until_held(&world, times).await;
        if times == 3 {
            world.sage(group.url(0), &["put", "job", "mine"]).await.exited(0);
        } else {
            group.kill(0);
        }
        assert_eq!(exit_code(&mut holder).await, Some(125));
        until_printed(&holder, "error: lost the lock job: ").await;
        if times == 3 {
            // The lock of another holder stays.
            assert_eq!(world.sage(group.url(0), &["del", "job"]).await.exited(0), "ok (deleted)\n");
        }
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: adopting orphans")]
async fn a_lost_lock_ends_all_processes_of_the_command_and_no_others() {
    // The job has a child, an orphan, and a child in another process group that ignores SIGTERM.
    // The bystander is in the process group of `sage lock`, and is even its child.
    const SCRIPT: &str = r#"
        job='sleep 100 & echo $! >child
            (sleep 100 & echo $! >orphan)
            set -m; trap "" TERM; sleep 100 & echo $! >stubborn
            trap - TERM; sage del job; wait'
        (sleep 100 & echo $! >bystander; exec sage lock job --ttl 4s -- bash -c "$job") &>job.log
        echo "exit $?"
        for name in child orphan stubborn bystander; do
            kill -9 $(<$name) && echo "$name has survived"
        done"#;

    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let ended = world.shell(group.url(0), SCRIPT).await;
    assert_eq!(ended.exited(0), "exit 125\nbystander has survived\n");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: util-linux")]
async fn the_command_reads_the_terminal_and_gets_ctrl_c() {
    const SCRIPT: &str = r#"
        echo 'trap "exit 9" INT; read line; echo $line >typed; while :; do sleep 0.02; done' >job
        { echo hello; until [ -s typed ]; do sleep 0.02; done; printf '\3'; } |
            script -qec 'exec env --default-signal=INT sage lock job -- sh job' /dev/null >job.log
        echo "exit $?, $(<typed)""#;

    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    assert_eq!(world.shell(group.url(0), SCRIPT).await.exited(0), "exit 9, hello\n");
}
