//! Small files that are replaced as a whole, and checksums for small values.

use std::io::{self, Read};
use std::path::Path;

use crate::store::disk::{self, Disk, FileStream, OpenMode};

/// Replaces the content of a file atomically. The new content is durable when this returns; a crash
/// before that leaves the old or the new content.
pub(in crate::store) fn write(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    let temp = path.with_extension("tmp");
    let file = disk.open(&temp, OpenMode::Truncate)?;
    file.write_at(content, 0)?;
    file.sync()?;
    disk::replace(disk, &temp, path)
}

/// Reads at most `bytes_max` bytes of a file. Returns `None` if there is no such file.
pub(in crate::store) fn read(
    disk: &dyn Disk,
    path: &Path,
    bytes_max: u64,
) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open(path, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };

    let mut content = Vec::new();
    FileStream::new(file).take(bytes_max).read_to_end(&mut content)?;
    Ok(Some(content))
}

/// Prefixes a value with a magic number and appends the CRC-32C of both.
pub(in crate::store) fn seal(magic: [u8; 8], value: &[u8]) -> Vec<u8> {
    let mut sealed = Vec::with_capacity(magic.len() + value.len() + size_of::<u32>());
    sealed.extend(magic);
    sealed.extend(value);

    let checksum = crc32c::crc32c(&sealed);
    sealed.extend(checksum.to_le_bytes());
    sealed
}

/// Returns the `N`-byte value in the output of [`seal`], or `None` if it is corrupt.
pub(in crate::store) fn unseal<const N: usize>(magic: [u8; 8], sealed: &[u8]) -> Option<[u8; N]> {
    let (content, checksum) = sealed.split_last_chunk()?;
    let value = content.strip_prefix(&magic)?.try_into().ok()?;
    let is_intact = crc32c::crc32c(content).to_le_bytes() == *checksum;
    if is_intact { Some(value) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::crashes::losses;
    use crate::store::disk::media::Media;
    use crate::store::disk::simulated::Simulated;

    #[test]
    fn a_sealed_value_is_read_back_or_refused() {
        let magic = *b"sagetest";
        let sealed = seal(magic, &[1, 2, 3]);
        assert_eq!(unseal(magic, &sealed), Some([1, 2, 3]));
        assert_eq!(unseal::<4>(magic, &sealed), None, "another length");
        assert_eq!(unseal::<3>(*b"sagemark", &sealed), None, "another magic number");
        for at in 0..sealed.len() {
            let mut corrupt = sealed.clone();
            corrupt[at] ^= 1;
            assert_eq!(unseal::<3>(magic, &corrupt), None, "byte {at} is corrupt");
            assert_eq!(unseal::<3>(magic, &sealed[..at]), None, "cut to {at} bytes");
        }
    }

    #[test]
    fn a_crash_leaves_the_old_or_the_new_content() {
        const BYTES: usize = 1500; // Several sectors, so that a write can be torn.
        let disk = Simulated::new();
        let path = Path::new("/FILE");
        let mut media = Media::default();
        for (old, new) in [(None, b'1'), (Some(b'1'), b'2'), (Some(b'2'), b'3')] {
            write(&disk, path, &[new; BYTES]).expect("a good disk");
            let after = |media: &Media, loss| {
                let content = read(&Simulated::on(&media.after_crash(loss)), path, u64::MAX);
                content.expect("a good disk")
            };
            let [old, new] = [old, Some(new)].map(|byte| byte.map(|byte| vec![byte; BYTES]));
            for step in disk.take_steps() {
                media.take(&step);
                for loss in losses(6) {
                    let left = after(&media, loss);
                    assert!(left == old || left == new, "{loss:?} after {step:?}");
                }
            }
            for loss in losses(6) {
                assert_eq!(after(&media, loss), new, "it was durable, and lost by {loss:?}");
            }
        }
    }
}
