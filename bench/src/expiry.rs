//! Determines from when a key may be absent because of its TTL, so that `--verify` can tell expiry from loss.
//!
//! Invariant: the time is never later than the real expiry, because it counts from when the write was due.

use std::time::{Duration, Instant};

/// A key may be absent this much earlier: the clocks of nodes differ, and memcached counts whole seconds.
const MARGIN: Duration = Duration::from_secs(1);

/// For each key of a stripe, by its id there, the earliest expiry of its last acknowledged write.
#[derive(Debug)]
pub(crate) struct Expiries {
    epoch: Instant,
    ttl: Duration,
    /// Milliseconds since `epoch`.
    millis: Vec<u64>,
}

impl Expiries {
    /// For the first `keys` keys, which are written after `epoch`.
    pub(crate) fn new(epoch: Instant, ttl: Duration, keys: u64) -> Expiries {
        let millis = vec![0; usize::try_from(keys).expect("the version log is larger")];
        Expiries { epoch, ttl: ttl.saturating_sub(MARGIN), millis }
    }

    /// Records an acknowledged write that was due at `intended`.
    pub(crate) fn acknowledge(&mut self, id: u64, intended: Instant) {
        let index = usize::try_from(id).expect("the version log has a row for each key");
        if index >= self.millis.len() {
            self.millis.resize(index + 1, 0);
        }
        let expiry = intended - self.epoch + self.ttl;
        self.millis[index] = u64::try_from(expiry.as_millis()).unwrap_or(u64::MAX);
    }

    /// From when a read that starts now may find the key absent.
    pub(crate) fn earliest(&self, id: u64) -> Instant {
        let millis = usize::try_from(id).ok().and_then(|index| self.millis.get(index));
        self.epoch + Duration::from_millis(millis.copied().unwrap_or(0))
    }
}
