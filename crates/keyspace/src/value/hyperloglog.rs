//! `HyperLogLog` (Flajolet et al., 2007) with the estimator of Ertl ("New cardinality estimation
//! algorithms for `HyperLogLog` sketches", 2017), in the strings that Redis uses for it.
//!
//! ```text
//! "HYLL" │ 0: dense, 1: sparse │ 3 unused bytes │ cached count: u64, little-endian │ registers
//!
//! dense    6 bits for each register, the least significant bit first
//! sparse   runs: 00nnnnnn, 01nnnnnn nnnnnnnn: n + 1 zeros; 1vvvvvnn: n + 1 times the value v + 1
//! ```
//!
//! The highest bit of the cached count says that it is stale. We never fill the cache, because
//! counting is a read.
//!
//! An [`Update`] works on the encoded string, and touches one register. Unions and counts need all
//! registers, so they decode a [`Sketch`].

use std::ops::Range;
use std::{array, iter};

use super::rope::Rope;

const INDEX_BITS: u32 = 14;
pub(crate) const REGISTERS: usize = 1 << INDEX_BITS;
/// The bits of a hash whose trailing zeros are counted.
const RANK_BITS: usize = 64 - INDEX_BITS as usize;
/// A [`Sketch`] has eight registers in each of this many words.
const WORDS: usize = REGISTERS / 8;
const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * 6 / 8;
/// The default of `hll-sparse-max-bytes` in Redis, and the greatest value of a sparse register.
const SPARSE_BYTES_MAX: usize = 3000;
const SPARSE_VALUE_MAX: u8 = 32;
const STALE: u8 = 0x80;
/// The offset of the byte that tells the encoding, and its values.
const ENCODING: usize = 4;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;

/// A sketch without elements.
pub(crate) const EMPTY: &[u8] = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80\x7f\xff";

/// Why a string is not a sketch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Invalid {
    /// Its header or its length is wrong.
    Header,
    /// Its runs don't add up to the number of registers.
    Runs,
}

/// How a string stores its registers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Encoding {
    Dense,
    Sparse,
}

/// Checks the header and the length of a string.
pub(crate) fn check_header(string: &Rope) -> Result<Encoding, Invalid> {
    let header = header_of(&string.slice(0..HEADER_BYTES), string.len())?;
    Ok(if header[ENCODING] == DENSE { Encoding::Dense } else { Encoding::Sparse })
}

/// The splice that applies updates to a dense string: its offset and its bytes. There must be at
/// least one update.
pub(crate) fn dense_splice(string: &Rope, updates: &[Update]) -> (usize, Vec<u8>) {
    let has_count = string.byte(HEADER_BYTES - 1) & STALE == 0;
    let mut start = if has_count { HEADER_BYTES - 1 } else { DENSE_BYTES };
    let mut end = 0;
    for update in updates {
        let (at, _) = update.dense_position();
        start = start.min(at);
        end = end.max(at + 2);
    }

    let mut bytes = string.slice(start..end).into_owned();
    if has_count {
        bytes[0] |= STALE;
    }
    for update in updates {
        update.apply_dense(&mut bytes, start);
    }
    (start, bytes)
}

/// The header at the start of a string of this length.
fn header_of(start: &[u8], len: usize) -> Result<[u8; HEADER_BYTES], Invalid> {
    match start.first_chunk::<HEADER_BYTES>() {
        Some(header @ [b'H', b'Y', b'L', b'L', DENSE, ..]) if len == DENSE_BYTES => Ok(*header),
        // A run has at most two bytes.
        Some([b'H', b'Y', b'L', b'L', SPARSE, ..]) if len > HEADER_BYTES + 2 * REGISTERS => {
            Err(Invalid::Runs)
        }
        Some(header @ [b'H', b'Y', b'L', b'L', SPARSE, ..]) => Ok(*header),
        _ => Err(Invalid::Header),
    }
}

/// What an element does to a sketch: it raises one register to at least its rank.
///
/// The methods need a string that has passed [`check_header`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Update {
    register: usize,
    rank: u8,
}

