//! The files of `sage backup`: written atomically, and checked line by line.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::{Context, bail, ensure};
use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use keyspace::collections::PageBounds;
use keyspace::rdb::FileReader;
use sagedb_base::limits::{BACKUP_LINE_BYTES_MAX, VALUE_BYTES_MAX};
use sagedb_protocol::backup::{
    BACKUP_FORMAT, BackupFooter, BackupHeader, is_continuation, pages, parse_line, parse_position,
    render_line,
};
use sagedb_protocol::settings::SettingValues;
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::http::replace::KeyRanges;
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::write::Restored;
use sagedb_types::ring::hash::Checksum;
use tempfile::NamedTempFile;

use crate::convert::{Exporter, import};
use crate::foreign::ForeignKeys;

/// The most bytes that are written between two syncs.
const SYNC_BYTES: usize = 4 * 1024 * 1024;
/// A file is read in pieces of this many bytes.
const READ_BYTES: usize = 128 * 1024;

const HEADER_START: &[u8] = br#"{"format":"#;
const FOOTER_START: &[u8] = br#"{"keys":"#;

/// The name of standard input and output.
pub const STDIO: &str = "-";

/// A file that is synced incrementally. One long sync at the end would stall a server on the same
/// disk.
struct Synced {
    file: File,
    unsynced: usize,
}

impl Write for Synced {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.unsynced += written;
        if self.unsynced >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// A file that is renamed into place when it is complete, or stdout.
pub struct BackupOutput {
    file: Option<(NamedTempFile, PathBuf)>,
    writer: BufWriter<Box<dyn Write + Send>>,
    /// If the name ends with `.rdb`.
    exporter: Option<Exporter>,
    /// Sentences about what the file lacks besides keys, and why.
    pub omissions: Vec<String>,
    bytes: u64,
}

/// Says what a backup with this header lacks besides keys, if it is saved as an RDB file or not.
pub fn omissions(header: &BackupHeader, is_rdb: bool) -> Vec<String> {
    let mut sentences = Vec::new();
    if !header.left_out.is_empty() {
        sentences.push(format!(
            "left out: {}; only an administrator's backup of all keys has everything",
            header.left_out.join(", ")
        ));
    }

    if is_rdb && !(header.users.is_empty() && header.settings.is_empty()) {
        sentences.push("users and settings are left out of an RDB file".into());
    }
    if is_rdb && !header.catalog.is_empty() {
        let cure = "create them again with FT.CREATE";
        sentences.push(format!("search indexes are left out of an RDB file; {cure}"));
    }
    sentences
}

impl BackupOutput {
    /// Starts a temporary file beside `path`. [`STDIO`], pipes and devices are written directly.
    pub fn create(path: &Path) -> anyhow::Result<Self> {
        if path == Path::new(STDIO) {
            let writer = BufWriter::new(Box::new(io::stdout()) as _);
            return Ok(Self {
                file: None,
                writer,
                exporter: None,
                omissions: Vec::new(),
                bytes: 0,
            });
        }

        let context = || path.display().to_string();
        // Not the link itself, if it is one.
        let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let (file, handle): (_, Box<dyn Write + Send>) = if target.exists() && !target.is_file() {
            // A pipe or a device must not be replaced by a file.
            let special = OpenOptions::new().write(true).open(&target).with_context(context)?;
            (None, Box::new(special))
        } else {
            let file = NamedTempFile::new_in(directory_of(&target)).with_context(context)?;
            let handle = Synced { file: file.reopen().with_context(context)?, unsynced: 0 };
            (Some((file, target)), Box::new(handle))
        };

        let exporter =
            path.extension().is_some_and(|suffix| suffix == "rdb").then(Exporter::default);
        Ok(Self { file, writer: BufWriter::new(handle), exporter, omissions: Vec::new(), bytes: 0 })
    }

    /// Writes an RDB file to `writer`, in chunks of about `chunk_bytes` or more.
    pub fn rdb(writer: Box<dyn Write + Send>, chunk_bytes: usize) -> Self {
        Self {
            file: None,
            writer: BufWriter::with_capacity(chunk_bytes, writer),
            exporter: Some(Exporter::default()),
            omissions: Vec::new(),
            bytes: 0,
        }
    }

