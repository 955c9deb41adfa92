//! The types of a vector's elements.
//!
//! Vectors stay in the format that clients send: an array of little-endian elements.
#![expect(clippy::cast_possible_truncation, reason = "narrowing is the purpose of these casts")]

use crate::sums::Term;

/// Up to this magnitude, the product of two squared norms is finite.
const FLOAT64_MAX: f64 = 1e64;
const FLOAT16_MAX: f64 = 65_504.0;
const BFLOAT16_MAX: f32 = f32::from_bits(0x7f7f_0000);

/// The `TYPE` of a vector field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ElementType {
    /// IEEE 754 single precision.
    Float32,
    /// Double precision.
    Float64,
    /// Half precision.
    Float16,
    /// The upper half of single precision.
    Bfloat16,
    /// An integer from -128 to 127.
    Int8,
    /// An integer from 0 to 255.
    Uint8,
}

impl ElementType {
    /// All types.
    pub const ALL: [Self; 6] =
        [Self::Float32, Self::Float64, Self::Float16, Self::Bfloat16, Self::Int8, Self::Uint8];

    /// The name in `FT.CREATE`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Float32 => "FLOAT32",
            Self::Float64 => "FLOAT64",
            Self::Float16 => "FLOAT16",
            Self::Bfloat16 => "BFLOAT16",
            Self::Int8 => "INT8",
            Self::Uint8 => "UINT8",
        }
    }

    /// The size of an element.
    pub fn bytes(self) -> usize {
        match self {
            Self::Float64 => 8,
            Self::Float32 => 4,
            Self::Float16 | Self::Bfloat16 => 2,
            Self::Int8 | Self::Uint8 => 1,
        }
    }

    /// Whether a number is in the range of this type. `NaN` and infinities never are.
    pub fn contains(self, number: f64) -> bool {
        match self {
            Self::Float32 => (number as f32).is_finite(),
            Self::Float64 => number.abs() <= FLOAT64_MAX,
            Self::Float16 => number.abs() <= FLOAT16_MAX,
            Self::Bfloat16 => number.abs() <= f64::from(BFLOAT16_MAX),
            Self::Int8 => number.fract() == 0.0 && (-128.0..=127.0).contains(&number),
            Self::Uint8 => number.fract() == 0.0 && (0.0..=255.0).contains(&number),
        }
    }

    /// Appends the element that is nearest to a number [in range](Self::contains).
    pub fn encode(self, number: f64, blob: &mut Vec<u8>) {
        match self {
            Self::Float32 => blob.extend((number as f32).to_le_bytes()),
            Self::Float64 => blob.extend(number.to_le_bytes()),
            Self::Float16 => blob.extend(to_float16(number)),
            Self::Bfloat16 => blob.extend(to_bfloat16(number as f32)),
            Self::Int8 | Self::Uint8 => blob.push((number.round() as i16).to_le_bytes()[0]),
        }
    }

    /// The elements of a blob.
    pub fn decode(self, blob: &[u8]) -> Vec<f64> {
        fn each<const N: usize, T: Into<f64>>(
            blob: &[u8],
            decode: impl Fn([u8; N]) -> T,
        ) -> Vec<f64> {
            blob.as_chunks().0.iter().map(|element| decode(*element).into()).collect()
        }

        match self {
            Self::Float32 => each(blob, f32::from_le_bytes),
            Self::Float64 => each(blob, f64::from_le_bytes),
            Self::Float16 => each(blob, from_float16),
            Self::Bfloat16 => each(blob, from_bfloat16),
            Self::Int8 => each(blob, i8::from_le_bytes),
            Self::Uint8 => each(blob, u8::from_le_bytes),
        }
    }

    /// Adds up a term over the elements of two blobs. The result is finite if they are in range.
    pub fn sum(self, term: Term, left: &[u8], right: &[u8]) -> f64 {
        match self {
            Self::Float32 => term.sum_single(left, right, f32::from_le_bytes),
            Self::Float64 => term.sum(left, right, f64::from_le_bytes),
            Self::Float16 => term.sum_single(left, right, from_float16),
            Self::Bfloat16 => term.sum_single(left, right, from_bfloat16),
            Self::Int8 => term.sum_bytes(left, right, |byte| byte.cast_signed().into()),
            Self::Uint8 => term.sum_bytes(left, right, i32::from),
        }
    }

    /// Rounds a distance or a radius as Redis does: to single precision, except for `FLOAT64`.
    pub fn round_distance(self, distance: f64) -> f64 {
        if self == Self::Float64 { distance } else { f64::from(distance as f32) }
    }
}

/// Decodes IEEE 754 half precision: a sign, 5 bits of exponent, and 10 of fraction. `NaN` and
/// infinities become numbers beyond [`FLOAT16_MAX`].
fn from_float16(element: [u8; 2]) -> f32 {
    /// 2^-24.
    const SUBNORMAL_UNIT: f32 = 1.0 / 16_777_216.0;
    const EXPONENT_BIAS_CHANGE: u32 = (127 - 15) << 23;

    let bits = u16::from_le_bytes(element);
    let sign = u32::from(bits & 0x8000) << 16;
    let magnitude = match bits & 0x7fff {
        subnormal @ ..0x0400 => (f32::from(subnormal) * SUBNORMAL_UNIT).to_bits(),
        normal => (u32::from(normal) << 13).wrapping_add(EXPONENT_BIAS_CHANGE),
    };
    f32::from_bits(sign | magnitude)
}

fn to_float16(number: f64) -> [u8; 2] {
    let exponent = ((number.abs().to_bits() >> 52) as i16 - 1023).max(-14);
    let units_in_one = f64::from(1_u32 << (15 - exponent)) / 32.0;
    let significand = (number.abs() * units_in_one).round_ties_even() as i16;

    // The significand's leading one carries into the exponent, and so completes its bias of 15.
    let magnitude = ((exponent + 14) << 10) + significand;
    let sign = u16::from(number.is_sign_negative()) << 15;
    (sign | magnitude.cast_unsigned()).to_le_bytes()
}

/// A `bfloat16` is the upper half of an `f32`.
fn from_bfloat16(element: [u8; 2]) -> f32 {
    f32::from_bits(u32::from(u16::from_le_bytes(element)) << 16)
}

/// Rounds a finite number to the nearest `bfloat16`, with ties to even.
fn to_bfloat16(number: f32) -> [u8; 2] {
    let bits = number.to_bits();
    let odd = (bits >> 16) & 1;
    (((bits + 0x7fff + odd) >> 16) as u16).to_le_bytes()
}
