//! The containers in which Redis stores short strings and integers, each within one string.

use std::borrow::Cow;
use std::iter;

use super::{RdbProblem, RdbResult};

const END: u8 = 0xff;
/// Before version 8.8, Redis wrote these back-lengths with a leading zero (redis/redis#15151).
/// Each version reads only its own form. We read both, and write the new one.
const PADDED_LENGTHS: [usize; 3] = [(1 << 14) - 1, (1 << 21) - 1, (1 << 28) - 1];

/// An element. An integer is returned as its text.
pub(super) type PackedItem<'a> = Cow<'a, [u8]>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Container {
    Listpack,
    Ziplist,
    Intset,
    Zipmap,
}

impl Container {
    /// The elements in a container of this type. After an error, nothing follows.
    pub(super) fn items(self, bytes: &[u8]) -> impl Iterator<Item = RdbResult<PackedItem<'_>>> {
        const INVALID: RdbProblem = RdbProblem::Corrupt("a packed container is invalid");
        let mut rest = Some(self.body(bytes));
        let mut is_value = false;
        iter::from_fn(move || {
            let Some((mut body, width)) = rest.take()? else { return Some(Err(INVALID)) };
            if body.is_empty() {
                return None;
            }

            let item = match self {
                Self::Listpack => listpack_item(&mut body),
                Self::Ziplist => ziplist_item(&mut body),
                Self::Intset => integer(&mut body, width),
                Self::Zipmap => zipmap_item(&mut body, is_value),
            };
            let Some(item) = item else { return Some(Err(INVALID)) };

            rest = Some(Some((body, width)));
            is_value = !is_value;
            Some(Ok(item))
        })
    }

    /// The bytes of all elements and, for an intset, the width of each.
    fn body(self, bytes: &[u8]) -> Option<(&[u8], usize)> {
        let field = |at: usize| Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize);
        let header = match self {
            Self::Intset => {
                let width = field(0).filter(|width| [2, 4, 8].contains(width))?;
                let body = bytes.get(8..)?;
                return (field(4)?.checked_mul(width)? == body.len()).then_some((body, width));
            }
            Self::Zipmap => 1,
            _ if field(0)? != bytes.len() => return None,
            Self::Listpack => 6,
            Self::Ziplist => 10,
        };
        Some((bytes.get(header..)?.strip_suffix(&[END])?, 0))
    }
}

/// An encoding, the data, and the length of both for reading backwards.
fn listpack_item<'a>(rest: &mut &'a [u8]) -> Option<PackedItem<'a>> {
    let before = rest.len();
    let item = match *rest.split_off_first()? {
        small @ ..0x80 => text(small.into()),
        short @ 0x80..0xc0 => string(rest, (short & 0x3f).into())?,
        high @ 0xc0..0xe0 => {
            // The shifts extend the sign of a 13-bit integer.
            text((i16::from_be_bytes([high, *rest.split_off_first()?]) << 3 >> 3).into())
        }
        high @ 0xe0..0xf0 => {
            let length = u16::from_be_bytes([high & 0x0f, *rest.split_off_first()?]);
            string(rest, length.into())?
        }
        0xf0 => {
            let length = u32::from_le_bytes(array(rest)?);
            string(rest, length)?
        }
        width @ 0xf1..=0xf3 => integer(rest, usize::from(width - 0xf1) + 2)?,
        0xf4 => integer(rest, 8)?,
        _ => return None,
    };

    let length = before - rest.len();
    let is_padded = PADDED_LENGTHS.contains(&length) && rest.first() == Some(&0);
    rest.split_off(..back_length_bytes(length) + usize::from(is_padded)).map(|_| item)
}

/// The length of the previous element, an encoding, and the data.
fn ziplist_item<'a>(rest: &mut &'a [u8]) -> Option<PackedItem<'a>> {
    if *rest.split_off_first()? == 0xfe {
        rest.split_off(..4)?;
    }

    let length = match *rest.split_off_first()? {
        short @ ..0x40 => short.into(),
        high @ 0x40..0x80 => u16::from_be_bytes([high & 0x3f, *rest.split_off_first()?]).into(),
        0x80..0xc0 => u32::from_be_bytes(array(rest)?),
        0xfe => return integer(rest, 1),
        0xc0 => return integer(rest, 2),
        0xf0 => return integer(rest, 3),
        0xd0 => return integer(rest, 4),
        0xe0 => return integer(rest, 8),
        small @ 0xf1..=0xfd => return Some(text((small - 0xf1).into())),
        _ => return None,
    };
    string(rest, length)
}

