//! Chooses the replicas that a linearizable read contacts first, and when it contacts the others, its *spares*.
//!
//! A read begins with this replica and the first others in the key's list that make a majority. A replica is avoided
//! from the moment that a spare has replied before it. It is still sent an occasional probe: a read that does not
//! depend on it. It is used again once it replies to a probe in time, or wins a race itself.
//!
//! Invariant: the choice affects only cost and latency. A read needs the same majority whichever replicas it contacts.

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::quorum::majority;
use annulus_cluster::linearizable::KeyOp;
use annulus_engine::model::Instant;
use smallvec::SmallVec;

use super::PeerTable;
use crate::timeouts::{HEDGE_NANOS_MAX, HEDGE_NANOS_MIN, PROBE_NANOS};

/// About this many reads make up the average latency.
const LATENCY_SAMPLES: u64 = 128;

#[derive(Debug)]
pub(super) struct Avoided {
    /// The ID of the read that was its latest probe.
    probe: Option<u64>,
    /// When that probe was sent, or when the node was first avoided.
    probed: Instant,
}

impl PeerTable {
    /// The other replicas with which the read `id` begins, and when it contacts the rest. `None` if it should contact
    /// all at once, because too few replicas are near and not avoided.
    pub(crate) fn choose_readers(
        &mut self,
        own: NodeId,
        replicas: &[NodeId],
        now: Instant,
        id: u64,
    ) -> Option<(SmallVec<[NodeId; 8]>, Instant)> {
        let copies = u8::try_from(replicas.len()).ok()?;
        let mut missing = majority(copies) - u8::from(replicas.contains(&own));
        let mut chosen = SmallVec::new();
        for &node in replicas.iter().filter(|node| **node != own) {
            if let Some(avoided) = &mut self.row_mut(node).avoided {
                if now.nanos_since(avoided.probed) >= PROBE_NANOS {
                    (avoided.probe, avoided.probed) = (Some(id), now);
                    chosen.push(node);
                }
            } else if missing > 0 && !self.health.is_far(node) {
                missing -= 1;
                chosen.push(node);
            }
        }
        (missing == 0).then(|| (chosen, now.after_nanos(self.hedge_nanos())))
    }

    /// A replica has returned its version to the operation `id`, which may have ended.
    #[inline]
    pub(crate) fn replied(&mut self, now: Instant, node: NodeId, id: u64) {
        let sent_after = Instant(now.0.saturating_sub(self.hedge_nanos()));
        self.row_mut(node).avoided.take_if(|it| it.probe == Some(id) && it.probed >= sent_after);
    }

    /// A read that began with the chosen replicas has ended in its first round.
    pub(crate) fn read_ended(&mut self, now: Instant, began: Instant, read: &KeyOp) {
        let mut is_usual = true;
        if let Some(race) = read.race_with_spares() {
            for (node, has_replied) in race {
                is_usual &= has_replied;
                let avoided = &mut self.row_mut(node).avoided;
                *avoided = (!has_replied)
                    .then(|| avoided.take().unwrap_or(Avoided { probe: None, probed: now }));
            }
        }
        // Otherwise a slow replica would raise the hedge delay until it counted as timely.
        if is_usual {
            let sample = now.nanos_since(began).min(HEDGE_NANOS_MAX);
            self.read_nanos = (self.read_nanos * (LATENCY_SAMPLES - 1) + sample) / LATENCY_SAMPLES;
        }
    }

    #[inline]
    fn hedge_nanos(&self) -> u64 {
        (2 * self.read_nanos).clamp(HEDGE_NANOS_MIN, HEDGE_NANOS_MAX)
    }
}
