//! The connections of a shard server, found by the low half of their key.
//!
//! Invariant: a key finds only the connection it was given for; the low half is a small number that sockets
//! reuse, the high half distinguishes the uses.

use crate::delivery::answer::ConnectionKey;

/// Those of one protocol.
#[derive(Debug)]
pub(crate) struct Sessions<S> {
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
