//! The checksum of all files: CRC32C salted with the data's identity.
//!
//! Invariant: the checksum covers where the bytes belong (file id and offset) as well as their
//! content, so a block of another file, of an earlier use of this file, or written to the wrong
//! offset fails its check like a flipped bit. CRC32C is Castagnoli's polynomial, in hardware.

use crate::model::crc;

/// Checksum of `bytes` that belong at `offset` of the file with id `file_id`.
#[inline]
#[must_use]
pub fn salted(file_id: u64, offset: u64, bytes: &[u8]) -> u32 {
    crc::append(salt(file_id, offset), bytes)
}

/// Checksum of two consecutive parts at `offset` of the file with id `file_id`.
#[inline]
#[must_use]
pub fn salted_parts(file_id: u64, offset: u64, first: &[u8], second: &[u8]) -> u32 {
    crc::append(salted(file_id, offset, first), second)
}

/// Extends the checksum `sum` by the bytes that follow.
#[inline]
#[must_use]
pub fn proceed(sum: u32, bytes: &[u8]) -> u32 {
    crc::append(sum, bytes)
}

/// Where bytes belong.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Location {
    pub(crate) file_id: u64,
    pub(crate) offset: u64,
}

impl Location {
    /// The location `bytes` further into the file.
    pub(crate) fn after(self, bytes: usize) -> Location {
        Location { offset: self.offset + bytes as u64, ..self }
    }
}

/// The checksum at `to` of the `len` bytes whose checksum at `from` is `sum`. The bytes are not read, so a checksum
/// that was wrong for them stays wrong.
pub(crate) fn moved(sum: u32, len: usize, from: Location, to: Location) -> u32 {
    let len = u32::try_from(len).expect("a checksum covers less than 4 GiB");
    crc::restart(sum, len, salt(from.file_id, from.offset), salt(to.file_id, to.offset))
}

/// The salt: a multiplication spreads id and offset over 32 bits, so that adjacent values differ in many.
#[inline]
fn salt(file_id: u64, offset: u64) -> u32 {
    let mixed = (file_id ^ offset.rotate_left(32)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    u32::try_from((mixed ^ (mixed >> 29)) >> 32).expect("shifted to 32 bits")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn salt_distinguishes_files_and_offsets() {
        let sum = salted(1, 4096, b"block");
        assert_ne!(sum, salted(2, 4096, b"block"));
        assert_ne!(sum, salted(1, 8192, b"block"));
        assert_ne!(sum, salted(1, 4096, b"blocl"));
        assert_eq!(sum, salted_parts(1, 4096, b"bl", b"ock"));
        assert_eq!(sum, proceed(salted(1, 4096, b"bl"), b"ock"));
    }
}
