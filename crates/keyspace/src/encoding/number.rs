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
    let text = std::str::from_utf8(data).ok()?;
    let number: f64 = text.parse().ok().or_else(|| hexadecimal(text))?;
    let mut mantissa = data.iter().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e'));
    let is_out_of_range =
        (number.is_infinite() || number == 0.0) && mantissa.any(|byte| matches!(byte, b'1'..=b'9'));
    (!number.is_nan() && !is_out_of_range).then_some(number)
}

/// Of the hexadecimal numbers that `strtod` accepts, only those like `0x1f`.
fn hexadecimal(text: &str) -> Option<f64> {
    let digits = text.strip_prefix("0x").filter(|digits| !digits.is_empty())?;
    digits
        .chars()
        .try_fold(0.0, |number, digit| Some(number * 16.0 + f64::from(digit.to_digit(16)?)))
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
