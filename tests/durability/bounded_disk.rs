//! Snapshots and purges keep the disk from filling up with overwritten values.

use std::path::Path;

use crate::common::until::until;
use crate::common::world::World;

const MIB: u64 = 1024 * 1024;
const WRITTEN: u64 = 100 * MIB;
/// Space for two snapshots and a few segments of the log.
const DISK_MAX: u64 = 50 * MIB;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwritten_values_do_not_fill_the_disk() {
    let mut world = World::new();
    let flags = ["--snapshot-log-size", "4MiB", "--keep-log-entries", "0"];
    let group = world.start_group("group", 1, &flags).await;
    let value = "x".repeat(usize::try_from(MIB).expect("small"));
    for number in 0..WRITTEN / MIB {
        world.http.put(group.url(0), &format!("key-{}", number % 4), &value).await.expect(200);
    }
    // A busy machine writes snapshots late.
    until("the log is purged", async || {
        let bytes = disk_bytes(&group.data(0));
        if bytes < DISK_MAX { Ok(()) } else { Err(format!("{bytes} bytes")) }
    })
    .await;
    let status = group.status(0).await.expect("a status");
    assert!(status.purged.is_some() && status.snapshot_index >= status.purged, "{status:?}");
    assert_eq!(status.keys, 4);
}

pub(crate) fn disk_bytes(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    // A file may be deleted in the meantime.
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(data) if data.is_dir() => disk_bytes(&entry.path()),
        Ok(data) => data.len(),
        Err(_) => 0,
    });
    sizes.sum()
}
