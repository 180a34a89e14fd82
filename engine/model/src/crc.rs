//! CRC32C, with a fast path for short inputs: a request and its reply have four checksums of 24 to 200 bytes.
//!
//! Invariant: the result is that of the `crc32c` package, which computes it for long inputs and on other
//! processors. That package aligns its input byte by byte and prepares three parallel lanes, which costs a short
//! input more than the sum itself. Measured by the bench `decoder`.

/// The checksum of `bytes`.
#[inline]
#[must_use]
pub fn of(bytes: &[u8]) -> u32 {
    append(0, bytes)
}

/// Extends the checksum `sum` by the bytes that follow.
#[inline]
#[must_use]
pub fn append(sum: u32, bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if bytes.len() < LANES_SIZE_MIN && is_x86_feature_detected!("sse4.2") {
        // SAFETY: the processor has the instructions, which is all that the function needs.
        return unsafe { append_short(sum, bytes) };
    }
    crc32c::crc32c_append(sum, bytes)
}

/// The checksum of 24 bytes, the size of a frame header, without the loops of [`of`].
#[doc(hidden)]
#[inline]
#[must_use]
pub fn of_header(bytes: &[u8; 24]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("sse4.2") {
        // SAFETY: the processor has the instructions, which is all that the function needs.
        return unsafe { of_three_words(bytes) };
    }
    crc32c::crc32c(bytes)
}

/// From this size on the package uses parallel lanes.
#[cfg(target_arch = "x86_64")]
const LANES_SIZE_MIN: usize = 768;

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn of_three_words(bytes: &[u8; 24]) -> u32 {
    append_short(0, bytes)
}

#[cfg(target_arch = "x86_64")]
#[inline]
#[target_feature(enable = "sse4.2")]
fn append_short(sum: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u32, _mm_crc32_u64};

    let (words, mut rest) = bytes.as_chunks();
    let mut sum = u64::from(!sum);
    for word in words {
        sum = _mm_crc32_u64(sum, u64::from_le_bytes(*word));
    }
    #[expect(clippy::cast_possible_truncation, reason = "the instruction clears the upper half")]
    let mut sum = sum as u32;
    if let Some((half, after)) = rest.split_first_chunk() {
        sum = _mm_crc32_u32(sum, u32::from_le_bytes(*half));
        rest = after;
    }
    for byte in rest {
        sum = _mm_crc32_u8(sum, *byte);
    }
    !sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    #[test]
    fn crc_matches_reference_crate_at_any_length_and_alignment() {
        let mut rng = Rng::new(1);
        let bytes: Vec<u8> = (0..128).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
        let mut sum = 0;
        for start in 0..8 {
            for end in start..=bytes.len() {
                let expected = crc32c::crc32c_append(sum, &bytes[start..end]);
                assert_eq!(append(sum, &bytes[start..end]), expected, "{start}..{end}");
                sum = expected;
            }
        }
        for header in bytes.as_chunks().0 {
            assert_eq!(of_header(header), crc32c::crc32c(header));
        }
        assert_eq!(of(b"123456789"), 0xe306_9283);
    }
}
