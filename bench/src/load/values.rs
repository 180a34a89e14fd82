//! Values that a compressor shrinks by a chosen ratio.
//!
//! Invariant: the random bytes are new for each value, so the ratio does not depend on the other values in a block.

use annulus_engine::model::rng::Rng;

/// Each piece of a value has its own random bytes, so that any block of a large value has the same ratio.
const PIECE_SIZE: usize = 1024;

/// Replaces `value`. Each piece repeats its first 1/`ratio`.
#[expect(clippy::cast_possible_truncation, reason = "a fraction of a size")]
pub(super) fn fill_compressible(value: &mut Vec<u8>, size: usize, ratio: f64, rng: &mut Rng) {
    value.clear();
    while value.len() < size {
        let (start, end) = (value.len(), size.min(value.len() + PIECE_SIZE));
        let random_end = start + ((end - start) as f64 / ratio).ceil() as usize;
        while value.len() < random_end {
            value.extend_from_slice(&rng.next_u64().to_le_bytes());
        }
        value.truncate(random_end);
        while value.len() < end {
            value.extend_from_within(start..value.len().min(start + end - value.len()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn share_of_new_content_is_the_inverse_of_the_ratio() {
        let (mut rng, mut value) = (Rng::new(1), Vec::new());
        for (size, ratio) in [(200, 1.0), (200, 2.0), (5_000, 3.5)] {
            let mut all = Vec::new();
            while all.len() < 10_000 {
                fill_compressible(&mut value, size, ratio, &mut rng);
                assert_eq!(value.len(), size);
                all.extend_from_slice(&value);
            }
            let distinct = all.windows(4).collect::<BTreeSet<_>>().len();
            let measured = all.len() as f64 / distinct as f64;
            assert!((measured / ratio - 1.0).abs() < 0.05, "{size} {ratio}: {measured}");
        }
    }
}