impl Update {
    pub(crate) fn new(element: &[u8]) -> Self {
        let hash = murmur_hash_64a(element, 0xadc8_3b19);
        let [low, high, ..] = hash.to_le_bytes();
        let zeros = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros();
        Self {
            register: usize::from(u16::from_le_bytes([low, high])) % REGISTERS,
            rank: u8::try_from(zeros + 1).unwrap_or(u8::MAX),
        }
    }

    /// Whether the update would change a sketch.
    pub(crate) fn changes(self, string: &Rope, encoding: Encoding) -> Result<bool, Invalid> {
        if encoding == Encoding::Sparse {
            return Ok(self.find_run(&string.contiguous())?.run.value < self.rank);
        }

        let (at, shift) = self.dense_position();
        let bits = first_bits(&string.slice(at..at + 2));
        Ok(bits >> shift & 63 < self.rank.into())
    }

    /// Changes a sketch. A sparse one becomes dense if it exceeds its limits.
    pub(crate) fn apply(self, string: &mut Vec<u8>) -> Result<(), Invalid> {
        string[HEADER_BYTES - 1] |= STALE;
        if string[ENCODING] == DENSE {
            self.apply_dense(string, 0);
            return Ok(());
        }

        if self.rank <= SPARSE_VALUE_MAX {
            self.apply_sparse(string)?;
        }
        if self.rank > SPARSE_VALUE_MAX || string.len() > SPARSE_BYTES_MAX {
            let mut sketch = Sketch::parse(string)?;
            sketch.header[ENCODING] = DENSE;
            *string = sketch.to_bytes();
            self.apply_dense(string, 0);
        }
        Ok(())
    }

    /// Changes the part of a dense string that begins at the offset `start`.
    fn apply_dense(self, part: &mut [u8], start: usize) {
        let (at, shift) = self.dense_position();
        let bytes = &mut part[at - start..];
        let old = first_bits(bytes);
        let value = (old >> shift & 63).max(self.rank.into());
        let new = old & !(63 << shift) | value << shift;
        for (byte, new) in iter::zip(bytes, new.to_le_bytes()) {
            *byte = new;
        }
    }

    /// Splits the register's run into up to three, and joins those with equal neighbours.
    fn apply_sparse(self, string: &mut Vec<u8>) -> Result<(), Invalid> {
        let FoundRun { previous, run, next, offset, bytes } = self.find_run(string)?;
        let mut runs = vec![
            previous,
            Run { len: offset, ..run },
            Run { value: run.value.max(self.rank), len: 1 },
            Run { len: run.len - offset - 1, ..run },
            next,
        ];

        runs.retain(|run| run.len > 0);
        runs.dedup_by(|later, earlier| {
            let is_equal = later.value == earlier.value;
            if is_equal {
                earlier.len += later.len;
            }
            is_equal
        });

        let mut codes = Vec::new();
        for run in runs {
            run.write(&mut codes);
        }
        string.splice(bytes, codes);
        Ok(())
    }

    fn find_run(self, string: &[u8]) -> Result<FoundRun, Invalid> {
        let mut rest = &string[HEADER_BYTES..];
        let mut previous = Run::default();
        let mut from_previous = rest;
        let mut offset = self.register;
        loop {
            let from_run = rest;
            let run = Run::take(&mut rest).ok_or(Invalid::Runs)?;
            if offset < run.len {
                let next = Run::take(&mut rest).unwrap_or_default();
                let bytes = string.len() - from_previous.len()..string.len() - rest.len();
                return Ok(FoundRun { previous, run, next, offset, bytes });
            }

            offset -= run.len;
            previous = run;
            from_previous = from_run;
        }
    }

    /// The register's first byte in a dense string, and its first bit in that byte.
    fn dense_position(self) -> (usize, usize) {
        (HEADER_BYTES + self.register * 6 / 8, self.register * 6 % 8)
    }
}

