//! The compact encodings in which Redis stores a small hash as one string.
//!
//! ```text
//! listpack  size 4 | count 2 |          each: encoding, data, its size backwards | 0xff   Redis 7 and later
//! ziplist   size 4 | tail 4 | count 2 | each: previous size, encoding, data      | 0xff   Redis 2.6 to 6
//! zipmap    count 1 |    each: size, name, size, padding size 1, value, padding  | 0xff   before Redis 2.6
//! ```
//!
//! Invariant: every access is checked, and `None` means that the bytes are invalid. Pure.

use std::collections::BTreeSet;

use super::entry::{Field, HashBuilder};

const END: u8 = 0xff;

/// The encoding of a packed hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Packing {
    Zipmap,
    Ziplist,
    Listpack,
    /// A third element after each value is the field's expiry time, or 0.
    ListpackWithExpiry,
}

/// Adds the fields of a packed hash. Stops after a field that makes the caller refuse the hash, because a few compressed
/// bytes can contain a million fields.
pub(super) fn unpack(bytes: &[u8], packing: Packing, hash: &mut HashBuilder) -> Option<()> {
    let mut rest = Cursor(bytes);
    match packing {
        Packing::Zipmap => drop(rest.take(1)?),
        _ if rest.size()? != bytes.len() => return None,
        Packing::Ziplist => drop(rest.take(6)?),
        Packing::Listpack | Packing::ListpackWithExpiry => drop(rest.take(2)?),
    }
    let mut names = BTreeSet::new();
    while rest.0 != [END] {
        let (name, value) = match packing {
            Packing::Zipmap => rest.zipmap_pair()?,
            Packing::Ziplist => (rest.ziplist_element()?, rest.ziplist_element()?),
            _ => (rest.listpack_element()?, rest.listpack_element()?),
        };
        let mut expiry_unix_ms = None;
        if packing == Packing::ListpackWithExpiry {
            let time: i64 = String::from_utf8(rest.listpack_element()?).ok()?.parse().ok()?;
            expiry_unix_ms = (time != 0).then_some(time);
        }
        let is_refused = hash.room() == 0 || !names.insert(name.clone());
        hash.push(Field { name, value, expiry_unix_ms });
        if is_refused {
            break;
        }
    }
    Some(())
}

/// The bytes that remain.
struct Cursor<'a>(&'a [u8]);

impl Cursor<'_> {
    fn take(&mut self, size: usize) -> Option<Vec<u8>> {
        self.0.split_off(..size).map(<[u8]>::to_vec)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    fn byte(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    /// A little-endian size of 4 bytes.
    fn size(&mut self) -> Option<usize> {
        u32::from_le_bytes(self.array()?).try_into().ok()
    }

    /// A signed little-endian integer of 1 to 8 bytes, as decimal text.
    fn integer(&mut self, size: usize) -> Option<Vec<u8>> {
        let mut bytes = [0; 8];
        bytes[8 - size..].copy_from_slice(self.0.split_off(..size)?);
        Some(decimal(i64::from_le_bytes(bytes) >> (64 - 8 * size)))
    }

    fn listpack_element(&mut self) -> Option<Vec<u8>> {
        let (before, first) = (self.0.len(), self.byte()?);
        let element = match first {
            0..0x80 => decimal(first.into()),
            0x80..0xc0 => self.take(usize::from(first & 0x3f))?,
            // A signed integer of 13 bits.
            0xc0..0xe0 => decimal(((i16::from_be_bytes([first, self.byte()?]) << 3) >> 3).into()),
            0xe0..0xf0 => {
                let size = u16::from_be_bytes([first & 0x0f, self.byte()?]);
                self.take(size.into())?
            }
            0xf0 => {
                let size = self.size()?;
                self.take(size)?
            }
            0xf1..=0xf3 => self.integer(usize::from(first - 0xef))?,
            0xf4 => self.integer(8)?,
            _ => return None,
        };
        // The element's size follows in groups of 7 bits, the highest first.
        let (size, mut stored) = (before - self.0.len(), 0);
        while stored < size {
            stored = (stored << 7) | usize::from(self.byte()? & 0x7f);
        }
        (stored == size).then_some(element)
    }

    fn ziplist_element(&mut self) -> Option<Vec<u8>> {
        // The size of the previous element.
        self.short_or_long_size()?;
        let first = self.byte()?;
        let size = match first {
            0..0x40 => usize::from(first),
            0x40..0x80 => u16::from_be_bytes([first & 0x3f, self.byte()?]).into(),
            0x80 => u32::from_be_bytes(self.array()?).try_into().ok()?,
            0xc0 => return self.integer(2),
            0xd0 => return self.integer(4),
            0xe0 => return self.integer(8),
            0xf0 => return self.integer(3),
            0xf1..=0xfd => return Some(decimal((first - 0xf1).into())),
            0xfe => return self.integer(1),
            _ => return None,
        };
        self.take(size)
    }

    fn zipmap_pair(&mut self) -> Option<(Vec<u8>, Vec<u8>)> {
        let name_size = self.short_or_long_size()?;
        let name = self.take(name_size)?;
        let (value_size, padding) = (self.short_or_long_size()?, self.byte()?);
        let value = self.take(value_size)?;
        self.take(padding.into())?;
        Some((name, value))
    }

    /// A size of one byte, or 0xfe and four bytes.
    fn short_or_long_size(&mut self) -> Option<usize> {
        match self.byte()? {
            END => None,
            0xfe => self.size(),
            size => Some(size.into()),
        }
    }
}

fn decimal(number: i64) -> Vec<u8> {
    number.to_string().into_bytes()
}
