//! The loops that distances are made of. They are plain Rust, which the compiler vectorizes.
//!
//! The order of the additions is fixed, so every replica gets the same result, with or without
//! AVX2.
#![expect(clippy::inline_always, reason = "only inlined code is compiled for AVX2")]

use std::iter::zip;
use std::ops::{Add, Mul, Sub};

/// Sums are kept in this many independent lanes, which lets the compiler use SIMD.
const LANES: usize = 32;
/// At the end, they are added in groups of this size.
const FINAL_LANES: usize = 8;
/// A smaller sum in single precision may have lost terms to underflow.
const SINGLE_SUM_MIN: f32 = 1e-30;
/// This many terms of bytes can't overflow an `i32`: each is at most 255².
const INTEGER_TERMS_MAX: usize = 32 * 1024;

/// What a sum adds for each pair of elements.
#[derive(Clone, Copy)]
pub enum Term {
    /// `left · right`
    Product,
    /// `(left - right)²`
    SquaredDifference,
}

impl Term {
    /// Sums in single precision, and again in double precision after an overflow or underflow.
    pub(crate) fn sum_single<const N: usize>(
        self,
        left: &[u8],
        right: &[u8],
        decode: impl Fn([u8; N]) -> f32 + Copy,
    ) -> f64 {
        let sum = self.sum(left, right, decode);
        if sum.is_finite() && sum.abs() >= SINGLE_SUM_MIN {
            return f64::from(sum);
        }
        self.sum(left, right, |element| f64::from(decode(element)))
    }

    /// Sums in the floating-point type `F`.
    pub(crate) fn sum<const N: usize, F>(
        self,
        left: &[u8],
        right: &[u8],
        decode: impl Fn([u8; N]) -> F,
    ) -> F
    where
        F: Copy + Default + Add<Output = F> + Sub<Output = F> + Mul<Output = F>,
    {
        let (left, _) = left.as_chunks();
        let (right, _) = right.as_chunks();
        match self {
            Self::Product => sum_in_lanes(left, right, |left, right| decode(left) * decode(right)),
            Self::SquaredDifference => sum_in_lanes(left, right, |left, right| {
                let difference = decode(left) - decode(right);
                difference * difference
            }),
        }
    }

    /// The exact sum for elements of one byte.
    pub(crate) fn sum_bytes(self, left: &[u8], right: &[u8], decode: impl Fn(u8) -> i32) -> f64 {
        match self {
            Self::Product => sum_integers(left, right, |left, right| decode(left) * decode(right)),
            Self::SquaredDifference => sum_integers(left, right, |left, right| {
                let difference = decode(left) - decode(right);
                difference * difference
            }),
        }
    }
}

fn sum_in_lanes<E: Copy, F: Copy + Default + Add<Output = F>>(
    left: &[E],
    right: &[E],
    term: impl Fn(E, E) -> F,
) -> F {
    let (left, left_rest) = left.as_chunks::<LANES>();
    let (right, right_rest) = right.as_chunks::<LANES>();

    let lanes = vectorized(
        #[inline(always)]
        || {
            let mut lanes = [F::default(); LANES];
            for (left, right) in zip(left, right) {
                for lane in 0..LANES {
                    lanes[lane] = lanes[lane] + term(left[lane], right[lane]);
                }
            }
            lanes
        },
    );

    let mut sums = [F::default(); FINAL_LANES];
    for group in lanes.as_chunks::<FINAL_LANES>().0 {
        for lane in 0..FINAL_LANES {
            sums[lane] = sums[lane] + group[lane];
        }
    }

    let rest = zip(left_rest, right_rest).map(|(left, right)| term(*left, *right));
    sums.into_iter().chain(rest).fold(F::default(), F::add)
}

fn sum_integers(left: &[u8], right: &[u8], term: impl Fn(u8, u8) -> i32) -> f64 {
    let mut total = 0.0;
    for (left, right) in zip(left.chunks(INTEGER_TERMS_MAX), right.chunks(INTEGER_TERMS_MAX)) {
        let sum = vectorized(
            #[inline(always)]
            || {
                // A check for overflow would keep the loop from being vectorized.
                let mut sum = 0_i32;
                for (left, right) in zip(left, right) {
                    sum = sum.wrapping_add(term(*left, *right));
                }
                sum
            },
        );
        total += f64::from(sum);
    }
    total
}

/// Runs a loop with AVX2, if the processor has it. On 64-bit Arm, all code may use NEON anyway.
#[inline(always)]
fn vectorized<R>(work: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        #[target_feature(enable = "avx2")]
        fn with_avx2<R>(work: impl FnOnce() -> R) -> R {
            work()
        }

        // SAFETY: the processor has AVX2.
        #[expect(unsafe_code, reason = "the compiler doesn't know about the check")]
        return unsafe { with_avx2(work) };
    }
    work()
}