/// The first 16 bits. The last register ends with the string, so it has no second byte.
fn first_bits(bytes: &[u8]) -> u16 {
    u16::from_le_bytes([bytes[0], bytes.get(1).copied().unwrap_or(0)])
}

/// The run of a register, with its neighbours. A neighbour that doesn't exist is empty.
struct FoundRun {
    previous: Run,
    run: Run,
    next: Run,
    /// The index of the register within its run.
    offset: usize,
    /// Where the string has the three.
    bytes: Range<usize>,
}

/// Consecutive registers with one value.
#[derive(Clone, Copy, Default)]
struct Run {
    value: u8,
    len: usize,
}

impl Run {
    /// Removes a run from the front of `codes`, unless they end too early.
    #[inline]
    fn take(codes: &mut &[u8]) -> Option<Self> {
        let (value, extra, rest) = match *codes {
            [code @ 0..0x40, rest @ ..] => (0, u16::from(*code), rest),
            [code @ 0x80..=0xff, rest @ ..] => ((code >> 2 & 31) + 1, u16::from(code & 3), rest),
            [high, low, rest @ ..] => (0, u16::from_be_bytes([high & 63, *low]), rest),
            _ => return None,
        };
        *codes = rest;
        Some(Self { value, len: usize::from(extra) + 1 })
    }

    /// Appends the codes. The value must be at most [`SPARSE_VALUE_MAX`].
    fn write(mut self, codes: &mut Vec<u8>) {
        while self.len > 0 {
            let len = self.len.min(if self.value == 0 { REGISTERS } else { 4 });
            self.len -= len;

            let [.., high, low] = (len - 1).to_be_bytes();
            match self.value {
                0 if len <= 64 => codes.push(low),
                0 => codes.extend([0x40 | high, low]),
                value => codes.push(0x80 | (value - 1) << 2 | low),
            }
        }
    }
}

/// A decoded sketch.
#[derive(Clone, Debug)]
pub struct Sketch {
    header: [u8; HEADER_BYTES],
    /// Each has six bytes of the dense encoding.
    words: Vec<u64>,
}

impl Default for Sketch {
    fn default() -> Self {
        Self { header: *b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\0", words: vec![0; WORDS] }
    }
}

impl Sketch {
    /// Decodes a string.
    pub fn parse(string: &[u8]) -> Result<Self, Invalid> {
        let header = header_of(string, string.len())?;
        let mut body = &string[HEADER_BYTES..];
        let mut words = vec![0; WORDS];

        if header[ENCODING] == DENSE {
            // Whole words load much faster than six bytes, and three of them make four.
            let (triples, _) = body.as_chunks().0.as_chunks::<3>();
            for (four, [first, second, third]) in iter::zip(words.as_chunks_mut().0, triples) {
                let first = u64::from_le_bytes(*first);
                let second = u64::from_le_bytes(*second);
                let third = u64::from_le_bytes(*third);
                *four = [
                    first & 0xffff_ffff_ffff,
                    first >> 48 | (second & 0xffff_ffff) << 16,
                    second >> 32 | (third & 0xffff) << 32,
                    third >> 16,
                ];
            }
            return Ok(Self { header, words });
        }

        let mut next = 0;
        while let Some(run) = Run::take(&mut body) {
            if run.value > 0 {
                for register in next..REGISTERS.min(next + run.len) {
                    words[register / 8] |= u64::from(run.value) << (register % 8 * 6);
                }
            }
            next += run.len;
        }
        if next != REGISTERS || !body.is_empty() {
            return Err(Invalid::Runs);
        }
        Ok(Self { header, words })
    }

    /// The registers, which don't depend on the encoding.
    pub fn registers(&self) -> Vec<u8> {
        self.words.iter().copied().flat_map(unpack).collect()
    }

    /// Adds all elements of another sketch. The result is dense if one of them is.
    pub fn merge(&mut self, other: &Self) {
        self.header[ENCODING] &= other.header[ENCODING];
        for (own, other) in iter::zip(&mut self.words, &other.words) {
            *own = maxima(*own, *other);
        }
    }

