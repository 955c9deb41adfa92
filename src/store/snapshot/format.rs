//! The sections of a snapshot file: a header, blocks of records, and an end mark.
//!
//! One CRC-32C runs through the whole file, and each section ends with its current value. So each
//! section is checked before its content is used, and a missing, repeated or moved section is
//! detected by the next one. `docs/formats.md` draws the format byte by byte.

use std::io;
use std::sync::Arc;

use keyspace::effect::Predecessors;
use sagedb_base::limits::{SNAPSHOT_HEADER_BYTES_MAX, VERSION_MAX};
use sagedb_base::metadata::ClusterMetadata;
use sagedb_protocol::command::BatchId;
use sagedb_protocol::log::StoredMembership;
use sagedb_protocol::moves::Moves;
use sagedb_protocol::moves::replacement::Replacements;
use sagedb_protocol::versions;
use sagedb_types::clock::TimestampMs;
use sagedb_types::codec;
use sagedb_types::ids::{GroupId, LogId};
use sagedb_types::item::Version;
use sagedb_types::ring::topology::Claim;
use serde::{Deserialize, Serialize};

use crate::store::floors::Floors;
use crate::store::state::State;

const MAGIC: [u8; 8] = *b"SAGESNAP";
const FORMAT_VERSION: u16 = 3;
/// The bytes before the encoded header.
pub(super) const PREFIX_BYTES: usize = 16;
/// The lengths before a block. An end mark is two lengths of 0.
pub(super) const BLOCK_HEAD_BYTES: usize = 8;
/// The checksum after each section.
pub(super) const CHECKSUM_BYTES: usize = 4;

/// Why a file can't be read as a snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error(transparent)]
    Io(io::Error),
    #[error("{0}")]
    Corrupt(String),
    /// The file is intact, but another version of sage wrote it.
    #[error("{0}")]
    Unsupported(String),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            return Self::Corrupt("the file ends early".into());
        }
        Self::Io(error)
    }
}

/// The checksum that runs through the file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RunningChecksum(u32);

impl RunningChecksum {
    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.0 = crc32c::crc32c_append(self.0, bytes);
    }

    pub(super) fn to_bytes(self) -> [u8; CHECKSUM_BYTES] {
        self.0.to_le_bytes()
    }

    pub(super) fn matches(self, stored: [u8; CHECKSUM_BYTES]) -> bool {
        sagedb_protocol::is_intact(u32::from_le_bytes(stored), self.0)
    }
}

/// Everything in a state except its records.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Header {
    /// The last entry that was applied.
    pub last: Option<LogId>,
    /// The last batch that took effect.
    pub head: BatchId,
    /// The membership as of that entry.
    pub membership: Arc<StoredMembership>,
    /// The group's identity and name.
    pub group: Option<(GroupId, Arc<str>)>,
    /// The version of the protocol that the log may use. It is in the prefix, so that a header of a
    /// newer version is never mistaken for a corrupt one.
    #[serde(skip)]
    pub level: u8,
    /// The ring that the group is part of.
    pub claim: Option<Arc<Claim>>,
    /// Whether that claim is final.
    pub confirmed: bool,
    /// Moves of ranges to or from other groups.
    pub moves: Option<Arc<Moves>>,
    /// The highest version of any deleted key.
    pub version_floor: Version,
    /// The version floor of each hash bucket.
    pub floors: Floors,
    /// The number of keys.
    pub keys: u64,
    /// The size of all keys and values, in bytes.
    pub bytes: u64,
    /// The group's time.
    pub clock: TimestampMs,
    /// The number of sessions and remembered results.
    pub remembered: u64,
    /// The number of open transactions.
    pub open_txns: u64,
    /// The entries of other groups that the state depends on.
    pub dependencies: Arc<Predecessors>,
    /// The users of the cluster.
    pub users: ClusterMetadata,
    /// The stored settings of the cluster. Without them, the header is as in 0.2.0.
    #[serde(skip_serializing)]
    pub settings: ClusterMetadata,
    /// The definitions of the search indexes. Without them, the header is as in 0.3.0.
    #[serde(skip_serializing)]
    pub catalog: ClusterMetadata,
    /// The lost groups of the ring. Without them, the header is as in 0.6.0.
    #[serde(skip_serializing)]
    pub replacements: Arc<Replacements>,
}

