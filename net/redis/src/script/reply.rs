//! Converts between Lua values and replies, by the rules of Redis.
//!
//! Invariant: conversion runs no code of the script, because it ignores metatables. The size and depth of a reply are
//! bounded, also for a table that contains itself.

use mlua::{Lua, LuaString, Result, Table, Value};

use crate::number::parse_integer;
use crate::reply::{Reply, put_number};
use crate::script::meter::{Abort, Meter};

const REPLY_BYTES_MAX: usize = 32 << 20;
const DEPTH_MAX: usize = 128;
/// Cost of converting one value, and of looking for the fields of a table.
const VALUE_STEPS: usize = 4;
const TABLE_STEPS: usize = 32;

/// Appends the result of a script. `has_booleans`: the script has selected RESP3.
pub(super) fn write(
    value: &Value,
    has_booleans: bool,
    meter: &Meter,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let end_max = reply.out.len() + REPLY_BYTES_MAX;
    Writer { reply, meter, has_booleans, end_max }.value(value, 0)
}

/// A field of a table, if it is a string.
pub(super) fn text_field(table: &Table, name: &str) -> Result<Option<LuaString>> {
    Ok(table.raw_get::<Value>(name)?.as_string().cloned())
}

struct Writer<'a, 'r> {
    reply: &'a mut Reply<'r>,
    meter: &'a Meter,
    has_booleans: bool,
    /// The length of the output at which the reply is too large.
    end_max: usize,
}

