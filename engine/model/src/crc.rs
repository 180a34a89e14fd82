//! CRC32C, tuned for the lengths that Annulus checks: frames of 24 to 200 bytes, and blocks of a few KiB.
//!
//! On x86-64, a short input is one stream of `crc32` instructions. A longer one is divided into four parts that are
//! summed at the same time: three by `crc32`, whose latency is three cycles, and one by carry-less multiplication, which
//! runs on another port. See Gopal et al., "Fast CRC Computation for Generic Polynomials Using PCLMULQDQ Instruction"
//! (Intel, 2009). On arm64, only short inputs have a path of their own.
//!
//! A `u32` is a polynomial over GF(2) with the coefficient of x^0 in its highest bit. Appending n zero bits to a message
//! multiplies the state of its sum by x^n.
//!
//! Invariant: the result is that of the `crc32c` package, which computes it on other processors.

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
    if bytes.len() < x86::LONG_SIZE_MIN && is_x86_feature_detected!("sse4.2") {
        // SAFETY: the processor has the instructions, which is all that the function needs.
        return unsafe { x86::append_short(sum, bytes) };
    }
    #[cfg(target_arch = "aarch64")]
    if bytes.len() < arm::LONG_SIZE_MIN && std::arch::is_aarch64_feature_detected!("crc") {
        // SAFETY: the processor has the instructions, which is all that the function needs.
        return unsafe { arm::append_short(sum, bytes) };
    }
    append_long(sum, bytes)
}

fn append_long(sum: u32, bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq") {
        // SAFETY: the processor has the instructions, which is all that the function needs.
        return unsafe { x86::append_long(sum, bytes) };
    }
    crc32c::crc32c_append(sum, bytes)
}

/// Given `sum = append(old, bytes)` and the length of `bytes`, returns `append(new, bytes)` without reading them.
#[doc(hidden)]
#[must_use]
pub fn restart(sum: u32, len: u32, old: u32, new: u32) -> u32 {
    /// x^(8 * 2^index).
    const POWERS: [u32; 32] = {
        let mut powers = [power_of_x(8); 32];
        let mut index = 1;
        while index < powers.len() {
            powers[index] = multiply(powers[index - 1], powers[index - 1]);
            index += 1;
        }
        powers
    };
    let (mut difference, mut left) = (old ^ new, len);
    while left != 0 {
        difference = multiply(difference, POWERS[left.trailing_zeros() as usize]);
        left &= left - 1;
    }
    sum ^ difference
}

/// The checksum of the three little-endian words of a frame header. They are passed in registers, because loading a word
/// that was just stored in parts stalls the processor.
#[doc(hidden)]
#[inline]
#[must_use]
pub fn of_header(words: [u64; 3]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("sse4.2") {
        // SAFETY: the processor has the instructions, which is all that the function needs.
        return unsafe { x86::of_three_words(words[0], words[1], words[2]) };
    }
    let bytes = words.map(u64::to_le_bytes);
    let bytes = bytes.as_flattened();
    if cfg!(target_arch = "aarch64") { of(bytes) } else { crc32c::crc32c(bytes) }
}

/// Castagnoli's polynomial without its term x^32.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;

/// The product modulo the polynomial.
const fn multiply(mut left: u32, mut right: u32) -> u32 {
    let mut product = 0;
    while left != 0 {
        product ^= right & (left >> 31).wrapping_neg();
        right = (right >> 1) ^ (POLYNOMIAL & (right & 1).wrapping_neg());
        left <<= 1;
    }
    product
}

