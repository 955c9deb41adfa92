//! Strings as arrays of bits. Bit 0 is the most significant bit of the first byte.

use std::collections::BTreeMap;
use std::ops::Range;

use multiversion::multiversion;

use crate::Keyspace;
use crate::command::{Access, Command, Keys};
use crate::commands::strings::clamp;
use crate::encoding::number;
use crate::event::KeyEvent;
use crate::item::Expiry;
use crate::key::Key;
use crate::limits::EFFECT_OVERHEAD_BYTES;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;
use crate::value::{Rope, Value};

pub(crate) const COMMANDS: &[Command] = &[
    Command::read("bitcount", -2, Keys::FIRST, bitcount),
    Command::grow("bitfield", -2, Keys::FIRST, |db, args| bitfield(db, args, Access::Grow)),
    Command::read("bitfield_ro", -2, Keys::FIRST, |db, args| bitfield(db, args, Access::Read)),
    Command::grow("bitop", -4, Keys::ALL_BUT_FIRST, bitop),
    Command::read("bitpos", -3, Keys::FIRST, bitpos),
    Command::read("getbit", 3, Keys::FIRST, |db, args| {
        let key = args.key()?;
        let offset = bit_offset(number::integer(args.bytes()?))?;
        Ok(Reply::count(string(db, &key)?.byte(offset / 8) & mask(offset) != 0))
    }),
    Command::grow("setbit", 4, Keys::FIRST, setbit),
];

/// An absent key is an empty string.
fn string<'a>(db: &'a Keyspace<'_>, key: &Key) -> Result<&'a Rope> {
    static EMPTY: Rope = Rope::new();
    Ok(db.string(key)?.unwrap_or(&EMPTY))
}

fn mask(offset: usize) -> u8 {
    0x80 >> (offset % 8)
}

/// Redis accepts the offsets within 512 MiB.
fn bit_offset(offset: Option<i64>) -> Result<usize> {
    let offset = offset.and_then(|offset| u32::try_from(offset).ok()).map(|bit| bit as usize);
    offset.ok_or_else(|| CommandError::error("bit offset is not an integer or out of range"))
}

/// `SETBIT key offset bit`
fn setbit(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let offset = bit_offset(number::integer(args.bytes()?))?;
    let Some(bit @ 0..=1) = number::integer(args.bytes()?) else {
        return Err(CommandError::error("bit is not an integer or out of range"));
    };

    let value = string(db, &key)?;
    let old = value.byte(offset / 8);
    let new = if bit == 1 { old | mask(offset) } else { old & !mask(offset) };
    if new != old || offset / 8 >= value.len() {
        db.splice(&key, offset / 8, &[new], KeyEvent::Setbit)?;
    }
    Ok(Reply::count(old & mask(offset) != 0))
}

/// Parses the optional last argument `BYTE` or `BIT`, and returns the bits per index.
fn index_unit(args: &mut Args<'_>) -> Result<usize> {
    let bits = if args.option("byte") || !args.option("bit") { 8 } else { 1 };
    args.end().map(|()| bits)
}

/// The bits from index `start` to index `end`.
fn bit_range(value: &Rope, start: i64, end: i64, unit: usize) -> Range<usize> {
    let indexes = clamp(start, end, value.len() * 8 / unit);
    indexes.start * unit..indexes.end * unit
}

/// Splits a range of bits into those before its whole bytes, these bytes, and the bits after them.
fn split(bits: Range<usize>) -> [Range<usize>; 3] {
    let first = bits.start.next_multiple_of(8).min(bits.end);
    let last = (bits.end / 8 * 8).max(first);
    [bits.start..first, first / 8..last / 8, last..bits.end]
}

/// `BITCOUNT key [start [end [BYTE | BIT]]]`
fn bitcount(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let (start, end, unit) = match args.rest().len() {
        0 => (0, -1, 8),
        1 => (args.integer()?, -1, 8),
        2 | 3 => (args.integer()?, args.integer()?, index_unit(args)?),
        _ => return Err(CommandError::syntax()),
    };

    let value = string(db, &key)?;
    if start < 0 && start > end {
        return Ok(Reply::Integer(0));
    }

    let [head, bytes, tail] = split(bit_range(value, start, end, unit));
    db.budget.step(bytes.len())?;
    let edges = head.chain(tail).filter(|bit| value.byte(bit / 8) & mask(*bit) != 0).count();
    Ok(Reply::count(edges + value.pieces(bytes).map(count_ones).sum::<usize>()))
}

