//! Decides when a node is late, for every kind of request.
//!
//! A request is late after the [delay](HedgeDelay) of its class, and may then be hedged. A node that has kept a request
//! waiting lacks the ability `TIMELY` for a multiple of that time, so all requests avoid it. `Health` stores that state and
//! the budget of hedges, because the quorum operations borrow it. They hedge sooner, after a node's 95th percentile.
//!
//! Invariant: lateness affects only cost and latency. A request needs the same replies whichever nodes it prefers.

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::quorum::majority;
use annulus_cluster::linearizable::KeyOp;
use annulus_engine::model::Instant;
use annulus_engine::model::internal::HedgeDelay;
use smallvec::SmallVec;

use super::PeerTable;
use crate::health::abilities::{ANSWERS, PRESENT, TIMELY};
use crate::timeouts::{HEDGE_NANOS_MAX, HEDGE_NANOS_MIN, ROUND_TRIP_NANOS_MAX};

/// A first write can need this many round trips to another data centre: for a clock, a forward and three rounds.
const DISTANT_ROUND_TRIPS: u64 = 6;
/// A reply that is missing for this long no longer prolongs the lateness of its node. It may be lost.
const STRANDED_NANOS_MAX: u64 = 250_000_000;
/// The pause between two measurements of the round trips doubles between these limits.
const MEASURE_NANOS_MIN: u64 = 500_000_000;
const MEASURE_NANOS_MAX: u64 = 64_000_000_000;

/// Requests with a similar latency. All but the last are forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LatencyClass {
    Get,
    Page,
    Write,
    Change,
    DistantGet,
    DistantWrite,
    LinearizableRead,
}

/// A request to a node, and when it was sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Awaited {
    id: u64,
    sent: Instant,
}

/// The usual latencies of one shard's requests.
#[derive(Debug, Default)]
pub(super) struct Delays {
    by_class: [HedgeDelay; 7],
    /// The longest round trip to another data centre; 0 if there is none.
    round_trip_nanos: u64,
    measure_at: Instant,
    measure_pause_nanos: u64,
}

impl LatencyClass {
    /// Whether it is linearizable, and waits for another data centre.
    pub(crate) fn is_distant(self) -> bool {
        matches!(self, LatencyClass::DistantGet | LatencyClass::DistantWrite)
    }
}

impl PeerTable {
    /// The time after which a request of this class is late.
    #[inline]
    pub(crate) fn delay_nanos(&self, class: LatencyClass) -> u64 {
        let distant_nanos = if class.is_distant() { self.distant_nanos() } else { 0 };
        self.delays.by_class[class as usize].nanos_or(HEDGE_NANOS_MAX.max(distant_nanos))
    }

    #[inline]
    pub(crate) fn note_latency(&mut self, class: LatencyClass, nanos: u64) {
        let delay_nanos = self.delay_nanos(class);
        self.delays.by_class[class as usize].add(nanos, delay_nanos);
    }

    /// How long a request can wait for other data centres on a healthy cluster.
    pub(crate) fn distant_nanos(&self) -> u64 {
        DISTANT_ROUND_TRIPS * self.delays.round_trip_nanos
    }

    /// The round trip to a node; 0 within the data centre.
    pub(crate) fn round_trip_nanos(&self, node: NodeId) -> u64 {
        let measured = self.row(node).and_then(|it| it.round_trip_nanos);
        if self.health.is_far(node) { measured.unwrap_or(ROUND_TRIP_NANOS_MAX) } else { 0 }
    }

    /// The nodes to ping now, so that their round trips are known before a request needs them.
    pub(crate) fn take_unmeasured(&mut self, now: Instant) -> Vec<NodeId> {
        let Delays { measure_at, measure_pause_nanos, .. } = &mut self.delays;
        if !self.has_far || now < *measure_at {
            return Vec::new();
        }
        *measure_pause_nanos =
            (2 * *measure_pause_nanos).clamp(MEASURE_NANOS_MIN, MEASURE_NANOS_MAX);
        *measure_at = now.after_nanos(*measure_pause_nanos);
        self.linked().filter(|it| self.health.is_far(*it)).collect()
    }

    pub(crate) fn note_ping(&mut self, now: Instant, node: NodeId, id: u64) {
        let ping = &mut self.row_mut(node).ping;
        if ping.is_none_or(|it| now.nanos_since(it.sent) >= MEASURE_NANOS_MIN) {
            *ping = Some(Awaited { id, sent: now });
        }
    }

