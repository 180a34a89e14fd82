//! Decides whether the write of a Redis command carries a TTL or an expiry time.
//!
//! Commands compute an expiry time from this node's clock. In a linearizable database of a cluster, the write carries
//! the TTL instead, so that its proposer can start it by the clocks of a majority. So does every write while this
//! node's clock may be behind.
//!
//! Invariant: an expiry time that a client has named, or that the key already had, is written unchanged.

use annulus_engine::disk::Disk;
use annulus_engine::model::NamespaceId;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::Ttl;
use annulus_redis::internal::started_ttl::StartedTtl;

use crate::context::Context;
use crate::metadata::namespaces::Mode;

/// The TTL that the write of a key with this expiry time carries, or 0 if it carries the time.
#[inline]
pub(crate) fn carried_ms<D: Disk, R: Runtime>(
    started: StartedTtl,
    cx: &Context<D, R>,
    namespace: NamespaceId,
    now_ms: u64,
    expiry_ms: u64,
) -> u64 {
    let is_carried = started.ends_at(expiry_ms)
        && !cx.network.topology.is_alone()
        && (cx.schema.resolve(namespace).is_some_and(|it| it.mode == Mode::Linearizable)
            || cx.clock_lag_us().is_some());
    if is_carried { expiry_ms.saturating_sub(now_ms) } else { 0 }
}

/// What a put carries, given the result of [`carried_ms`].
#[inline]
pub(crate) fn of_put(expiry_ms: u64, ttl_ms: u64) -> Ttl {
    match (expiry_ms, ttl_ms) {
        (0, _) => Ttl::Never,
        (_, 0) => Ttl::At(expiry_ms),
        _ => Ttl::Millis(ttl_ms),
    }
}