/// The baseline of x86-64 has no instruction that counts bits, so this is also compiled for newer
/// processors, and chosen at runtime.
#[multiversion(targets("x86_64+avx512f+avx512vpopcntdq+popcnt", "x86_64+avx2+popcnt"))]
fn count_ones(bytes: &[u8]) -> usize {
    let (words, rest) = bytes.as_chunks();
    let ones = words.iter().map(|word| u64::from_ne_bytes(*word).count_ones() as usize);
    // A sum that checks for overflow is not vectorized.
    ones.chain(rest.iter().map(|byte| byte.count_ones() as usize)).fold(0, usize::wrapping_add)
}

/// `BITPOS key bit [start [end [BYTE | BIT]]]`
fn bitpos(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let bit @ 0..=1 = args.integer()? else {
        return Err(CommandError::error("The bit argument must be 1 or 0."));
    };
    let (start, end, unit) = match args.rest().len() {
        0 => (0, None, 8),
        1 => (args.integer()?, None, 8),
        2 | 3 => {
            let start = args.integer()?;
            let end = args.bytes()?;
            let unit = index_unit(args)?;
            (start, Some(number::integer(end).ok_or_else(CommandError::not_an_integer)?), unit)
        }
        _ => return Err(CommandError::syntax()),
    };

    let Some(value) = db.string(&key)? else { return Ok(Reply::Integer(-bit)) };
    let bits = bit_range(value, start, end.unwrap_or(-1), unit);
    // Without an explicit end, the string counts as padded with zeros.
    let padding = (bit == 0 && end.is_none() && !bits.is_empty()).then_some(bits.end);

    // Of the whole bytes, only the first one that has the bit is searched bit by bit.
    let [head, bytes, tail] = split(bits);
    let skipped = if bit == 0 { u8::MAX } else { 0 };
    let distance = find_other(value.pieces(bytes.clone()), skipped);
    db.budget.step(distance.unwrap_or(bytes.len()))?;
    let byte = distance.map(|at| (bytes.start + at) * 8).map_or(0..0, |first| first..first + 8);
    let found =
        head.chain(byte).chain(tail).find(|at| (value.byte(at / 8) ^ skipped) & mask(*at) != 0);
    Ok(found.or(padding).map_or(Reply::Integer(-1), Reply::count))
}

/// The offset of the first byte that differs from `skipped`.
fn find_other<'a>(pieces: impl Iterator<Item = &'a [u8]>, skipped: u8) -> Option<usize> {
    // Comparing slices is much faster than a loop over their bytes.
    let pattern = [skipped; 512];
    let mut start = 0;
    for chunk in pieces.flat_map(|piece| piece.chunks(pattern.len())) {
        if *chunk != pattern[..chunk.len()] {
            return Some(start + chunk.iter().position(|byte| *byte != skipped)?);
        }
        start += chunk.len();
    }
    None
}

/// `BITOP AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE target source...`
fn bitop(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let operators = ["and", "or", "xor", "not", "diff", "diff1", "andor", "one"];
    let operator = args.one_of(operators).ok_or_else(CommandError::syntax)?;
    let target = args.key()?;
    if operator == "not" && args.rest().len() != 1 {
        return Err(CommandError::error("BITOP NOT must be called with a single source key."));
    }
    // These combine the first source with the union of the others.
    let is_asymmetric = matches!(operator, "diff" | "diff1" | "andor");
    if is_asymmetric && args.rest().len() < 2 {
        let name = operator.to_uppercase();
        let text = format!("BITOP {name} must be called with at least two source keys.");
        return Err(CommandError::error(text));
    }

    let sources = args.rest().iter().map(|name| string(db, &args.key_of(name)?));
    let sources: Vec<&Rope> = sources.collect::<Result<_>>()?;
    let length = sources.iter().map(|source| source.len()).max().unwrap_or(0);

    // `NOT` is an `XOR` with ones. A shorter source counts as padded with zeros.
    let mut result = vec![if matches!(operator, "and" | "not") { u8::MAX } else { 0 }; length];
    let mut seen = vec![0; if operator == "one" { length } else { 0 }];
    for source in &sources[is_asymmetric.into()..] {
        db.budget.step(length)?;
        let source = source.contiguous();
        let (overlap, rest) = result.split_at_mut(source.len());
        let pairs = overlap.iter_mut().zip(&*source);
        match operator {
            "and" => {
                pairs.for_each(|(result, byte)| *result &= byte);
                rest.fill(0);
            }
            "xor" | "not" => pairs.for_each(|(result, byte)| *result ^= byte),
            "one" => {
                for ((result, byte), seen) in pairs.zip(&mut seen) {
                    *result = (*result & !byte) | (byte & !*seen);
                    *seen |= byte;
                }
            }
            _ => pairs.for_each(|(result, byte)| *result |= byte),
        }
    }

    if is_asymmetric {
        db.budget.step(length)?;
        let mut first = sources[0].contiguous().into_owned();
        first.resize(length, 0);
        let pairs = result.iter_mut().zip(first);
        match operator {
            "diff" => pairs.for_each(|(others, first)| *others = first & !*others),
            "diff1" => pairs.for_each(|(others, first)| *others &= !first),
            _ => pairs.for_each(|(others, first)| *others &= first),
        }
    }

    if length == 0 {
        db.delete(&target, KeyEvent::Del)?;
    } else {
        db.put(&target, Value::string(result), Expiry::NEVER, KeyEvent::Set)?;
    }
    Ok(Reply::count(length))
}

