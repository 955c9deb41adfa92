//! Splits a backup into the requests of a restore.

use std::collections::BTreeSet;

use bytes::BytesMut;
use keyspace::collections::PageBounds;
use sagedb_base::limits::TXN_OPS_MAX;
use sagedb_protocol::backup::is_internal;
use sagedb_types::key::Key;

use crate::backup::file::{BackupInput, Line, Lines};

/// A request with lines takes no further ones once it has this many bytes.
pub const RESTORE_CHUNK_BYTES: usize = 1024 * 1024;

/// The lines of a file, in requests.
pub struct RestoreChunks {
    lines: Lines,
    /// If set, the lines of other keys are skipped.
    only: Option<BTreeSet<Key>>,
    /// A line that did not fit into the last request.
    held: Option<RestoreChunk>,
}

/// The lines of one request.
#[derive(Default)]
pub struct RestoreChunk {
    /// Whole lines, each with its line break.
    pub lines: BytesMut,
    /// If its only line is a page.
    pub page: Option<(Key, PageBounds)>,
    /// Whether all earlier requests must be complete first. In the files of other programs, the
    /// last line of a key counts. A backup has each key once, but its pages must arrive in order.
    pub must_wait: bool,
}

impl RestoreChunks {
    /// Reads the lines of all keys, or `only` of some.
    pub fn open(input: &BackupInput, only: Option<BTreeSet<Key>>) -> anyhow::Result<Self> {
        Ok(Self { lines: Lines::open(input)?, only, held: None })
    }

    /// The lines of the next request; `None` at the end of the file. A long line gets a request of
    /// its own, and so does each page, because other writes wait while its elements are added.
    /// Either all of its keys are internal, or none.
    pub fn next_chunk(&mut self) -> anyhow::Result<Option<RestoreChunk>> {
        let mut chunk = self.held.take().unwrap_or_default();
        let mut keys = usize::from(!chunk.lines.is_empty());
        while chunk.page.is_none() && keys < TXN_OPS_MAX && chunk.lines.len() < RESTORE_CHUNK_BYTES
        {
            let Some(Line { text, key, page }) = self.lines.next_line()? else { break };
            if self.only.as_ref().is_some_and(|only| !only.contains(&key)) {
                continue;
            }

            let fits = page.is_none()
                && chunk.lines.len() + text.len() <= RESTORE_CHUNK_BYTES
                && is_internal(text) == is_internal(&chunk.lines);
            let page = page.map(|page| (key, page));
            if keys > 0 && !fits {
                self.held = Some(RestoreChunk { lines: text.into(), page, must_wait: false });
                break;
            }

            chunk.lines.extend_from_slice(text);
            chunk.page = page;
            keys += 1;
        }

        // Order matters for later pages, and for a file without a header, which may repeat a key.
        chunk.must_wait = self.lines.checker.header.is_none()
            || chunk.page.as_ref().is_some_and(|(_, page)| page.from > 0);
        Ok((!chunk.lines.is_empty()).then_some(chunk))
    }
}
