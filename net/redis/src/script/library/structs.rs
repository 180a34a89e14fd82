//! The library `struct`: packs numbers and strings into bytes, as described by a format string.

use mlua::{MultiValue, Result, Value};

use crate::script::library::base::RESULTS_MAX;
use crate::script::library::{Functions, NativeCall};
use crate::script::reply::{number_of, truncate};

const INTEGER_SIZE_MAX: usize = 32;
/// Cost of one option of a format.
const OPTION_STEPS: usize = 4;

pub(super) const FUNCTIONS: Functions = &[("pack", pack), ("size", size), ("unpack", unpack)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// `c`: a string of the given size. Size 0 takes the size from the data.
    Fixed,
    /// `s`: a string that ends with a zero byte.
    Terminated,
}

#[derive(Clone, Copy, Debug)]
struct Field {
    kind: Kind,
    size: usize,
    /// Bytes of alignment before the field.
    gap: usize,
}

struct Format<'a> {
    call: &'a NativeCall<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(call: &'a NativeCall<'a>, rest: &'a [u8]) -> Format<'a> {
        Format { call, rest, is_big_endian: false, alignment: 1 }
    }

    /// The next field, which follows so many bytes.
    fn next_field(&mut self, offset: usize) -> Result<Option<Field>> {
        while let [option @ 1..=u8::MAX, rest @ ..] = self.rest {
            self.call.state.meter.charge(OPTION_STEPS)?;
            self.rest = rest;
            let Some((kind, size)) = self.option(*option)? else { continue };
            if size > INTEGER_SIZE_MAX && kind != Kind::Fixed {
                let text =
                    format!("integral size {size} is larger than limit of {INTEGER_SIZE_MAX}");
                return Err(self.call.error(text));
            }
            let unit = if kind == Kind::Fixed { 1 } else { size.clamp(1, self.alignment) };
            return Ok(Some(Field { kind, size, gap: offset.next_multiple_of(unit) - offset }));
        }
        Ok(None)
    }

    /// Returns the kind and size of a field, or applies an option that is not a field.
    fn option(&mut self, option: u8) -> Result<Option<(Kind, usize)>> {
        let integer = if option.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
        match option {
            b'b' | b'B' => return Ok(Some((integer, 1))),
            b'h' | b'H' => return Ok(Some((integer, 2))),
            b'l' | b'L' | b'T' => return Ok(Some((integer, 8))),
            b'i' | b'I' => return Ok(Some((integer, self.count_or(4)?))),
            b'f' => return Ok(Some((Kind::Float, 4))),
            b'd' => return Ok(Some((Kind::Float, 8))),
            b'x' => return Ok(Some((Kind::Padding, 1))),
            b'c' => return Ok(Some((Kind::Fixed, self.count_or(1)?))),
            b's' => return Ok(Some((Kind::Terminated, 0))),
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => match self.count_or(8)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                other => {
                    return Err(self.call.error(format!("alignment {other} is not a power of 2")));
                }
            },
            _ => {
                let problem = format!("invalid format option '{}'", option.escape_ascii());
                return Err(self.call.bad_argument(0, problem));
            }
        }
        Ok(None)
    }

    fn count_or(&mut self, default: usize) -> Result<usize> {
        let size = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (digits, rest) = self.rest.split_at(size);
        self.rest = rest;
        self.call.state.meter.charge_bytes(size)?;
        match String::from_utf8_lossy(digits).parse::<u32>() {
            _ if digits.is_empty() => Ok(default),
            Ok(count) => Ok(count as usize),
            Err(_) => Err(self.call.error("integral size overflow")),
        }
    }

    /// Converts between little-endian bytes and the byte order of the format.
    fn ordered(&self, bytes: &[u8]) -> Vec<u8> {
        if self.is_big_endian { bytes.iter().rev().copied().collect() } else { bytes.to_vec() }
    }
}

/// The little-endian bytes of a number. An integer of more than eight bytes is filled with zeros.
#[expect(clippy::cast_possible_truncation, reason = "the format selects the precision")]
fn number_bytes(number: f64, field: Field) -> Vec<u8> {
    let mut bytes = match field.kind {
        Kind::Float if field.size == 4 => (number as f32).to_le_bytes().to_vec(),
        Kind::Float => number.to_le_bytes().to_vec(),
        _ if number < 0.0 => truncate(number).to_le_bytes().to_vec(),
        _ => (number as u64).to_le_bytes().to_vec(),
    };
    bytes.resize(field.size, 0);
    bytes
}

