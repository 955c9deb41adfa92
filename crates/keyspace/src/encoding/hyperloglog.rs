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

use std::iter;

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

/// Why a string is not a sketch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Invalid {
    /// Its header or its length is wrong.
    Header,
    /// Its runs don't add up to the number of registers.
    Runs,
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
        let (header, mut body) =
            string.split_first_chunk::<HEADER_BYTES>().ok_or(Invalid::Header)?;

        let mut registers = Vec::with_capacity(REGISTERS);
        match header {
            [b'H', b'Y', b'L', b'L', 0, ..] if string.len() == DENSE_BYTES => {
                for &[a, b, c] in body.as_chunks().0 {
                    let four = [a, a >> 6 | b << 2, b >> 4 | c << 4, c >> 2];
                    registers.extend(four.map(|bits| bits & 63));
                }
            }
            [b'H', b'Y', b'L', b'L', 1, ..] => {
                while let Some(&code) = body.split_off_first() {
                    let (value, run) = match code >> 6 {
                        0 => (0, usize::from(code)),
                        1 => {
                            let low = *body.split_off_first().ok_or(Invalid::Runs)?;
                            (0, u16::from_be_bytes([code & 63, low]).into())
                        }
                        _ => ((code >> 2 & 31) + 1, usize::from(code & 3)),
                    };
                    if registers.len() + run >= REGISTERS {
                        return Err(Invalid::Runs);
                    }
                    registers.resize(registers.len() + run + 1, value);
                }
            }
            _ => return Err(Invalid::Header),
        }

        let is_complete = registers.len() == REGISTERS;
        is_complete.then_some(Self { header: *header, registers }).ok_or(Invalid::Runs)
    }

    /// The registers, which don't depend on the encoding.
    pub fn registers(&self) -> &[u8] {
        &self.registers
    }

    /// Adds an element. Returns whether a register has changed.
    pub fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur_hash_64a(element, 0xadc8_3b19);
        let [low, high, ..] = hash.to_le_bytes();
        let register =
            &mut self.registers[usize::from(u16::from_le_bytes([low, high])) % REGISTERS];

        let zeros = (hash >> INDEX_BITS | 1 << RANK_BITS).trailing_zeros();
        let old = *register;
        let rank = u8::try_from(zeros + 1).unwrap_or(u8::MAX);
        *register = old.max(rank);
        rank > old
    }

    /// Adds all elements of another sketch. The result is dense if one of them is.
    pub fn merge(&mut self, other: &Self) {
        self.header[4] &= other.header[4];
        for (own, other) in iter::zip(&mut self.registers, &other.registers) {
            *own = (*own).max(*other);
        }
    }

    /// The estimated number of distinct elements.
    #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "an estimate")]
    pub fn count(&self) -> i64 {
        let mut histogram = [0.0; 64];
        self.registers.iter().for_each(|value| histogram[usize::from(*value)] += 1.0);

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
        if self.header[4] == 1 && self.write_sparse(&mut string) {
            return string;
        }

        string.truncate(HEADER_BYTES);
        string[4] = 0;
        for &[a, b, c, d] in self.registers.as_chunks().0 {
            string.extend([a | b << 6, b >> 2 | c << 4, c >> 4 | d << 2]);
        }
        string
    }

    /// Appends the runs. Returns whether they are within their limits.
    fn write_sparse(&self, string: &mut Vec<u8>) -> bool {
        let length = |run: &[u8]| u16::try_from(run.len() - 1).unwrap_or(0).to_be_bytes();
        for run in self.registers.chunk_by(u8::eq) {
            match (run[0], length(run)) {
                (0, [0, short @ ..64]) => string.push(short),
                (0, [high, low]) => string.extend([0x40 | high, low]),
                (value @ ..=SPARSE_VALUE_MAX, _) => {
                    let code = |chunk: &[u8]| 0x80 | (value - 1) << 2 | length(chunk)[1];
                    string.extend(run.chunks(4).map(code));
                }
                _ => return false,
            }
        }
        string.len() <= SPARSE_BYTES_MAX
    }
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
    use super::*;

    #[test]
    fn the_estimate_is_close_in_both_encodings() {
        let mut sketch = Sketch::default();
        let mut added = 0_i64;
        assert_eq!(sketch.count(), 0);
        for (count, is_dense) in [(3, false), (1000, false), (3000, true), (200_000, true)] {
            (added..count).for_each(|number| _ = sketch.add(&number.to_le_bytes()));
            added = count;
            let string = sketch.to_bytes();
            let decoded = Sketch::parse(&string).expect("valid");
            assert_eq!(
                (decoded.registers(), string.len() == DENSE_BYTES),
                (sketch.registers(), is_dense)
            );
            assert!(
                (decoded.count() - count).abs() <= count / 50,
                "{} of {count}",
                decoded.count()
            );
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
