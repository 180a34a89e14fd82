//! Deduplication of writes by id: a retry is answered like the first attempt and not executed again.
//!
//! The ids are a part of the key's value ([`super::value`]): as durable and as consistent as it is,
//! whichever node proposes next and wherever the record is moved. A client has one write in flight for
//! each client number that it uses, and a greater `number` for each next one (the slots of NFS 4.1, RFC
//! 5661, 2.10.6); so a key remembers only the last write of each client. For an increment, it also remembers the sum.
//!
//! Invariant: a write that may have been made and forgotten is never taken for new, whatever clocks
//! show. A write is made only under a timestamp near the time in its id, and an entry is dropped when
//! the key's timestamps have passed that; of those dropped earlier, for lack of space, the greatest
//! `number` is kept, and no unknown write below it is made. Clocks matter where a deleted key itself
//! has been purged: that is [`KEPT_MS`] after its deletion, and they may be off by a third of it.

use annulus_engine::model::{Timestamp, WallMicros};
use annulus_net::wire::fields::OnceId;

use super::Version;

/// Number of clients whose last write a key remembers.
pub const CLIENTS_MAX: usize = 16;
/// Most increments that a key remembers. Beyond [`CLIENTS_MAX`], it keeps only those of the last [`RECENT_SUM_US`].
pub(super) const SUMS_MAX: usize = 255;
/// Most increments with an id in one proposal. None of them displaces another one.
#[doc(hidden)]
pub const PROPOSED_SUMS_MAX: usize = SUMS_MAX / 2;
/// Longer than a call's default timeout, and short enough that a quiet counter stays small.
const RECENT_SUM_US: u64 = 3_000_000;
/// How far the timestamp of a write may be from the time in its id, in microseconds: retries are
/// answered for as long.
pub const COPIES_US: u64 = 30_000_000;
/// How far the time in an id may be ahead when its write arrives, in microseconds: twice the allowed clock offset.
#[doc(hidden)]
pub const LEAD_US_MAX: u64 = 1_000_000;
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

/// An increment that was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sum {
    pub(super) id: OnceId,
    pub(super) version: Version,
    pub(super) value: i64,
}

/// The idempotency keys of a key's recent writes. An empty one means that no write was made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// The last write of each client, in the order in which they were made.
    pub(super) made: Vec<(OnceId, Version)>,
    /// The same for the clients whose last write was an increment.
    pub(super) sums: Vec<Sum>,
    /// The greatest `number` of those dropped for lack of space.
    pub(super) forgotten: u64,
    /// The greatest `number` of a stored refusal. No write at or below it that expects an absent key is made any more.
    pub(super) fence: u64,
}

impl Memory {
    /// Whether a write was made before.
    #[must_use]
    pub fn earlier(&self, once: OnceId) -> Earlier {
        let sums = self.sums.iter().map(|sum| (sum.id, sum.version));
        match self.made.iter().copied().chain(sums).find(|(id, _)| id.client == once.client) {
            Some((id, version)) if id.number == once.number => Earlier::Made(version),
            Some((id, _)) if id.number < once.number => Earlier::Never,
            None if once.number > self.forgotten => Earlier::Never,
            _ => Earlier::Forgotten,
        }
    }

    /// The result of the increment that was made as this version.
    #[doc(hidden)]
    #[must_use]
    pub fn sum_of(&self, version: Version) -> Option<i64> {
        self.sums.iter().find(|sum| sum.version == version).map(|sum| sum.value)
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
        self.forget_before(once, version);
        let Memory { made, forgotten, .. } = self;
        made.extend(once.map(|once| (once, version)));
        if made.len() > CLIENTS_MAX
            && let Some(oldest) = (0..made.len()).min_by_key(|at| made[*at].0.number)
        {
            *forgotten = (*forgotten).max(made.remove(oldest).0.number);
        }
    }

    /// Changes it to the memory after an increment with this result.
    #[doc(hidden)]
    pub fn add_sum(&mut self, id: OnceId, version: Version, value: i64) {
        self.forget_before(Some(id), version);
        self.sums.push(Sum { id, version, value });
        self.trim_sums(version);
    }

    /// Drops what is not needed from this write on.
    #[inline]
    fn forget_before(&mut self, once: Option<OnceId>, version: Version) {
        let is_needed = |number: u64| number >= version.0.wall().0.saturating_sub(COPIES_US);
        let is_kept =
            |id: &OnceId| is_needed(id.number) && once.is_none_or(|once| once.client != id.client);
        self.made.retain(|(id, _)| is_kept(id));
        if !self.sums.is_empty() {
            self.sums.retain(|sum| is_kept(&sum.id));
            self.trim_sums(version);
        }
        if !is_needed(self.forgotten) {
            self.forgotten = 0;
        }
        if !is_needed(self.fence) {
            self.fence = 0;
        }
    }

    fn trim_sums(&mut self, (now, _): Version) {
        let count = self.sums.len();
        let is_old = |sum: &Sum| sum.version.0.wall().0 + RECENT_SUM_US < now.wall().0;
        let old = self.sums.partition_point(is_old).min(count.saturating_sub(CLIENTS_MAX));
        let dropped = self.sums.drain(..old.max(count.saturating_sub(SUMS_MAX)));
        self.forgotten = dropped.map(|sum| sum.id.number).fold(self.forgotten, u64::max);
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.made.is_empty() && self.sums.is_empty() && self.forgotten | self.fence == 0
    }

    #[inline]
    pub(super) fn clear(&mut self) {
        self.made.clear();
        self.sums.clear();
        (self.forgotten, self.fence) = (0, 0);
    }

    /// Copies another memory into the buffer of this one.
    #[doc(hidden)]
    #[inline]
    pub fn copy_from(&mut self, other: &Memory) {
        self.made.clone_from(&other.made);
        self.sums.clear();
        if !other.sums.is_empty() {
            self.sums.extend_from_slice(&other.sums);
        }
        (self.forgotten, self.fence) = (other.forgotten, other.fence);
    }
}

/// Whether a write may be made under this timestamp: keys remember it for as long.
#[must_use]
pub fn is_in_time(once: OnceId, stamp: Timestamp) -> bool {
    once.number.abs_diff(stamp.wall().0) <= COPIES_US
}

/// Whether the time in the id is too far ahead for a write that arrives at `present`. If the write were made, its retry
/// could not be told from a new write after a truncation.
#[doc(hidden)]
#[inline]
#[must_use]
pub fn is_early(once: OnceId, present: WallMicros) -> bool {
    once.number.saturating_sub(present.0) > LEAD_US_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_engine::model::{Dot, OriginId};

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
    fn busy_counter_remembers_more_clients_for_a_while_and_never_repeats_a_dropped_one() {
        let (mut memory, clients) = (Memory::default(), 1..=300);
        for client in clients.clone() {
            memory.add_sum(once(client, client), version(client), -client.cast_signed());
        }
        let check = |memory: &Memory, kept: usize| {
            for client in clients.clone() {
                let is_kept = client > 300 - kept as u64;
                let earlier =
                    if is_kept { Earlier::Made(version(client)) } else { Earlier::Forgotten };
                assert_eq!(memory.earlier(once(client, client)), earlier);
                assert_eq!(memory.sum_of(version(client)), is_kept.then(|| -client.cast_signed()));
            }
        };
        check(&memory, SUMS_MAX);
        memory.add(None, version(2 * RECENT_SUM_US));
        check(&memory, CLIENTS_MAX);
        memory.add(Some(once(300, 301)), version(3 * RECENT_SUM_US));
        assert_eq!(memory.earlier(once(300, 300)), Earlier::Forgotten);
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