impl Writer<'_, '_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.meter.charge(VALUE_STEPS)?;
        match value {
            Value::String(text) => self.reply.bulk(&text.as_bytes()),
            Value::Boolean(value) if self.has_booleans && self.reply.is_resp3 => {
                self.line(b'#', if *value { b"t" } else { b"f" });
            }
            Value::Boolean(value) if self.has_booleans || *value => {
                self.reply.integer(i64::from(*value));
            }
            Value::Table(_) if depth == DEPTH_MAX => return Err(self.meter.abort(Abort::Reply)),
            Value::Table(table) => self.table(table, depth + 1)?,
            value => match number_of(value) {
                Some(number) => self.reply.integer(truncate(number)),
                None => self.reply.null(),
            },
        }
        if self.reply.out.len() > self.end_max {
            return Err(self.meter.abort(Abort::Reply));
        }
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.meter.charge(TABLE_STEPS)?;
        if self.scalar(table)? {
            return Ok(());
        }
        if let Value::Table(map) = table.raw_get("map")? {
            self.reply.map(self.count(&map)?);
            return map.pairs().try_for_each(|pair| {
                let (key, value) = pair?;
                self.value(&key, depth)?;
                self.value(&value, depth)
            });
        }
        if let Value::Table(set) = table.raw_get("set")? {
            let kind = if self.reply.is_resp3 { b'~' } else { b'*' };
            self.line(kind, self.count(&set)?.to_string().as_bytes());
            return set.pairs::<Value, Value>().try_for_each(|pair| self.value(&pair?.0, depth));
        }
        // An array ends at its first nil.
        let elements = || {
            (1..).map(|index| table.raw_get(index)).take_while(|it| !matches!(it, Ok(Value::Nil)))
        };
        let mut count = 0;
        for element in elements() {
            element?;
            self.meter.charge(1)?;
            count += 1;
        }
        self.reply.array(count);
        elements().try_for_each(|element| self.value(&element?, depth))
    }

    /// Writes a table that stands for a single value. Returns whether it is one.
    fn scalar(&mut self, table: &Table) -> Result<bool> {
        if let Some(text) = text_field(table, "err")? {
            self.line(b'-', &text.as_bytes());
        } else if let Some(text) = text_field(table, "ok")? {
            self.line(b'+', &text.as_bytes());
        } else if let Some(number) = number_of(&table.raw_get("double")?) {
            self.line_or_bulk(b',', format_double(number).as_bytes());
        } else if let Some(digits) = text_field(table, "big_number")? {
            self.line_or_bulk(b'(', &digits.as_bytes());
        } else if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
            && let Some(format) = text_field(&verbatim, "format")?
            && let Some(text) = text_field(&verbatim, "string")?
        {
            self.verbatim(&format.as_bytes(), &text.as_bytes());
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn count(&self, table: &Table) -> Result<usize> {
        table.pairs::<Value, Value>().try_fold(0, |count, pair| {
            pair?;
            self.meter.charge(VALUE_STEPS).map(|()| count + 1)
        })
    }

    fn line(&mut self, kind: u8, text: &[u8]) {
        let out = &mut *self.reply.out;
        out.push(kind);
        out.extend(text.iter().map(|byte| if b"\r\n".contains(byte) { b' ' } else { *byte }));
        out.extend_from_slice(b"\r\n");
    }

    /// Writes a type that RESP2 lacks.
    fn line_or_bulk(&mut self, kind: u8, text: &[u8]) {
        if self.reply.is_resp3 { self.line(kind, text) } else { self.reply.bulk(text) }
    }

    fn verbatim(&mut self, format: &[u8], text: &[u8]) {
        if !self.reply.is_resp3 {
            return self.reply.bulk(text);
        }
        self.line(b'=', (text.len() + 4).to_string().as_bytes());
        let out = &mut *self.reply.out;
        out.extend(format.iter().chain(b"   ").take(3));
        out.push(b':');
        out.extend_from_slice(text);
        out.extend_from_slice(b"\r\n");
    }
}

/// Formats a number with the fewest digits that identify it, in the notation that Redis chooses.
pub(super) fn format_double(number: f64) -> String {
    if !number.is_finite() {
        return number.to_string().to_lowercase();
    }
    if number.fract() == 0.0 && number.abs() <= (i64::MAX / 2) as f64 {
        let mut digits = Vec::new();
        put_number(&mut digits, truncate(number));
        return String::from_utf8(digits).expect("digits are ASCII");
    }
    let scientific = format!("{number:e}");
    let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");
    let exponent: i32 = exponent.parse().expect("an exponent is a number");
    let digits: i32 = mantissa.bytes().map(|byte| i32::from(byte.is_ascii_digit())).sum();
    let last_exponent = exponent - digits + 1;
    let is_plain = match last_exponent {
        0.. => exponent < digits + 7,
        _ => last_exponent > -7 || exponent.abs() < 4,
    };
    if is_plain { number.to_string() } else { format!("{mantissa}e{exponent:+}") }
}

/// Converts the reply of a command that a script has run, and removes it from the front of `bytes`.
pub(super) fn read(lua: &Lua, meter: &Meter, bytes: &mut &[u8]) -> Result<Value> {
    meter.charge(VALUE_STEPS)?;
    let end = bytes.iter().position(|byte| *byte == b'\r').expect("a reply has a line end");
    let (kind, line) = (bytes[0], &bytes[1..end]);
    *bytes = &bytes[end + 2..];
    let number = parse_integer(line);
    Ok(match (kind, number.and_then(|it| usize::try_from(it).ok())) {
        (b'+', _) => field_table(lua, "ok", line)?,
        (b'-', _) => field_table(lua, "err", line)?,
        (b':', _) => Value::Number(number.expect("an integer reply has a number") as f64),
        (b'$', Some(size)) => {
            let text = lua.create_string(&bytes[..size])?;
            *bytes = &bytes[size + 2..];
            Value::String(text)
        }
        (b'*', Some(count)) => {
            let list = lua.create_table_with_capacity(count, 0)?;
            (1..=count).try_for_each(|index| list.raw_seti(index, read(lua, meter, bytes)?))?;
            Value::Table(list)
        }
        (b'%', Some(count)) => {
            let map = lua.create_table_with_capacity(0, count)?;
            for _ in 0..count {
                map.raw_set(read(lua, meter, bytes)?, read(lua, meter, bytes)?)?;
            }
            Value::Table(lua.create_table_from([("map", map)])?)
        }
        (b'_', _) => Value::Nil,
        // The null string and the null array of RESP2.
        _ => Value::Boolean(false),
    })
}

/// Returns a table with one string field.
pub(super) fn field_table(lua: &Lua, name: &str, text: &[u8]) -> Result<Value> {
    lua.create_table_from([(name, lua.create_string(text)?)]).map(Value::Table)
}

/// The value if it is a number. Lua 5.1 has one type for numbers, but mlua presents whole numbers as integers.
pub(super) fn number_of(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Drops the fraction. Like Redis on x86-64, returns the lowest integer for a number that is out of range.
#[expect(clippy::cast_possible_truncation, reason = "the fraction is meant to be dropped")]
pub(super) fn truncate(number: f64) -> i64 {
    if number < i64::MAX as f64 { number as i64 } else { i64::MIN }
}
