//! Writes lengths and strings. Nothing is compressed.

pub(super) fn number(number: impl TryInto<u64>, out: &mut Vec<u8>) {
    match number.try_into().unwrap_or(u64::MAX).to_be_bytes() {
        [0, 0, 0, 0, 0, 0, 0, short @ ..0x40] => out.push(short),
        [0, 0, 0, 0, 0, 0, high @ ..0x40, low] => out.extend([0x40 | high, low]),
        [0, 0, 0, 0, bytes @ ..] => out.extend([0x80].into_iter().chain(bytes)),
        bytes => out.extend([0x81].into_iter().chain(bytes)),
    }
}

pub(super) fn string(string: &[u8], out: &mut Vec<u8>) {
    number(string.len(), out);
    out.extend_from_slice(string);
}

/// A time in milliseconds, or -1.
pub(super) fn time(time: Option<u64>, out: &mut Vec<u8>) {
    out.extend(time.map_or(-1, |time| i64::try_from(time).unwrap_or(i64::MAX)).to_le_bytes());
}
