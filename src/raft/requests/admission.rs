//! Admission control: refuses writes that don't fit into memory or on the disk, before they enter
//! the log.

use sagedb_protocol::moves::Copied;
use sagedb_types::error::{Error, Space};

use crate::raft::replica::Replica;

impl Replica {
    /// Checks that the disk has space for any entry. The executor refuses writes that add data much
    /// earlier.
    ///
    /// # Errors
    /// [`Error::NoCapacity`].
    pub(crate) fn admit(&self) -> Result<(), Error> {
        if self.storage.reserve.is_used_up() { Err(Error::NoCapacity(Space::Disk)) } else { Ok(()) }
    }

    /// Checks that there is capacity for keys of another group.
    ///
    /// # Errors
    /// [`Error::NoCapacity`], except for keys that no group serves until this one does.
    pub(crate) fn check_capacity(&self, copied: &Copied) -> Result<(), Error> {
        let grows = copied.chunks.iter().any(|(_, chunk)| chunk.bytes() > 0);
        if !grows || copied.handed_over.is_some() {
            return Ok(());
        }
        if self.storage.reserve.refuses_puts() {
            return Err(Error::NoCapacity(Space::Disk));
        }
        self.memory_budget.check_for_move()
    }
}
