//! Deduplication of writes by id: a retry is answered like the first attempt and not executed again.
//!
//! The ids are a part of the key's value ([`super::value`]): as durable and as consistent as it is,
//! whichever node proposes next and wherever the record is moved. A client has one write in flight for
//! each client number that it uses, and a greater `number` for each next one (the slots of NFS 4.1, RFC
//! 5661, 2.10.6); so a key remembers only the last write of each client.
//!
//! Invariant: a write that may have been made and forgotten is never taken for new, whatever clocks
//! show. A write is made only under a timestamp near the time in its id, and an entry is dropped when
//! the key's timestamps have passed that; of those dropped earlier, for lack of space, the greatest
//! `number` is kept, and no unknown write below it is made. Clocks matter where a deleted key itself
//! has been purged: that is [`KEPT_MS`] after its deletion, and they may be off by a third of it.

use annulus_engine::model::Timestamp;
use annulus_net::wire::fields::OnceId;

use super::Version;

/// Number of clients whose last write a key remembers.
pub const CLIENTS_MAX: usize = 16;
/// How far the timestamp of a write may be from the time in its id, in microseconds: retries are
/// answered for as long.
pub const COPIES_US: u64 = 30_000_000;
/// How long a key is kept after its deletion or expiry if it remembers writes, in milliseconds.
pub const KEPT_MS: u64 = 3 * COPIES_US / 1000;

/// What a key remembers of earlier attempts of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Earlier {
    /// It was not made.
    Never,
    /// It was made, as this version.
    Made(Version),
    /// Unknown: it is no longer remembered.
    Forgotten,
}

/// The idempotency keys of a key's recent writes. An empty one means that no write was made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// The last write of each client, in the order in which they were made.
    pub(super) made: Vec<(OnceId, Version)>,
    /// The greatest `number` of those dropped for lack of space.
    pub(super) forgotten: u64,
    /// The greatest `number` of a stored refusal. No write at or below it that expects an absent key is made any more.
    pub(super) fence: u64,
}

impl Memory {
    /// Whether a write was made before.
    #[must_use]
    pub fn earlier(&self, once: OnceId) -> Earlier {
        match self.made.iter().find(|(id, _)| id.client == once.client) {
            Some((id, version)) if id.number == once.number => Earlier::Made(*version),
            Some((id, _)) if id.number < once.number => Earlier::Never,
            None if once.number > self.forgotten => Earlier::Never,
            _ => Earlier::Forgotten,
        }
    }

    /// The memory after a write was made, with an id or without.
    #[must_use]
    pub fn after(&self, once: Option<OnceId>, version: Version) -> Memory {
        let mut memory = self.clone();
        memory.add(once, version);
        memory
    }

    /// Changes it to the memory [after](Memory::after) a write.
    #[doc(hidden)]
    pub fn add(&mut self, once: Option<OnceId>, version: Version) {
        let is_needed = |number: u64| number >= version.0.wall().0.saturating_sub(COPIES_US);
        let is_other = |id: &OnceId| once.is_none_or(|once| once.client != id.client);
        let Memory { made, forgotten, fence } = self;
        made.retain(|(id, _)| is_needed(id.number) && is_other(id));
        made.extend(once.map(|once| (once, version)));
        if !is_needed(*forgotten) {
            *forgotten = 0;
        }
        if !is_needed(*fence) {
            *fence = 0;
        }
        if made.len() > CLIENTS_MAX
            && let Some(oldest) = (0..made.len()).min_by_key(|at| made[*at].0.number)
        {
            *forgotten = (*forgotten).max(made.remove(oldest).0.number);
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.made.is_empty() && self.forgotten | self.fence == 0
    }

    #[inline]
    pub(super) fn clear(&mut self) {
        self.made.clear();
        (self.forgotten, self.fence) = (0, 0);
    }

    /// Copies another memory into the buffer of this one.
    #[doc(hidden)]
    #[inline]
    pub fn copy_from(&mut self, other: &Memory) {
        self.made.clone_from(&other.made);
        (self.forgotten, self.fence) = (other.forgotten, other.fence);
    }
}

/// Whether a write may be made under this timestamp: keys remember it for as long.
#[must_use]
pub fn is_in_time(once: OnceId, stamp: Timestamp) -> bool {
    once.number.abs_diff(stamp.wall().0) <= COPIES_US
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_engine::model::{Dot, OriginId, WallMicros};

    /// An id of this client, first sent at this time.
    fn once(client: u64, number: u64) -> OnceId {
        OnceId { client, number }
    }

    fn version(micros: u64) -> Version {
        let stamp = Timestamp::new(WallMicros(micros), 0);
        (stamp, Dot { origin: OriginId(2), sequence: micros + 1 })
    }

    #[test]
    fn memory_keeps_only_the_last_write_of_each_client() {
        let memory = Memory::default().after(Some(once(1, 5)), version(10));
        let memory = memory.after(Some(once(2, 5)), version(20)).after(None, version(30));
        assert_eq!(memory.earlier(once(1, 5)), Earlier::Made(version(10)));
        assert_eq!(memory.earlier(once(1, 6)), Earlier::Never);
        assert_eq!(memory.earlier(once(1, 4)), Earlier::Forgotten);
        assert_eq!(memory.earlier(once(3, 1)), Earlier::Never);
        let later = memory.after(Some(once(1, 6)), version(40));
        assert_eq!(later.earlier(once(1, 5)), Earlier::Forgotten);
        assert_eq!(later.earlier(once(2, 5)), Earlier::Made(version(20)));
    }

    #[test]
    fn evicted_id_is_never_treated_as_new() {
        let mut memory = Memory::default();
        for client in 1..=CLIENTS_MAX as u64 + 3 {
            memory = memory.after(Some(once(client, client)), version(client));
        }
        assert_eq!(memory.made.len(), CLIENTS_MAX);
        for client in 1..=3 {
            assert_eq!(memory.earlier(once(client, client)), Earlier::Forgotten);
        }
        assert_eq!(memory.earlier(once(4, 4)), Earlier::Made(version(4)));
        // A write sent later than all that were forgotten is new, and so is the next one of a known client.
        assert_eq!(memory.earlier(once(99, 4)), Earlier::Never);
        assert_eq!(memory.earlier(once(4, 5)), Earlier::Never);
    }

    #[test]
    fn write_is_remembered_for_the_whole_retry_window() {
        let first = once(1, 7);
        let memory = Memory::default().after(Some(first), version(7));
        for (stamp, is_known) in [(7 + COPIES_US, true), (8 + COPIES_US, false)] {
            let later = memory.after(None, version(stamp));
            assert_eq!(later != Memory::default(), is_known);
            assert_eq!(is_in_time(first, version(stamp).0), is_known);
        }
        assert!(!is_in_time(once(1, 8 + COPIES_US), version(7).0), "a clock that is far ahead");
    }
}
