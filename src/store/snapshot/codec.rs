//! Compression of the blocks of a snapshot: the LZ4 block format, without a length.

/// LZ4 can't compress better than this. So a small file can't fill the memory of its reader.
const RATIO_MAX: usize = 255;

/// Compresses a block into `packed`, replacing its content.
pub(super) fn pack(raw: &[u8], packed: &mut Vec<u8>) {
    packed.resize(lz4_flex::block::get_maximum_output_size(raw.len()), 0);
    let len = lz4_flex::block::compress_into(raw, packed);
    packed.truncate(len.expect("the buffer fits the longest output"));
}

/// Decompresses a block of `len` bytes into `raw`, replacing its content.
pub(super) fn unpack(len: usize, packed: &[u8], raw: &mut Vec<u8>) -> Result<(), String> {
    if len > packed.len().saturating_mul(RATIO_MAX) {
        return Err(format!("{len} bytes can't be compressed to {}", packed.len()));
    }

    raw.clear();
    raw.resize(len, 0);
    match lz4_flex::block::decompress_into(packed, raw) {
        Ok(unpacked) if unpacked == len => Ok(()),
        Ok(unpacked) => Err(format!("a block of {len} bytes decompresses to {unpacked}")),
        Err(error) => Err(format!("a block can't be decompressed: {error}")),
    }
}
