//! Extends the grace period of the replicas while this shard coordinates requests of an older topology.
//!
//! A write can wait for a disk for longer than the grace period (`moves.rs`). The replicas would then refuse it, and
//! its outcome would be unknown, because the coordinator has already applied it.
//!
//! Invariant: no safety rule depends on these messages. A lost one can only cause such a refusal.

use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::forward::Forwards;
use crate::metadata::member_commands::EXTEND_GRACE;
use crate::timeouts::EXTEND_NANOS;

/// The schedule of one shard's messages.
#[derive(Debug, Default)]
pub(crate) struct GraceExtender {
    /// `None` once all requests of older topologies have ended.
    next_check: Option<Instant>,
}

impl GraceExtender {
    pub(crate) fn note_new_topology(&mut self, now: Instant) {
        self.next_check.get_or_insert(now.after_nanos(EXTEND_NANOS));
    }

    #[inline]
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.next_check
    }

    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        has_older: impl FnOnce(u32) -> bool,
        forwards: &mut Forwards,
    ) {
        if self.next_check.take_if(|at| *at <= cx.now).is_some()
            && has_older(cx.network.topology.generation())
        {
            self.next_check = Some(cx.now.after_nanos(EXTEND_NANOS));
            cx.network.fence.grace_extended_at = cx.now;
            forwards.notify_peer_shards(cx, EXTEND_GRACE);
        }
    }
}
