//! The records of an RDB file.

use std::io::Read;

use bytes::Bytes;
use crc::{Digest, Table};

use super::envelope::{self, ENVELOPE_BYTES, FileBytes};
use super::input::RdbInput;
use super::templates::{self, Templates};
use super::{CRC, ForeignType, LIBRARY, RdbError, RdbProblem, RdbResult, modules, output, values};
use crate::TimestampMs;
use crate::redis::names::DATABASES;
use crate::value::Value;

/// Types count up from 0, and opcodes down from 255.
const OPCODE_MIN: u8 = 128;
/// In Redis, `BLESS` protects the next key from eviction.
const NO_EVICTION: u8 = 241;
/// In Redis, the metadata of a module for a key. In Valkey, a migration of slots.
const METADATA: u8 = 243;
const SLOT_SIZES: u8 = 244;
const MODULE_DATA: u8 = 247;
const IDLE_TIME: u8 = 248;
const FREQUENCY: u8 = 249;
const PROPERTY: u8 = 250;
const DATABASE_SIZES: u8 = 251;
const EXPIRY_MS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
const DATABASE: u8 = 254;
const END: u8 = 255;
/// The first version whose files end with a checksum.
const CHECKSUM_VERSION: u16 = 5;
/// Diskless replication ends a file with this many hexadecimal digits. `redis-cli --rdb -` can't
/// remove them from its output.
const EOF_MARK_BYTES: usize = 40;

/// What a file contains.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RdbRecord {
    /// A key. Its value may have expired.
    Key {
        /// Its database.
        database: u8,
        /// Its name.
        name: Bytes,
        /// Its value.
        value: Value,
        /// When it expires.
        expires: Option<TimestampMs>,
    },
    /// A key whose value was skipped. [`FileWriter`] writes a placeholder, which only
    /// [`FileReader`] can read.
    ForeignKey {
        /// Its database.
        database: u8,
        /// Its name.
        name: Bytes,
        /// Its type.
        kind: ForeignType,
        /// When it expires.
        expires: Option<TimestampMs>,
    },
    /// The code of a library of functions.
    Library(Bytes),
    /// The name and the value of a property of the file, such as `redis-ver`.
    Property(Bytes, Bytes),
    /// The name of a module's type whose global data, such as search indexes, was skipped.
    SkippedModule(String),
}

/// Reads a file, one value at a time. The checksum is at the end, so no record can be trusted
/// before [`FileReader::next_record`] has returned `None`.
pub struct FileReader<R: Read> {
    input: RdbInput<'static, FileBytes<R>>,
    database: u8,
    templates: Templates,
    /// The key whose value is being read.
    key: Option<Bytes>,
    blessed_keys: u64,
}

impl<R: Read> FileReader<R> {
    /// Whether a file that begins with these bytes is in this format.
    pub fn recognizes(start: &[u8]) -> bool {
        [b"REDIS", &b"VALKEY"[..], envelope::MAGIC].iter().any(|magic| start.starts_with(magic))
    }

    /// Reads the header. The reader should be buffered.
    pub fn new(reader: R) -> Result<Self, RdbError> {
        let at_start = |problem| RdbError { offset: 0, key: None, problem };
        let mut input = RdbInput::new(FileBytes::Plain(reader), None);
        let mut start = input.array::<ENVELOPE_BYTES>();
        if let Ok(envelope) = start
            && envelope.starts_with(envelope::MAGIC)
        {
            input = RdbInput::new(input.reader.unwrap_from(envelope).map_err(at_start)?, None);
            start = input.array();
        }

        let header = start.and_then(|start| {
            let header = [&start[..], &input.array::<2>()?].concat();
            let digits = header.strip_prefix(b"REDIS").or_else(|| header.strip_prefix(b"VALKEY"));
            let version = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
            input.is_valkey = header.starts_with(b"VALKEY");
            input.version = version.ok_or(RdbProblem::Corrupt("the header is not that of RDB"))?;
            Ok(())
        });
        header.map_err(|problem| input.error(None, problem))?;
        Ok(Self { input, database: 0, templates: Templates::default(), key: None, blessed_keys: 0 })
    }

    /// How many keys so far were protected from eviction. Their records don't show that.
    pub fn blessed_keys(&self) -> u64 {
        self.blessed_keys
    }

    /// The next record; `None` after the checksum. It must not be called again then.
    pub fn next_record(&mut self) -> Result<Option<RdbRecord>, RdbError> {
        self.read().map_err(|problem| self.input.error(self.key.take(), problem))
    }