impl Header {
    pub(super) fn of(state: &State) -> Self {
        Self {
            last: state.applied,
            head: state.head,
            membership: Arc::clone(&state.membership),
            group: state.group.clone(),
            level: state.level,
            claim: state.claim.clone(),
            confirmed: state.confirmed,
            moves: state.moves.clone(),
            version_floor: state.version_floor,
            floors: state.floors.clone(),
            keys: state.keys(),
            bytes: state.map.bytes(),
            clock: state.clock,
            remembered: state.dedup.count(),
            open_txns: state.open_txns.count(),
            dependencies: Arc::clone(&state.dependencies),
            users: state.users.clone(),
            settings: state.settings.clone(),
            catalog: state.catalog.clone(),
            replacements: Arc::clone(&state.replacements),
        }
    }

    /// Returns a state with this header and no records.
    pub(crate) fn to_state(&self) -> State {
        State {
            applied: self.last,
            head: self.head,
            membership: Arc::clone(&self.membership),
            group: self.group.clone(),
            level: self.level,
            claim: self.claim.clone(),
            confirmed: self.confirmed,
            moves: self.moves.clone(),
            version_floor: self.version_floor,
            floors: self.floors.clone(),
            clock: self.clock,
            dependencies: Arc::clone(&self.dependencies),
            users: self.users.clone(),
            settings: self.settings.clone(),
            catalog: self.catalog.clone(),
            replacements: Arc::clone(&self.replacements),
            ..State::default()
        }
    }

    /// Encodes the first section.
    ///
    /// # Panics
    /// If the header is too long to be read. Nothing of that size comes through the log.
    pub(super) fn encode(&self) -> Vec<u8> {
        // Fields have no names, so only the last ones can be left out.
        let has_replacements = !self.replacements.is_initial();
        let has_catalog = has_replacements || !self.catalog.is_initial();
        let has_settings = has_catalog || !self.settings.is_initial();

        let mut header = codec::encode(self);
        if has_settings {
            codec::encode_into(&self.settings, &mut header);
        }
        if has_catalog {
            codec::encode_into(&self.catalog, &mut header);
        }
        if has_replacements {
            codec::encode_into(&self.replacements, &mut header);
        }

        assert!(header.len() <= SNAPSHOT_HEADER_BYTES_MAX, "header of {} bytes", header.len());

        let len = u32::try_from(header.len()).expect("the bound is far below");
        let version = FORMAT_VERSION.to_le_bytes();
        [&MAGIC, &version[..], &[self.level, 0], &len.to_le_bytes(), &header].concat()
    }

    /// Returns the length of the encoded header after `prefix`.
    pub(super) fn encoded_len(prefix: &[u8; PREFIX_BYTES]) -> Result<u32, ReadError> {
        if !prefix.starts_with(&MAGIC) {
            return Err(ReadError::Corrupt("it does not begin like a snapshot".into()));
        }

        let len = u32::from_le_bytes([prefix[12], prefix[13], prefix[14], prefix[15]]);
        if len as usize <= SNAPSHOT_HEADER_BYTES_MAX {
            return Ok(len);
        }
        Err(ReadError::Corrupt(format!("a header of {len} bytes is too long")))
    }

    /// Decodes the first section after its checksum was verified.
    pub(super) fn decode(prefix: &[u8; PREFIX_BYTES], header: &[u8]) -> Result<Self, ReadError> {
        let version = u16::from_le_bytes([prefix[8], prefix[9]]);
        if version != FORMAT_VERSION {
            return Err(ReadError::Unsupported(format!("it has format version {version}")));
        }
        let level = prefix[10];
        versions::check_level(level).map_err(ReadError::Unsupported)?;

        // Older headers are shorter: a 0.1.0 header ends before `dependencies`, and others may end
        // before a later field. The appended zeros decode as empty fields. Fields that later
        // versions add are ignored. The checksum is valid, so a failure means another version, not
        // corruption.
        let header: Self = codec::decode_first(&[header, &[0; 12]].concat())
            .map_err(|error| ReadError::Unsupported(format!("its header is {error}")))?;
        let header = Self { level, ..header };

        if header.version_floor.max(header.replacements.version_base) > VERSION_MAX {
            return Err(ReadError::Corrupt("the version floor is too high".into()));
        }
        Ok(header)
    }
}
