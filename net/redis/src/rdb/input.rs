//! The primitives of a snapshot: lengths, strings in each encoding, and the running checksum.
//!
//! Invariant: a length from the file never determines an allocation. A string is cut off one byte beyond the
//! caller's limit, and the rest is skipped.

use std::io::{BufRead as _, BufReader, ErrorKind, Read};

use super::RdbError;

/// The table of CRC-64/Jones, with the reflected polynomial.
static CRC_TABLE: [u64; 256] = {
    let mut table = [0; 256];
    let mut index = 0;
    while index < 256 {
        let (mut crc, mut bit) = (index as u64, 0);
        while bit < 8 {
            crc = (crc >> 1) ^ if crc & 1 == 1 { 0x95ac_9329_ac4b_c9b5 } else { 0 };
            bit += 1;
        }
        table[index] = crc;
        index += 1;
    }
    table
};

/// Extends a checksum by these bytes. The checksum of no bytes is 0.
pub(super) fn append_crc(crc: u64, bytes: &[u8]) -> u64 {
    let add =
        |crc: u64, byte: &u8| CRC_TABLE[usize::from(crc.to_le_bytes()[0] ^ byte)] ^ (crc >> 8);
    bytes.iter().fold(crc, add)
}

/// The first byte of an LZF-compressed string. The three values below it begin integers.
const LZF: u8 = 0xc3;

/// The bytes of a snapshot.
pub(super) struct Input<R> {
    reader: BufReader<R>,
    offset: u64,
    checksum: u64,
}

impl<R: Read> Input<R> {
    pub(super) fn new(file: R) -> Input<R> {
        Input { reader: BufReader::with_capacity(64 << 10, file), offset: 0, checksum: 0 }
    }

    /// The checksum of all bytes so far.
    pub(super) fn checksum(&self) -> u64 {
        self.checksum
    }

    pub(super) fn damaged(&self, what: &'static str) -> RdbError {
        RdbError::Damaged { offset: self.offset, what }
    }

    pub(super) fn unknown_type(&self, code: u8) -> RdbError {
        RdbError::UnknownType { offset: self.offset, code }
    }

    /// Passes the next `size` bytes to `receive`, in pieces.
    fn read(&mut self, mut size: u64, mut receive: impl FnMut(&[u8])) -> Result<(), RdbError> {
        while size > 0 {
            let buffered = match self.reader.fill_buf() {
                Ok([]) => return Err(RdbError::Truncated(self.offset)),
                Ok(buffered) => buffered,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(RdbError::Read(error)),
            };
            let count = buffered.len().min(usize::try_from(size).unwrap_or(usize::MAX));
            self.checksum = append_crc(self.checksum, &buffered[..count]);
            receive(&buffered[..count]);
            self.reader.consume(count);
            self.offset += count as u64;
            size -= count as u64;
        }
        Ok(())
    }

    /// Up to `size_max` of the remaining bytes.
    pub(super) fn rest(&mut self, size_max: usize) -> Result<Vec<u8>, RdbError> {
        let mut rest = Vec::new();
        self.reader
            .by_ref()
            .take(size_max as u64)
            .read_to_end(&mut rest)
            .map_err(RdbError::Read)?;
        Ok(rest)
    }

    pub(super) fn skip(&mut self, size: u64) -> Result<(), RdbError> {
        self.read(size, |_| ())
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], RdbError> {
        let (mut array, mut filled) = ([0; N], 0);
        self.read(N as u64, |piece| {
            array[filled..filled + piece.len()].copy_from_slice(piece);
            filled += piece.len();
        })?;
        Ok(array)
    }

    pub(super) fn byte(&mut self) -> Result<u8, RdbError> {
        self.array().map(|[byte]| byte)
    }

    /// A Unix time in milliseconds.
    pub(super) fn time_ms(&mut self) -> Result<i64, RdbError> {
        self.array().map(i64::from_le_bytes)
    }

    /// An unsigned number of 6, 14, 32 or 64 bits.
    pub(super) fn length(&mut self) -> Result<u64, RdbError> {
        let first = self.byte()?;
        self.length_from(first)
    }

    fn length_from(&mut self, first: u8) -> Result<u64, RdbError> {
        match first {
            0..0x40 => Ok(first.into()),
            0x40..0x80 => Ok(u16::from_be_bytes([first & 0x3f, self.byte()?]).into()),
            0x80 => Ok(u32::from_be_bytes(self.array()?).into()),
            0x81 => Ok(u64::from_be_bytes(self.array()?)),
            _ => Err(self.damaged("invalid length")),
        }
    }

    pub(super) fn skip_lengths(&mut self, count: u8) -> Result<(), RdbError> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    pub(super) fn skip_string(&mut self) -> Result<(), RdbError> {
        self.string(0).map(drop)
    }

    /// A string. A result of `size_max + 1` bytes is the beginning of a string that is too long.
    pub(super) fn string(&mut self, size_max: usize) -> Result<Vec<u8>, RdbError> {
        let kept = size_max + 1;
        let decimal = |number: i32| number.to_string().into_bytes();
        let mut bytes = match self.byte()? {
            0xc0 => decimal(i8::from_le_bytes(self.array()?).into()),
            0xc1 => decimal(i16::from_le_bytes(self.array()?).into()),
            0xc2 => decimal(i32::from_le_bytes(self.array()?)),
            LZF => self.decompress(kept)?,
            first => {
                let (size, mut bytes) = (self.length_from(first)?, Vec::new());
                self.read(size, |piece| {
                    bytes.extend_from_slice(&piece[..piece.len().min(kept - bytes.len())]);
                })?;
                bytes
            }
        };
        bytes.truncate(kept);
        Ok(bytes)
    }

    /// Decompresses an LZF string until `wanted` bytes are known, and skips the rest.
    fn decompress(&mut self, wanted: usize) -> Result<Vec<u8>, RdbError> {
        const INVALID: &str = "invalid compressed string";
        let (compressed_size, size) = (self.length()?, self.length()?);
        let end = self.offset.saturating_add(compressed_size);
        let mut bytes = Vec::new();
        while self.offset < end && bytes.len() < wanted {
            // The high 3 bits are 0 for a literal, or the length of a back-reference.
            let control = self.byte()?;
            let (mut count, low) = (usize::from(control >> 5), control & 0x1f);
            if count == 0 {
                self.read(u64::from(low) + 1, |piece| bytes.extend_from_slice(piece))?;
                continue;
            }
            if count == 7 {
                count += usize::from(self.byte()?);
            }
            let distance = usize::from(u16::from_be_bytes([low, self.byte()?])) + 1;
            let from = bytes.len().checked_sub(distance).ok_or_else(|| self.damaged(INVALID))?;
            // The source may overlap the bytes that it produces.
            let goal = bytes.len() + count + 2;
            while bytes.len() < goal {
                bytes.extend_from_within(from..bytes.len().min(from + goal - bytes.len()));
            }
        }
        let produced = bytes.len() as u64;
        if self.offset > end || produced > size || (self.offset == end) != (produced == size) {
            return Err(self.damaged(INVALID));
        }
        self.skip(end - self.offset)?;
        Ok(bytes)
    }
}