/// An integer within a string.
struct BitField {
    bits: Range<usize>,
    is_signed: bool,
}

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum FieldOp {
    Get,
    Set(i64, Overflow),
    Increment(i64, Overflow),
}

impl BitField {
    /// Parses a type such as `u8`, and an offset. `#` multiplies the offset by the width.
    fn parse(args: &mut Args<'_>) -> Result<Self> {
        let kind = args.bytes()?.split_first();
        let (is_signed, width) = match kind.map(|(sign, width)| (sign, number::integer(width))) {
            Some((b'i', Some(width @ 1..=64))) => (true, width),
            Some((b'u', Some(width @ 1..=63))) => (false, width),
            _ => {
                return Err(CommandError::error(
                    "Invalid bitfield type. Use something like i16 u8. \
                     Note that u64 is not supported but i64 is.",
                ));
            }
        };

        let start = bit_offset(match &args.bytes()?[..] {
            [b'#', index @ ..] => number::integer(index).and_then(|index| index.checked_mul(width)),
            offset => number::integer(offset),
        })?;
        Ok(Self { bits: start..start + bit_offset(Some(width))?, is_signed })
    }

    /// The bytes with the field's bits: at most nine.
    fn bytes(&self) -> Range<usize> {
        self.bits.start / 8..self.bits.end.div_ceil(8)
    }

    /// The number of bits after the field in its last byte.
    fn padding(&self) -> usize {
        self.bytes().end * 8 - self.bits.end
    }

    /// The value that the field stores for a number.
    fn fit(&self, number: i128, overflow: Overflow) -> Option<i128> {
        let values = 1 << self.bits.len();
        let min = if self.is_signed { -values / 2 } else { 0 };
        match overflow {
            Overflow::Wrap => Some((number - min).rem_euclid(values) + min),
            Overflow::Saturate => Some(number.clamp(min, min + values - 1)),
            Overflow::Fail => (min..min + values).contains(&number).then_some(number),
        }
    }
}

fn parse_field_ops(args: &mut Args<'_>) -> Result<Vec<(BitField, FieldOp)>> {
    let mut ops = Vec::new();
    let mut overflow = Overflow::Wrap;
    while !args.is_empty() {
        let left = args.rest().len();
        if left > 2 && args.option("get") {
            ops.push((BitField::parse(args)?, FieldOp::Get));
        } else if left > 3 && args.option("set") {
            ops.push((BitField::parse(args)?, FieldOp::Set(args.integer()?, overflow)));
        } else if left > 3 && args.option("incrby") {
            ops.push((BitField::parse(args)?, FieldOp::Increment(args.integer()?, overflow)));
        } else if left > 1 && args.option("overflow") {
            overflow = match args.one_of(["wrap", "sat", "fail"]) {
                Some("wrap") => Overflow::Wrap,
                Some("sat") => Overflow::Saturate,
                Some("fail") => Overflow::Fail,
                _ => return Err(CommandError::error("Invalid OVERFLOW type specified")),
            };
        } else {
            return Err(CommandError::syntax());
        }
    }
    Ok(ops)
}

/// The bytes that `BITFIELD` has written, on top of the stored string.
struct BitOverlay {
    stored: Rope,
    written: BTreeMap<usize, u8>,
}

impl BitOverlay {
    fn byte(&self, index: usize) -> u8 {
        self.written.get(&index).copied().unwrap_or_else(|| self.stored.byte(index))
    }

