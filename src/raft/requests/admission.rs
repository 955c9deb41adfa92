//! Refuses writes that don't fit into memory or on the disk, before they get into the log.

use crate::raft::replica::Replica;
use crate::types::command::ClientWrite;
use crate::types::elements::Growth;
use crate::types::error::{Error, Space};
use crate::types::moves::Copied;

impl Replica {
    /// Checks that there is room for a write. Deletes and new times to live need none, but a disk
    /// can be too full for any entry.
    ///
    /// # Errors
    /// [`Error::NoRoom`]. If the group does not own the key, [`Error::WrongShard`] instead, because
    /// another group may have room. (`store::apply` checks the owner of all other writes.)
    pub(crate) fn admit(&self, write: &ClientWrite) -> Result<(), Error> {
        let disk = &self.storage.reserve;
        let room = if disk.is_used_up() || (disk.refuses_puts() && write.carries_values()) {
            Err(Error::NoRoom(Space::Disk))
        } else {
            match write.growth() {
                Growth::Nothing => Ok(()),
                Growth::Notes => self.memory_budget.check_for_notes(),
                Growth::Values => self.memory_budget.check(),
            }
        };
        if room.is_err()
            && let Some(key) = write.keys().next()
        {
            self.state.read(|state| state.check_owned(key))?;
            return room;
        }
        Ok(())
    }

    /// Checks that there is room for keys of another group.
    ///
    /// # Errors
    /// [`Error::NoRoom`], except for keys that no group serves until this one does.
    pub(crate) fn check_room(&self, copied: &Copied) -> Result<(), Error> {
        let grows = copied.items.iter().any(|(_, item)| item.is_some());
        if !grows || copied.handed_over.is_some() {
            return Ok(());
        }
        if self.storage.reserve.refuses_puts() {
            return Err(Error::NoRoom(Space::Disk));
        }
        self.memory_budget.check_for_move()
    }
}
