//! The idempotency keys of linearizable writes. As with a driver, a key sees few different writers.
//!
//! Invariants: writes in progress have different `client` values, and the numbers of each value increase. No lock is
//! taken, because all threads of a load share the table.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_engine::model::Token;
use annulus_net::wire::fields::OnceId;

/// Keys are divided into this many buckets, which have their own `client` values.
const BUCKETS: u64 = 1 << 14;
const WRITERS_PER_BUCKET: u64 = u64::BITS as u64;

#[derive(Default)]
struct Bucket {
    /// One bit for each `client` value.
    in_use: AtomicU64,
    last_number: AtomicU64,
}

pub(super) struct Writers {
    /// The lowest `client` value, which is random.
    first: u64,
    buckets: Box<[Bucket]>,
}

impl std::fmt::Debug for Writers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writers").field("first", &self.first).finish_non_exhaustive()
    }
}

impl Writers {
    pub(super) fn new() -> Writers {
        let buckets = (0..BUCKETS).map(|_| Bucket::default()).collect();
        Writers { first: RandomState::new().hash_one(0), buckets }
    }

    /// `None` if the key has far more writes in progress than a server remembers.
    pub(super) fn take(&self, key: Token, wall_us: u64) -> Option<OnceId> {
        let index = key.0 % BUCKETS;
        let Bucket { in_use, last_number } = self.bucket(index);
        let set_lowest_free = |bits: u64| Some(bits | bits.checked_add(1)?);
        let before =
            in_use.try_update(Ordering::AcqRel, Ordering::Acquire, set_lowest_free).ok()?;
        let next = |last: u64| wall_us.max(last + 1);
        let last = last_number
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |it| Some(next(it)))
            .ok()?;
        let offset = index * WRITERS_PER_BUCKET + u64::from(before.trailing_ones());
        Some(OnceId { client: self.first.wrapping_add(offset), number: next(last) })
    }

    /// The write with this idempotency key has ended.
    pub(super) fn release(&self, id: OnceId) {
        let offset = id.client.wrapping_sub(self.first);
        let bit = 1 << (offset % WRITERS_PER_BUCKET);
        self.bucket(offset / WRITERS_PER_BUCKET).in_use.fetch_and(!bit, Ordering::Release);
    }

    fn bucket(&self, index: u64) -> &Bucket {
        &self.buckets[usize::try_from(index).expect("below the number of buckets")]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writes_differ_and_later_ones_reuse_their_writers() {
        let writers = Writers::new();
        let [first, second, other] = [1, 1, 2].map(|key| writers.take(Token(key), 100).unwrap());
        assert!(
            first.client != second.client && ![first.client, second.client].contains(&other.client)
        );
        writers.release(first);
        assert_eq!(writers.take(Token(1), 50), Some(OnceId { client: first.client, number: 102 }));
        assert_eq!(std::iter::from_fn(|| writers.take(Token(1), 100)).count(), 62);
    }
}
