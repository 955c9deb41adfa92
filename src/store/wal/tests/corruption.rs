//! What a log does when its files are torn or corrupt.

use super::*;
use crate::store::wal::Why;
use crate::store::wal::recovery::Recovery;
use crate::store::wal::segments::format::{BatchBuilder, HeaderError, WalRecord};

/// Writes a log of several segments.
async fn several_segments() -> TempDir {
    let (dir, wal) = new_log();
    wal.save_vote(vote(4)).await.unwrap();
    for index in 1..9 {
        append(&wal, 1, index..index + 1, 2500).await;
    }
    append(&wal, 2, 9..11, 30).await;
    wal.close().await.unwrap();
    assert!(segment_paths(dir.path()).len() > 3);
    dir
}

fn files(dir: &TempDir) -> Vec<Vec<u8>> {
    segment_paths(dir.path()).iter().map(|path| fs::read(path).unwrap()).collect()
}

/// Recovers a log from the content of its segments, without a disk.
fn recover(files: &[Vec<u8>]) -> Result<Option<LogId>, WalError> {
    let mut recovery = Recovery::new(Path::new(""));
    for (number, bytes) in (1..).zip(files) {
        recovery.segment(number, bytes)?;
    }
    recovery.finish(None)?;
    Ok(recovery.view.last())
}

#[tokio::test]
async fn a_flipped_bit_before_the_last_batch_is_corruption_wherever_it_is() {
    let dir = several_segments().await;
    let files = files(&dir);
    let all = batches(dir.path());
    assert_eq!(recover(&files).unwrap(), Some(id(2, 10)));
    let (last, before) = all.split_last().unwrap();
    for batch in before {
        // Every byte around the entry's long value, and some bytes of the value.
        let outside = |at: &usize| at - batch.range.start < 64 || batch.range.end - at < 16;
        for at in batch.range.clone().filter(|at| outside(at) || at % 7 == 0) {
            let mut corrupt = files.clone();
            corrupt[batch.segment][at] ^= 1 << (at % 8);
            match recover(&corrupt).unwrap_err() {
                WalError::Corrupt { segment, offset, sequence, .. } => {
                    assert_eq!((sequence, offset), (batch.sequence, batch.range.start as u64));
                    assert_eq!(segment.file_name(), batch.path.file_name(), "byte {at}");
                }
                other => panic!("byte {at}: {other}"),
            }
        }
    }
    for at in last.range.clone() {
        let mut torn = files.clone();
        torn[last.segment][at] ^= 1 << (at % 8);
        assert_eq!(recover(&torn).unwrap(), Some(id(1, 8)), "byte {at} of the last batch");
    }
}

#[tokio::test]
async fn corruption_is_reported_and_nothing_is_changed() {
    let dir = several_segments().await;
    let batch = batches(dir.path())[3].clone();
    batch.flip(1000);
    let before = files(&dir);
    for _ in 0..2 {
        let error = open(dir.path()).unwrap_err();
        let expected = format!(
            "{} is corrupt at byte {}, batch 4: it can't be read, but batch 5 can; the log is good \
             up to entry 1/n0000000000000001@2",
            batch.path.display(),
            batch.range.start,
        );
        assert_eq!(error.to_string(), expected);
    }
    assert!(files(&dir) == before);
}

#[tokio::test]
async fn a_corrupt_or_missing_segment_is_corruption() {
    let dir = several_segments().await;
    let paths = segment_paths(dir.path());
    let reason = |number: usize, spoil: &dyn Fn(&Path)| {
        let spoiled = copy(dir.path());
        spoil(&spoiled.path().join("wal").join(paths[number - 1].file_name().unwrap()));
        match open(spoiled.path()).unwrap_err() {
            WalError::Corrupt { why, .. } => why.to_string(),
            other => other.to_string(),
        }
    };
    let flip = |path: &Path| {
        let mut bytes = fs::read(path).unwrap();
        bytes[40] ^= 1;
        fs::write(path, bytes).unwrap();
    };
    let header = "the segment's header can't be read";
    for number in [1, 3, paths.len()] {
        assert_eq!(reason(number, &flip), header, "segment {number}");
    }
    assert_eq!(reason(2, &|path| fs::write(path, b"").unwrap()), header);
    let remove = |path: &Path| fs::remove_file(path).unwrap();
    assert_eq!(reason(2, &remove), "segment 2 is missing");
    assert_eq!(reason(1, &remove), "the log does not begin where it was purged to");
    let renumber = |path: &Path| fs::write(path, fs::read(&paths[0]).unwrap()).unwrap();
    assert_eq!(reason(2, &renumber), "the segment says it is number 1");
    for left in [64, SEGMENT_START, SEGMENT_START + 20] {
        let cut = |path: &Path| fs::write(path, &fs::read(path).unwrap()[..left]).unwrap();
        let reason = reason(1, &cut);
        assert!(reason.starts_with("it can't be read, but batch"), "{left} bytes left: {reason}");
    }
}

#[tokio::test]
async fn another_format_version_is_refused_with_what_to_do() {
    let dir = several_segments().await;
    let path = &segment_paths(dir.path())[0];
    let mut bytes = fs::read(path).unwrap();
    bytes[8] = 9;
    let crc = crc32c::crc32c(&bytes[..60]);
    bytes[60..64].copy_from_slice(&crc.to_le_bytes());
    fs::write(path, bytes).unwrap();
    let error = open(dir.path()).unwrap_err();
    assert!(matches!(error, WalError::Version { found: 9, .. }), "{error}");
    assert!(error.to_string().contains("start the version that wrote the data"), "{error}");
}

#[test]
fn numbers_that_no_log_reaches_are_corruption_and_never_overflow() {
    let recover = |number: u64, sequence, index| {
        let header = SegmentHeader { number, node: NODE, identity: 9 };
        let mut records = Vec::new();
        let mut batch = BatchBuilder::default();
        WalRecord::Entry(&entry(1, index, 3)).encode(&mut records);
        batch.push(records.into());
        let file = [header.encode(), batch.seal(sequence, 9).concat()].concat();
        let mut recovery = Recovery::new(Path::new(""));
        recovery.segment(number, &file)?;
        recovery.finish(None)
    };
    recover(1, 1, 5).unwrap();
    for (sequence, index) in [(u64::MAX, 5), (COUNTER_MAX + 1, 5), (7, u64::MAX), (7, u64::MAX - 1)]
    {
        let error = recover(2, sequence, index).unwrap_err();
        assert!(matches!(error, WalError::Corrupt { why: Why::Malformed(_), .. }), "{error}");
    }
    for (number, identity) in [(u64::MAX, 9), (COUNTER_MAX + 1, 9), (1, 0)] {
        let header = SegmentHeader { number, node: NODE, identity };
        assert_eq!(SegmentHeader::decode(&header.encode()), Err(HeaderError::Corrupt));
    }
}
