//! The monotonic clock, which all latencies use.

use std::time::Instant;

#[expect(clippy::disallowed_methods, reason = "a load generator measures time; it is no shard")]
pub(crate) fn now() -> Instant {
    Instant::now()
}
