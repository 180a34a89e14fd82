//! What this shard knows about the clocks that decide expiries, and the times up to which those are final.
//!
//! Invariant: compaction removes no value by this node's clock alone. It keeps a linearizable value for longer, because a
//! missing record is reported without a ballot. `annulus_cluster::linearizable::expiry` explains those rules.

use annulus_cluster::anti_entropy::Tracking;
use annulus_cluster::internal::{ClockRange, START_LEAD_US_MAX};
use annulus_cluster::linearizable::expiry::ExpiryView;
use annulus_engine::disk::Disk;
use annulus_engine::model::{NamespaceId, NodeClock, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::lifecycle::SafetyRule;
use crate::metadata::namespaces::Mode;
use crate::metadata::upgrade::Feature;

/// The period of the horizon in microseconds: 20 times the clock offset at which a node refuses writes.
const PERIOD_US: u64 = 10_000_000;
/// The same for a single node, which need not allow for other clocks.
const SINGLE_PERIOD_US: u64 = 250_000;

impl<D: Disk, R: Runtime> Context<D, R> {
    /// The node's lag while it is not known yet how far another node's clock is really ahead.
    pub(crate) const LAG_UNKNOWN: u64 = u64::MAX;

    /// Applies only to records that are read after this call.
    #[inline]
    pub(crate) fn expiry_view(&self) -> ExpiryView {
        // A clock that was trusted alone is unchecked again from the first contact.
        let is_clock_unchecked = self.runtime.node_clock().is_some_and(|clock| {
            !clock.is_known()
                || (!clock.is_confirmed()
                    && self.network.peers.linked().next().is_some()
                    && self.services.obeys(SafetyRule::CompareClocks))
        });
        ExpiryView { horizon: self.expiry_horizon.time(), is_clock_unchecked }
    }

    /// The clock that this replica sends with a promise, and with a reply to a linearizable read.
    #[inline]
    pub(crate) fn clock_for_promise(&self) -> Option<WallMicros> {
        self.schema.has(Feature::PromiseClocks).then_some(self.wall)
    }

    /// The clock of a replica that has sent this one with its promise. If it has sent none, only a dissent is known.
    #[inline]
    pub(crate) fn clock_of_promise(&self, sent: Option<WallMicros>) -> ClockRange {
        let own = ClockRange::at(self.wall);
        match sent {
            _ if !self.services.obeys(SafetyRule::CompareClocks) => own,
            Some(wall) => ClockRange::at(wall),
            None => match self.dissent_us() {
                None => own,
                Some(..0) => ClockRange { earliest: WallMicros(0), ..own },
                Some(0..) => ClockRange { latest: ClockRange::UNBOUNDED, ..own },
            },
        }
    }

    /// How far the clock of another node is ahead, in microseconds, while no third clock settles the dispute. This node
    /// may have been paused together with its clocks. A probe also shows a host's clock that its own node distrusts, so
    /// that node's timestamps must be as far ahead.
    #[inline]
    pub(crate) fn clock_lag_us(&self) -> Option<u64> {
        let lag_us = self.runtime.node_clock()?.lag_us();
        lag_us.filter(|_| self.services.obeys(SafetyRule::CompareClocks))
    }

    /// The time at which a TTL starts, in milliseconds. Of two disputed clocks, it is the later one. The proposer of a
    /// linearizable key corrects the start itself.
    #[inline]
    pub(crate) fn ttl_start_ms(&self, namespace: NamespaceId) -> Result<u64, Failure<'static>> {
        let Some(lag_us) = self.clock_lag_us() else { return Ok(self.wall.as_millis()) };
        if self.namespace(namespace)?.mode == Mode::Linearizable {
            return Ok(self.wall.as_millis());
        }
        if lag_us == Self::LAG_UNKNOWN {
            let what = "cannot start a TTL: another node's clock has just jumped ahead of this node's; retry";
            return Err(Failure::new(Status::CLOCK_SKEW, what));
        }
        if lag_us > START_LEAD_US_MAX {
            let what = "cannot start a TTL: another node's clock is over a minute ahead of this node's, and no \
                 third node has settled which is right; fix the wrong clock, or start the nodes that are down";
            return Err(Failure::new(Status::CLOCK_SKEW, what).detail(lag_us));
        }
        Ok(WallMicros(self.wall.0 + lag_us).as_millis())
    }

    #[inline]
    fn dissent_us(&self) -> Option<i64> {
        self.runtime.node_clock()?.dissent_us()
    }

    /// Limits compaction to a time that the clock of another node has shown too. Timestamps would prove nothing, because
    /// they follow a clock that was ahead.
    pub(crate) fn limit_compaction_to_agreed_time(&self) {
        let is_checked =
            !self.network.topology.is_alone() && self.services.obeys(SafetyRule::CompareClocks);
        let clock = self.runtime.node_clock().filter(|_| is_checked);
        self.store.limit_expiry(clock.map(NodeClock::agreed_time));
    }

    /// Call it before purge floors are set, because they may cover the values of a new namespace.
    pub(crate) fn advance_expiry_horizon(&mut self, tracking: &Tracking) {
        let linearizable = self.schema.iter().filter(|it| it.mode == Mode::Linearizable);
        let mut namespaces = linearizable.map(|it| it.id).peekable();
        if namespaces.peek().is_none() {
            return;
        }
        let (topology, mut horizon) = (&self.network.topology, self.expiry_horizon);
        let (moment, last) = (self.moment(), self.store.clock_last());
        if topology.is_alone() {
            horizon.advance(moment, last, SINGLE_PERIOD_US, |time| {
                self.store.complete_up_to(self.wall) >= time
            });
        } else if !self.expiry_view().is_clock_unchecked && self.dissent_us().is_none() {
            horizon.advance(moment, last, PERIOD_US, |time| {
                let mut held = topology.partitions().filter(|it| tracking.is_holder(*it));
                held.all(|partition| self.as_of(tracking, partition) >= time)
            });
        }
        self.store.keep_expired_values(namespaces, horizon.time());
        self.expiry_horizon = horizon;
    }
}
