//! The format of frames.
//!
//! A frame is a header of 17 bytes and a payload; all numbers are little-endian:
//!
//! ```text
//! 0        4      5                 13        17
//! | length | kind | id              | crc-32c | payload …
//! ```
//!
//! The checksum covers the 13 bytes before it and the payload. The decoder refuses unknown kinds,
//! wrong checksums, and lengths above the limit of their kind, before it reserves any memory. After
//! an error, the rest of the connection can't be decoded.

use bytes::{Buf, Bytes, BytesMut};
use sagedb_base::limits::{FRAME_BYTES_MAX, HANDSHAKE_BYTES_MAX};

/// The length of a header, in bytes.
pub(super) const HEADER_BYTES: usize = 17;
/// The longest payload of any kind, in bytes.
pub(super) const PAYLOAD_BYTES_MAX: usize = FRAME_BYTES_MAX - HEADER_BYTES;

/// The kind of a frame. The numbers are part of the format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FrameKind {
    /// The first frame of the client.
    Hello = 1,
    /// The reply to it.
    Welcome = 2,
    /// A request. Each has a greater id than the one before.
    Call = 3,
    /// The reply to the request with this id.
    Answer = 4,
    /// An empty frame that shows that the server receives or works. Its id may report a transfer.
    KeepAlive = 5,
    /// The server stops. It has not read the request with this id or any later one.
    GoAway = 6,
    /// A message of a stream. Its id counts the messages from 0.
    Data = 7,
    /// The end of a stream. Its id is the number of messages.
    End = 8,
    /// A call that a client may abandon. Its id is also the time of its last check, in microseconds
    /// since the hello. See [`writes`](crate::writes).
    Write = 9,
    /// The write with this id has arrived too late, and was not executed.
    Stale = 10,
    /// The client's reply to that. Its id is the time, in microseconds since the hello.
    Clock = 11,
}

impl FrameKind {
    fn from_byte(byte: u8) -> Option<Self> {
        [
            Self::Hello,
            Self::Welcome,
            Self::Call,
            Self::Answer,
            Self::KeepAlive,
            Self::GoAway,
            Self::Data,
            Self::End,
            Self::Write,
            Self::Stale,
            Self::Clock,
        ]
        .into_iter()
        .find(|kind| *kind as u8 == byte)
    }

    /// The longest payload of this kind, in bytes.
    pub(super) fn payload_max(self) -> usize {
        match self {
            Self::Hello | Self::Welcome => HANDSHAKE_BYTES_MAX,
            Self::Call | Self::Write | Self::Answer | Self::Data => PAYLOAD_BYTES_MAX,
            Self::KeepAlive | Self::GoAway | Self::End | Self::Stale | Self::Clock => 0,
        }
    }
}

/// A decoded frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Frame {
    /// The kind.
    pub(super) kind: FrameKind,
    /// The call or message that it belongs to.
    pub(super) id: u64,
    /// The payload.
    pub(super) payload: Bytes,
}

/// Why bytes are not a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum FrameError {
    /// The kind is unknown.
    #[error("frame of unknown kind {0}")]
    UnknownKind(u8),
    /// The frame is longer than its kind allows.
    #[error("{kind:?} frame of {len} bytes, at most {max} are accepted")]
    TooLong {
        /// The kind.
        kind: FrameKind,
        /// The announced length, in bytes.
        len: usize,
        /// The greatest length, in bytes.
        max: usize,
    },
    /// The checksum is wrong.
    #[error("frame with a wrong checksum")]
    Checksum,
}

/// The header of a frame whose payload consists of these parts.
///
/// # Panics
/// If the payload is longer than its kind allows. Callers check this before.
pub(super) fn header(kind: FrameKind, id: u64, parts: &[impl AsRef<[u8]>]) -> [u8; HEADER_BYTES] {
    let parts = parts.iter().map(AsRef::as_ref);
    let len: usize = parts.clone().map(<[u8]>::len).sum();
    let max = kind.payload_max();
    assert!(len <= max, "{kind:?} frame of {len} bytes, at most {max}");
    let length = u32::try_from(len).expect("frames are bounded below 4 GiB");

    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&length.to_le_bytes());
    header[4] = kind as u8;
    header[5..13].copy_from_slice(&id.to_le_bytes());
    let crc = parts.fold(crc32c::crc32c(&header[..13]), crc32c::crc32c_append);
    header[13..].copy_from_slice(&crc.to_le_bytes());
    header
}

