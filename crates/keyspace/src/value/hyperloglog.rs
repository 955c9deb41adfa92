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

use std::iter;
use std::ops::Range;

use super::rope::Rope;

const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
/// The bits of a hash whose trailing zeros are counted.
const RANK_BITS: usize = 64 - INDEX_BITS as usize;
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

/// Checks the header and the length of a string.
pub(crate) fn check_header(string: &Rope) -> Result<(), Invalid> {
    header_of(&string.slice(0..HEADER_BYTES), string.len()).map(drop)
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
    pub(crate) fn changes(self, string: &Rope) -> Result<bool, Invalid> {
        if string.byte(ENCODING) == SPARSE {
            return Ok(self.find_run(&string.contiguous())?.run.value < self.rank);
        }

        let (at, shift) = self.dense_position();
        let bits = u16::from_le_bytes([string.byte(at), string.byte(at + 1)]);
        Ok(bits >> shift & 63 < self.rank.into())
    }

    /// Changes a sketch. A sparse one becomes dense if it exceeds its limits.
    pub(crate) fn apply(self, string: &mut Vec<u8>) -> Result<(), Invalid> {
        string[HEADER_BYTES - 1] |= STALE;
        if string[ENCODING] == DENSE {
            self.apply_dense(string);
            return Ok(());
        }

        if self.rank <= SPARSE_VALUE_MAX {
            self.apply_sparse(string)?;
        }
        if self.rank > SPARSE_VALUE_MAX || string.len() > SPARSE_BYTES_MAX {
            let mut sketch = Sketch::parse(string)?;
            sketch.header[ENCODING] = DENSE;
            *string = sketch.to_bytes();
            self.apply_dense(string);
        }
        Ok(())
    }

    fn apply_dense(self, string: &mut [u8]) {
        // The last register ends with the string, so it has no second byte.
        let (at, shift) = self.dense_position();
        let old = u16::from_le_bytes([string[at], string.get(at + 1).copied().unwrap_or(0)]);
        let value = (old >> shift & 63).max(self.rank.into());
        let new = old & !(63 << shift) | value << shift;
        for (byte, new) in iter::zip(&mut string[at..], new.to_le_bytes()) {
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

/// A sketch with a byte for each register.
#[derive(Clone, Debug)]
pub struct Sketch {
    header: [u8; HEADER_BYTES],
    registers: Vec<u8>,
}

impl Default for Sketch {
    fn default() -> Self {
        Self { header: *b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\0", registers: vec![0; REGISTERS] }
    }
}

impl Sketch {
    /// Decodes a string.
    pub fn parse(string: &[u8]) -> Result<Self, Invalid> {
        let header = header_of(string, string.len())?;
        let mut body = &string[HEADER_BYTES..];
        let mut registers = vec![0; REGISTERS];

        if header[ENCODING] == DENSE {
            for (eight, packed) in iter::zip(registers.as_chunks_mut().0, body.as_chunks().0) {
                *eight = unpack(*packed);
            }
            return Ok(Self { header, registers });
        }

        let mut rest = &mut registers[..];
        while let Some(run) = Run::take(&mut body) {
            let own = rest.split_off_mut(..run.len).ok_or(Invalid::Runs)?;
            if run.value > 0 {
                own.fill(run.value);
            }
        }
        if !rest.is_empty() || !body.is_empty() {
            return Err(Invalid::Runs);
        }
        Ok(Self { header, registers })
    }

    /// The registers, which don't depend on the encoding.
    pub fn registers(&self) -> &[u8] {
        &self.registers
    }

    /// Adds all elements of another sketch. The result is dense if one of them is.
    pub fn merge(&mut self, other: &Self) {
        self.header[ENCODING] &= other.header[ENCODING];
        for (own, other) in iter::zip(&mut self.registers, &other.registers) {
            *own = (*own).max(*other);
        }
    }

    /// The estimated number of distinct elements.
    #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "an estimate")]
    pub fn count(&self) -> i64 {
        // Neighbours are often equal. With one table, each increment would wait for the last.
        let mut tables = [[0_u32; 4]; 64];
        for four in self.registers.as_chunks::<4>().0 {
            for (table, value) in four.iter().enumerate() {
                tables[usize::from(value & 63)][table] += 1;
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
        let (body, _) = string[HEADER_BYTES..].as_chunks_mut();
        for (packed, eight) in iter::zip(body, self.registers.as_chunks().0) {
            *packed = pack(*eight);
        }
        string
    }

    /// Appends the runs. Returns whether they are within their limits.
    fn write_sparse(&self, string: &mut Vec<u8>) -> bool {
        for equal in self.registers.chunk_by(u8::eq) {
            if equal[0] > SPARSE_VALUE_MAX {
                return false;
            }
            Run { value: equal[0], len: equal.len() }.write(string);
        }
        string.len() <= SPARSE_BYTES_MAX
    }
}

/// Gives each of eight registers a byte. Each step moves the upper halves apart, within one word.
fn unpack(packed: [u8; 6]) -> [u8; 8] {
    let mut word = [0; 8];
    word[..6].copy_from_slice(&packed);

    let all = u64::from_le_bytes(word);
    let fours = all & 0x0000_0000_00ff_ffff | (all & 0x0000_ffff_ff00_0000) << 8;
    let pairs = fours & 0x0000_0fff_0000_0fff | (fours & 0x00ff_f000_00ff_f000) << 4;
    (pairs & 0x003f_003f_003f_003f | (pairs & 0x0fc0_0fc0_0fc0_0fc0) << 2).to_le_bytes()
}

/// Reverts [`unpack`].
fn pack(registers: [u8; 8]) -> [u8; 6] {
    let ones = u64::from_le_bytes(registers);
    let pairs = ones & 0x003f_003f_003f_003f | (ones >> 2) & 0x0fc0_0fc0_0fc0_0fc0;
    let fours = pairs & 0x0000_0fff_0000_0fff | (pairs >> 4) & 0x00ff_f000_00ff_f000;
    let all = fours & 0x0000_0000_00ff_ffff | (fours >> 8) & 0x0000_ffff_ff00_0000;
    let [packed @ .., _, _] = all.to_le_bytes();
    packed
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
                prop_assert_eq!(update.changes(&rope), Ok(old < update.rank));

                model[update.register] = old.max(update.rank);
                update.apply(&mut string).unwrap();
            }
            prop_assert!(Sketch::parse(&string).unwrap().registers() == model);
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