/// x^`exponent` modulo the polynomial.
const fn power_of_x(mut exponent: usize) -> u32 {
    let (mut power, mut square) = (ONE, ONE >> 1);
    while exponent != 0 {
        if exponent & 1 == 1 {
            power = multiply(power, square);
        }
        square = multiply(square, square);
        exponent >>= 1;
    }
    power
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::{
        __m128i, _mm_clmulepi64_si128, _mm_crc32_u8, _mm_crc32_u32, _mm_crc32_u64,
        _mm_cvtsi64_si128, _mm_cvtsi128_si64, _mm_extract_epi64, _mm_set_epi64x, _mm_xor_si128,
    };

    use super::power_of_x;
    use crate::prefetch;

    /// Bytes that a round takes from the multiplied part, and from each stream. Both take 8 or 9 cycles on Skylake.
    const FOLD_SIZE: usize = 64;
    const STREAM_SIZE: usize = 24;
    const ROUND_SIZE: usize = FOLD_SIZE + 3 * STREAM_SIZE;
    /// Most rounds before the four sums are combined, which takes about 40 cycles.
    const ROUNDS_MAX: usize = 32;
    /// Below this size, one stream is faster.
    pub(super) const LONG_SIZE_MIN: usize = 2 * ROUND_SIZE;

    /// Factors that move a state over `index` times [`STREAM_SIZE`] bytes. The multiplication itself adds one to the
    /// exponent, and the `crc32` that reduces its product adds 32.
    static SHIFTS: [u32; 3 * ROUNDS_MAX + 1] = {
        let mut shifts = [0; 3 * ROUNDS_MAX + 1];
        let mut index = 1;
        while index < shifts.len() {
            shifts[index] = power_of_x(8 * STREAM_SIZE * index - 33);
            index += 1;
        }
        shifts
    };

    #[target_feature(enable = "sse4.2")]
    pub(super) fn of_three_words(first: u64, second: u64, third: u64) -> u32 {
        !narrow(_mm_crc32_u64(_mm_crc32_u64(_mm_crc32_u64(u32::MAX.into(), first), second), third))
    }

    #[inline]
    #[target_feature(enable = "sse4.2")]
    pub(super) fn append_short(sum: u32, bytes: &[u8]) -> u32 {
        let (words, mut rest) = bytes.as_chunks();
        let mut sum = u64::from(!sum);
        for word in words {
            sum = _mm_crc32_u64(sum, u64::from_le_bytes(*word));
        }
        let mut sum = narrow(sum);
        if let Some((half, after)) = rest.split_first_chunk() {
            sum = _mm_crc32_u32(sum, u32::from_le_bytes(*half));
            rest = after;
        }
        for byte in rest {
            sum = _mm_crc32_u8(sum, *byte);
        }
        !sum
    }

    #[target_feature(enable = "sse4.2,pclmulqdq")]
    pub(super) fn append_long(sum: u32, mut bytes: &[u8]) -> u32 {
        let mut state = u64::from(!sum);
        while bytes.len() >= LONG_SIZE_MIN {
            let rounds = (bytes.len() / ROUND_SIZE).min(ROUNDS_MAX);
            let (span, rest) = bytes.split_at(rounds * ROUND_SIZE);
            state = sum_span(state, span, rest);
            bytes = rest;
        }
        append_short(!narrow(state), bytes)
    }

    /// The state after whole rounds. Prefetches as many bytes of `next`, because the processor does not predict four
    /// streams within a page.
    #[inline]
    #[target_feature(enable = "sse4.2,pclmulqdq")]
    fn sum_span(state: u64, span: &[u8], mut next: &[u8]) -> u64 {
        let rounds = span.len() / ROUND_SIZE;
        let (folded, streams) = span.split_at(rounds * FOLD_SIZE);
        let folded = folded.as_chunks::<FOLD_SIZE>().0;
        let (first, rest) = streams.as_chunks::<STREAM_SIZE>().0.split_at(rounds);
        let (second, third) = rest.split_at(rounds);

        let mut lanes = load(&folded[0]);
        lanes[0] = _mm_xor_si128(lanes[0], _mm_cvtsi64_si128(state.cast_signed()));
        let mut sums = [step(0, &first[0]), step(0, &second[0]), step(0, &third[0])];
        for round in 1..rounds {
            if let Some((ahead, rest)) = next.split_at_checked(ROUND_SIZE) {
                prefetch::lines(ahead, ROUND_SIZE.div_ceil(64));
                next = rest;
            }
            let data = load(&folded[round]);
            lanes = [
                fold::<64>(lanes[0], data[0]),
                fold::<64>(lanes[1], data[1]),
                fold::<64>(lanes[2], data[2]),
                fold::<64>(lanes[3], data[3]),
            ];
            sums = [
                step(sums[0], &first[round]),
                step(sums[1], &second[round]),
                step(sums[2], &third[round]),
            ];
        }

        let lane = fold::<32>(fold::<16>(lanes[0], lanes[1]), fold::<16>(lanes[2], lanes[3]));
        let low = _mm_crc32_u64(0, _mm_cvtsi128_si64(lane).cast_unsigned());
        let state = _mm_crc32_u64(low, _mm_extract_epi64::<1>(lane).cast_unsigned());
        let moved = shift(state, 3 * rounds) ^ shift(sums[0], 2 * rounds) ^ shift(sums[1], rounds);
        _mm_crc32_u64(0, moved) ^ sums[2]
    }

    #[inline]
    #[target_feature(enable = "sse4.2")]
    fn load(bytes: &[u8; FOLD_SIZE]) -> [__m128i; 4] {
        let words = bytes.as_chunks().0;
        let word = |index: usize| i64::from_le_bytes(words[index]);
        let lane = |index: usize| _mm_set_epi64x(word(2 * index + 1), word(2 * index));
        [lane(0), lane(1), lane(2), lane(3)]
    }

    #[inline]
    #[target_feature(enable = "sse4.2")]
    fn step(mut state: u64, bytes: &[u8; STREAM_SIZE]) -> u64 {
        for word in bytes.as_chunks().0 {
            state = _mm_crc32_u64(state, u64::from_le_bytes(*word));
        }
        state
    }

    /// Adds `lane` to the 16 bytes that lie `DISTANCE` bytes after it, so that the checksum stays the same.
    #[inline]
    #[target_feature(enable = "sse4.2,pclmulqdq")]
    fn fold<const DISTANCE: usize>(lane: __m128i, later: __m128i) -> __m128i {
        let (low, high) = const { (power_of_x(8 * DISTANCE + 31), power_of_x(8 * DISTANCE - 33)) };
        let factors = _mm_set_epi64x(high.into(), low.into());
        let low = _mm_clmulepi64_si128::<0x00>(lane, factors);
        let high = _mm_clmulepi64_si128::<0x11>(lane, factors);
        _mm_xor_si128(_mm_xor_si128(low, later), high)
    }

    /// The product of a state and an entry of [`SHIFTS`], not yet reduced.
    #[inline]
    #[target_feature(enable = "sse4.2,pclmulqdq")]
    fn shift(state: u64, index: usize) -> u64 {
        let state = _mm_cvtsi64_si128(state.cast_signed());
        let factor = _mm_cvtsi64_si128(SHIFTS[index].into());
        _mm_cvtsi128_si64(_mm_clmulepi64_si128::<0x00>(state, factor)).cast_unsigned()
    }

    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the instruction clears the upper half")]
    fn narrow(state: u64) -> u32 {
        state as u32
    }
}

