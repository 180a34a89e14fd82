//! The library `cmsgpack`: MessagePack without binary and extension types, as in Redis.

use mlua::{MultiValue, Result, Table, Value};

use crate::script::library::base::RESULTS_MAX;
use crate::script::library::{Functions, NativeCall};

/// Deeper tables are packed as nil, as in Redis.
const PACK_DEPTH_MAX: usize = 16;
const UNPACK_DEPTH_MAX: usize = 200;
/// Cost of converting one value.
const VALUE_STEPS: usize = 8;

pub(super) const FUNCTIONS: Functions = &[("pack", pack), ("unpack", unpack)];

fn pack(call: &NativeCall<'_>) -> Result<MultiValue> {
    if call.values.is_empty() {
        return Err(call.error("bad argument #0 to 'pack' (MessagePack pack needs input.)"));
    }
    let mut packer = Packer { call, out: Vec::new() };
    call.values.iter().try_for_each(|value| packer.value(value, 0))?;
    call.values_of(call.string(&packer.out)?)
}

struct Packer<'a> {
    call: &'a NativeCall<'a>,
    out: Vec<u8>,
}

impl Packer<'_> {
    /// Appends a tag, and the lowest `size` bytes of a number.
    fn put(&mut self, tag: u8, bits: u64, size: usize) -> Result<()> {
        self.out.push(tag);
        self.call.append(&mut self.out, &bits.to_be_bytes()[8 - size..])
    }

    /// Appends the head of a string, array or map. `tag_16` is the tag for a 16-bit length.
    fn head(&mut self, length: usize, short_tag: u8, short_end: u8, tag_16: u8) -> Result<()> {
        match u8::try_from(length) {
            Ok(short) if short < short_end => self.put(short_tag | short, 0, 0),
            Ok(_) if short_tag == 0xa0 => self.put(0xd9, length as u64, 1),
            _ if length <= 0xffff => self.put(tag_16, length as u64, 2),
            _ => self.put(tag_16 + 1, length as u64, 4),
        }
    }

    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.call.state.meter.charge(VALUE_STEPS)?;
        match value {
            Value::Boolean(value) => self.put(0xc2 + u8::from(*value), 0, 0),
            Value::Integer(number) => self.integer(*number),
            Value::Number(number) => self.float(*number),
            Value::String(text) => {
                let bytes = text.as_bytes();
                self.head(bytes.len(), 0xa0, 32, 0xda)?;
                self.call.append(&mut self.out, &bytes)
            }
            Value::Table(table) if depth < PACK_DEPTH_MAX => self.table(table, depth + 1),
            _ => self.put(0xc0, 0, 0),
        }
    }

    fn integer(&mut self, number: i64) -> Result<()> {
        let (tag, size) = match number {
            -32..=0x7f => (number.to_le_bytes()[0], 0),
            0x80..=0xff => (0xcc, 1),
            0x100..=0xffff => (0xcd, 2),
            0x1_0000..=0xffff_ffff => (0xce, 4),
            0x1_0000_0000.. => (0xcf, 8),
            -0x80..=-33 => (0xd0, 1),
            -0x8000..=-0x81 => (0xd1, 2),
            -0x8000_0000..=-0x8001 => (0xd2, 4),
            _ => (0xd3, 8),
        };
        self.put(tag, number.cast_unsigned(), size)
    }

    #[expect(
        clippy::cast_possible_truncation,
        reason = "the short form is used only if it is exact"
    )]
    fn float(&mut self, number: f64) -> Result<()> {
        match number as f32 {
            short if f64::from(short) == number => self.put(0xca, short.to_bits().into(), 4),
            _ => self.put(0xcb, number.to_bits(), 8),
        }
    }

    /// A table whose keys are exactly 1 to n is an array.
    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let (mut count, mut highest) = (0, 0);
        for pair in table.pairs::<Value, Value>() {
            self.call.state.meter.charge(VALUE_STEPS)?;
            let index = pair?.0.as_usize().filter(|index| *index > 0);
            (count, highest) = (count + 1, highest.max(index.unwrap_or(usize::MAX)));
        }
        if highest == count {
            self.head(count, 0x90, 16, 0xdc)?;
            return (1..=count).try_for_each(|index| self.value(&table.raw_get(index)?, depth));
        }
        self.head(count, 0x80, 16, 0xde)?;
        table.pairs().try_for_each(|pair| {
            let (key, value) = pair?;
            self.value(&key, depth)?;
            self.value(&value, depth)
        })
    }
}

fn unpack(call: &NativeCall<'_>) -> Result<MultiValue> {
    let bytes = call.bytes(0)?;
    let (mut unpacker, mut values) = (Unpacker { call, rest: &bytes }, MultiValue::new());
    while !unpacker.rest.is_empty() {
        if values.len() >= RESULTS_MAX {
            return Err(call.error("stack overflow (too many results)"));
        }
        values.push_back(unpacker.value(0)?);
    }
    call.values_of(values)
}

struct Unpacker<'a> {
    call: &'a NativeCall<'a>,
    rest: &'a [u8],
}

impl<'a> Unpacker<'a> {
    fn take(&mut self, size: u64) -> Result<&'a [u8]> {
        let size = usize::try_from(size).unwrap_or(usize::MAX);
        self.rest.split_off(..size).ok_or_else(|| self.call.error("Missing bytes in input."))
    }

    fn bits(&mut self, size: u64) -> Result<u64> {
        Ok(self.take(size)?.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte)))
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        self.call.state.meter.charge(VALUE_STEPS)?;
        let tag = self.take(1)?[0];
        let (count, is_map) = match tag {
            0x80..=0x9f => (u64::from(tag & 0xf), tag < 0x90),
            0xdc..=0xdf => (self.bits(2 << (tag & 1))?, tag >= 0xde),
            _ => return self.scalar(tag),
        };
        if depth == UNPACK_DEPTH_MAX {
            return Err(self.call.error("stack overflow (too many nested tables)"));
        }
        let table = self.call.lua.create_table()?;
        for index in 1..=count {
            let key = if is_map { self.value(depth + 1)? } else { Value::Number(index as f64) };
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn scalar(&mut self, tag: u8) -> Result<Value> {
        Ok(match tag {
            0x00..=0x7f | 0xe0.. => Value::Integer(tag.cast_signed().into()),
            0xc0 => Value::Nil,
            0xc2 | 0xc3 => Value::Boolean(tag == 0xc3),
            0xca => {
                let bits = u32::try_from(self.bits(4)?).expect("four bytes were read");
                Value::Number(f32::from_bits(bits).into())
            }
            0xcb => Value::Number(f64::from_bits(self.bits(8)?)),
            0xcc..=0xcf => Value::Number(self.bits(1 << (tag - 0xcc))? as f64),
            0xd0..=0xd3 => {
                let size = 1 << (tag - 0xd0);
                let unused_bits = 64 - 8 * size;
                Value::Integer((self.bits(size)? << unused_bits).cast_signed() >> unused_bits)
            }
            0xa0..=0xbf => self.call.string(self.take(u64::from(tag & 0x1f))?)?,
            0xd9..=0xdb => {
                let size = self.bits(1 << (tag - 0xd9))?;
                self.call.string(self.take(size)?)?
            }
            _ => return Err(self.call.error("Bad data format in input.")),
        })
    }
}