fn number_from(bytes: &[u8], kind: Kind) -> f64 {
    let is_negative = kind == Kind::Signed && bytes.last().is_some_and(|byte| *byte >= 0x80);
    let byte = |at: usize| bytes.get(at).copied().unwrap_or(if is_negative { 0xff } else { 0 });
    match kind {
        Kind::Float if bytes.len() == 4 => f32::from_le_bytes(std::array::from_fn(byte)).into(),
        Kind::Float => f64::from_le_bytes(std::array::from_fn(byte)),
        Kind::Signed => i64::from_le_bytes(std::array::from_fn(byte)) as f64,
        _ => u64::from_le_bytes(std::array::from_fn(byte)) as f64,
    }
}

fn pack(call: &NativeCall<'_>) -> Result<MultiValue> {
    let text = call.bytes(0)?;
    let (mut format, mut out, mut index) = (Format::new(call, &text), Vec::new(), 0);
    while let Some(field) = format.next_field(out.len())? {
        call.append(&mut out, &[0; INTEGER_SIZE_MAX][..field.gap])?;
        index += usize::from(field.kind != Kind::Padding);
        match field.kind {
            Kind::Padding => {}
            Kind::Fixed | Kind::Terminated => {
                let bytes = call.bytes(index)?;
                let size = if field.size == 0 { bytes.len() } else { field.size };
                let part = bytes
                    .get(..size)
                    .ok_or_else(|| call.bad_argument(index + 1, "string too short"))?;
                call.append(&mut out, part)?;
            }
            _ => {
                call.append(&mut out, &format.ordered(&number_bytes(call.number(index)?, field)))?
            }
        }
        if matches!(field.kind, Kind::Padding | Kind::Terminated) {
            call.append(&mut out, &[0])?;
        }
    }
    call.values_of(call.string(&out)?)
}

/// Returns the values, and the position after them.
fn unpack(call: &NativeCall<'_>) -> Result<MultiValue> {
    let (text, data) = (call.bytes(0)?, call.bytes(1)?);
    let Ok(mut at) = usize::try_from(call.integer_or(2, 1)?.saturating_sub(1)) else {
        return Err(call.bad_argument(2, "offset must be 1 or greater"));
    };
    let (mut format, mut values) = (Format::new(call, &text), MultiValue::new());
    let too_short = || call.bad_argument(1, "data string too short");
    while let Some(Field { kind, mut size, gap }) = format.next_field(at)? {
        if values.len() >= RESULTS_MAX {
            return Err(call.error("stack overflow (too many results)"));
        }
        let rest = data.get(at + gap..).ok_or_else(too_short)?;
        if kind == Kind::Terminated {
            let end = rest.iter().position(|byte| *byte == 0);
            size = end.ok_or_else(|| call.error("unfinished string in data"))?;
        } else if kind == Kind::Fixed && size == 0 {
            let previous = values.pop_back().as_ref().and_then(number_of);
            let previous =
                previous.ok_or_else(|| call.error("format 'c0' needs a previous size"))?;
            size = usize::try_from(truncate(previous)).map_err(|_| too_short())?;
        }
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        match kind {
            Kind::Padding => {}
            Kind::Fixed | Kind::Terminated => values.push_back(call.string(bytes)?),
            _ => values.push_back(Value::Number(number_from(&format.ordered(bytes), kind))),
        }
        at += gap + size + usize::from(kind == Kind::Terminated);
    }
    values.push_back(Value::Number((at + 1) as f64));
    call.values_of(values)
}

fn size(call: &NativeCall<'_>) -> Result<MultiValue> {
    let text = call.bytes(0)?;
    let (mut format, mut total) = (Format::new(call, &text), 0);
    while let Some(Field { kind, size, gap }) = format.next_field(total)? {
        if kind == Kind::Terminated || (kind == Kind::Fixed && size == 0) {
            let option = if kind == Kind::Fixed { "c0" } else { "s" };
            return Err(call.bad_argument(0, format!("option '{option}' has no fixed size")));
        }
        total += gap + size;
    }
    call.values_of(total)
}