    /// Writes a line of a backup.
    pub fn write(&mut self, line: &[u8]) -> anyhow::Result<()> {
        if line.starts_with(HEADER_START) {
            let header = BackupHeader::parse(line)?;
            self.omissions = omissions(&header, self.exporter.is_some());
            if let Some(exporter) = &mut self.exporter {
                exporter.date(header.ts);
                return Ok(());
            }
        }

        let converted = match &mut self.exporter {
            Some(_) if line.starts_with(FOOTER_START) => return Ok(()),
            exporter => exporter.as_mut().map(|exporter| exporter.push(line)).transpose()?,
        };
        self.append(converted.as_deref().unwrap_or(line))
    }

    fn append(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.bytes += bytes.len() as u64;
        Ok(self.writer.write_all(bytes)?)
    }

    /// Syncs the file and renames it into place. Returns its size in bytes.
    pub fn finish(mut self) -> anyhow::Result<u64> {
        if let Some(exporter) = self.exporter.take() {
            self.append(&exporter.finish()?)?;
        }
        self.writer.flush()?;

        if let Some((file, path)) = self.file {
            let context = || path.display().to_string();
            file.as_file().sync_all().with_context(context)?;
            file.persist(&path).with_context(context)?;
            // Otherwise a power failure could undo the rename.
            File::open(directory_of(&path)).and_then(|dir| dir.sync_all()).with_context(context)?;
        }
        Ok(self.bytes)
    }
}

fn directory_of(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Renders the lines of a backup, with its checksum.
pub struct Renderer<W> {
    write: W,
    digest: Checksum,
    keys: u64,
}

impl<W: FnMut(&[u8]) -> anyhow::Result<()>> Renderer<W> {
    /// Passes the first line to `write`.
    pub fn new(header: &BackupHeader, write: W) -> anyhow::Result<Self> {
        let mut renderer = Self { write, digest: Checksum::default(), keys: 0 };
        renderer.line(&[serde_json::to_vec(header)?, b"\n".into()].concat())?;
        Ok(renderer)
    }

    fn line(&mut self, line: &[u8]) -> anyhow::Result<()> {
        self.digest.update(line);
        (self.write)(line)
    }

    /// Renders the line of a key, or one for each page of a large collection.
    pub fn add(&mut self, key: &Key, item: Item) -> anyhow::Result<()> {
        self.keys += 1;
        pages(item).try_for_each(|page| {
            let mut line = Vec::new();
            render_line(key, page, &mut line);
            self.line(&line)
        })
    }

    /// Returns the number of keys.
    pub fn finish(mut self) -> anyhow::Result<u64> {
        let footer = BackupFooter { keys: self.keys, sha256: self.digest.hex() };
        self.line(&[serde_json::to_vec(&footer)?, b"\n".into()].concat())?;
        Ok(self.keys)
    }
}

/// Checks the lines of a backup, one after the other.
#[derive(Default)]
pub struct Checker {
    digest: Checksum,
    pub(crate) header: Option<BackupHeader>,
    footer: Option<BackupFooter>,
    /// The number of keys so far, with internal items.
    pub keys: u64,
    /// The size of their lines, in bytes.
    pub bytes: u64,
}

impl Checker {
    /// The number of keys that the first line announces.
    pub fn total(&self) -> Option<u64> {
        Some(self.header.as_ref()?.groups.iter().map(|group| group.keys).sum())
    }

    /// Whether the next line, which ends with a line break, belongs to a key.
    pub(crate) fn is_key(&mut self, line: &[u8]) -> anyhow::Result<bool> {
        ensure!(self.footer.is_none(), "there is more after its last line");

        if self.header.is_none() && self.keys == 0 && line.starts_with(HEADER_START) {
            let header = BackupHeader::parse(line).context("its first line")?;
            let format = &header.format;
            ensure!(format == BACKUP_FORMAT, "its format is {format}, not {BACKUP_FORMAT}");
            self.header = Some(header);
            self.hash(line);
            return Ok(false);
        }

        if self.header.is_some() && line.starts_with(FOOTER_START) {
            let footer: BackupFooter = serde_json::from_slice(line).context("its last line")?;
            let sha256 = self.digest.hex();
            ensure!(
                (footer.keys, &footer.sha256) == (self.keys, &sha256),
                "it is corrupt or was changed: its checksum is wrong"
            );
            self.footer = Some(footer);
            return Ok(false);
        }

        self.hash(line);
        self.bytes += line.len() as u64;
        self.keys += u64::from(!is_continuation(line));
        Ok(true)
    }

    /// Adds a line to the checksum as it was written, before any conversion to CRLF.
    fn hash(&mut self, line: &[u8]) {
        self.digest.update(line.strip_suffix(b"\r\n").unwrap_or(&line[..line.len() - 1]));
        self.digest.update(b"\n");
    }

    /// Fails if a backup has no last line. Other files need none.
    pub(crate) fn finish(&self) -> anyhow::Result<()> {
        let is_complete = self.header.is_none() || self.footer.is_some();
        ensure!(is_complete, "it is incomplete: it ends after {} keys", self.keys);
        Ok(())
    }
}

/// The first bytes of compressed files, and the names of their formats.
const COMPRESSIONS: [(&[u8], &str); 5] = [
    (b"\x1f\x8b", "gzip"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"\xfd7zXZ", "xz"),
    (b"BZh", "bzip2"),
    (b"PK\x03\x04", "zip"),
];

/// Whether the content can be read only once.
fn is_pipe(path: &Path) -> bool {
    path == Path::new(STDIO) || (path.exists() && !path.is_file())
}

/// A file or a pipe that is read.
pub struct BackupInput {
    path: PathBuf,
    /// The content of a pipe, spooled to an anonymous temporary file.
    copy: Option<File>,
    /// Other keys are checked, but skipped.
    pub span: Span,
    /// The same for keys outside of these ranges.
    ranges: Option<KeyRanges>,
}

impl BackupInput {
    fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), copy: None, span: Span::default(), ranges: None }
    }

    /// The same input, of which only these keys are selected.
    pub fn only(&self, keys: KeyRanges) -> io::Result<Self> {
        let copy = self.copy.as_ref().map(File::try_clone).transpose()?;
        Ok(Self { copy, span: self.span.clone(), ranges: Some(keys), ..Self::new(&self.path) })
    }

    /// Reads an anonymous file.
    pub fn temporary(file: File) -> Self {
        Self { copy: Some(file), ..Self::new(Path::new(STDIO)) }
    }

    /// An input that can be read again.
    pub fn repeatable(path: &Path) -> io::Result<Self> {
        let mut input = Self::new(path);
        if is_pipe(path) {
            let mut copy = tempfile::tempfile()?;
            io::copy(&mut input.open()?, &mut copy)?;
            input.copy = Some(copy);
        }
        Ok(input)
    }

    /// Whether it is an RDB file. A pipe must be [repeatable](Self::repeatable).
    pub fn is_rdb(&self) -> io::Result<bool> {
        Ok(FileReader::<File>::recognizes(self.open()?.fill_buf()?))
    }

    /// Verifies an RDB file, and converts it to a temporary backup. `progress` gets the number of
    /// keys so far.
    pub fn convert(
        &self,
        foreign_keys: ForeignKeys,
        progress: &mut dyn FnMut(u64),
    ) -> anyhow::Result<Self> {
        let mut copy = BufWriter::new(tempfile::tempfile()?);
        let format = BACKUP_FORMAT.to_owned();

        // Each attempt of a restore should give the keys the same time.
        let modified = fs::metadata(&self.path).and_then(|file| file.modified()).ok();
        let modified = modified.filter(|_| self.copy.is_none());
        let since_epoch = modified.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let ts = since_epoch.and_then(|time| time.as_millis().try_into().ok());
        let ts = ts.unwrap_or_else(|| SystemClock.now_ms());

        let header = BackupHeader {
            format,
            cluster: None,
            ts,
            groups: Vec::new(),
            rules: Vec::new(),
            users: Vec::new(),
            users_lost: false,
            needs_password: false,
            settings: SettingValues::new(),
            catalog: String::new(),
            left_out: Vec::new(),
        };

        let mut lines =
            Renderer::new(&header, |line| copy.write_all(line).context("a temporary file"))?;
        import(self.open()?, ts, foreign_keys, |key, item| {
            progress(lines.keys);
            lines.add(key, item)
        })?;
        lines.finish()?;
        Ok(Self::temporary(copy.into_inner()?))
    }

    /// Reads its text from the beginning, in UTF-8. Also returns whether it is in UTF-16.
    pub(crate) fn open_text(&self) -> anyhow::Result<(Box<dyn BufRead + Send>, bool)> {
        let mut bytes = self.open()?;
        let start = bytes.fill_buf()?;
        if let Some((_, format)) = COMPRESSIONS.iter().find(|(magic, _)| start.starts_with(magic)) {
            bail!("it is compressed with {format}; decompress it first");
        }

        let is_utf16 = Encoding::for_bom(start).is_some_and(|(encoding, _)| encoding != UTF_8);
        let text = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(bytes);
        Ok((Box::new(BufReader::with_capacity(READ_BYTES, text)), is_utf16))
    }

    /// Reads it from the beginning.
    fn open(&self) -> io::Result<Box<dyn BufRead + Send>> {
        Ok(match &self.copy {
            Some(copy) => {
                let mut copy = copy.try_clone()?;
                copy.rewind()?;
                Box::new(BufReader::with_capacity(READ_BYTES, copy))
            }
            None if self.path == Path::new(STDIO) => Box::new(BufReader::new(io::stdin())),
            None => Box::new(BufReader::with_capacity(READ_BYTES, File::open(&self.path)?)),
        })
    }
}

