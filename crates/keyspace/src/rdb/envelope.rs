//! The files of Valkey's `rdbcompression lz4`, which are compressed as a whole.
//!
//! ```text
//! "VCS" │ version: 1 │ codec: 1 for LZ4 │ 0 │ content: 1 for RDB │ an LZ4 frame with the file
//! ```

use std::io::{self, Read};

use lz4_flex::frame::FrameDecoder;

use super::{RdbProblem, RdbResult};

pub(super) const MAGIC: &[u8] = b"VCS";
pub(super) const ENVELOPE_BYTES: usize = 7;
const LZ4_ENVELOPE: &[u8; ENVELOPE_BYTES] = b"VCS\x01\x01\x00\x01";

/// The bytes of a file, after any decompression.
pub(super) enum FileBytes<R: Read> {
    Plain(R),
    Lz4(Box<FrameDecoder<Self>>),
}

impl<R: Read> FileBytes<R> {
    /// Decompresses the bytes after this envelope.
    pub(super) fn unwrap_from(self, envelope: [u8; ENVELOPE_BYTES]) -> RdbResult<Self> {
        if envelope != *LZ4_ENVELOPE {
            return Err(RdbProblem::Unsupported(
                "an `rdbcompression` other than lzf or lz4".into(),
            ));
        }
        Ok(Self::Lz4(Box::new(FrameDecoder::new(self))))
    }
}

impl<R: Read> Read for FileBytes<R> {
    #[inline]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(file) => file.read(buffer),
            Self::Lz4(frame) => frame.read(buffer).map_err(|error| {
                io::Error::new(error.kind(), format!("its LZ4 frame can't be read: {error}"))
            }),
        }
    }
}
