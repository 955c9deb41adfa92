//! The file `REJOINED`: when a replica discarded its data to rejoin its group.
//!
//! A disk that corrupts data again and again must not be trusted forever. The file has a line for
//! each of the last [`REJOINS_MAX`] rejoins, in milliseconds since the epoch. It outlives the
//! discarded data; a new disk starts without it. The clock may be wrong, so a time in the future,
//! or a line that can't be read, counts as a recent rejoin.

use std::path::{Path, PathBuf};

use sagedb_base::limits::{REJOIN_WINDOW, REJOINS_MAX};
use sagedb_types::clock::TimestampMs;

use crate::store::datadir::DataDirError;
use crate::store::disk::Real;
use crate::store::small_file;

/// The longest file of rejoin times that is read, in bytes.
const REJOINED_BYTES_MAX: u64 = 4 * 1024;

const FILE: &str = "REJOINED";

/// The path of the file in a data directory.
pub(crate) fn file(data: &Path) -> PathBuf {
    data.join(FILE)
}

/// Whether the replica has rejoined so often that it must not do so again by itself.
pub(crate) fn too_often(data: &Path, now: TimestampMs) -> Result<bool, DataDirError> {
    Ok(recent(&read(data)?, now) >= REJOINS_MAX)
}

/// Records a rejoin, durably.
pub(in crate::store) fn record(data: &Path, now: TimestampMs) -> Result<(), DataDirError> {
    let recorded = read(data)?;
    let older: Vec<&str> = recorded.lines().collect();
    let kept = &older[older.len().saturating_sub(REJOINS_MAX - 1)..];

    // The empty string ends the last line with a newline.
    let lines = [kept, &[&now.to_string(), ""]].concat().join("\n");
    Ok(small_file::write(&Real, &file(data), lines.as_bytes())?)
}

fn read(data: &Path) -> Result<String, DataDirError> {
    let content = small_file::read(&Real, &file(data), REJOINED_BYTES_MAX)?;
    Ok(String::from_utf8_lossy(&content.unwrap_or_default()).into_owned())
}

/// The number of rejoins that count at `now`.
fn recent(recorded: &str, now: TimestampMs) -> usize {
    let counts = |line: &&str| match line.parse::<TimestampMs>() {
        Ok(then) => u128::from(now.saturating_sub(then)) < REJOIN_WINDOW.as_millis(),
        Err(_) => true,
    };
    recorded.lines().filter(counts).count()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const NOW: TimestampMs = 1_755_248_123_456;

    #[test]
    fn a_replica_rejoins_only_a_few_times_within_the_window() {
        let dir = tempfile::tempdir().unwrap();
        let window = u64::try_from(REJOIN_WINDOW.as_millis()).unwrap();
        for round in 0..REJOINS_MAX as u64 {
            assert!(!too_often(dir.path(), NOW + round).unwrap(), "{round} times");
            record(dir.path(), NOW + round).unwrap();
        }
        assert!(too_often(dir.path(), NOW + window - 1).unwrap());
        assert!(!too_often(dir.path(), NOW + window).unwrap());
        record(dir.path(), NOW + window).unwrap();
        let recorded = fs::read_to_string(file(dir.path())).unwrap();
        assert_eq!(recorded.lines().count(), REJOINS_MAX, "the oldest line is evicted");
        fs::remove_file(file(dir.path())).unwrap();
        assert!(!too_often(dir.path(), NOW).unwrap(), "an operator has decided");
        fs::create_dir(file(dir.path())).unwrap();
        assert!(too_often(dir.path(), NOW).is_err(), "a file that can't be read is no permission");
    }

    #[test]
    fn a_time_that_makes_no_sense_counts_as_recent() {
        for line in ["", "yesterday", "99999999999999999999999", "-5", "\u{fffd}"] {
            assert_eq!(recent(&format!("{line}\n"), NOW), 1, "{line}");
        }
        for now in [NOW - 1, 0] {
            assert_eq!(recent(&format!("{NOW}\n"), now), 1, "the clock shows {now}");
        }
    }
}