/// The line of a key.
pub struct Line<'a> {
    /// With its line break, unless the file lacks the last one.
    pub(crate) text: &'a [u8],
    /// Where it begins in the file.
    pub(crate) offset: u64,
    /// The key, with its database.
    pub key: Key,
    pub(crate) value: Restored,
}

/// The lines of a file or of stdin.
pub struct Lines {
    reader: Box<dyn BufRead + Send>,
    is_utf16: bool,
    line: Vec<u8>,
    number: u64,
    /// Where the next line begins.
    offset: u64,
    span: Span,
    ranges: Option<KeyRanges>,
    /// Where the next page of each incomplete collection must start.
    incomplete: BTreeMap<Key, usize>,
    pub(crate) checker: Checker,
}

impl Lines {
    /// Starts at the first line.
    pub fn open(input: &BackupInput) -> anyhow::Result<Self> {
        let (reader, is_utf16) = input.open_text()?;
        let (line, incomplete, checker) = Default::default();
        let span = input.span.clone();
        let ranges = input.ranges.clone();
        Ok(Self { reader, is_utf16, line, number: 0, offset: 0, span, ranges, incomplete, checker })
    }

    /// The next line of a key; `None` at the end.
    pub fn next_line(&mut self) -> anyhow::Result<Option<Line<'_>>> {
        loop {
            self.line.clear();
            self.number += 1;
            let max = BACKUP_LINE_BYTES_MAX as u64;
            let bytes = (&mut self.reader).take(max + 1).read_until(b'\n', &mut self.line)?;
            let offset = self.offset;
            self.offset += bytes as u64;

            if self.line.is_empty() {
                self.checker.finish()?;
                if let Some(key) = self.incomplete.keys().next() {
                    bail!("it is incomplete: the last page of key {key:?} is missing");
                }
                return Ok(None);
            }

            if self.line.len() > BACKUP_LINE_BYTES_MAX {
                bail!("line {} is longer than any value", self.number);
            }
            if !self.line.ends_with(b"\n") {
                let is_cut =
                    self.checker.header.is_some() && !self.line.trim_ascii_end().ends_with(b"}");
                ensure!(!is_cut, "it is incomplete: it ends within line {}", self.number);
                self.line.push(b'\n');
            }

            // The decoder replaces what is invalid, and only a backup has a checksum to show that.
            if self.is_utf16
                && self.checker.header.is_none()
                && String::from_utf8_lossy(&self.line).contains(char::REPLACEMENT_CHARACTER)
            {
                bail!("line {} may have invalid UTF-16; save the file as UTF-8", self.number);
            }

            if !self.line.trim_ascii().is_empty() && self.checker.is_key(&self.line)? {
                let (key, page, value) = self.parse()?;

                // The pages of a collection must come in order, without gaps.
                let expected = self.incomplete.remove(&key).unwrap_or(0);
                let is_next = page.map_or(0, |page| page.from) == expected;
                ensure!(is_next, "line {}: a page of key {key:?} is missing", self.number);
                if let Some(page) = page.filter(|page| !page.is_last()) {
                    self.incomplete.insert(key.clone(), page.to);
                }

                if let Some(value) = value.filter(|_| self.selects(&key)) {
                    return Ok(Some(Line { text: &self.line[..bytes], offset, key, value }));
                }
            }
        }
    }

    fn selects(&self, key: &Key) -> bool {
        self.span.holds(key) && self.ranges.as_ref().is_none_or(|ranges| ranges.holds(key))
    }

    /// Parses the last line. Its value may be invalid only if its key is not selected.
    fn parse(&self) -> anyhow::Result<(Key, Option<PageBounds>, Option<Restored>)> {
        let error = match parse_line(&self.line, VALUE_BYTES_MAX) {
            Ok((key, value)) => return Ok((key, value.page, Some(value))),
            Err(error) => error,
        };

        let number = self.number;
        let (key, page) = parse_position(&self.line).with_context(|| format!("line {number}"))?;
        if self.selects(&key) {
            return Err(error).with_context(|| format!("line {number}, key {key:?}"));
        }
        Ok((key, page, None))
    }
}
