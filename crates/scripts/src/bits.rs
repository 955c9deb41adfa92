//! The library `bit`: operations on 32 bits.

use mlua::{Lua, Result, Table, Variadic};

/// Functions by their names.
type Functions<F, const N: usize> = [(&'static str, F); N];

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let bit = lua.create_table()?;

    let unary: Functions<fn(i32) -> i32, 3> =
        [("tobit", |number| number), ("bnot", |number| !number), ("bswap", i32::swap_bytes)];
    for (name, function) in unary {
        bit.raw_set(name, lua.create_function(move |_, number| Ok(function(bits(number))))?)?;
    }

    let variadic: Functions<fn(i32, i32) -> i32, 3> =
        [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    for (name, function) in variadic {
        let fold = move |_: &Lua, (first, others): (f64, Variadic<f64>)| {
            Ok(others.iter().fold(bits(first), |result, number| function(result, bits(*number))))
        };
        bit.raw_set(name, lua.create_function(fold)?)?;
    }

    let shifts: Functions<fn(i32, u32) -> i32, 5> = [
        ("lshift", i32::wrapping_shl),
        ("rshift", |number, by| number.cast_unsigned().wrapping_shr(by).cast_signed()),
        ("arshift", i32::wrapping_shr),
        ("rol", i32::rotate_left),
        ("ror", i32::rotate_right),
    ];
    for (name, function) in shifts {
        let shift = move |_: &Lua, (number, by): (f64, f64)| {
            Ok(function(bits(number), bits(by).cast_unsigned() % 32))
        };
        bit.raw_set(name, lua.create_function(shift)?)?;
    }

    bit.raw_set("tohex", lua.create_function(|_, (number, digits)| Ok(hex(number, digits)))?)?;
    Ok(bit)
}

/// A number as 32 bits, by the trick of Redis's library: the sum has the rounded number in the last
/// bits of its mantissa. From 2^51 on, those are not the last bits of the number, but hash
/// functions such as FNV depend on them.
#[expect(clippy::cast_possible_truncation, reason = "only the last bits count")]
fn bits(number: f64) -> i32 {
    const SHIFT: f64 = 6_755_399_441_055_744.0;
    ((number + SHIFT).to_bits() as u32).cast_signed()
}

/// The last digits of a number; in capital letters if their number is negative.
fn hex(number: f64, digits: Option<f64>) -> String {
    let digits = digits.map_or(8, bits);
    let count = usize::try_from(digits.unsigned_abs()).unwrap_or(8).min(8);
    let text = format!("{:08x}", bits(number));
    let text = &text[8 - count..];
    if digits < 0 { text.to_uppercase() } else { text.into() }
}
