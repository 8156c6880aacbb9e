//! The `bit` library: operations on signed 32-bit integers.

use super::native::{Call, Native, one, string};
use mlua::{MultiValue, Result, Value};

pub const FUNCTIONS: &[(&str, Native)] = &[
    ("tobit", |call| signed(bits(call, 1)?)),
    ("bnot", |call| signed(!bits(call, 1)?)),
    ("bswap", |call| signed(bits(call, 1)?.swap_bytes())),
    ("band", |call| fold(call, |left, right| left & right)),
    ("bor", |call| fold(call, |left, right| left | right)),
    ("bxor", |call| fold(call, |left, right| left ^ right)),
    ("lshift", |call| shift(call, u32::wrapping_shl)),
    ("rshift", |call| shift(call, u32::wrapping_shr)),
    ("arshift", |call| shift(call, |value, count| (value as i32).wrapping_shr(count) as u32)),
    ("rol", |call| shift(call, u32::rotate_left)),
    ("ror", |call| shift(call, u32::rotate_right)),
    ("tohex", tohex),
];

/// Adding 2^52 + 2^51 rounds a double to an integer, and leaves that integer in the low bits of the mantissa.
const ROUNDING_BIAS: f64 = (3_u64 << 51) as f64;

fn bits(call: &Call, at: usize) -> Result<u32> {
    Ok((call.number(at)? + ROUNDING_BIAS).to_bits() as u32)
}

fn signed(bits: u32) -> Result<MultiValue> {
    one(Value::Number(f64::from(bits as i32)))
}

fn fold(call: &Call, combine: fn(u32, u32) -> u32) -> Result<MultiValue> {
    signed(
        (2..=call.arguments.len())
            .rev()
            .try_fold(bits(call, 1)?, |all, at| bits(call, at).map(|next| combine(all, next)))?,
    )
}

fn shift(call: &Call, apply: fn(u32, u32) -> u32) -> Result<MultiValue> {
    signed(apply(bits(call, 1)?, bits(call, 2)?))
}

fn tohex(call: &Call) -> Result<MultiValue> {
    let value = bits(call, 1)?;
    let width = if call.arguments.len() < 2 { 8 } else { bits(call, 2)? as i32 };
    let digits = if width < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    one(string(call.lua, &digits.as_bytes()[8 - width.unsigned_abs().min(8) as usize..])?)
}