    /// The bytes of a field, as a big-endian number.
    fn word(&self, field: &BitField) -> i128 {
        field.bytes().fold(0, |word, index| word << 8 | i128::from(self.byte(index)))
    }

    fn get(&self, field: &BitField) -> i128 {
        let values = 1 << field.bits.len();
        let number = (self.word(field) >> field.padding()) & (values - 1);
        if field.is_signed && number >= values / 2 { number - values } else { number }
    }

    fn set(&mut self, field: &BitField, number: i128) {
        let mask = ((1 << field.bits.len()) - 1) << field.padding();
        let word: i128 = self.word(field) & !mask | (number << field.padding()) & mask;
        self.written.extend(field.bytes().rev().zip(word.to_le_bytes()));
    }

    /// Records one effect for each run of nearby bytes. The last one has the event.
    fn record(&self, db: &mut Keyspace<'_>, key: &Key, event: Option<KeyEvent>) -> Result<()> {
        let indexes: Vec<usize> = self.written.keys().copied().collect();
        let mut runs = indexes.chunk_by(|a, b| b - a <= EFFECT_OVERHEAD_BYTES).peekable();
        while let Some(run) = runs.next() {
            let data: Vec<u8> = (run[0]..=run[run.len() - 1]).map(|at| self.byte(at)).collect();
            db.splice(key, run[0], &data, event.filter(|_| runs.peek().is_none()))?;
        }
        Ok(())
    }
}

/// `BITFIELD key [GET type offset | SET type offset value | INCRBY type offset increment |
/// OVERFLOW WRAP | SAT | FAIL]...`
fn bitfield(db: &mut Keyspace<'_>, args: &mut Args<'_>, access: Access) -> Result<Reply> {
    let key = args.key()?;
    let ops = parse_field_ops(args)?;
    let writes = ops.iter().filter(|(_, op)| !matches!(op, FieldOp::Get));
    let length = writes.map(|(field, _)| field.bits.end.div_ceil(8)).max().unwrap_or(0);
    if length > 0 && access == Access::Read {
        return Err(CommandError::error("BITFIELD_RO only supports the GET subcommand"));
    }

    let stored = db.string(&key)?.cloned().unwrap_or_default();
    // The string grows even if all writes fail.
    let grows = length > stored.len();
    let written = grows.then(|| (length - 1, 0)).into_iter().collect();
    let mut overlay = BitOverlay { stored, written };

    let mut replies = Vec::new();
    let mut event = None;
    for (field, op) in ops {
        db.budget.reserve_empty_reply()?;
        let old = overlay.get(&field);
        let new = match op {
            FieldOp::Get => None,
            FieldOp::Set(value, overflow) if field.is_signed => field.fit(value.into(), overflow),
            FieldOp::Set(value, overflow) => field.fit(value.cast_unsigned().into(), overflow),
            FieldOp::Increment(by, overflow) => field.fit(old + i128::from(by), overflow),
        };
        if let Some(new) = new.filter(|new| grows || *new != old) {
            overlay.set(&field, new);
            event = Some(KeyEvent::Setbit);
        }

        let reply = match op {
            FieldOp::Get => Some(old),
            FieldOp::Set(..) => new.and(Some(old)),
            FieldOp::Increment(..) => new,
        };
        replies.push(reply.map_or(Reply::Nil, Reply::count));
    }

    overlay.record(db, &key, event)?;
    Ok(Reply::Array(replies))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_field_has_exactly_its_bits(
            old: [u8; 12], start in 0..24_usize, width in prop_oneof![1..3_usize, 1..=64_usize],
            is_signed: bool, number: i64,
        ) {
            let field = BitField { bits: start..start + width, is_signed };
            let number = field.fit(number.into(), Overflow::Wrap).unwrap();
            let stored = bytes::Bytes::copy_from_slice(&old).into();
            let mut overlay = BitOverlay { stored, written: BTreeMap::new() };
            overlay.set(&field, number);
            prop_assert_eq!(overlay.get(&field), number);

            for bit in 0..8 * old.len() {
                let is_set = if field.bits.contains(&bit) {
                    (number >> (field.bits.end - 1 - bit)) & 1 == 1
                } else {
                    old[bit / 8] & mask(bit) != 0
                };
                prop_assert_eq!(overlay.byte(bit / 8) & mask(bit) != 0, is_set);
            }
        }
    }
}