/// A length and the data. A value also has unused bytes, whose number precedes its data.
fn zipmap_item<'a>(rest: &mut &'a [u8], is_value: bool) -> Option<PackedItem<'a>> {
    let length = match *rest.split_off_first()? {
        0xfe => u32::from_le_bytes(array(rest)?),
        short => short.into(),
    };
    let unused = if is_value { *rest.split_off_first()? } else { 0 };
    let item = string(rest, length)?;
    rest.split_off(..usize::from(unused))?;
    Some(item)
}

fn array<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

fn string<'a>(rest: &mut &'a [u8], length: u32) -> Option<PackedItem<'a>> {
    rest.split_off(..length as usize).map(Cow::Borrowed)
}

/// A signed little-endian integer with this many bytes.
fn integer(rest: &mut &[u8], width: usize) -> Option<PackedItem<'static>> {
    let mut bytes = [0; 8];
    bytes[8 - width..].copy_from_slice(rest.split_off(..width)?);
    Some(text(i64::from_le_bytes(bytes) >> (64 - 8 * width)))
}

fn text(number: i64) -> PackedItem<'static> {
    number.to_string().into_bytes().into()
}

/// The bytes of the length that follows an element of a listpack. Each holds seven bits.
fn back_length_bytes(length: usize) -> usize {
    1 + length.max(1).ilog2() as usize / 7
}

/// Whether a string in a listpack has one of the [`PADDED_LENGTHS`], with its 5 bytes of encoding.
pub(super) fn was_padded(string: &[u8]) -> bool {
    PADDED_LENGTHS.contains(&(5 + string.len()))
}

/// Writes a listpack.
#[derive(Default)]
pub(super) struct Listpack {
    body: Vec<u8>,
    len: usize,
}

impl Listpack {
    pub(super) fn integer(&mut self, number: i64) {
        match number.to_le_bytes() {
            [small @ ..0x80, 0, 0, 0, 0, 0, 0, 0] => self.push(&[small], &[]),
            bytes => self.push(&[0xf4], &bytes),
        }
    }

    pub(super) fn string(&mut self, string: &[u8]) {
        match u32::try_from(string.len()).unwrap_or(u32::MAX).to_le_bytes() {
            [short @ ..0x40, 0, 0, 0] => self.push(&[0x80 | short], string),
            [low, high @ ..0x10, 0, 0] => self.push(&[0xe0 | high, low], string),
            [a, b, c, d] => self.push(&[0xf0, a, b, c, d], string),
        }
    }

    fn push(&mut self, encoding: &[u8], data: &[u8]) {
        let length = encoding.len() + data.len();
        self.body.extend_from_slice(encoding);
        self.body.extend_from_slice(data);

        let digits = back_length_bytes(length);
        for at in (0..digits).rev() {
            let digit = (length >> (7 * at)).to_le_bytes()[0] & 0x7f;
            self.body.push(if at + 1 == digits { digit } else { digit | 0x80 });
        }
        self.len += 1;
    }

    pub(super) fn finish(self) -> Vec<u8> {
        let bytes = u32::try_from(self.body.len() + 7).unwrap_or(u32::MAX).to_le_bytes();
        // The greatest number stands for an unknown one.
        let len = u16::try_from(self.len).unwrap_or(u16::MAX).to_le_bytes();
        [&bytes[..], &len, &self.body, &[END]].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn back_lengths_are_read_as_old_and_new_versions_write_them() {
        for (len, back_length) in [
            (16_377_u32, &b"\x7f\xfe"[..]),
            (16_378, b"\x7f\xff"),
            (16_378, b"\x00\xff\xff"),
            (16_379, b"\x01\x80\x80"),
            (2_097_146, b"\x7f\xff\xff"),
            (2_097_146, b"\x00\xff\xff\xff"),
        ] {
            let string = vec![0; len as usize];
            let bytes = [b"\xf0", &len.to_le_bytes()[..], &string, back_length, b"next"].concat();
            let mut rest = &bytes[..];
            assert_eq!(listpack_item(&mut rest).map(|it| it.len()), Some(string.len()));
            assert_eq!(rest, b"next", "{back_length:?}");
        }
    }
}