    /// The estimated number of distinct elements.
    #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "an estimate")]
    pub fn count(&self) -> i64 {
        // Neighbours are often equal. With one table, each increment would wait for the last.
        let mut tables = [[0_u32; 8]; 64];
        for word in &self.words {
            for (table, value) in unpack(*word).into_iter().enumerate() {
                let count = &mut tables[usize::from(value)][table];
                *count = count.wrapping_add(1);
            }
        }
        let histogram = tables.map(|counts| f64::from(counts.iter().sum::<u32>()));

        let all = REGISTERS as f64;
        let saturated = all * tau(1.0 - histogram[RANK_BITS + 1] / all);
        let middle = histogram[1..=RANK_BITS].iter().rfold(saturated, |sum, n| (sum + n) * 0.5);
        let sum = middle + all * sigma(histogram[0] / all);
        (0.5 / std::f64::consts::LN_2 * all * all / sum).round() as i64
    }

    /// Encodes a sketch that has changed. It stays sparse while that is short.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut string = self.header.to_vec();
        string[HEADER_BYTES - 1] |= STALE;
        if self.header[ENCODING] == SPARSE && self.write_sparse(&mut string) {
            return string;
        }

        string[ENCODING] = DENSE;
        string.resize(DENSE_BYTES, 0);
        let (body, _) = string[HEADER_BYTES..].as_chunks_mut::<6>();
        for (packed, word) in iter::zip(body, &self.words) {
            packed.copy_from_slice(&word.to_le_bytes()[..6]);
        }
        string
    }

    /// Appends the runs. Returns whether they are within their limits.
    fn write_sparse(&self, string: &mut Vec<u8>) -> bool {
        let mut run = Run::default();
        for word in &self.words {
            if *word == 0 && run.value == 0 {
                run.len += 8;
                continue;
            }

            for value in unpack(*word) {
                if value > SPARSE_VALUE_MAX {
                    return false;
                }
                if value != run.value {
                    run.write(string);
                    run = Run { value, len: 0 };
                }
                run.len += 1;
            }
        }
        run.write(string);
        string.len() <= SPARSE_BYTES_MAX
    }
}

/// The registers of a word.
fn unpack(word: u64) -> [u8; 8] {
    array::from_fn(|index| (word >> (6 * index)).to_le_bytes()[0] & 63)
}

/// The greater of each pair of registers in two words (Knuth, TAOCP 4A, §7.1.3).
fn maxima(one: u64, other: u64) -> u64 {
    const HIGH_BITS: u64 = 0x8208_2082_0820;

    // Where the high bits are equal, the others decide. Their difference borrows only a high bit.
    let low_is_kept = (one | HIGH_BITS).wrapping_sub(other & !HIGH_BITS);
    let is_kept = (one & !other | (one | !other) & low_is_kept) & HIGH_BITS;
    let kept = (is_kept << 1).wrapping_sub(is_kept >> 5);
    one & kept | other & !kept
}

/// The sum of a series, once its terms no longer change it.
#[expect(clippy::float_cmp, reason = "the series has converged exactly then")]
fn converge(mut sum: f64, mut term: impl FnMut() -> f64) -> f64 {
    loop {
        let next = sum + term();
        if next == sum {
            return sum;
        }
        sum = next;
    }
}

/// σ(x) of Ertl, which corrects for empty registers.
fn sigma(mut x: f64) -> f64 {
    let mut weight = 0.5;
    converge(x, || {
        x *= x;
        weight *= 2.0;
        x * weight
    })
}

/// τ(x) of Ertl, which corrects for saturated registers.
fn tau(mut x: f64) -> f64 {
    if x <= 0.0 {
        return 0.0;
    }
    let mut weight = 1.0;
    let sum = converge(1.0 - x, || {
        x = x.sqrt();
        weight *= 0.5;
        -(1.0 - x).powi(2) * weight
    });
    sum / 3.0
}