    fn read(&mut self) -> RdbResult<Option<RdbRecord>> {
        let input = &mut self.input;
        // An expiry precedes its key.
        let mut expires = None;
        loop {
            match input.byte()? {
                END => return self.end().map(|()| None),
                DATABASE => {
                    let number = input.number()?;
                    let known = u8::try_from(number).ok().filter(|number| *number < DATABASES);
                    self.database = known
                        .ok_or_else(|| RdbProblem::Unsupported(format!("database {number}")))?;
                }
                EXPIRY_SECONDS => {
                    expires = Some(u64::from(u32::from_le_bytes(input.array()?)) * 1000);
                }
                EXPIRY_MS => expires = Some(input.time()?.unwrap_or(0)),
                // We don't use Redis's hints for sizing tables and for eviction.
                DATABASE_SIZES => _ = (input.number()?, input.number()?),
                SLOT_SIZES => _ = (input.number()?, input.number()?, input.number()?),
                FREQUENCY => _ = input.byte()?,
                IDLE_TIME => _ = input.number()?,
                NO_EVICTION if !input.is_valkey => self.blessed_keys += 1,
                PROPERTY => {
                    let name = input.string()?.into();
                    return Ok(Some(RdbRecord::Property(name, input.string()?.into())));
                }
                LIBRARY => return Ok(Some(RdbRecord::Library(input.string()?.into()))),
                MODULE_DATA => {
                    return Ok(Some(RdbRecord::SkippedModule(modules::skip_global_data(input)?)));
                }
                METADATA if input.is_valkey => {
                    return Err(RdbProblem::Unsupported("an unfinished migration of slots".into()));
                }
                METADATA => {
                    return Err(RdbProblem::Unsupported("a key's metadata of a module".into()));
                }
                templates::OPCODE if input.has_templates() => self.templates.define(input)?,
                opcode @ OPCODE_MIN.. => return Err(input.unknown("opcode", opcode)),
                kind => {
                    let name = self.key.insert(input.string()?.into()).clone();
                    let database = self.database;
                    let record = match values::read(input, kind, &self.templates) {
                        Ok(value) => {
                            value.map(|value| RdbRecord::Key { database, name, value, expires })
                        }
                        Err(RdbProblem::Foreign(kind)) => {
                            let kind = kind.skip(input)?;
                            Some(RdbRecord::ForeignKey { database, name, kind, expires })
                        }
                        Err(problem) => return Err(problem),
                    };

                    self.key = None;
                    expires = None;
                    if record.is_some() {
                        return Ok(record);
                    }
                }
            }
        }
    }

    fn end(&mut self) -> RdbResult<()> {
        if self.input.version >= CHECKSUM_VERSION {
            let expected = self.input.checksum();
            // Redis writes 0 with `rdbchecksum no`.
            if ![0, expected].contains(&u64::from_le_bytes(self.input.array()?)) {
                return Err(RdbProblem::Checksum);
            }
        }

        let mut rest = Vec::new();
        let mut reader = self.input.reader.by_ref().take(EOF_MARK_BYTES as u64 + 1);
        reader.read_to_end(&mut rest).map_err(RdbProblem::Io)?;
        let is_mark = rest.len() == EOF_MARK_BYTES && rest.iter().all(u8::is_ascii_hexdigit);
        if rest.is_empty() || is_mark {
            return Ok(());
        }
        // Such as the commands of an append-only file, which would be lost.
        Err(RdbProblem::Corrupt("there is more after its end"))
    }
}

/// Encodes a file, one record at a time.
pub struct FileWriter {
    digest: Digest<'static, u64, Table<16>>,
    database: Option<u8>,
}

impl FileWriter {
    /// Appends the header. It has the version of Redis 5, because a server refuses a file with a
    /// newer version than its own, even if it knows all types in it.
    pub fn new(out: &mut Vec<u8>) -> Self {
        const HEADER: &[u8] = b"REDIS0009";
        let mut digest = CRC.digest();
        digest.update(HEADER);
        out.extend(HEADER);
        Self { digest, database: None }
    }

    /// Appends a record.
    pub fn write(&mut self, record: &RdbRecord, out: &mut Vec<u8>) {
        let start = out.len();
        match record {
            RdbRecord::Key { database, name, value, expires } => {
                self.begin_key(*database, *expires, out);
                out.push(values::kind_of(value).0);
                output::string(name, out);
                values::write(value, out);
            }
            RdbRecord::ForeignKey { database, name, kind, expires } => {
                self.begin_key(*database, *expires, out);
                kind.write_placeholder(name, out);
            }
            RdbRecord::Library(code) => {
                out.push(LIBRARY);
                output::string(code, out);
            }
            RdbRecord::Property(name, value) => {
                out.push(PROPERTY);
                output::string(name, out);
                output::string(value, out);
            }
            RdbRecord::SkippedModule(_) => {}
        }

        self.digest.update(&out[start..]);
    }

    fn begin_key(&mut self, database: u8, expires: Option<TimestampMs>, out: &mut Vec<u8>) {
        if self.database.replace(database) != Some(database) {
            out.push(DATABASE);
            output::number(database, out);
        }
        if expires.is_some() {
            out.push(EXPIRY_MS);
            output::time(expires, out);
        }
    }

    /// Appends the end of the file.
    pub fn finish(mut self, out: &mut Vec<u8>) {
        self.digest.update(&[END]);
        out.push(END);
        out.extend(self.digest.finalize().to_le_bytes());
    }
}
