//! Converts the records of a CSV or JSON Lines file to the lines of a restore.
//!
//! ```text
//! sku,name,price      --key 'product:{sku}' --number price
//! 007,Tea,4.50        {"key":"product:007","value":{"sku":"007","name":"Tea","price":4.50}}
//! ```

mod table;
mod template;

use std::collections::{BTreeMap, HashMap};
use std::io::{BufRead, Read};
use std::path::Path;

use anyhow::{Context, bail, ensure};
use keyspace::encoding::json::{self, render_text};
use keyspace::redis::names;
use sagedb_base::limits::VALUE_BYTES_MAX;
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_128;

use self::table::Table;
pub use self::template::KeyTemplate;
use crate::backup::BackupInput;

/// How records become keys and values.
#[derive(Debug)]
pub struct RecordOptions {
    /// The name of each key.
    pub key: KeyTemplate,
    /// The Redis database of the keys.
    pub database: u8,
    /// The columns of a CSV file that hold numbers.
    pub numbers: Vec<String>,
    /// Their decimal separator, `.` or `,`, if the user has named it.
    pub decimal: Option<char>,
    /// The time to live of the keys, in milliseconds.
    pub ttl_ms: Option<u64>,
}

/// One record of a file.
struct Record {
    /// The line on which it begins.
    line: u64,
    name: String,
    /// A JSON object on one line.
    value: Vec<u8>,
}

/// Passes a line for each record to `write`. Returns how many lines above a header it has skipped.
///
/// # Errors
/// For the first invalid record, with its line.
pub fn convert(
    path: &Path,
    options: &RecordOptions,
    write: &mut dyn FnMut(&[u8]) -> anyhow::Result<()>,
) -> anyhow::Result<u64> {
    let input = BackupInput::repeatable(path)?;
    let mut first_lines = HashMap::new();
    let mut text = Vec::new();
    let mut add = |Record { line, name, value }| {
        let key = names::key(options.database, name.as_bytes());
        let key = key.with_context(|| format!("line {line}"))?;
        if let Some(first) = first_lines.insert(xxh3_128(key.as_bytes()), line) {
            bail!("line {line} repeats the key {name:?} of line {first}");
        }

        text.clear();
        text.extend_from_slice(br#"{"key":"#);
        render_text(key.as_str(), &mut text);
        if let Some(ttl_ms) = options.ttl_ms {
            text.extend_from_slice(format!(r#","ttl":"{ttl_ms}ms""#).as_bytes());
        }
        text.extend_from_slice(br#","value":"#);
        text.extend_from_slice(&value);
        text.extend_from_slice(b"}\n");
        write(&text)
    };

    if is_json(path, &input)? {
        ensure!(options.numbers.is_empty(), "--number is for CSV files, but this one has JSON");
        read_json_lines(input.open_text()?.0, &options.key, &mut add)?;
        return Ok(0);
    }

    let mut table = Table::open(&input, options)?;
    while let Some(record) = table.next_record()? {
        add(record)?;
    }
    Ok(table.header_line - 1)
}

fn is_json(path: &Path, input: &BackupInput) -> anyhow::Result<bool> {
    let suffix = path.extension().unwrap_or_default().to_ascii_lowercase();
    if suffix == "csv" {
        return Ok(false);
    }
    let (mut text, _) = input.open_text()?;
    match text.fill_buf()?.trim_ascii_start().first() {
        Some(b'[') => bail!("it has a JSON array; convert it to JSON Lines with jq -c '.[]'"),
        first => Ok(first == Some(&b'{') || suffix == "jsonl" || suffix == "ndjson"),
    }
}

fn read_json_lines(
    mut text: impl BufRead,
    template: &KeyTemplate,
    add: &mut dyn FnMut(Record) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for line in 1.. {
        let mut value = Vec::new();
        if (&mut text).take(VALUE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut value)? == 0 {
            break;
        }
        ensure!(value.len() <= VALUE_BYTES_MAX, "line {line} is longer than any value");

        let value = value.trim_ascii().to_vec();
        if !value.is_empty() {
            let name = name_of(&value, template).with_context(|| format!("line {line}"))?;
            add(Record { line, name, value })?;
        }
    }
    Ok(())
}

/// Checks a JSON object, and returns the name of its key.
fn name_of(object: &[u8], template: &KeyTemplate) -> anyhow::Result<String> {
    let text = str::from_utf8(object).context("it is not UTF-8; save the file as UTF-8")?;
    let members = json::check(object).and_then(|()| serde_json::from_str(text));
    let members: BTreeMap<String, &RawValue> =
        members.context("expected one whole JSON object on each line")?;

    template.fill(|field| {
        let value = members.get(field).with_context(|| format!("it has no {field:?}"))?.get();
        match value.as_bytes()[0] {
            b'"' => Ok(serde_json::from_str(value)?),
            b'-' | b'0'..=b'9' => Ok(value.to_owned()),
            _ => bail!("its {field:?} is neither a string nor a number"),
        }
    })
}
