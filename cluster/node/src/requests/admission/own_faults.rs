//! Notices that this shard itself holds requests up, long before gossip or a disk probe would.
//!
//! Invariant: only the time in which the shard runs counts, so a pause of the process is taken for neither fault.

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::health::SILENT_NANOS;
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::forward::{self, Route};
use crate::timeouts::{LOG_LATE_NANOS_MIN, PING_NANOS, SWEEP_NANOS};

/// Most nodes that are sent a ping at a time.
const PINGED_MAX: usize = 8;

/// The observations of one shard.
#[derive(Debug, Default)]
pub(crate) struct OwnFaults {
    checked_at: Instant,
    /// A record that was not visible at the last check, and for how long it has waited.
    awaited: Lsn,
    log_nanos: u64,
    was_waiting: bool,
}

impl OwnFaults {
    #[inline]
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.was_waiting.then(|| self.checked_at.after_nanos(PING_NANOS))
    }

    /// `has_requests` is whether any request waits for replicas.
    pub(crate) fn check<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        has_requests: bool,
    ) {
        let nanos = cx.now.nanos_since(std::mem::replace(&mut self.checked_at, cx.now));
        if cx.may_hedge() && !cx.network.topology.is_alone() {
            self.check_log(cx, nanos.min(SWEEP_NANOS));
            self.check_links(cx, nanos.min(PING_NANOS), has_requests);
        }
    }

    fn check_log<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, nanos: u64) {
        self.log_nanos += nanos;
        // A log that was reopened can be shorter.
        if cx.store.visible() >= self.awaited.min(cx.store.appended()) {
            (self.awaited, self.log_nanos) = (cx.store.appended(), 0);
        }
        let late_nanos = LOG_LATE_NANOS_MIN.max(2 * cx.writes.delay.nanos_or(LOG_LATE_NANOS_MIN));
        cx.writes.is_late = self.log_nanos >= late_nanos;
        cx.writes.is_stuck = self.log_nanos >= late_nanos.max(SILENT_NANOS);
    }

    fn check_links<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        nanos: u64,
        has_requests: bool,
    ) {
        let peers = &mut cx.network.peers;
        let before = peers.silence_nanos;
        // The silence of a single node is more likely its own fault.
        let is_waiting = (has_requests || before >= PING_NANOS)
            && peers.linked().filter(|it| !peers.health.is_far(*it)).nth(1).is_some();
        let has_waited = std::mem::replace(&mut self.was_waiting, is_waiting) && is_waiting;
        peers.silence_nanos = if has_waited { before + nanos } else { 0 };
        if peers.silence_nanos / PING_NANOS > before / PING_NANOS {
            ping(cx);
        }
    }
}

/// Pings the nodes that have sent a message last.
#[cold]
fn ping<D: Disk, R: Runtime>(cx: &mut Context<D, R>) {
    let mut nodes: Vec<NodeId> = cx.network.peers.linked().collect();
    nodes.sort_by_key(|it| cx.network.peers.unheard_nanos(cx.now, *it));
    for node in nodes.into_iter().take(PINGED_MAX) {
        forward::ping(cx, Route { node, partition: cx.map.first_partition() });
    }
}
