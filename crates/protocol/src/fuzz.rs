//! The property that every fuzz target checks, and the targets for messages, log entries,
//! cursors and RDB files.
//!
//! The targets are `#[inline]`, so that only the programs that call them compile their decoders.

use std::cell::Cell;
use std::fmt::Debug;
use std::io::Read;
use std::iter;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use keyspace::rdb::{FileReader, FileWriter};
use sagedb_base::limits::{DECODED_BYTES_MAX, DECODED_BYTES_PER_BYTE, FRAME_BYTES_MAX};
use sagedb_types::codec;
use sagedb_types::ids::{LogId, Vote};
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Cursor;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backup::{BackupReply, BackupRequest, Decisions, FrozenTxns};
use crate::command::{Outcome, RaftCommand};
use crate::log::{Entry, StoredMembership};
use crate::moves::{CopyReply, CopyRequest};
use crate::peer::{
    Append, AppendReply, Hello, Request, Response, SnapshotHeader, SnapshotReply, Welcome,
};

thread_local! {
    static IS_FUZZING: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread runs a fuzz target.
pub(crate) fn is_fuzzing() -> bool {
    IS_FUZZING.get()
}

/// Runs a closure once, and panics if it allocates more than the given number of bytes.
pub type AllocationGuard<'a> = &'a dyn Fn(usize, &mut dyn FnMut());

/// A decoded value, and its encoding.
pub type Decoded = (Box<dyn Debug>, Vec<u8>);

/// A fuzz target. Returns what the bytes encode, if they are valid.
pub type FuzzTarget = fn(&[u8], AllocationGuard<'_>) -> Option<Decoded>;

/// Checks that decoding any bytes takes at most `allowed` bytes of memory, and that a decoded value
/// survives a round trip through its encoding. Every checksum counts as valid.
///
/// # Panics
/// If a check fails.
pub fn round_trip<T: PartialEq + Debug + 'static>(
    bytes: &[u8],
    watch: AllocationGuard<'_>,
    allowed: usize,
    decode: impl Fn(&[u8]) -> Option<T>,
    encode: impl Fn(&T) -> Vec<u8>,
) -> Option<Decoded> {
    // Decoders look up commands, and the first lookup builds the table. That memory is not theirs.
    keyspace::commands::find_exact(b"get");

    let mut decoded = None;
    IS_FUZZING.set(true);
    watch(allowed, &mut || decoded = decode(bytes));
    IS_FUZZING.set(false);
    let value = decoded?;
    let encoded = encode(&value);
    assert_eq!(decode(&encoded).as_ref(), Some(&value), "the value has changed");
    Some((Box::new(value), encoded))
}

/// The most memory that decoding `len` bytes may take, for short inputs. A list reserves memory for
/// its announced length, if that is within its limit and the input has as many bytes left: at most
/// 128 bytes, the size of an entry, for each byte of input. Nested lists can do the same.
pub fn allowed(len: usize) -> usize {
    4096 + 256 * len
}

/// An RDB file. Its checksum is replaced by 0, which stands for none.
#[inline]
pub fn rdb(bytes: &[u8], watch: AllocationGuard<'_>) -> Option<Decoded> {
    /// LZF expands a byte to at most 88, and a listpack needs two bytes for an element.
    const BYTES_PER_BYTE: usize = 8192;

    let decode = |bytes: &[u8]| {
        let mut reader =
            FileReader::new(bytes.split_last_chunk::<8>()?.0.chain(&[0; 8][..])).ok()?;
        let records = iter::from_fn(|| reader.next_record().transpose());
        records.collect::<Result<Vec<_>, _>>().ok()
    };

    let encode = |records: &Vec<_>| {
        let mut file = Vec::new();
        let mut writer = FileWriter::new(&mut file);
        for record in records {
            writer.write(record, &mut file);
        }
        writer.finish(&mut file);
        file
    };

    round_trip(bytes, watch, (1 << 20) + BYTES_PER_BYTE * bytes.len(), decode, encode)
}

fn message<T>(bytes: &[u8], watch: AllocationGuard<'_>) -> Option<Decoded>
where
    T: Serialize + DeserializeOwned + PartialEq + Debug + 'static,
{
    let most = DECODED_BYTES_MAX + DECODED_BYTES_PER_BYTE * bytes.len();
    let decode = |bytes: &[u8]| codec::decode::<T>(bytes, FRAME_BYTES_MAX).ok();
    round_trip(bytes, watch, allowed(bytes.len()).min(most), decode, codec::encode)
}

/// Decodes messages between processes. The first byte selects the type.
///
/// # Panics
/// If the decoder breaks a rule.
#[inline]
pub fn peer(bytes: &[u8], watch: AllocationGuard<'_>) -> Option<Decoded> {
    let (selector, bytes) = bytes.split_first()?;
    let decode: FuzzTarget = match selector % 14 {
        0 => message::<Request>,
        1 => message::<Response>,
        2 => message::<Append>,
        3 => message::<AppendReply>,
        4 => message::<SnapshotHeader>,
        5 => message::<SnapshotReply>,
        6 => message::<Hello>,
        7 => message::<BackupRequest>,
        8 => message::<BackupReply>,
        9 => message::<Welcome>,
        10 => message::<CopyRequest>,
        11 => message::<CopyReply>,
        12 => message::<FrozenTxns>,
        _ => message::<Decisions>,
    };
    decode(bytes, watch)
}

/// Decodes the content of a log. The first byte selects the type.
///
/// # Panics
/// If the decoder breaks a rule.
#[inline]
pub fn command(bytes: &[u8], watch: AllocationGuard<'_>) -> Option<Decoded> {
    let (selector, bytes) = bytes.split_first()?;
    let decode: FuzzTarget = match selector % 6 {
        0 => message::<RaftCommand>,
        1 => message::<Entry>,
        2 => message::<Vote>,
        3 => message::<Option<LogId>>,
        4 => message::<StoredMembership>,
        _ => message::<Outcome>,
    };
    decode(bytes, watch)
}

/// Decodes the cursor of a scan, before it was encoded in base64.
///
/// # Panics
/// If the decoder breaks a rule.
#[inline]
pub fn cursor(bytes: &[u8], watch: AllocationGuard<'_>) -> Option<Decoded> {
    const QUERY: u64 = 7;
    let decode =
        |bytes: &[u8]| Cursor::parse(BASE64_URL_SAFE_NO_PAD.encode(bytes).as_bytes(), QUERY);
    let encode = |last: &Key| {
        let text = Cursor::new(QUERY, last.clone()).text();
        BASE64_URL_SAFE_NO_PAD.decode(text).expect("our alphabet")
    };
    round_trip(bytes, watch, allowed(bytes.len()), decode, encode)
}