#[cfg(target_arch = "aarch64")]
mod arm {
    use std::arch::aarch64::{__crc32cb, __crc32cd, __crc32cw};

    /// From this size on, the `crc32c` package sums three streams at once.
    pub(super) const LONG_SIZE_MIN: usize = 768;

    #[inline]
    #[target_feature(enable = "crc")]
    pub(super) fn append_short(sum: u32, bytes: &[u8]) -> u32 {
        let (words, mut rest) = bytes.as_chunks();
        let mut sum = !sum;
        for word in words {
            sum = __crc32cd(sum, u64::from_le_bytes(*word));
        }
        if let Some((half, after)) = rest.split_first_chunk() {
            sum = __crc32cw(sum, u32::from_le_bytes(*half));
            rest = after;
        }
        for byte in rest {
            sum = __crc32cb(sum, *byte);
        }
        !sum
    }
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
        for header in bytes.as_chunks::<24>().0 {
            let words = [0, 1, 2].map(|at| u64::from_le_bytes(header.as_chunks().0[at]));
            assert_eq!(of_header(words), crc32c::crc32c(header));
        }
        assert_eq!(of(b"123456789"), 0xe306_9283);
    }

    #[test]
    fn crc_of_long_inputs_matches_reference_crate() {
        let mut bytes = vec![0; 70_000];
        Rng::new(2).fill(&mut bytes);
        for (start, len) in (1000..9200).step_by(7).chain([16_400, 65_536]).enumerate() {
            let (part, sum) = (&bytes[start..start + len], of(&bytes[..start]));
            assert_eq!(append(sum, part), crc32c::crc32c_append(sum, part), "{len}");
        }
    }

    #[test]
    fn restarted_crc_equals_the_computed_one() {
        let mut bytes = vec![0; 1 << 20];
        Rng::new(3).fill(&mut bytes);
        for len in (0..70).chain([4092, 16_460, 32_768, (1 << 20) - 1, 1 << 20]) {
            let part = &bytes[..len as usize];
            let (old, new) = (of(&u32::to_le_bytes(len)), !len);
            let sum = crc32c::crc32c_append(old, part);
            assert_eq!(restart(sum, len, old, new), crc32c::crc32c_append(new, part), "{len}");
        }
    }
}
