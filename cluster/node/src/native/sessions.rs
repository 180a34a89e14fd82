//! The state of one connection of the native protocol.

use annulus_net::server_connection::{MemoryBudget, ServerConnection, ServerInfo};

use crate::accounting::throttle::Streak;
use crate::context::admission::Activity;
use crate::native::work::SessionWork;

/// One connection.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) wire: ServerConnection,
    /// Not receiving until answers have been sent.
    pub(crate) paused: bool,
    /// In the shard server's list of connections whose output must be watched.
    pub(crate) attended: bool,
    /// Bytes that waited for the socket at the last check.
    pub(crate) unsent: usize,
    pub(crate) activity: Activity,
    /// Its unfinished requests.
    pub(crate) work: SessionWork,
    /// In the shard server's list of connections with held operations.
    pub(crate) is_holding: bool,
    /// Requests that a quota has refused.
    pub(crate) refusal_streak: Streak,
}

impl Session {
    pub(crate) fn new(mut wire: ServerConnection, budget: MemoryBudget) -> Box<Session> {
        wire.leave_answers_uncharged();
        Box::new(Session {
            wire,
            paused: false,
            attended: false,
            unsent: 0,
            activity: Activity::default(),
            work: SessionWork::new(budget),
            is_holding: false,
            refusal_streak: Streak::default(),
        })
    }

    /// Whether it must be checked in each loop iteration.
    #[inline]
    pub(crate) fn needs_attention(&self) -> bool {
        self.paused
            || self.wire.has_queued()
            || self.wire.defers_input()
            || self.work.needs_checks()
    }

    /// Whether requests wait that have not begun.
    #[inline]
    pub(crate) fn has_held(&self) -> bool {
        self.work.order.held() > 0
            || !self.work.pages.is_empty()
            || self.work.waiting_batch.is_some()
    }

    /// Whether no more bytes should be received until answers have been sent.
    #[inline]
    pub(crate) fn wants_pause(&self, info: &ServerInfo, unsent: usize) -> bool {
        let is_full = self.work.order.is_full() && !self.work.order.waits_for_longs();
        is_full || self.work.must_drain(unsent) || self.wire.wants_pause(info, unsent)
    }
}
