//! Numbers in arguments and values, parsed as Redis does.

use rust_decimal::Decimal;

/// The digits after the point that `INCRBYFLOAT` keeps.
const FRACTION_DIGITS_MAX: u32 = 17;
/// A longer text is not parsed as a [`Decimal`], which has 28 digits.
const DECIMAL_BYTES_MAX: usize = 64;

/// The integer that bytes are, if they are its canonical form: no `+`, no leading zero, no `-0`.
#[inline]
pub fn integer(data: &[u8]) -> Option<i64> {
    let (digits, is_negative) = match data {
        [b'1'..=b'9', ..] | [b'0'] => (data, false),
        [b'-', b'1'..=b'9', ..] => (&data[1..], true),
        _ => return None,
    };

    // Negative, because `i64::MIN` has no positive counterpart.
    let mut negated = 0_i64;
    for digit in digits {
        let digit = char::from(*digit).to_digit(10)?;
        negated = negated.checked_mul(10)?.checked_sub(digit.into())?;
    }
    if is_negative { Some(negated) } else { negated.checked_neg() }
}

/// The number that bytes are. Redis accepts no white space, no `nan`, and nothing that overflows
/// or underflows.
pub fn float(data: &[u8]) -> Option<f64> {
    let number = saturating_float(data)?;
    if number.is_finite() && number != 0.0 {
        return Some(number);
    }

    // Infinity and zero are in range only if they are spelled like that.
    let (digits, radix) = match hexadecimal_digits(data) {
        Some(digits) => (digits, 16),
        None => (data, 10),
    };
    let mut mantissa =
        digits.iter().filter(|byte| !b"+-.".contains(byte)).map_while(|byte| digit(*byte, radix));
    mantissa.all(|digit| digit == 0).then_some(number)
}

/// As [`float`], but a number that is out of range becomes infinite or zero, as in `strtod`.
pub fn saturating_float(data: &[u8]) -> Option<f64> {
    let number = match hexadecimal_digits(data) {
        Some(digits) if data[0] == b'-' => -hexadecimal(digits)?,
        Some(digits) => hexadecimal(digits)?,
        None => str::from_utf8(data).ok()?.parse().ok()?,
    };
    (!number.is_nan()).then_some(number)
}

fn digit(byte: u8, radix: u32) -> Option<u32> {
    char::from(byte).to_digit(radix)
}

/// What follows the sign and the `0x` of a hexadecimal number.
fn hexadecimal_digits(data: &[u8]) -> Option<&[u8]> {
    match data {
        [b'0', b'x' | b'X', digits @ ..] | [b'+' | b'-', b'0', b'x' | b'X', digits @ ..] => {
            Some(digits)
        }
        _ => None,
    }
}

/// Parses hexadecimal digits with an optional point and binary exponent (C17 §7.22.1.3). For
/// example, `1.8p1` is 1.5 × 2¹.
fn hexadecimal(text: &[u8]) -> Option<f64> {
    let text = str::from_utf8(text).ok()?;
    let (digits, exponent) = text.split_once(['p', 'P']).unwrap_or((text, "0"));
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    let exponent_digits = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
    if whole.len() + fraction.len() == 0
        || !exponent_digits.bytes().all(|byte| byte.is_ascii_digit())
    {
        return None;
    }

    // As a float, the exponent may have any number of digits.
    let mut exponent: f64 = exponent.parse().ok()?;
    let mut mantissa = 0_u64;
    for (at, byte) in whole.bytes().chain(fraction.bytes()).enumerate() {
        let digit = u64::from(digit(byte, 16)?);
        if at >= whole.len() {
            exponent -= 4.0;
        }

        // Of the digits that don't fit, only one bit matters: whether they break a tie.
        if mantissa >> 60 == 0 {
            mantissa = mantissa << 4 | digit;
        } else {
            mantissa |= u64::from(digit > 0);
            exponent += 4.0;
        }
    }

    // One power of two could be out of range although the product is not.
    let exponent = exponent.clamp(-2000.0, 2000.0);
    let half = (exponent / 2.0).trunc();
    #[expect(clippy::cast_precision_loss, reason = "it rounds to the nearest, as `strtod` does")]
    Some(mantissa as f64 * half.exp2() * (exponent - half).exp2())
}

/// The sum of two [floats](float) as `INCRBYFLOAT` formats it, or `None` if it is not finite.
/// Redis hides the errors of binary fractions in a `long double`; this adds in decimal instead, as
/// long as 28 digits suffice.
pub fn add_floats(value: &[u8], increment: &[u8]) -> Option<String> {
    let sum = Some(float(value)? + float(increment)?).filter(|sum| sum.is_finite())?;
    let exact = decimal(value).zip(decimal(increment)).and_then(|(a, b)| a.checked_add(b));
    let rounded = exact.map(|exact| exact.round_dp(FRACTION_DIGITS_MAX).normalize());
    Some(rounded.map_or_else(|| sum.to_string(), |rounded| rounded.to_string()))
}

/// Whether one [float] is less than another, with the precision of [`add_floats`].
pub(crate) fn is_less(left: &[u8], right: &[u8]) -> bool {
    decimal(left).zip(decimal(right)).map_or_else(|| float(left) < float(right), |(a, b)| a < b)
}

fn decimal(data: &[u8]) -> Option<Decimal> {
    let text = std::str::from_utf8(data).ok().filter(|text| text.len() <= DECIMAL_BYTES_MAX)?;
    let exact = Decimal::from_str_exact(text).or_else(|_| Decimal::from_scientific(text));
    exact.ok().or_else(|| float(data)?.to_string().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are the scores that `ZADD` stores in Redis 8.8.
    #[test]
    fn hexadecimal_floats_are_parsed_as_in_redis() {
        for (text, expected) in [
            ("0x1.8p1", 3.0),
            ("0X1P-1", 0.5),
            ("-0x10", -16.0),
            ("+0x.8", 0.5),
            ("0x1.", 1.0),
            ("0x1e", 30.0),
            ("0x0p99999999999999999999", 0.0),
            ("0x1p1023", 8.988_465_674_311_58e307),
            ("0x1.8p-1075", 5e-324),
            ("0x1.00000000000008p0", 1.0),
            ("0x1.000000000000080000000001p0", 1.000_000_000_000_000_2),
            ("0x20000000000001", 9_007_199_254_740_992.0),
            ("-infinity", f64::NEG_INFINITY),
            ("0.0e5", 0.0),
        ] {
            assert_eq!(float(text.as_bytes()), Some(expected), "{text}");
        }

        let malformed = "0x 0x. 0x1p 0x1p+ 0x1e+1 0x-1 --0x1 0x1_0 0x1p0x1 0x1p1e1 0x1.8.1 0x1pinf";
        let out_of_range = "0x1p1024 0x1.fffffffffffff8p1023 0x1p-1075 0xap-2000 1e400 -.01e-400";
        for text in malformed.split(' ').chain(out_of_range.split(' ')) {
            assert_eq!(float(text.as_bytes()), None, "{text}");
        }
        assert_eq!(saturating_float(b"-0xap2000"), Some(f64::NEG_INFINITY));
    }

    #[test]
    fn floats_are_added_in_decimal() {
        for (value, increment, sum) in [
            ("0.1", "0.2", Some("0.3")),
            ("1.5", "-15e-1", Some("0")),
            ("9223372036854775807", "1e-300", Some("9223372036854775807")),
            ("0x10", "1e-20", Some("16")),
            ("1", "inf", None),
        ] {
            assert_eq!(add_floats(value.as_bytes(), increment.as_bytes()).as_deref(), sum);
        }
    }
}
