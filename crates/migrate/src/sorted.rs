//! Reads an RDB file in sorted runs.
//!
//! Redis saves its keys in the order of their hashes. A server copies the path to each key that a
//! log entry changes, so an entry with neighboring keys costs it about half as much.

use std::io::Read;
use std::vec;

use keyspace::rdb::{FileReader, RdbError, RdbRecord};
use keyspace::redis::names;

/// A run takes no further keys once it has this much memory, in bytes.
const RUN_BYTES: usize = 64 * 1024 * 1024;

/// Returns the records of a file. Keys may come later than in the file, and in another order.
pub(crate) struct SortedReader<R: Read> {
    pub(crate) file: FileReader<R>,
    has_ended: bool,
    run_bytes: usize,
    run: vec::IntoIter<RdbRecord>,
}

impl<R: Read> SortedReader<R> {
    pub(crate) fn new(file: R) -> Result<Self, RdbError> {
        let file = FileReader::new(file)?;
        Ok(Self { file, has_ended: false, run_bytes: RUN_BYTES, run: Vec::new().into_iter() })
    }

    /// The next record; `None` after the last one.
    pub(crate) fn next_record(&mut self) -> Result<Option<RdbRecord>, RdbError> {
        if self.run.as_slice().is_empty() {
            self.run = self.read_run()?.into_iter();
        }
        Ok(self.run.next())
    }

    fn read_run(&mut self) -> Result<Vec<RdbRecord>, RdbError> {
        let mut run = Vec::new();
        let mut bytes = 0;
        while !self.has_ended && bytes < self.run_bytes {
            let record = self.file.next_record()?;
            self.has_ended = record.is_none();
            bytes += record.as_ref().map_or(0, memory_of);
            run.extend(record);
        }

        // The sort is stable, so all other records come first, in their order.
        run.sort_by_cached_key(|record| match record {
            RdbRecord::Key { database, name, .. } => names::key(*database, name).ok(),
            _ => None,
        });
        Ok(run)
    }
}

/// About the memory of a record, in bytes.
fn memory_of(record: &RdbRecord) -> usize {
    let content = match record {
        RdbRecord::Key { name, value, .. } => name.len() + value.memory(),
        RdbRecord::ForeignKey { name, .. } => name.len(),
        RdbRecord::Library(code) => code.len(),
        RdbRecord::Property(name, value) => name.len() + value.len(),
        RdbRecord::SkippedModule(name) => name.len(),
    };
    size_of::<RdbRecord>() + content
}

#[cfg(test)]
mod tests {
    use keyspace::rdb::FileWriter;
    use sagedb_types::value::Value;

    use super::*;

    fn key(name: &'static str) -> RdbRecord {
        RdbRecord::Key { database: 0, name: name.into(), value: Value::text("v"), expires: None }
    }

    #[test]
    fn each_run_is_sorted_and_no_record_is_lost() {
        let mut file = Vec::new();
        let mut writer = FileWriter::new(&mut file);
        for name in ["g", "e", "f", "d", "b", "c", "a"] {
            writer.write(&key(name), &mut file);
        }
        writer.finish(&mut file);

        let read = |run_bytes| {
            let mut reader = SortedReader { run_bytes, ..SortedReader::new(&file[..]).unwrap() };
            let mut names = Vec::new();
            while let Some(record) = reader.next_record().unwrap() {
                if let RdbRecord::Key { name, .. } = record {
                    names.extend_from_slice(&name);
                }
            }
            String::from_utf8(names).unwrap()
        };
        assert_eq!(read(RUN_BYTES), "abcdefg");
        assert_eq!(read(1), "gefdbca");
    }
}
