//! What a log does while its files are intact, and when the disk fails.

use sagedb_base::limits::WAL_QUEUE_BYTES_MAX;
use tokio::task::JoinSet;

use super::*;
use crate::store::load_meter::LoadMeter;

#[tokio::test]
async fn everything_is_there_after_a_restart() {
    let (dir, wal) = new_log();
    assert_eq!((wal.vote(), wal.committed(), wal.purged(), wal.last()), (None, None, None, None));
    append(&wal, 1, 0..5, 100).await;
    wal.save_vote(vote(2)).await.unwrap();
    append(&wal, 2, 5..9, 100).await;
    wal.truncate_after(Some(id(2, 6))).await.unwrap();
    append(&wal, 3, 7..10, 100).await;
    wal.save_committed(Some(id(2, 6))).unwrap();
    wal.purge(id(1, 1)).await.unwrap();

    let wal = reopen(wal, &dir).await;
    assert_eq!((wal.vote(), wal.committed()), (Some(vote(2)), Some(id(2, 6))));
    assert_eq!((wal.purged(), wal.last()), (Some(id(1, 1)), Some(id(3, 9))));
    let terms = [(1, 2), (1, 3), (1, 4), (2, 5), (2, 6), (3, 7), (3, 8), (3, 9)];
    assert_eq!(ids(&wal).await, terms.map(|(term, index)| id(term, index)));
    wal.truncate_after(None).await.unwrap();

    let wal = reopen(wal, &dir).await;
    assert_eq!((wal.last(), ids(&wal).await), (Some(id(1, 1)), vec![]));
}

#[tokio::test]
async fn entries_can_be_read_before_they_are_on_disk() {
    let (dir, wal) = new_log();
    let written = queue(&wal, (1..50).map(|index| entry(1, index, 100)).collect()).await;
    assert_eq!(ids(&wal).await.len(), 49);
    written.await.unwrap().unwrap();
    assert_eq!(batches(dir.path()).len(), 1, "the batch is on disk when the caller is notified");
}

#[tokio::test]
async fn entries_come_from_memory_and_disk() {
    let (dir, wal) = new_log();
    for first in (1..200).step_by(10) {
        append(&wal, 1, first..first + 10, 300).await;
    }
    let cached_from = |wal: &Wal| wal.shared().lock().view.cached_from();
    assert!(cached_from(&wal) > 195, "the memory for entries is bounded");
    let expected: Vec<_> = (5..199).map(|index| entry(1, index, 300)).collect();
    assert_eq!(wal.entries(5..199, usize::MAX).await.unwrap(), expected);

    let one = wal.entries(17..30, 0).await.unwrap();
    assert_eq!(one, [entry(1, 17, 300)], "at least one entry");
    let some = wal.entries(17..30, 3 * 330).await.unwrap();
    assert_eq!(some.last().map(|entry| entry.id.index), Some(19));
    assert_eq!(wal.entries(300..400, 100).await.unwrap(), []);
    #[expect(clippy::reversed_empty_ranges, reason = "callers may ask that")]
    let backwards = wal.entries(9..3, 100).await.unwrap();
    assert_eq!(backwards, []);

    let wal = reopen(wal, &dir).await;
    assert_eq!(cached_from(&wal), 201, "a start keeps no entry in memory");
    assert_eq!(wal.entries_from(5).unwrap()[..194], expected);
}

#[tokio::test]
async fn an_entry_that_went_bad_on_disk_is_not_served() {
    let (dir, wal) = new_log();
    for index in 1..20 {
        append(&wal, 1, index..index + 1, 300).await;
    }
    batches(dir.path())[4].flip(60);
    assert_eq!(wal.entries(1..5, usize::MAX).await.unwrap().len(), 4);
    let error = wal.entries(1..9, usize::MAX).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    assert!(error.to_string().contains("is corrupt"), "{error}");
}

#[tokio::test]
async fn the_commit_position_is_written_with_other_records() {
    let (dir, wal) = new_log();
    append(&wal, 1, 1..9, 10).await;
    for index in 1..5 {
        wal.save_committed(Some(id(1, index))).unwrap();
    }
    append(&wal, 1, 9..10, 10).await;
    assert_eq!(batches(dir.path()).len(), 2, "it has no batch of its own");
    wal.save_committed(Some(id(1, 8))).unwrap();
    let wal = reopen(wal, &dir).await;
    assert_eq!(batches(dir.path()).len(), 3, "except at the end");
    assert_eq!(wal.committed(), Some(id(1, 8)));
}

#[tokio::test]
async fn concurrent_appends_share_syncs_and_are_all_acknowledged() {
    let (dir, wal) = new_log();
    let next = Arc::new(tokio::sync::Mutex::new(1));
    let mut tasks = JoinSet::new();
    for _ in 0..16 {
        let wal = wal.clone();
        let next = Arc::clone(&next);
        tasks.spawn(async move {
            for _ in 0..20 {
                let mut next = next.lock().await;
                let written = queue(&wal, vec![entry(1, *next, 50)]).await;
                *next += 1;
                drop(next);
                written.await.unwrap().unwrap();
            }
        });
    }
    tasks.join_all().await;
    assert_eq!(ids(&wal).await.len(), 320);
    assert!(batches(dir.path()).len() < 320);
}

