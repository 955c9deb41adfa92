//! The bytes of an object: compressed with LZ4, optionally encrypted with AES-256-GCM (NIST SP
//! 800-38D), bound to its name, and checksummed. The checksum tells corruption from a wrong key.

use std::fs;
use std::path::Path;

use anyhow::{Context, anyhow, bail, ensure};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use sagedb_base::limits::WAL_RECORD_BYTES_MAX;
use xxhash_rust::xxh3::xxh3_64;

use crate::offline::history::BadObject;

/// An object takes no more content once it has this many bytes.
pub(crate) const OBJECT_BYTES: usize = 8 * 1024 * 1024;
/// The most bytes of an object, and of its content.
pub(super) const OBJECT_BYTES_MAX: usize = 2 * OBJECT_BYTES + WAL_RECORD_BYTES_MAX;

const MAGIC: &[u8] = b"SAGEARCH";
const FORMAT_VERSION: u8 = 1;
/// The magic, the version, whether it is encrypted, and the hash of the name.
const HEAD_BYTES: usize = 18;
/// The head, the length of the content, and the checksum.
pub(super) const OBJECT_BYTES_MIN: u64 = HEAD_BYTES as u64 + 8;
const KEY_FILE_BYTES_MIN: usize = 32;

/// The key of an encrypted archive.
pub(crate) struct ArchiveKey(LessSafeKey);

impl ArchiveKey {
    /// Derives the key from a file of at least 32 random bytes or characters (RFC 5869).
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        // The error omits the path, which may be the key itself.
        let secret = fs::read(path).context("--archive-key must name a file")?;
        ensure!(
            secret.len() >= KEY_FILE_BYTES_MIN,
            "{} is too short for a key; create one with: openssl rand -hex 32",
            path.display()
        );
        Ok(Self::derive(secret.trim_ascii()))
    }

    pub(super) fn derive(secret: &[u8]) -> Self {
        let extracted = Salt::new(HKDF_SHA256, MAGIC).extract(secret);
        Self(LessSafeKey::new(extracted.expand(&[], &AES_256_GCM).expect("a key is short").into()))
    }
}

/// The object with this name and content.
pub(super) fn seal(
    name: &str,
    content: &[u8],
    key: Option<&ArchiveKey>,
) -> anyhow::Result<Vec<u8>> {
    let mut object = [MAGIC, &[FORMAT_VERSION, key.is_some().into()], &name_hash(name)].concat();
    let mut body = lz4_flex::block::compress_prepend_size(content);

    if let Some(ArchiveKey(key)) = key {
        let mut nonce = [0; NONCE_LEN];
        getrandom::fill(&mut nonce).map_err(|error| anyhow!("no random numbers: {error}"))?;
        key.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(name),
            &mut body,
        )?;
        object.extend(nonce);
    }

    object.reserve_exact(body.len() + size_of::<u32>());
    object.extend(body);
    object.extend(crc32c::crc32c(&object).to_le_bytes());
    Ok(object)
}

/// The content of an object.
///
/// # Errors
/// [`BadObject`], unless the object is intact but needs another key or another version of sage.
pub(super) fn open(
    name: &str,
    mut object: Vec<u8>,
    key: Option<&ArchiveKey>,
) -> anyhow::Result<Vec<u8>> {
    let corrupt = || BadObject::error(name, "it is truncated or corrupt");
    let (checked, checksum) = object.split_last_chunk_mut().ok_or_else(corrupt)?;
    if !checked.starts_with(MAGIC) || crc32c::crc32c(checked).to_le_bytes() != *checksum {
        return Err(corrupt());
    }

    let (head, body) = checked.split_first_chunk_mut::<HEAD_BYTES>().ok_or_else(corrupt)?;
    let [_, _, _, _, _, _, _, _, version, is_encrypted, hash @ ..] = *head;
    ensure!(version == FORMAT_VERSION, "{name} has format version {version}; use a newer sage");
    if hash != name_hash(name) {
        return Err(BadObject::error(
            name,
            "it was written under another name, or by another cluster",
        ));
    }

    let body = match (is_encrypted != 0, key) {
        (false, None) => body,
        (true, Some(ArchiveKey(key))) => {
            let (nonce, body) = body.split_first_chunk_mut().ok_or_else(corrupt)?;
            key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(name), body)
                .map_err(|_| anyhow!("{name} was encrypted with another key than --archive-key"))?
        }
        (true, None) => bail!("{name} is encrypted; name its key file with --archive-key"),
        (false, Some(_)) => bail!("{name} is not encrypted, but --archive-key is given"),
    };

    // Check the declared size before it is allocated.
    let (size, packed) = lz4_flex::block::uncompressed_size(body).map_err(|_| corrupt())?;
    if size > OBJECT_BYTES_MAX {
        return Err(corrupt());
    }
    lz4_flex::block::decompress(packed, size).map_err(|_| corrupt())
}

fn name_hash(name: &str) -> [u8; 8] {
    xxh3_64(name.as_bytes()).to_le_bytes()
}
