//! Snapshot files over time: which one counts, which ones are removed, and what a crash leaves.

use std::fs;
use std::io::Read;
use std::thread;

use tempfile::TempDir;

use super::*;
use crate::store::disk::Real;
use crate::store::disk::simulated::Simulated;

fn names(dir: &TempDir) -> Vec<String> {
    let paths = Real.list(dir.path()).unwrap();
    let mut names: Vec<_> =
        paths.iter().map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect();
    names.sort();
    names
}

fn open(dir: &TempDir) -> Result<Snapshots, SnapshotError> {
    Snapshots::open(Arc::new(Real), dir.path())
}

fn opened() -> (TempDir, Snapshots) {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = open(&dir).unwrap();
    (dir, snapshots)
}

/// Sends a file in chunks, as another replica does.
fn send(to: &Snapshots, file: &[u8]) -> Result<ReceivedSnapshot, SnapshotError> {
    let mut incoming = to.receive(file.len() as u64)?;
    for chunk in file.chunks(1000) {
        incoming.write(chunk)?;
    }
    incoming.finish()
}

#[test]
fn the_newest_snapshot_is_found_again_and_older_ones_are_removed() {
    let (dir, snapshots) = opened();
    assert_eq!(snapshots.newest(), None);
    let empty = snapshots.write(&State::default()).unwrap();
    assert_eq!(open(&dir).unwrap().read(&empty).unwrap(), State::default());
    snapshots.write(&state_at(9, 5, 10)).unwrap();
    let state = state_at(10, 6, 10);
    let written = snapshots.write(&state).unwrap();
    assert_eq!((written.last, &written.membership), (state.applied, &state.membership));
    assert_eq!(names(&dir), ["00000000000000000010-1.snap"]);

    let again = open(&dir).unwrap();
    assert_eq!(again.newest(), Some(written.clone()));
    assert_eq!(again.read(&written).unwrap(), state);
}

#[test]
fn a_reader_keeps_the_bytes_of_a_snapshot_that_was_replaced() {
    let (_dir, snapshots) = opened();
    let old = snapshots.write(&state_at(1, 100, 100)).unwrap();
    let bytes = fs::read(&old.path).unwrap();
    let (found, open) = snapshots.open_newest().unwrap();
    assert_eq!(found, old);
    let new = snapshots.write(&state_at(2, 1, 1)).unwrap();
    assert!(!old.path.exists());
    assert_eq!(snapshots.open_newest().unwrap().0, new);
    let mut read = vec![];
    FileStream::new(open).read_to_end(&mut read).unwrap();
    assert_eq!(read, bytes);
}

#[test]
fn a_start_removes_unfinished_files_and_no_others() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["0.tmp", "17.tmp", "notes.txt", "7-1.snap"] {
        fs::write(dir.path().join(name), "text").unwrap();
    }
    let snapshots = open(&dir).unwrap();
    assert_eq!(snapshots.newest(), None);
    snapshots.write(&state_at(0, 1, 1)).unwrap();
    assert_eq!(names(&dir), ["00000000000000000000-1.snap", "7-1.snap", "notes.txt"]);
}

#[test]
fn a_corrupt_newest_snapshot_is_never_replaced_by_an_older_one() {
    let (dir, snapshots) = opened();
    let old = snapshots.write(&state_at(1, 1, 1)).unwrap();
    let old_bytes = fs::read(&old.path).unwrap();
    let new = snapshots.write(&state_at(2, 5, 20)).unwrap();
    let new_bytes = fs::read(&new.path).unwrap();
    // As after a crash before the older one was removed.
    fs::write(&old.path, &old_bytes).unwrap();
    let read = || {
        let snapshots = open(&dir)?;
        snapshots.read(&snapshots.newest().unwrap())
    };
    assert_eq!(read().unwrap(), state_at(2, 5, 20));
    for at in 0..new_bytes.len() {
        let mut corrupt = new_bytes.clone();
        corrupt[at] ^= 0x10;
        fs::write(&new.path, &corrupt).unwrap();
        match read() {
            Err(SnapshotError::Corrupt { path, .. }) => assert_eq!(path, new.path),
            other => panic!("byte {at}: {other:?}"),
        }
    }
    fs::write(&new.path, &old_bytes).unwrap();
    let refused = read().unwrap_err();
    assert!(refused.to_string().contains("its name says"), "{refused}");
}

