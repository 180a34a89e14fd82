//! The usage of limited namespaces that the shards of a node share: a token bucket for each rate, and the stored bytes.
//!
//! A bucket is one number, the time until which the admitted work is paid for. It admits any request while that time is
//! in the past, whatever the request's size, and the request then moves the time forward. A large request therefore
//! competes like a small one, and later requests wait for the debt.
//!
//! Invariant: over any period, a bucket grants at most its rate, one second of burst, the debt that an overdue page may
//! ignore (`pages.rs`), and the work that was admitted last. Only a change of the schema takes a lock.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, PoisonError, RwLock, Weak};

use annulus_engine::model::{Instant, NamespaceId};

pub(super) const SECOND_NANOS: u64 = 1_000_000_000;
/// How long an event is [`Recent`].
const RECENT_NANOS: u64 = 10 * SECOND_NANOS;
/// A shard takes this fraction of a second's rate in advance, so that it writes to a bucket about 1,000 times per second
/// at most.
const ADVANCES_PER_SECOND: u64 = 1_000;

/// What the shards of a node share to enforce quotas.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct NodeQuotas {
    /// By the first ID of the namespace.
    namespaces: RwLock<BTreeMap<NamespaceId, Weak<SharedUsage>>>,
}

impl NodeQuotas {
    pub(super) fn usage_of(&self, first_id: NamespaceId) -> Arc<SharedUsage> {
        let mut namespaces = self.namespaces.write().unwrap_or_else(PoisonError::into_inner);
        namespaces.get(&first_id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let usage = Arc::default();
            namespaces.retain(|_, it| it.strong_count() > 0);
            namespaces.insert(first_id, Arc::downgrade(&usage));
            usage
        })
    }
}

/// The usage of one namespace on a node.
#[derive(Debug, Default)]
pub(super) struct SharedUsage {
    pub(super) requests: Bucket,
    pub(super) bytes: Bucket,
    pub(super) live: Estimate,
    pub(super) tombstones: Estimate,
    /// A request other than a page has arrived.
    pub(super) application: Recent,
    /// A rate has refused such a request.
    pub(super) refusal: Recent,
    /// When a waiting page becomes overdue; 0 if none waits.
    pub(super) page_due_nanos: AtomicU64,
    /// The usage of the allowance for hedges.
    pub(super) hedges: OnceLock<Arc<SharedUsage>>,
    /// The usage of the reserve for locks.
    pub(super) leases: OnceLock<Arc<SharedUsage>>,
}

/// Whether an event has happened in about the last 10 s. Shards write to it about once per second at most.
#[derive(Debug, Default)]
pub(super) struct Recent {
    until_nanos: AtomicU64,
}

impl Recent {
    #[inline]
    pub(super) fn note(&self, now: Instant) {
        let until = now.0 + RECENT_NANOS;
        if self.until_nanos.load(Relaxed) + SECOND_NANOS < until {
            self.until_nanos.store(until, Relaxed);
        }
    }

    pub(super) fn is_set(&self, now: Instant) -> bool {
        now.0 < self.until_nanos.load(Relaxed)
    }
}

/// An estimate of bytes in the whole cluster.
#[derive(Debug, Default)]
pub(super) struct Estimate {
    /// The sum of the shards' parts.
    counted: AtomicU64,
    /// The estimate from several nodes (`operator/stored_bytes.rs`), or 0 if there is none.
    combined_plus_one: AtomicU64,
}

impl Estimate {
    #[inline]
    pub(super) fn best(&self) -> u64 {
        self.combined_plus_one.load(Relaxed).checked_sub(1).unwrap_or_else(|| self.counted())
    }

    #[inline]
    pub(super) fn counted(&self) -> u64 {
        self.counted.load(Relaxed)
    }

    pub(super) fn set_combined(&self, bytes: Option<u64>) {
        self.combined_plus_one.store(bytes.map_or(0, |bytes| bytes.saturating_add(1)), Relaxed);
    }