    /// A reply has arrived that no request awaits. A sample can include a pause of either node, so it raises the estimate
    /// only by a quarter.
    #[cold]
    pub(crate) fn note_pong(&mut self, now: Instant, id: u64) {
        for (_, peer) in &mut self.rows {
            if let Some(ping) = peer.ping.take_if(|it| it.id == id) {
                let known = peer.round_trip_nanos.unwrap_or(ROUND_TRIP_NANOS_MAX);
                let nanos_max = (known + known / 4 + HEDGE_NANOS_MIN).min(ROUND_TRIP_NANOS_MAX);
                peer.round_trip_nanos = Some(now.nanos_since(ping.sent).min(nanos_max));
                return self.update_round_trip();
            }
        }
    }

    /// The links or the data centres have changed.
    pub(super) fn measure_again(&mut self) {
        (self.delays.measure_at, self.delays.measure_pause_nanos) = Default::default();
        self.update_round_trip();
    }

    /// A node that has never replied counts only while no other one has.
    fn update_round_trip(&mut self) {
        let far = self.rows.iter().filter(|it| self.has_far && self.health.is_far(it.0));
        let longest = far.map(|it| it.1.round_trip_nanos).max();
        self.delays.round_trip_nanos = longest.map_or(0, |it| it.unwrap_or(ROUND_TRIP_NANOS_MAX));
    }

    /// The other replicas with which a linearizable read begins, and when it contacts the rest, its *spares*. `None` if
    /// it should contact all at once, because too few replicas are near and timely.
    pub(crate) fn choose_readers(
        &mut self,
        own: NodeId,
        replicas: &[NodeId],
        now: Instant,
    ) -> Option<(SmallVec<NodeId, 8>, Instant)> {
        let copies = u8::try_from(replicas.len()).ok()?;
        let needed = usize::from(majority(copies) - u8::from(replicas.contains(&own)));
        let mut chosen = SmallVec::new();
        for &node in replicas.iter().filter(|node| **node != own) {
            if chosen.len() == needed {
                break;
            }
            if let Some(stranded) = self.row_mut(node).stranded {
                self.prolong_lateness(now, node, stranded);
            }
            if !self.health.is_far(node)
                && self.is_in_contact(now, node, PRESENT | ANSWERS | TIMELY)
            {
                chosen.push(node);
            }
        }
        // A spare costs little, so it is contacted sooner than a node counts as late.
        let delay = &self.delays.by_class[LatencyClass::LinearizableRead as usize];
        let delay_nanos = delay.nanos_or(HEDGE_NANOS_MIN).min(HEDGE_NANOS_MAX);
        (chosen.len() == needed).then(|| (chosen, now.after_nanos(delay_nanos)))
    }

    /// The read `id`, which began with the chosen replicas, has ended in its first round.
    pub(crate) fn read_ended(&mut self, now: Instant, id: u64, sent: Instant, read: &KeyOp) {
        let (nanos, mut is_usual) = (now.nanos_since(sent), true);
        for (node, _) in read.race_with_spares().into_iter().flatten().filter(|it| !it.1) {
            is_usual = false;
            if nanos >= self.delay_nanos(LatencyClass::LinearizableRead) {
                let stranded = *self.row_mut(node).stranded.get_or_insert(Awaited { id, sent });
                self.prolong_lateness(now, node, stranded);
            }
        }
        // Otherwise a slow replica would raise the delay until it counted as timely.
        if is_usual {
            self.note_latency(LatencyClass::LinearizableRead, nanos);
        }
    }

    /// A replica has replied to the operation `id`, which may have ended.
    #[inline]
    pub(crate) fn replied(&mut self, now: Instant, node: NodeId, id: u64) {
        if let Some(stranded) = self.row_mut(node).stranded.take_if(|it| it.id == id) {
            self.prolong_lateness(now, node, stranded);
        }
    }

    /// A node stays late until it has replied to the read that a spare has answered.
    #[cold]
    fn prolong_lateness(&mut self, now: Instant, node: NodeId, stranded: Awaited) {
        match now.nanos_since(stranded.sent) {
            STRANDED_NANOS_MAX.. => self.row_mut(node).stranded = None,
            nanos => self.health.note_late(now, node, nanos),
        }
    }
}
