//! Replacements for the functions of Lua's string library whose time is not linear in their input and output.

use std::ops::Range;

use mlua::{Function, MultiValue, Result, Value};

use crate::script::library::pattern::Matcher;
use crate::script::library::{BUFFER_BYTES_MAX, Functions, NativeCall, type_name};
use crate::script::meter::Abort;

/// The name in the registry of the Lua function that evaluates a replacement and catches its errors.
pub(super) const REPLACER: &str = "replacer";

pub(super) const FUNCTIONS: Functions = &[
    ("find", find),
    ("gsub", substitute),
    ("match", |call| search(call, |matcher, whole| matcher.captures(1, whole))),
    ("rep", repeat),
];

/// Where a search starts: the third argument, which counts from the end if it is negative.
fn start(call: &NativeCall<'_>, size: usize) -> Result<usize> {
    let position = call.integer_or(2, 1)?;
    let distance = usize::try_from(position.unsigned_abs()).unwrap_or(usize::MAX);
    Ok(if position < 0 {
        size.saturating_sub(distance)
    } else {
        distance.saturating_sub(1).min(size)
    })
}

fn search(
    call: &NativeCall<'_>,
    results: fn(&Matcher<'_>, &Range<usize>) -> Result<MultiValue>,
) -> Result<MultiValue> {
    let (text, pattern) = (call.bytes(0)?, call.bytes(1)?);
    let first = start(call, text.len())?;
    let mut matcher = Matcher::new(call, &text, &pattern)?;
    let last = if matcher.take_anchor() { first } else { text.len() };
    match matcher.find(first..last + 1)? {
        Some(whole) => call.values_of(results(&matcher, &whole)?),
        None => call.values_of(Value::Nil),
    }
}

fn find(call: &NativeCall<'_>) -> Result<MultiValue> {
    let (text, wanted) = (call.bytes(0)?, call.bytes(1)?);
    let meter = &call.state.meter;
    meter.charge_bytes(wanted.len())?;
    let is_special = |byte: &u8| b"^$*+?.([%-".contains(byte);
    let may_be_pattern = matches!(call.get(3), Value::Nil | Value::Boolean(false));
    if may_be_pattern && wanted.iter().take_while(|byte| **byte != 0).any(is_special) {
        return search(call, |matcher, whole| {
            let mut results = matcher.captures(0, whole)?;
            results.push_front(Value::Number(whole.end as f64));
            results.push_front(Value::Number((whole.start + 1) as f64));
            Ok(results)
        });
    }
    for at in start(call, text.len())?..=text.len() {
        let is_candidate = wanted.is_empty() || text.get(at) == wanted.first();
        meter.charge_bytes(if is_candidate { wanted.len() } else { 0 })?;
        if is_candidate && text[at..].starts_with(&wanted) {
            return call.values_of((at + 1, at + wanted.len()));
        }
    }
    call.values_of(Value::Nil)
}

/// Returns the captures of the next match from a position on, after the position at which to continue. `sandbox.lua`
/// builds the iterator of `gmatch` from it.
pub(super) fn next_match(call: &NativeCall<'_>) -> Result<MultiValue> {
    let (text, pattern) = (call.bytes(0)?, call.bytes(1)?);
    let first = usize::try_from(call.integer(2)?).unwrap_or(0);
    let mut matcher = Matcher::new(call, &text, &pattern)?;
    match matcher.find(first..text.len() + 1)? {
        Some(whole) => call
            .values_of((whole.end + usize::from(whole.is_empty()), matcher.captures(1, &whole)?)),
        None => call.values_of(text.len() + 1),
    }
}

fn substitute(call: &NativeCall<'_>) -> Result<MultiValue> {
    let (text, pattern) = (call.bytes(0)?, call.bytes(1)?);
    let template = match call.get(2) {
        Value::Function(_) | Value::Table(_) => None,
        Value::String(_) | Value::Integer(_) | Value::Number(_) => Some(call.bytes(2)?),
        _ => return Err(call.bad_argument(2, "string/function/table expected")),
    };
    let count_max = call.integer_or(3, i64::MAX)?;
    let mut matcher = Matcher::new(call, &text, &pattern)?;
    let last_start = if matcher.take_anchor() { 0 } else { text.len() };
    let (mut result, mut copied, mut next_start, mut count) = (Vec::new(), 0, 0, 0);
    while count < count_max
        && let Some(whole) = matcher.find(next_start..last_start + 1)?
    {
        call.append(&mut result, &text[copied..whole.start])?;
        match &template {
            Some(template) => expand(call, &matcher, template, &text, &whole, &mut result)?,
            None => match evaluate(call, matcher.captures(1, &whole)?)? {
                Value::Nil | Value::Boolean(false) => {
                    call.append(&mut result, &text[whole.clone()])?
                }
                value => append_value(call, &mut result, value)?,
            },
        }
        (copied, next_start, count) =
            (whole.end, whole.end + usize::from(whole.is_empty()), count + 1);
    }
    call.append(&mut result, &text[copied..])?;
    call.values_of((call.string(&result)?, count))
}

/// Appends a replacement string, in which `%1` stands for a capture.
fn expand(
    call: &NativeCall<'_>,
    matcher: &Matcher<'_>,
    template: &[u8],
    text: &[u8],
    whole: &Range<usize>,
    result: &mut Vec<u8>,
) -> Result<()> {
    let mut rest = template;
    while let Some(at) = rest.iter().position(|byte| *byte == b'%') {
        call.append(result, &rest[..at])?;
        match rest.get(at + 1).copied().unwrap_or(0) {
            b'0' => call.append(result, &text[whole.clone()])?,
            digit @ b'1'..=b'9' => {
                append_value(call, result, matcher.capture(usize::from(digit - b'1'), whole)?)?;
            }
            byte => call.append(result, &[byte])?,
        }
        rest = rest.get(at + 2..).unwrap_or_default();
    }
    call.append(result, rest)
}

/// Calls the replacement function, or indexes the replacement table.
fn evaluate(call: &NativeCall<'_>, captures: MultiValue) -> Result<Value> {
    let replacer: Function = call.lua.named_registry_value(REPLACER)?;
    let (is_ok, value) = replacer.call((call.get(2), captures))?;
    if is_ok { Ok(value) } else { Err(call.raise(value)) }
}

fn append_value(call: &NativeCall<'_>, result: &mut Vec<u8>, value: Value) -> Result<()> {
    let kind = type_name(&value);
    match call.lua.coerce_string(value)? {
        Some(text) => call.append(result, &text.as_bytes()),
        None => Err(call.error(format!("invalid replacement value (a {kind})"))),
    }
}

fn repeat(call: &NativeCall<'_>) -> Result<MultiValue> {
    let text = call.bytes(0)?;
    let count = usize::try_from(call.integer(1)?).unwrap_or(0);
    match text.len().saturating_mul(count) {
        0 => call.values_of(""),
        1..=BUFFER_BYTES_MAX => call.values_of(call.string(&text.repeat(count))?),
        _ => Err(call.state.meter.abort(Abort::Memory)),
    }
}
