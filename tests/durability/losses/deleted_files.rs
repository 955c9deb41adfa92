//! A job deletes or truncates the files of running replicas.

use rustix::process::Signal;

use super::{assert_keys, write_keys};
use crate::common::command::{exit_code, stop};
use crate::common::group::Group;
use crate::common::until::until;
use crate::common::world::World;

/// What such jobs do in a data directory.
const JOBS: [&str; 5] = [
    "rm wal/*",
    "truncate --size 0 wal/*",
    "find . -type f -delete",
    "for file in wal/*; do cp $file copy && mv copy $file; done",
    // An older version of the segment has only its header.
    "for file in wal/0000*; do dd if=/dev/zero of=$file bs=4096 seek=1 count=8 conv=notrunc; done",
];

async fn run_job(world: &World, group: &Group, job: &str) {
    for at in 0..group.nodes.len() {
        world.shell("", &format!("cd {} && {job}", group.data(at).display())).await;
    }
}

async fn until_log_says(group: &Group, at: usize, text: &str) {
    until("the replica has logged it", async || {
        if group.log(at).contains(text) { Ok(()) } else { Err(text.to_owned()) }
    })
    .await;
}

#[tokio::test]
async fn a_clean_stop_saves_what_a_job_has_just_deleted_on_all_replicas() {
    for job in JOBS {
        let mut world = World::new();
        let mut group = world.start_group("red", 3, &[]).await;
        write_keys(&group, 0, "before").await;
        group.until_settled().await;

        run_job(&world, &group, job).await;
        (0..3).for_each(|at| group.signal(at, Signal::TERM));
        for node in &mut group.nodes {
            assert_eq!(exit_code(node).await, Some(0), "{job}");
        }

        group.start_all();
        group.until_ready().await;
        assert_keys(&group, 1, "before").await;
    }
}

#[tokio::test]
async fn a_running_replica_writes_its_files_again_and_then_survives_a_kill() {
    for job in JOBS {
        let mut world = World::new();
        let mut group = world.start_group("red", 1, &[]).await;
        write_keys(&group, 0, "before").await;

        run_job(&world, &group, job).await;
        until_log_says(&group, 0, "the data is on disk again").await;
        until("writes succeed", async || world.http.put(group.url(0), "k", "v").await.check(200))
            .await;
        write_keys(&group, 0, "after").await;

        assert_eq!(stop(&mut group.nodes[0], Signal::KILL).await, None);
        group.start_all();
        group.until_ready().await;
        assert_keys(&group, 0, "before").await;
        assert_keys(&group, 0, "after").await;
    }
}

#[tokio::test]
async fn a_replica_that_cannot_write_its_files_refuses_writes_and_keeps_its_data() {
    let mut world = World::new();
    let mut group = world.start_group("red", 1, &[]).await;
    let url = group.url(0).to_owned();
    write_keys(&group, 0, "before").await;

    // A file is in the place of the directory.
    let data = group.data(0).display().to_string();
    group.signal(0, Signal::STOP);
    world.shell("", &format!("rm -r {data} && touch {data}")).await.exited(0);
    group.signal(0, Signal::CONT);
    until("writes are refused", async || world.http.put(&url, "k", "v").await.check(503)).await;

    group.signal(0, Signal::TERM);
    until_log_says(&group, 0, "not stopping").await;
    assert!(world.sage(&url, &["backup", "-"]).await.exited(0).contains("before-19"));

    std::fs::remove_file(&data).expect("it is there");
    assert_eq!(exit_code(&mut group.nodes[0]).await, Some(0));
    group.start_all();
    group.until_ready().await;
    assert_keys(&group, 0, "before").await;
}

#[tokio::test]
async fn a_job_that_deletes_log_files_finds_no_segment() {
    let mut world = World::new();
    let mut group = world.start_group("red", 1, &[]).await;
    write_keys(&group, 0, "before").await;
    let wal = group.data(0).join("wal").display().to_string();
    until("the segments have their names", async || {
        let listed = world.shell("", &format!("ls {wal}")).await.exited(0);
        if listed.matches(".log").count() == 1 && listed.contains(".seg") {
            Ok(())
        } else {
            Err(listed)
        }
    })
    .await;

    group.kill_all();
    run_job(&world, &group, "find . -name '*.log' -delete").await;
    group.start_all();
    group.until_ready().await;
    assert_keys(&group, 0, "before").await;
}
