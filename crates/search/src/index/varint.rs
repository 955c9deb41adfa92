//! Numbers of variable length (LEB128), in bytes that never leave the process.

/// Marks each byte of a number except the last.
const CONTINUES: u8 = 0x80;

#[inline]
pub(super) fn put(mut number: u32, packed: &mut Vec<u8>) {
    while number >= u32::from(CONTINUES) {
        packed.push(number.to_le_bytes()[0] | CONTINUES);
        number >>= 7;
    }
    packed.push(number.to_le_bytes()[0]);
}

#[inline]
pub(super) fn put_length(length: usize, packed: &mut Vec<u8>) {
    put(u32::try_from(length).expect("the analysis bounds a document"), packed);
}

/// Appends bytes after their length.
#[inline]
pub(super) fn put_bytes(bytes: &[u8], packed: &mut Vec<u8>) {
    put_length(bytes.len(), packed);
    packed.extend_from_slice(bytes);
}

/// Removes the first number; `None` at the end.
#[inline]
pub(super) fn take(packed: &mut &[u8]) -> Option<u32> {
    let mut byte = *packed.split_off_first()?;
    let mut number = u32::from(byte & !CONTINUES);
    let mut shift = 7;
    while byte >= CONTINUES {
        byte = *packed.split_off_first()?;
        number |= u32::from(byte & !CONTINUES) << shift;
        shift += 7;
    }
    Some(number)
}

/// Reverts [`put_bytes`].
#[inline]
pub(super) fn take_bytes<'a>(packed: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take(packed)? as usize;
    packed.split_off(..length)
}