    pub(super) fn replace_part(&self, old: u64, new: u64) {
        self.counted.fetch_add(new.wrapping_sub(old), Relaxed);
    }
}

/// A token bucket for one rate of a namespace, shared by the shards of a node.
#[derive(Debug, Default)]
pub(super) struct Bucket {
    rate: AtomicU64,
    paid_until_nanos: AtomicU64,
}

/// One shard's access to a [`Bucket`].
#[derive(Debug)]
pub(super) struct Meter {
    /// Per second; 0 is no limit.
    rate: u64,
    /// What the shard has taken from the bucket and not used.
    advance: Cell<u64>,
}

impl Meter {
    /// A new rate cancels the debt, so that raising a limit helps at once.
    pub(super) fn new(bucket: &Bucket, rate: u64) -> Meter {
        if bucket.rate.swap(rate, Relaxed) != rate {
            bucket.paid_until_nanos.store(0, Relaxed);
        }
        Meter { rate, advance: Cell::new(0) }
    }

    /// How long a request must wait; `None` if it may begin.
    #[inline]
    pub(super) fn wait_nanos(&self, bucket: &Bucket, now: Instant) -> Option<u64> {
        bucket.paid_until_nanos.load(Relaxed).checked_sub(now.0).filter(|_| self.rate > 0)
    }

    #[inline]
    pub(super) fn take(&self, bucket: &Bucket, now: Instant, amount: u64) {
        if self.rate == 0 {
            return;
        }
        if let Some(left) = self.advance.get().checked_sub(amount) {
            return self.advance.set(left);
        }
        let advance = self.rate / ADVANCES_PER_SECOND;
        let taken = u128::from(amount - self.advance.replace(advance)) + u128::from(advance);
        let nanos = (taken * u128::from(SECOND_NANOS)).div_ceil(u128::from(self.rate));
        let (nanos, full) =
            (nanos.try_into().unwrap_or(u64::MAX), now.0.saturating_sub(SECOND_NANOS));
        let pay = |paid_until: u64| Some(paid_until.max(full).saturating_add(nanos));
        bucket.paid_until_nanos.try_update(Relaxed, Relaxed, pay).expect("`pay` never declines");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offers a request every 10 us for 3 s, on the shards in turn. Returns how many were admitted.
    fn admitted(rate: u64, shard_count: usize) -> u64 {
        let bucket = Bucket::default();
        let meters: Vec<Meter> = (0..shard_count).map(|_| Meter::new(&bucket, rate)).collect();
        let mut count = 0;
        for (step, meter) in (0..300_000).zip(meters.iter().cycle()) {
            let now = Instant(100 * SECOND_NANOS + step * 10_000);
            if meter.wait_nanos(&bucket, now).is_none() {
                meter.take(&bucket, now, 1);
                count += 1;
            }
        }
        count
    }

    #[test]
    fn quota_rate_is_the_same_on_one_shard_and_on_many() {
        for (rate, shard_count) in [(7, 1), (7, 64), (20_000, 1), (20_000, 7)] {
            let (count, expected) = (admitted(rate, shard_count), 4 * rate);
            assert!(count.abs_diff(expected) <= 1 + rate / 100, "{rate} {shard_count}: {count}");
        }
    }

    #[test]
    fn quota_debt_of_a_large_request_ends_in_time_or_with_a_new_rate() {
        let (bucket, now) = (Bucket::default(), Instant(100 * SECOND_NANOS));
        let meter = Meter::new(&bucket, 100);
        meter.take(&bucket, now, 1_000);
        assert_eq!(meter.wait_nanos(&bucket, now), Some(9 * SECOND_NANOS));
        assert_eq!(meter.wait_nanos(&bucket, now.after_nanos(9 * SECOND_NANOS + 1)), None);
        assert!(Meter::new(&bucket, 100).wait_nanos(&bucket, now).is_some());
        assert_eq!(Meter::new(&bucket, 101).wait_nanos(&bucket, now), None);
    }
}