/// Removes the first frame from `buffer`. Returns `None` if the frame is not complete.
pub(super) fn decode(buffer: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
    let Some((fields, _)) = buffer.split_first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };

    let mut header = &fields[..];
    let length = header.get_u32_le();
    let kind = header.get_u8();
    let kind = FrameKind::from_byte(kind).ok_or(FrameError::UnknownKind(kind))?;
    let id = header.get_u64_le();
    let crc = header.get_u32_le();
    let checked = crc32c::crc32c(&fields[..13]);

    // Check the length before waiting for the payload, so that the buffer stays bounded.
    let len = usize::try_from(length).unwrap_or(usize::MAX);
    let max = kind.payload_max();
    if len > max {
        return Err(FrameError::TooLong { kind, len, max });
    }
    if buffer.len() < HEADER_BYTES + len {
        return Ok(None);
    }

    buffer.advance(HEADER_BYTES);
    let payload = buffer.split_to(len).freeze();
    if sagedb_protocol::is_intact(crc, crc32c::crc32c_append(checked, &payload)) {
        Ok(Some(Frame { kind, id, payload }))
    } else {
        Err(FrameError::Checksum)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn wire(kind: FrameKind, id: u64, payload: &[u8]) -> Vec<u8> {
        [&header(kind, id, &[payload])[..], payload].concat()
    }

    #[test]
    fn the_format_never_changes() {
        let golden = [
            [4, 0, 0, 0].as_slice(),
            &[3],
            &[2, 1, 0, 0, 0, 0, 0, 0],
            &[0x8c, 0x42, 0x15, 0xde], // CRC-32C from another implementation
            b"sage",
        ];
        assert_eq!(wire(FrameKind::Call, 0x0102, b"sage"), golden.concat());
    }

    #[test]
    fn a_length_above_the_limit_is_refused_before_the_payload_arrives() {
        for (kind, max) in [
            (FrameKind::Call, PAYLOAD_BYTES_MAX),
            (FrameKind::Hello, HANDSHAKE_BYTES_MAX),
            (FrameKind::KeepAlive, 0),
        ] {
            let mut bytes = header(kind, 1, &[b""]);
            bytes[..4].copy_from_slice(&u32::try_from(max + 1).unwrap().to_le_bytes());
            let refused = FrameError::TooLong { kind, len: max + 1, max };
            assert_eq!(decode(&mut BytesMut::from(&bytes[..])), Err(refused));
        }
    }

    fn any_kind() -> impl Strategy<Value = FrameKind> {
        (1..=8_u8).prop_map(|byte| FrameKind::from_byte(byte).unwrap())
    }

    fn any_frame() -> impl Strategy<Value = Frame> {
        let payload = proptest::collection::vec(any::<u8>(), 0..200);
        (any_kind(), any::<u64>(), payload).prop_map(|(kind, id, mut payload)| {
            payload.truncate(kind.payload_max());
            Frame { kind, id, payload: payload.into() }
        })
    }

    proptest! {
        #[test]
        fn frames_can_arrive_in_any_pieces(
            frames in proptest::collection::vec(any_frame(), 0..8),
            cuts in proptest::collection::vec(1..50_usize, 1..20),
        ) {
            let bytes: Vec<u8> =
                frames.iter().flat_map(|f| wire(f.kind, f.id, &f.payload)).collect();
            let mut rest = &bytes[..];
            let mut cuts = cuts.iter().cycle();
            let mut buffer = BytesMut::new();
            let mut decoded = Vec::new();
            while !rest.is_empty() {
                let cut = rest.len().min(*cuts.next().unwrap());
                buffer.extend_from_slice(&rest[..cut]);
                rest = &rest[cut..];
                while let Some(frame) = decode(&mut buffer).unwrap() {
                    decoded.push(frame);
                }
            }
            prop_assert_eq!(decoded, frames);
            prop_assert!(buffer.is_empty());
        }

        #[test]
        fn a_frame_with_a_flipped_bit_is_refused(
            frame in any_frame(),
            at in any::<proptest::sample::Index>(),
        ) {
            let mut bytes = wire(frame.kind, frame.id, &frame.payload);
            let bit = at.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            let decoded = decode(&mut BytesMut::from(&bytes[..]));
            prop_assert!(!matches!(decoded, Ok(Some(_))), "{decoded:?}");
        }
    }
}