/// Austin Appleby's `MurmurHash64A`.
fn murmur_hash_64a(data: &[u8], seed: u64) -> u64 {
    let multiply = |number: u64| number.wrapping_mul(0xc6a4_a793_5bd1_e995);
    let fold = |number: u64| number ^ number >> 47;
    let (words, tail) = data.as_chunks();
    let mut hash = words.iter().fold(seed ^ multiply(data.len() as u64), |hash, word| {
        multiply(hash ^ multiply(fold(multiply(u64::from_le_bytes(*word)))))
    });
    if !tail.is_empty() {
        hash = multiply(hash ^ tail.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte)));
    }
    fold(multiply(fold(hash)))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_estimate_is_close_in_both_encodings() {
        let mut string = EMPTY.to_vec();
        let mut added = 0_i64;
        for (count, is_dense) in
            [(0, false), (3, false), (1000, false), (3000, true), (200_000, true)]
        {
            for number in added..count {
                Update::new(&number.to_le_bytes()).apply(&mut string).expect("valid");
            }
            added = count;

            let sketch = Sketch::parse(&string).expect("valid");
            assert_eq!(sketch.to_bytes(), string);
            assert_eq!(string.len() == DENSE_BYTES, is_dense);
            assert!((sketch.count() - count).abs() <= count / 50, "{} of {count}", sketch.count());
        }
    }

    fn update() -> impl Strategy<Value = Update> {
        let register = prop_oneof![0..8_usize, 0..REGISTERS, REGISTERS - 8..REGISTERS];
        let rank = prop_oneof![20 => 1..3_u8, 1 => 31..52_u8];
        (register, rank).prop_map(|(register, rank)| Update { register, rank })
    }

    proptest! {
        #[test]
        fn updates_of_a_string_equal_those_of_plain_registers(updates in vec(update(), 0..60)) {
            let mut string = EMPTY.to_vec();
            let mut model = vec![0; REGISTERS];
            for update in updates {
                let old = model[update.register];
                let rope = Rope::from(bytes::Bytes::from(string.clone()));
                let encoding = check_header(&rope).unwrap();
                prop_assert_eq!(update.changes(&rope, encoding), Ok(old < update.rank));

                model[update.register] = old.max(update.rank);
                update.apply(&mut string).unwrap();
            }
            prop_assert!(Sketch::parse(&string).unwrap().registers() == model);
        }

        #[test]
        fn a_merge_keeps_the_greater_registers(one in 0..1_u64 << 48, other in 0..1_u64 << 48) {
            let expected = iter::zip(unpack(one), unpack(other)).map(|(a, b)| a.max(b));
            prop_assert!(expected.eq(unpack(maxima(one, other))));
        }

        #[test]
        fn a_splice_equals_updates_of_the_whole_string(fill: u8, updates in vec(update(), 1..4)) {
            let mut string = b"HYLL\0".to_vec();
            string.resize(DENSE_BYTES, fill);
            let mut rope = Rope::from(bytes::Bytes::from(string.clone()));
            let (offset, bytes) = dense_splice(&rope, &updates);
            rope.splice(offset, &bytes);

            for update in updates {
                update.apply(&mut string).unwrap();
            }
            prop_assert!(rope.contiguous() == string);
        }

        #[test]
        fn an_update_of_corrupt_runs_leaves_them_corrupt(codes: Vec<u8>, update in update()) {
            let mut string = [&EMPTY[..HEADER_BYTES], &codes].concat();
            let was_valid = Sketch::parse(&string).is_ok();
            update.apply(&mut string).ok();
            prop_assert_eq!(Sketch::parse(&string).is_ok(), was_valid);
        }
    }

    #[test]
    fn runs_must_add_up() {
        let empty = Sketch::default().to_bytes();
        for body in [&b"\x7f\xfe"[..], b"\x7f\xff\x80", b"\x7f", b""] {
            let string = [&empty[..HEADER_BYTES], body].concat();
            assert_eq!(Sketch::parse(&string).err(), Some(Invalid::Runs));
        }
    }
}
