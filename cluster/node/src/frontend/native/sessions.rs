//! The connections of a shard server, found by the low half of their key.
//!
//! Invariant: a key finds only the connection it was given for; the low half is a small number that sockets
//! reuse, the high half distinguishes the uses.

use annulus_net::server_connection::{MemoryBudget, ServerConnection, ServerInfo};

use crate::context::admission::Activity;
use crate::delivery::answer::ConnectionKey;
use crate::frontend::native::work::SessionWork;
use crate::frontend::throttle::Streak;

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

/// Those of one protocol.
#[derive(Debug)]
pub(crate) struct Sessions<S = Session> {
    slots: Vec<Option<(ConnectionKey, Box<S>)>>,
    len: usize,
}

impl<S> Default for Sessions<S> {
    fn default() -> Sessions<S> {
        Sessions { slots: Vec::new(), len: 0 }
    }
}

#[inline]
fn slot_of(key: ConnectionKey) -> usize {
    usize::try_from(key.0 & 0xffff_ffff).expect("a 64-bit host")
}

impl<S> Sessions<S> {
    pub(crate) fn insert(&mut self, key: ConnectionKey, session: Box<S>) {
        let slot = slot_of(key);
        if self.slots.len() <= slot {
            self.slots.resize_with(slot + 1, || None);
        }
        self.len += usize::from(self.slots[slot].is_none());
        self.slots[slot] = Some((key, session));
    }

    pub(crate) fn take(&mut self, key: ConnectionKey) -> Option<Box<S>> {
        let slot = self.slots.get_mut(slot_of(key))?;
        if slot.as_ref().is_none_or(|(owner, _)| *owner != key) {
            return None;
        }
        self.len -= 1;
        slot.take().map(|(_, session)| session)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, key: ConnectionKey) -> Option<&mut S> {
        match self.slots.get_mut(slot_of(key))? {
            Some((owner, session)) if *owner == key => Some(session),
            _ => None,
        }
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (ConnectionKey, &mut S)> {
        self.slots.iter_mut().flatten().map(|(key, session)| (*key, &mut **session))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &S> {
        self.slots.iter().flatten().map(|(_, session)| &**session)
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }
}
