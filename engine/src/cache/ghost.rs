//! The blocks that the cache has recently let go without a second read: one that is read again is worth keeping.
//!
//! Invariant: only a hint. A key has one place, and a newer key takes it; so a lookup is one cache miss, and some keys
//! are forgotten early. A fingerprint and an age replace the queue of S3-FIFO.

/// Places for each block that the cache is expected to hold.
const PLACES_PER_BLOCK: usize = 2;

/// A fixed-size set of fingerprints of recently evicted blocks.
#[derive(Debug)]
pub(super) struct Ghost {
    /// Fingerprint and `count` of a key; zeros in a place that was never used.
    places: Vec<[u32; 2]>,
    /// Keys remembered so far, wrapping.
    count: u32,
}

impl Ghost {
    /// For a cache of about this many blocks.
    pub(super) fn new(blocks: usize) -> Ghost {
        Ghost { places: vec![[0; 2]; (blocks * PLACES_PER_BLOCK).max(1024)], count: 0 }
    }

    /// Remembers the key with this hash.
    pub(super) fn remember(&mut self, hash: u64) {
        let (place, fingerprint) = self.locate(hash);
        self.places[place] = [fingerprint, self.count];
        self.count = self.count.wrapping_add(1);
    }

    /// Whether the key with this hash is among the last `limit` that were remembered.
    pub(super) fn remembers(&self, hash: u64, limit: usize) -> bool {
        let (place, fingerprint) = self.locate(hash);
        let [found, count] = self.places[place];
        found == fingerprint && self.count.wrapping_sub(count) as usize <= limit
    }

    #[inline]
    pub(super) fn prefetch(&self, hash: u64) {
        crate::prefetch::value(&self.places[self.locate(hash).0]);
    }

    #[expect(clippy::cast_possible_truncation, reason = "each half of the hash has its use")]
    fn locate(&self, hash: u64) -> (usize, u32) {
        ((((hash >> 32) * self.places.len() as u64) >> 32) as usize, hash as u32 | 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::rng::Rng;

    #[test]
    fn ghost_list_keeps_only_the_most_recent_keys() {
        let mut rng = Rng::new(1);
        let hashes: Vec<u64> = (0..5000).map(|_| rng.next_u64()).collect();
        let mut ghost = Ghost { count: u32::MAX - 3500, ..Ghost::new(1000) };
        hashes[..4000].iter().for_each(|hash| ghost.remember(*hash));
        let count = |part: &[u64]| part.iter().filter(|hash| ghost.remembers(**hash, 1000)).count();
        assert_eq!((count(&hashes[..3000]), count(&hashes[4000..])), (0, 0));
        assert!(count(&hashes[3000..4000]) > 750);
    }
}
