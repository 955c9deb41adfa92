//! Reads a CSV file as spreadsheets save it.
//!
//! The user has named the columns of the key. So the header is the first row that has them, which
//! also shows the delimiter. The rows above it are a title.

use std::collections::HashSet;
use std::io::{BufRead, Chain, Read, Take};

use anyhow::{Context, bail, ensure};
use csv::{ByteRecord, Reader, ReaderBuilder, Terminator};
use keyspace::encoding::json::render_text;
use sagedb_base::limits::VALUE_BYTES_MAX;
use serde_json::Number;

use super::{Record, RecordOptions};
use crate::backup::BackupInput;

const DELIMITERS: &[u8] = b",;\t|";
/// The header is among this many first rows.
const HEADER_ROWS_MAX: usize = 50;

/// The records below the header.
pub(super) struct Table<'a> {
    options: &'a RecordOptions,
    rows: Rows,
    pub(super) header_line: u64,
    /// The name of each column; empty if it has none.
    columns: Vec<String>,
    /// Whether the header has spaces around its names, so that cells have them, too.
    is_padded: bool,
}

impl<'a> Table<'a> {
    pub(super) fn open(input: &BackupInput, options: &'a RecordOptions) -> anyhow::Result<Self> {
        let (rows, header) = find_header(input, options)?;
        check_quotes(input.open_text()?.0, rows.delimiter)?;
        let columns: Vec<String> = header.cells.iter().map(|name| name.trim().into()).collect();

        let mut seen = HashSet::new();
        for name in columns.iter().filter(|name| !name.is_empty()) {
            ensure!(seen.insert(name), "line {} has two columns named {name:?}", header.line);
        }
        for name in &options.numbers {
            ensure!(seen.contains(name), "--number: line {} has no column {name:?}", header.line);
        }

        let is_padded = columns != header.cells;
        Ok(Self { options, rows, header_line: header.line, columns, is_padded })
    }

    pub(super) fn next_record(&mut self) -> anyhow::Result<Option<Record>> {
        while let Some(Row { line, mut cells }) = self.rows.next_row()? {
            if self.is_padded {
                cells = cells.iter().map(|cell| cell.trim().into()).collect();
            }
            // Files that were joined repeat their header.
            if cells != self.columns {
                return self.record(line, &cells).map(Some).with_context(|| format!("line {line}"));
            }
        }
        Ok(None)
    }

    fn record(&self, line: u64, cells: &[String]) -> anyhow::Result<Record> {
        let needed = self.columns.iter().rposition(|name| !name.is_empty()).map_or(0, |at| at + 1);
        ensure!(cells.len() >= needed, "it has {} of {needed} cells", cells.len());

        let mut value = b"{".to_vec();
        for (at, cell) in cells.iter().enumerate() {
            let Some(name) = self.columns.get(at).filter(|name| !name.is_empty()) else {
                ensure!(cell.trim().is_empty(), "column {} has no name in the header", at + 1);
                continue;
            };

            if value.len() > 1 {
                value.push(b',');
            }
            render_text(name, &mut value);
            value.push(b':');
            if self.options.numbers.contains(name) {
                let number = number(cell.trim(), self.options.decimal, self.rows.delimiter);
                value.extend(number.with_context(|| format!("its {name:?} is {cell:?}"))?.bytes());
            } else {
                render_text(cell, &mut value);
            }
        }
        value.push(b'}');

        let name = self.options.key.fill(|field| {
            let at = self.columns.iter().position(|name| name == field);
            Ok(cells[at.expect("the header has the key's columns")].clone())
        })?;
        Ok(Record { line, name, value })
    }
}

/// The header, and the rows after it.
fn find_header(input: &BackupInput, options: &RecordOptions) -> anyhow::Result<(Rows, Row)> {
    let mut first = None;
    for delimiter in DELIMITERS {
        let mut rows = Rows::open(input, *delimiter)?;
        for _ in 0..HEADER_ROWS_MAX {
            let row = match rows.next_row() {
                Ok(Some(row)) => row,
                other => {
                    first.get_or_insert(other);
                    break;
                }
            };

            let has = |field| row.cells.iter().any(|name| name.trim() == field);
            if options.key.fields().all(has) {
                let is_one_line =
                    row.cells.iter().any(|name| name.replace("\r\n", "").contains('\r'));
                ensure!(!is_one_line, "its lines end with CR alone; save it as CSV UTF-8");
                return Ok((rows, row));
            }
            first.get_or_insert(Ok(Some(row)));
        }
    }

    let Some(Row { line, cells }) = first.transpose()?.flatten() else { bail!("it is empty") };
    let wanted: Vec<&str> = options.key.fields().collect();
    let shown: String = cells.join(",").chars().take(200).collect();
    bail!("no header has the columns {wanted:?} of --key; line {line} is {shown:?}")
}