#[tokio::test]
async fn appends_that_exceed_the_queue_wait_for_capacity() {
    let (dir, wal) = new_log();
    let mut queued = Vec::new();
    for index in 0..4 {
        queued.push(queue(&wal, vec![entry(1, index, WAL_QUEUE_BYTES_MAX / 2 + 1)]).await);
    }
    for written in queued {
        written.await.unwrap().unwrap();
    }
    assert_eq!(reopen(wal, &dir).await.last(), Some(id(1, 3)));
}

#[tokio::test]
async fn a_purge_frees_whole_segments_and_keeps_the_vote() {
    let (dir, wal) = new_log();
    wal.save_vote(vote(3)).await.unwrap();
    for index in 1..100 {
        append(&wal, 3, index..index + 1, 1000).await;
    }
    wal.save_committed(Some(id(3, 99))).unwrap();
    let before = wal.bytes();
    wal.purge(id(3, 90)).await.unwrap();
    assert!(wal.bytes() < before / 5, "{} of {before} bytes are left", wal.bytes());
    wal.purge(id(3, 80)).await.unwrap();
    assert_eq!(wal.purged(), Some(id(3, 90)), "a purge never goes back");

    let wal = reopen(wal, &dir).await;
    assert!(segment_paths(dir.path()).len() < 6);
    assert_eq!((wal.vote(), wal.committed()), (Some(vote(3)), Some(id(3, 99))));
    assert_eq!(ids(&wal).await, (91..100).map(|index| id(3, index)).collect::<Vec<_>>());
    wal.purge(id(4, 1000)).await.unwrap();
    assert_eq!((wal.last(), ids(&wal).await), (Some(id(4, 1000)), vec![]));
    append(&wal, 4, 1001..1003, 10).await;

    let wal = reopen(wal, &dir).await;
    assert_eq!((wal.vote(), wal.committed()), (Some(vote(3)), Some(id(3, 99))));
    assert_eq!(ids(&wal).await, [id(4, 1001), id(4, 1002)]);
}

#[tokio::test]
async fn a_failed_disk_ends_the_log_for_every_caller() {
    let (dir, wal) = new_log();
    append(&wal, 1, 1..2, 10).await;
    // No new segment can be created.
    fs::create_dir(dir.path().join("wal/00000000000000000002.log")).unwrap();
    let written = queue(&wal, (2..30).map(|index| entry(1, index, 3000)).collect()).await;
    let error = written.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::IsADirectory);
    let first = wal.wait_for_failure().await.to_string();
    assert_eq!(error.to_string(), first);
    let done = Box::new(|result| panic!("called with {result:?}"));
    let later = [
        wal.append(vec![entry(1, 30, 10)], done),
        wal.save_vote(vote(9)).await,
        wal.save_committed(None),
        wal.truncate_after(None).await,
        wal.purge(id(1, 1)).await,
        wal.entries(1..2, 1).await.map(drop),
        wal.close().await,
    ];
    for result in later {
        assert_eq!(result.unwrap_err().to_string(), first);
    }
}

#[tokio::test]
async fn a_closed_log_can_only_be_read() {
    let (_dir, wal) = new_log();
    append(&wal, 1, 1..3, 10).await;
    wal.close().await.unwrap();
    wal.close().await.unwrap();
    let error = wal.save_vote(vote(1)).await.unwrap_err();
    assert_eq!(error.to_string(), "the log is closed");
    assert_eq!(ids(&wal).await.len(), 2);
}

#[tokio::test]
#[should_panic(expected = "hole in log: Some(1/n0000000000000001@2) then 1/n0000000000000001@4")]
async fn appending_with_a_hole_is_a_bug() {
    let (_dir, wal) = new_log();
    append(&wal, 1, 1..3, 10).await;
    append(&wal, 1, 4..5, 10).await;
}

#[tokio::test]
#[should_panic(expected = "vote goes back from term 3")]
async fn voting_in_an_earlier_term_is_a_bug() {
    let (_dir, wal) = new_log();
    wal.save_vote(vote(3)).await.unwrap();
    drop(wal.save_vote(vote(2)).await);
}

#[tokio::test]
async fn the_log_of_another_node_is_refused() {
    let (dir, wal) = new_log();
    wal.close().await.unwrap();
    let log = ReadLog::new(Arc::new(Real), &dir.path().join("wal")).unwrap();
    assert_eq!(log.node(), Some(NODE));
    let error = log.open(NodeId(0xb), SEGMENT_BYTES).unwrap_err();
    assert!(matches!(error, WalError::OtherNode { found: NODE, .. }), "{error}");
}

#[tokio::test]
async fn a_log_that_is_read_for_a_replay_has_all_its_entries() {
    let (dir, wal) = new_log();
    for index in 0..40 {
        append(&wal, 1, index..index + 1, 1000).await;
    }
    wal.close().await.unwrap();
    let log = ReadLog::for_replay(Arc::new(Real), &dir.path().join("wal"), &LoadMeter::default())
        .unwrap();
    assert!(log.segments > 4);
    let wal = log.open(NODE, SEGMENT_BYTES).unwrap();
    let expected: Vec<_> = (0..40).map(|index| entry(1, index, 1000)).collect();
    assert_eq!(wal.entries(0..Index::MAX, usize::MAX).await.unwrap(), expected);
}
