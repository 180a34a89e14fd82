//! The library `bit`: operations on signed 32-bit integers, with the interface of LuaBitOp.

use mlua::{MultiValue, Result};

use crate::script::library::{Functions, NativeCall};
use crate::script::reply::truncate;

pub(super) const FUNCTIONS: Functions = &[
    ("arshift", |call| shift(call, |bits, by| (bits.cast_signed() >> by).cast_unsigned())),
    ("band", |call| fold(call, |a, b| a & b)),
    ("bnot", |call| result(call, !bits(call, 0)?)),
    ("bor", |call| fold(call, |a, b| a | b)),
    ("bswap", |call| result(call, bits(call, 0)?.swap_bytes())),
    ("bxor", |call| fold(call, |a, b| a ^ b)),
    ("lshift", |call| shift(call, |bits, by| bits << by)),
    ("rol", |call| shift(call, u32::rotate_left)),
    ("ror", |call| shift(call, u32::rotate_right)),
    ("rshift", |call| shift(call, |bits, by| bits >> by)),
    ("tobit", |call| result(call, bits(call, 0)?)),
    ("tohex", to_hex),
];

/// An argument, rounded and taken modulo 2^32.
fn bits(call: &NativeCall<'_>, index: usize) -> Result<u32> {
    let number = truncate(call.number(index)?.round_ties_even());
    Ok(u32::try_from(number & i64::from(u32::MAX)).expect("the mask has 32 bits"))
}

fn result(call: &NativeCall<'_>, bits: u32) -> Result<MultiValue> {
    call.values_of(bits.cast_signed())
}

fn fold(call: &NativeCall<'_>, combine: fn(u32, u32) -> u32) -> Result<MultiValue> {
    call.state.meter.charge(call.values.len())?;
    let mut all = bits(call, 0)?;
    for index in 1..call.values.len() {
        all = combine(all, bits(call, index)?);
    }
    result(call, all)
}

fn shift(call: &NativeCall<'_>, by: fn(u32, u32) -> u32) -> Result<MultiValue> {
    result(call, by(bits(call, 0)?, bits(call, 1)? % 32))
}

/// A negative number of digits selects upper case.
fn to_hex(call: &NativeCall<'_>) -> Result<MultiValue> {
    let value = bits(call, 0)?;
    let digits = if call.values.len() > 1 { bits(call, 1)?.cast_signed() } else { 8 };
    let text = if digits < 0 { format!("{value:08X}") } else { format!("{value:08x}") };
    call.values_of(&text[8 - digits.unsigned_abs().min(8) as usize..])
}
