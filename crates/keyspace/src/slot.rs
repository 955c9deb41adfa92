//! Redis Cluster's hash slots.

use crc::{CRC_16_XMODEM, Crc};

/// The number of slots.
pub const SLOTS: u16 = 16_384;

/// The slot of a key, or of its hash tag.
pub fn slot_of(name: &[u8]) -> u16 {
    static CRC: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);
    CRC.checksum(hash_part(name)) % SLOTS
}

/// The text between the first `{` and the next `}`, or the whole name if there is none.
pub fn hash_part(name: &[u8]) -> &[u8] {
    let open = name.iter().position(|&byte| byte == b'{');
    let tag = open.and_then(|open| {
        let rest = &name[open + 1..];
        rest.iter().position(|&byte| byte == b'}').map(|close| &rest[..close])
    });
    tag.filter(|tag| !tag.is_empty()).unwrap_or(name)
}