/// A cell as a JSON number, with the same digits if possible; `null` if it is empty.
fn number(cell: &str, decimal: Option<char>, delimiter: u8) -> anyhow::Result<String> {
    if cell.is_empty() {
        return Ok("null".into());
    }

    // Spreadsheets use semicolons where `1.234` means more than a thousand.
    let may_be_thousands =
        delimiter == b';' && cell.split_once('.').is_some_and(|(_, after)| after.len() == 3);
    match decimal {
        Some(decimal) => ensure!(
            !cell.contains(if decimal == '.' { ',' } else { '.' }),
            "save the numbers without separators of thousands"
        ),
        None => ensure!(
            !cell.contains(',') && !may_be_thousands,
            "if that separates thousands, save the numbers without; if it is a decimal separator, \
             name it with --decimal"
        ),
    }

    let cell = cell.replace(',', ".");
    if cell.parse::<Number>().is_ok() {
        return Ok(cell);
    }

    // JSON lacks forms such as `007`, `+7` and `.5`.
    if let Ok(integer) = cell.parse::<i128>() {
        return Ok(integer.to_string());
    }
    let number = cell.parse().ok().and_then(Number::from_f64);
    Ok(number.context("expected a number")?.to_string())
}

/// Checks that each quoted cell ends where the cell does. The parser accepts a stray quote, and
/// would read the rows up to the next one as a single cell.
fn check_quotes(text: impl BufRead, delimiter: u8) -> anyhow::Result<()> {
    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Position {
        CellStart,
        Unquoted,
        Quoted,
        AfterQuote,
    }

    let mut position = Position::CellStart;
    let (mut line, mut opened) = (1_u64, 0);
    for byte in text.bytes() {
        let byte = byte?;
        position = match (position, byte) {
            (Position::CellStart, b'"') => {
                opened = line;
                Position::Quoted
            }
            (Position::Quoted, b'"') | (Position::AfterQuote, b'\r') => Position::AfterQuote,
            (Position::Quoted, _) | (Position::AfterQuote, b'"') => Position::Quoted,
            _ if byte == delimiter || byte == b'\n' => Position::CellStart,
            (Position::AfterQuote, _) => {
                bail!("line {opened} has a quote that doesn't end its cell")
            }
            (Position::CellStart | Position::Unquoted, _) => Position::Unquoted,
        };
        line += u64::from(byte == b'\n');
    }
    ensure!(position != Position::Quoted, "line {opened} has a quote that is not closed");
    Ok(())
}

/// A row that is not blank.
struct Row {
    /// The line on which it begins.
    line: u64,
    cells: Vec<String>,
}

/// The text of a file and a last line break, with a limit for each row.
type Text = Take<Chain<Box<dyn BufRead + Send>, &'static [u8]>>;

struct Rows {
    reader: Reader<Text>,
    delimiter: u8,
    record: ByteRecord,
}

impl Rows {
    fn open(input: &BackupInput, delimiter: u8) -> anyhow::Result<Self> {
        let text = input.open_text()?.0.chain(&b"\n"[..]).take(0);
        let mut builder = ReaderBuilder::new();
        builder.delimiter(delimiter).has_headers(false).flexible(true);
        // With CRLF as a terminator, the parser would count each line too late.
        builder.terminator(Terminator::Any(b'\n'));
        Ok(Self { reader: builder.from_reader(text), delimiter, record: ByteRecord::new() })
    }

    fn next_row(&mut self) -> anyhow::Result<Option<Row>> {
        loop {
            self.reader.get_mut().set_limit(VALUE_BYTES_MAX as u64);
            let has_row = self.reader.read_byte_record(&mut self.record)?;
            let lines = self.record.as_slice().split(|byte| *byte == b'\n').count() as u64;
            let line = self.reader.position().line().saturating_sub(lines);
            ensure!(self.reader.get_ref().limit() > 0, "line {} is too long for a value", line + 1);
            if !has_row {
                return Ok(None);
            }

            let cells = self.record.iter().map(|cell| str::from_utf8(cell).map(str::to_owned));
            let Ok(mut cells) = cells.collect::<Result<Vec<_>, _>>() else {
                bail!("line {line} is not UTF-8; save the file as CSV UTF-8");
            };
            if let Some(last) = cells.last_mut().filter(|last| last.ends_with('\r')) {
                last.pop();
            }
            if cells.iter().any(|cell| !cell.trim().is_empty()) {
                return Ok(Some(Row { line, cells }));
            }
        }
    }
}
