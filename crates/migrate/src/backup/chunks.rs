//! Splits a backup into the requests of a restore.
//!
//! A restore reads its file twice: to verify it, and to send it. Only the first pass parses lines.
//! It records where the lines of each request are, and their hash. The second pass copies these
//! bytes, so it sends only what was verified, even if the file changes in between.

use std::collections::BTreeSet;
use std::io::{self, BufRead, Read};
use std::ops::Range;
use std::{mem, slice};

use anyhow::ensure;
use bytes::Bytes;
use keyspace::collections::PageBounds;
use sagedb_base::limits::TXN_OPS_MAX;
use sagedb_protocol::backup::is_internal;
use sagedb_types::key::Key;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use crate::backup::file::{BackupInput, Line};

/// A request with lines takes no further ones once it has this many bytes.
pub const RESTORE_CHUNK_BYTES: usize = 1024 * 1024;

/// The requests of a restore, as positions in its file.
#[derive(Default)]
pub struct RestorePlan {
    chunks: Vec<PlannedChunk>,
    /// Hashes the lines of the last chunk.
    hasher: Xxh3Default,
    /// Whether a key may have several lines, of which the last one counts.
    pub(super) may_repeat_keys: bool,
}

#[derive(Default)]
struct PlannedChunk {
    /// The offsets of its lines. Consecutive lines share a range.
    ranges: Vec<Range<u64>>,
    lines: usize,
    bytes: usize,
    hash: u64,
    page: Option<(Key, PageBounds)>,
    is_internal: bool,
}

impl RestorePlan {
    /// Adds a line. A long line gets a request of its own, and so does each page, because other
    /// writes wait while its elements are added. Either all keys of a request are internal, or
    /// none.
    pub(super) fn add(&mut self, line: &Line<'_>) {
        let page = line.value.page.map(|page| (line.key.clone(), page));
        let is_internal = is_internal(line.text);
        let fits = |last: &PlannedChunk| {
            let has_capacity =
                last.lines < TXN_OPS_MAX && last.bytes + line.text.len() <= RESTORE_CHUNK_BYTES;
            has_capacity && page.is_none() && last.page.is_none() && last.is_internal == is_internal
        };
        if !self.chunks.last().is_some_and(fits) {
            self.end_chunk();
            self.chunks.push(PlannedChunk { page, is_internal, ..PlannedChunk::default() });
        }

        let chunk = self.chunks.last_mut().expect("a chunk is open");
        chunk.lines += 1;
        chunk.bytes += line.text.len();
        self.hasher.update(line.text);

        let end = line.offset + line.text.len() as u64;
        match chunk.ranges.last_mut() {
            Some(last) if last.end == line.offset => last.end = end,
            Some(_) | None => chunk.ranges.push(line.offset..end),
        }
    }

    /// Completes the last request.
    pub(super) fn end_chunk(&mut self) {
        if let Some(last) = self.chunks.last_mut() {
            last.hash = mem::take(&mut self.hasher).digest();
        }
    }

    /// A hash of all lines with keys, below 2^63.
    pub fn digest(&self) -> u64 {
        let mut hasher = Xxh3Default::new();
        for chunk in &self.chunks {
            hasher.update(&chunk.hash.to_le_bytes());
        }
        hasher.digest() >> 1
    }

    /// The number of requests so far.
    pub(super) fn len(&self) -> usize {
        self.chunks.len()
    }
}

/// The lines of a file, in requests.
pub struct RestoreChunks<'a> {
    reader: Box<dyn BufRead + Send>,
    /// The position of `reader`.
    offset: u64,
    planned: slice::Iter<'a, PlannedChunk>,
    may_repeat_keys: bool,
    /// If set, only the pages of these keys are read.
    only: Option<BTreeSet<Key>>,
}

/// The lines of one request.
pub struct RestoreChunk {
    /// Whole lines.
    pub lines: Bytes,
    /// If its only line is a page.
    pub page: Option<(Key, PageBounds)>,
    /// Whether all earlier requests must be complete first. In the files of other programs, the
    /// last line of a key counts. A backup has each key once, but its pages must arrive in order.
    pub must_wait: bool,
}

impl<'a> RestoreChunks<'a> {
    /// Reads the lines of all keys, or `only` the pages of some.
    pub fn open(
        input: &BackupInput,
        plan: &'a RestorePlan,
        only: Option<BTreeSet<Key>>,
    ) -> anyhow::Result<Self> {
        let planned = plan.chunks.iter();
        let may_repeat_keys = plan.may_repeat_keys;
        let (reader, _) = input.open_text()?;
        Ok(Self { reader, offset: 0, planned, may_repeat_keys, only })
    }

    /// The lines of the next request; `None` at the end of the file.
    ///
    /// # Errors
    /// If the lines can't be read, or differ from those that were verified.
    pub fn next_chunk(&mut self) -> anyhow::Result<Option<RestoreChunk>> {
        let is_wanted = |chunk: &&PlannedChunk| match &self.only {
            Some(only) => chunk.page.as_ref().is_some_and(|(key, _)| only.contains(key)),
            None => true,
        };
        let Some(chunk) = self.planned.find(is_wanted) else { return Ok(None) };

        let mut lines = Vec::with_capacity(chunk.bytes);
        for range in &chunk.ranges {
            io::copy(&mut (&mut self.reader).take(range.start - self.offset), &mut io::sink())?;
            (&mut self.reader).take(range.end - range.start).read_to_end(&mut lines)?;
            self.offset = range.end;
        }
        ensure!(xxh3_64(&lines) == chunk.hash, "the file has changed since it was verified");

        let is_later_page = chunk.page.as_ref().is_some_and(|(_, page)| page.from > 0);
        let must_wait = self.may_repeat_keys || is_later_page;
        Ok(Some(RestoreChunk { lines: lines.into(), page: chunk.page.clone(), must_wait }))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use sagedb_types::kv::scan::Span;

    use super::*;
    use crate::backup::BackupSummary;

    #[test]
    fn only_the_selected_and_verified_lines_are_sent() {
        let line = |key: &str| format!("{{\"key\":\"{key}\",\"value\":1}}");
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = [line("a1"), line("b"), String::new(), line("a2"), line("a3")].join("\n");
        fs::write(&file, &text).unwrap();

        let mut input = BackupInput::repeatable(file.path()).unwrap();
        input.span = Span::of_prefix(b"a");
        let plan = BackupSummary::verify(&input, &mut |_| {}).unwrap().plan;
        let first_chunk = || RestoreChunks::open(&input, &plan, None).unwrap().next_chunk();

        let expected = ["a1", "a2", "a3"].map(line).join("\n");
        assert_eq!(first_chunk().unwrap().unwrap().lines, expected);

        for changed in [&text.replace("a2", "a4"), &text[..text.len() - 1]] {
            fs::write(&file, changed).unwrap();
            assert!(first_chunk().is_err_and(|error| error.to_string().contains("has changed")));
        }
    }
}