#[test]
fn a_received_snapshot_counts_only_once_it_is_installed() {
    let state = state_at(20, 300, 100);
    let bytes = encoded(&state);
    let (dir, to) = opened();
    let received = send(&to, &bytes).unwrap();
    assert_eq!(received.header.last, state.applied);
    assert_eq!(to.newest(), None);

    let snapshot = received.install(&to).unwrap();
    assert_eq!(snapshot.last, state.applied);
    assert_eq!(to.newest(), Some(snapshot.clone()));
    assert_eq!(fs::read(&snapshot.path).unwrap(), bytes);
    assert_eq!(names(&dir), ["00000000000000000020-1.snap"]);
    assert_eq!(to.read(&snapshot).unwrap(), state);
}

#[test]
fn an_incomplete_or_corrupt_snapshot_leaves_nothing_behind() {
    let (dir, to) = opened();
    let bytes = encoded(&state_at(20, 30, 100));
    drop(send(&to, &bytes).unwrap());
    assert_eq!(names(&dir), [""; 0], "dropped before it was installed");

    let mut short = to.receive(bytes.len() as u64).unwrap();
    short.write(&bytes[1..]).unwrap();
    assert!(short.finish().unwrap_err().to_string().contains("1 of"));
    let mut long = to.receive(bytes.len() as u64 - 1).unwrap();
    assert!(matches!(long.write(&bytes), Err(SnapshotError::Corrupt { .. })));
    drop(long);
    let mut corrupt = bytes.clone();
    corrupt[bytes.len() / 2] ^= 1;
    assert!(matches!(send(&to, &corrupt), Err(SnapshotError::Corrupt { .. })));
    assert_eq!(names(&dir), [""; 0]);
}

#[test]
fn an_older_snapshot_never_replaces_a_newer_one() {
    let (dir, snapshots) = opened();
    let newest = snapshots.write(&state_at(10, 3, 3)).unwrap();
    let older = send(&snapshots, &encoded(&state_at(9, 2, 2))).unwrap();
    let refused = older.install(&snapshots).unwrap_err();
    assert!(matches!(refused, SnapshotError::Outdated { .. }), "{refused}");
    // As if the newer one had been installed while this one was written.
    assert_eq!(snapshots.write(&state_at(8, 1, 1)).unwrap(), newest);
    let same = send(&snapshots, &fs::read(&newest.path).unwrap()).unwrap();
    assert_eq!(same.install(&snapshots).unwrap(), newest);

    thread::scope(|scope| {
        for index in 11..18 {
            let snapshots = &snapshots;
            scope.spawn(move || snapshots.write(&state_at(index, 200, 50)).unwrap());
        }
    });
    assert_eq!(names(&dir), ["00000000000000000017-1.snap"]);
    assert_eq!(snapshots.read(&snapshots.newest().unwrap()).unwrap(), state_at(17, 200, 50));
}

#[test]
fn a_closed_replica_changes_nothing_even_while_it_writes_a_snapshot() {
    let disk = Simulated::new();
    let dir = Path::new("/snapshot");
    let former = Snapshots::open(Arc::new(disk.clone()), dir).unwrap();
    let received = send(&former, &encoded(&state_at(30, 3, 10))).unwrap();
    let writing = {
        let former = former.clone();
        let state = state_at(20, 3000, 10_000);
        thread::spawn(move || former.write(&state))
    };
    while disk.used() < 1_000_000 && !writing.is_finished() {
        thread::yield_now();
    }
    former.close();
    let steps = disk.steps();
    let refused = writing.join().unwrap().unwrap_err();
    assert!(refused.to_string().contains("closed"), "{refused}");
    assert!(received.install(&former).is_err());
    assert_eq!(disk.steps(), steps);

    let next = Snapshots::open(Arc::new(disk.clone()), dir).unwrap();
    let written = next.write(&state_at(10, 3, 10)).unwrap();
    assert_eq!(disk.list(dir).unwrap(), [written.path]);
}

#[test]
fn the_format_changes_only_with_its_version() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/store/snapshot/tests/fixtures");
    let state = small();
    assert_eq!(decoded(&fs::read(fixtures.join("v3.snap")).unwrap()).unwrap(), state);
    // A header may get more fields within a version.
    let path = fixtures.join("v3-users.snap");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(&path, encoded(&state)).unwrap();
    }
    let file = fs::read(&path).unwrap();
    assert_eq!(decoded(&file).unwrap(), state);
    assert!(file == encoded(&state), "raise the version");
}
