//! The file `TIME`: how the group's time relates to the clocks of this machine.
//!
//! The next process continues from it, whatever the wall clock shows then. A corrupt file counts as
//! missing; the next process uses the wall clock.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::store::disk::Disk;
use crate::store::small_file::{self, seal, unseal};

const FILE: &str = "TIME";
const MAGIC: [u8; 8] = *b"sagetime";
/// The magic number, the boot, two differences and the checksum.
const BYTES: u64 = 44;

/// The group's time, relative to the clocks of this machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Relation {
    /// The boot that the monotonic clock counts from; 0 if it is unknown.
    pub(crate) boot: u128,
    /// The group's time minus the monotonic clock, in milliseconds.
    pub(crate) over_steady_ms: i64,
    /// The group's time minus the wall clock, in milliseconds. It is positive only while the group
    /// converts dates.
    pub(crate) over_wall_ms: i64,
}

/// The file of one replica.
#[derive(Debug)]
pub(crate) struct TimeFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl TimeFile {
    /// The file in the data directory `data`.
    pub(crate) fn new(disk: Arc<dyn Disk>, data: &Path) -> Self {
        Self { disk, path: data.join(FILE) }
    }

    /// Reads the file. Returns `None` if it is missing or corrupt.
    pub(crate) fn read(&self) -> Option<Relation> {
        // Read one byte more than expected, so that a longer file counts as corrupt.
        let content = small_file::read(&*self.disk, &self.path, BYTES + 1).ok()??;
        let value = unseal::<32>(MAGIC, &content)?;

        let (boot, differences) = value.split_first_chunk()?;
        let (over_steady, over_wall) = differences.split_first_chunk()?;
        Some(Relation {
            boot: u128::from_le_bytes(*boot),
            over_steady_ms: i64::from_le_bytes(*over_steady),
            over_wall_ms: i64::from_le_bytes(over_wall.try_into().ok()?),
        })
    }

    /// Replaces the file, durably.
    pub(crate) fn write(&self, relation: Relation) -> io::Result<()> {
        let Relation { boot, over_steady_ms, over_wall_ms } = relation;
        let differences = [over_steady_ms, over_wall_ms].map(i64::to_le_bytes);
        let value = [&boot.to_le_bytes()[..], &differences.concat()].concat();
        small_file::write(&*self.disk, &self.path, &seal(MAGIC, &value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::disk::Real;

    #[test]
    fn a_relation_is_read_back_as_it_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let file = TimeFile::new(Arc::new(Real), dir.path());
        assert_eq!(file.read(), None);
        let relation =
            Relation { boot: 7 << 100, over_steady_ms: 1 << 40, over_wall_ms: -86_400_000 };
        file.write(relation).unwrap();
        assert_eq!(file.read(), Some(relation));
    }
}
