//! The rules for a write of which several attempts may be under way.
//!
//! Invariant: an `lww` write with bounds gets a timestamp within them, or has no effect. A driver gives each attempt bounds
//! above those of the previous one, so an attempt that runs late cannot replace the acknowledged one, or a later write.

use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::Timestamp;
use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::fields::{Condition, TimestampBounds};
use annulus_net::wire::hello::{
    FEATURE_COORDINATION, FEATURE_HEDGE, FEATURE_HEDGED, FEATURE_STALE_CONDITIONS,
};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::local::ClientWrite;
use crate::metadata::namespaces::Mode;
use crate::metadata::upgrade::Feature;

/// How far a client may advance the shard's clock. Other nodes must still accept its timestamps.
const FLOOR_AHEAD_US_MAX: u64 = CLOCK_OFFSET_MAX_US / 4 * 3;

impl<D: Disk, R: Runtime> Context<D, R> {
    /// Whether a write may be sent to a second node because the first one is late.
    #[inline]
    pub(crate) fn may_hedge(&self) -> bool {
        self.schema.has(Feature::HedgedWrites)
    }

    /// Offers the features of the cluster's format version to the clients that send HELLO from now on.
    pub(crate) fn offer_features(&mut self) {
        for (feature, bits) in [
            (Feature::HedgedWrites, FEATURE_HEDGE | FEATURE_HEDGED),
            (Feature::Coordination, FEATURE_COORDINATION),
            (Feature::ExactConditions, FEATURE_STALE_CONDITIONS),
        ] {
            if self.schema.has(feature) {
                Rc::make_mut(&mut self.server_info).welcome.features |= bits;
            }
        }
    }

    /// How long a driver should wait before it hedges a kind of request whose latency it does not know yet. A write can
    /// wait for two syncs, and cross between data centres several times.
    pub(crate) fn first_hedge_nanos(&self) -> u64 {
        self.network.peers.distant_nanos() + 2 * self.writes.delay.nanos_or(0)
    }

    /// Whether a linearizable request of this node waits for another data centre, which contains the first of these
    /// replicas or a part of every majority. Two proposers then overrule each other for many round trips.
    #[inline]
    pub(crate) fn is_consensus_distant(&self, replicas: &[NodeId]) -> bool {
        let is_far = |node: &NodeId| self.health().is_far(*node);
        replicas.first().filter(|_| self.network.peers.has_far).is_some_and(|first| {
            is_far(first) || 2 * replicas.iter().filter(|it| is_far(it)).count() >= replicas.len()
        })
    }

    /// Checks a write with the flags of hedging, and advances the clock to its floor. A write with a cap must be the next
    /// one that is appended. `read` is the timestamp of its context.
    #[inline(never)]
    pub(super) fn admit_attempt(
        &self,
        write: &ClientWrite<'_>,
        read: Timestamp,
    ) -> Result<(), Failure<'static>> {
        if !self.may_hedge() {
            let what = "hedged writes require format version 5; run `annulus finalize`";
            return Err(Failure::new(Status::UNAVAILABLE, what));
        }
        let Some(TimestampBounds { floor, cap }) = write.options.bounds() else { return Ok(()) };
        if self.namespace(write.namespace)?.mode != Mode::Lww
            || (cap.0 != u64::MAX && write.options.condition != Condition::Always)
        {
            let what = "only an lww write can have bounds, and only an unconditional one a cap";
            return Err(Failure::new(Status::BAD_REQUEST, what));
        }
        let last = self.store.clock_last();
        let ahead_us = floor.wall().0.saturating_sub(self.store.clock_horizon(self.wall).0);
        if (floor > last && ahead_us > FLOOR_AHEAD_US_MAX)
            || self.store.clock_observe(floor, self.wall).is_err()
        {
            let what = "the floor of the write is too far ahead of this node's clock";
            return Err(Failure::new(Status::CLOCK_SKEW, what).detail(ahead_us));
        }
        let next =
            Timestamp::new(self.wall, 0).0.max(last.max(floor).max(read).0.saturating_add(1));
        if next > cap.0 {
            let what = "the write arrived too late for the cap on its timestamp";
            return Err(Failure::new(Status::PAST_CAP, what).detail(next));
        }
        Ok(())
    }
}
