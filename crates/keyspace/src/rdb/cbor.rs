//! JSON documents as Redis stores them since 8.8: in CBOR (RFC 8949).
//!
//! ```text
//! a1 61 76 d8 48 42 01 02       becomes       {"v":[1,2]}
//!          └tag┘ └ bytes ┘
//! ```
//!
//! An array of numbers of one type is a tagged byte string (RFC 8746). The document is converted to
//! text without building a tree. Only what Redis writes is accepted, so all lengths are definite.

use ciborium_ll::{Decoder, Header, simple};
use half::{bf16, f16};
use serde::Serialize;

use super::{RdbProblem, RdbResult};
use crate::encoding::json::DEPTH_MAX;
use crate::limits::DOCUMENT_BYTES_MAX;
use crate::redis::budget::Budget;

/// The tags of little-endian arrays (RFC 8746 §2.1).
const U8: u64 = 64;
const U16: u64 = 69;
const U32: u64 = 70;
const U64: u64 = 71;
const I8: u64 = 72;
const I16: u64 = 77;
const I32: u64 = 78;
const I64: u64 = 79;
const F16: u64 = 84;
const F32: u64 = 85;
const F64: u64 = 86;
/// Redis's private tag, because the standard has no bfloat16.
const BF16: u64 = 0x1_0000;

/// So many significant digits identify any float of 16 bits.
const HALF_DIGITS_MAX: usize = 5;
const INVALID: RdbProblem = RdbProblem::Corrupt("a JSON document is not valid CBOR");

/// The JSON text of a document.
pub(super) fn to_text(cbor: &[u8], budget: &Budget) -> RdbResult<Vec<u8>> {
    let mut converter = Converter { rest: cbor, text: Vec::new(), budget };
    converter.value(0)?;
    if converter.rest.is_empty() { Ok(converter.text) } else { Err(INVALID) }
}

struct Converter<'a> {
    rest: &'a [u8],
    text: Vec<u8>,
    budget: &'a Budget,
}

impl<'a> Converter<'a> {
    /// Converts the next value, which is within `depth` arrays and objects.
    fn value(&mut self, depth: usize) -> RdbResult<()> {
        if depth > DEPTH_MAX {
            let what = format!("a JSON document with more than {DEPTH_MAX} levels");
            return Err(RdbProblem::Unsupported(what));
        }

        match self.header()? {
            Header::Simple(simple::NULL) => self.scalar(()),
            Header::Simple(simple::FALSE) => self.scalar(false),
            Header::Simple(simple::TRUE) => self.scalar(true),
            Header::Positive(number) => self.scalar(number),
            Header::Negative(number) => self.scalar(-1 - i128::from(number)),
            Header::Float(number) => self.scalar(number),
            Header::Text(Some(len)) => self.string(len),
            Header::Tag(tag) => self.typed_array(tag),
            Header::Array(Some(len)) => self.list(*b"[]", 0..len, |this, _| this.value(depth + 1)),
            Header::Map(Some(len)) => self.list(*b"{}", 0..len, |this, _| {
                let Header::Text(Some(len)) = this.header()? else { return Err(INVALID) };
                this.string(len)?;
                this.text.push(b':');
                this.value(depth + 1)
            }),
            _ => Err(INVALID),
        }
    }

    fn typed_array(&mut self, tag: u64) -> RdbResult<()> {
        let Header::Bytes(Some(len)) = self.header()? else { return Err(INVALID) };
        let bytes = self.take(len)?;

        match tag {
            U8 => self.numbers(bytes, u8::from_le_bytes),
            U16 => self.numbers(bytes, u16::from_le_bytes),
            U32 => self.numbers(bytes, u32::from_le_bytes),
            U64 => self.numbers(bytes, u64::from_le_bytes),
            I8 => self.numbers(bytes, i8::from_le_bytes),
            I16 => self.numbers(bytes, i16::from_le_bytes),
            I32 => self.numbers(bytes, i32::from_le_bytes),
            I64 => self.numbers(bytes, i64::from_le_bytes),
            F16 => self.numbers(bytes, |bits| shortest(f16::from_le_bytes(bits), f16::from_f64)),
            BF16 => self.numbers(bytes, |bits| shortest(bf16::from_le_bytes(bits), bf16::from_f64)),
            F32 => self.numbers(bytes, f32::from_le_bytes),
            F64 => self.numbers(bytes, f64::from_le_bytes),
            _ => Err(RdbProblem::Unsupported(format!("the CBOR tag {tag} in a JSON document"))),
        }
    }

    fn numbers<const WIDTH: usize, T: Serialize>(
        &mut self,
        bytes: &[u8],
        decode: impl Fn([u8; WIDTH]) -> T,
    ) -> RdbResult<()> {
        let (elements, []) = bytes.as_chunks() else { return Err(INVALID) };
        self.list(*b"[]", elements.iter(), |this, element| this.scalar(decode(*element)))
    }

    /// Writes the elements of an array, or the members of an object.
    fn list<T>(
        &mut self,
        [open, close]: [u8; 2],
        elements: impl Iterator<Item = T>,
        convert: impl Fn(&mut Self, T) -> RdbResult<()>,
    ) -> RdbResult<()> {
        self.text.push(open);
        for (index, element) in elements.enumerate() {
            if index > 0 {
                self.text.push(b',');
            }
            convert(self, element)?;
        }
        self.text.push(close);
        self.check(0)
    }

    fn string(&mut self, len: usize) -> RdbResult<()> {
        let string = str::from_utf8(self.take(len)?).map_err(|_| INVALID)?;

        // An escape takes up to five more bytes, so count them before they are written.
        let controls =
            string.bytes().filter(|byte| *byte < b' ' && !b"\x08\t\n\x0c\r".contains(byte));
        self.check(len + 5 * controls.count())?;
        self.scalar(string)
    }

    fn scalar(&mut self, value: impl Serialize) -> RdbResult<()> {
        serde_json::to_writer(&mut self.text, &value).map_err(|_| INVALID)?;
        self.check(0)
    }

    /// Fails if the time is up, or if the text is too long with so many further bytes.
    fn check(&self, further: usize) -> RdbResult<()> {
        self.budget.step(further)?;
        if self.text.len() + further > DOCUMENT_BYTES_MAX {
            let what = format!("a JSON document of more than {DOCUMENT_BYTES_MAX} bytes");
            return Err(RdbProblem::Unsupported(what));
        }
        Ok(())
    }

    fn header(&mut self) -> RdbResult<Header> {
        Decoder::from(&mut self.rest).pull().map_err(|_| INVALID)
    }

    fn take(&mut self, len: usize) -> RdbResult<&'a [u8]> {
        self.rest.split_off(..len).ok_or(INVALID)
    }
}

/// The number that Redis shows for a float of 16 bits: a whole one as it is, and otherwise the one
/// with the fewest digits that has the same bits. For example, 0.300048828125 is shown as 0.3.
fn shortest<T: Copy + PartialEq + Into<f64>>(number: T, narrow: fn(f64) -> T) -> f64 {
    let exact: f64 = number.into();
    if exact.fract() == 0.0 {
        return exact;
    }

    let round = |decimals| format!("{exact:.decimals$e}").parse().ok();
    let mut rounded = (0..HALF_DIGITS_MAX).filter_map(round);
    rounded.find(|candidate| narrow(*candidate) == number).unwrap_or(exact)
}
