//! Redis Cluster's hash slots.

use crc::{CRC_16_XMODEM, Crc, Table};

/// The number of slots.
pub const SLOTS: u16 = 16_384;

/// The slot of a key, or of its hash tag.
pub fn slot_of(name: &[u8]) -> u16 {
    const BLOCK_BYTES: usize = 16;
    static CRC: Crc<u16, Table<BLOCK_BYTES>> = Crc::<u16, Table<BLOCK_BYTES>>::new(&CRC_16_XMODEM);

    // The library is much faster on whole blocks, and leading zeros don't change this CRC.
    let part = hash_part(name);
    let (head, blocks) = part.split_at(part.len() % BLOCK_BYTES);
    let mut first = [0; BLOCK_BYTES];
    first[BLOCK_BYTES - head.len()..].copy_from_slice(head);

    let mut digest = CRC.digest();
    digest.update(&first);
    digest.update(blocks);
    digest.finalize() % SLOTS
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_slot_is_the_crc_of_a_name_of_any_length(name in "[^{]{0,40}") {
            let crc = Crc::<u16>::new(&CRC_16_XMODEM).checksum(name.as_bytes());
            prop_assert_eq!(slot_of(name.as_bytes()), crc % SLOTS);
        }
    }
}
