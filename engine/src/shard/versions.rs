//! Assigns versions to a shard's writes: clock, sequences, partition generations, and the ceiling
//! that keeps the first two from ever going backwards.
//!
//! Invariant: a timestamp above the reserved ceiling is used only after the log has accepted a
//! higher ceiling, and a sequence above it only after that ceiling is durable: a write is sent to
//! other replicas, and in `periodic` mode acknowledged to the client, before it is on this disk,
//! and a dot must never be issued twice. So sequences are reserved at startup, and again when half
//! of them are used up. After a restart both begin above the ceiling, whatever was lost; only after
//! a clean close, when nothing can have been lost, the sequences of a replica continue without a
//! gap.

use std::collections::VecDeque;
use std::num::NonZeroU64;

use crate::log::{Control, Lsn};
use crate::model::internal::PartitionSet;
use crate::model::partition_table::PartitionTable;
use crate::model::timestamp::HybridClock;
use crate::model::{NamespaceId, PartitionId, RecordRef, Timestamp, Token, WallMicros};
use crate::replicas::FIRST_INCARNATION;

/// How far timestamps are reserved in advance, in microseconds.
const STAMP_RESERVE_US: u64 = 250_000;
/// The same for a timestamp that is ahead of the wall clock, in microseconds.
const STAMP_RESERVE_MIN_US: u64 = 10_000;
/// Number of sequences reserved at a time: more than are used for one key while the disk syncs. It
/// doubles for each reservation that is still in progress, so that a slow disk does not block a hot
/// key. Each start after a crash skips as many.
const SEQUENCE_RESERVE: u64 = 1 << 16;
const SEQUENCE_DOUBLINGS_MAX: usize = 4;
/// Minimum reservation, independent of the clock. Larger ones must not run ahead of it, because a
/// data directory that replaces a lost one starts at the microsecond in which it was created.
const SEQUENCE_RESERVE_MIN: u64 = 1 << 12;

/// The sequences of one partition.
#[derive(Clone, Copy, Debug)]
struct Sequences {
    /// The last sequence issued.
    last: u64,
    /// The last sequence when this boot epoch, or the partition generation, began: unseen sequences
    /// up to there will never be written here.
    start: u64,
    /// The partition generation under which writes are logged.
    incarnation: u32,
    /// Whether none of the sequences up to `start` was ever used.
    is_unused: bool,
    /// The sequences from this one up to `start` were unseen when they were declared void.
    void_start: Option<NonZeroU64>,
}

impl Sequences {
    fn after(sequence: u64, incarnation: u32) -> Sequences {
        Sequences {
            last: sequence,
            start: sequence,
            incarnation,
            is_unused: false,
            void_start: None,
        }
    }
}

/// Clock and sequences of one shard.
#[derive(Debug)]
pub(crate) struct Versions {
    pub(crate) clock: HybridClock,
    /// The ring has `2^partition_bits` partitions.
    partition_bits: u32,
    partitions: PartitionTable<Sequences>,
    /// Partitions whose missing sequences up to `start` are ignored. They include all those of other shards.
    forgotten: PartitionSet,
    /// This boot epoch uses timestamps above it.
    floor: Timestamp,
    ceiling_stamp: Timestamp,
    ceiling_sequence: u64,
    /// Beyond this sequence, more are reserved.
    low_sequence: u64,
    /// The greatest timestamp and sequence ceilings that are durable in the log.
    durable: (Timestamp, u64),
    /// Ceilings that are not durable yet, with their log records.
    reserved: VecDeque<(Lsn, Timestamp, u64)>,
}

impl Versions {
    /// Continues above the ceilings of earlier boot epochs, for a ring of `2^partition_bits`.
    pub(crate) fn starting_above(stamp: Timestamp, sequence: u64, partition_bits: u32) -> Versions {
        Versions {
            clock: HybridClock::starting_above(stamp),
            partition_bits,
            partitions: PartitionTable::new(Sequences::after(sequence, FIRST_INCARNATION)),
            forgotten: PartitionSet::default(),
            floor: stamp,
            ceiling_stamp: stamp,
            ceiling_sequence: sequence,
            low_sequence: sequence,
            durable: (stamp, sequence),
            reserved: VecDeque::new(),
        }
    }

    /// The next sequence of a partition. Only [`Versions::issue`] uses it up, so a write that the
    /// log refused leaves no gap.
    #[inline]
    pub(crate) fn next_sequence(&self, partition: PartitionId) -> u64 {
        self.partitions.get(partition).last + 1
    }

    /// Prefetches what a write of the partition needs.
    #[inline]
    pub(crate) fn prefetch(&self, partition: PartitionId) {
        crate::prefetch::value(self.partitions.get(partition));
    }

    /// Marks sequences up to this one as used.
    #[inline]
    pub(crate) fn issue(&mut self, partition: PartitionId, sequence: u64) {
        let slot = &mut self.partitions.get_mut(partition).last;
        *slot = (*slot).max(sequence);
    }

    /// Continues a partition after this sequence, although the ceiling is higher.
    pub(crate) fn continue_from(&mut self, partition: PartitionId, sequence: u64) {
        let entry = self.partitions.get_mut(partition);
        (entry.last, entry.start) = (sequence, sequence);
    }

    /// The same for all partitions.
    pub(crate) fn continue_all_from(&mut self, sequence: u64) {
        self.partitions.change_all(|entry| (entry.last, entry.start) = (sequence, sequence));
    }

    /// The sequence up to which this origin will not write the unseen ones any more, and a
    /// timestamp below those of all later writes.
    pub(crate) fn void_end(&self, partition: PartitionId) -> (u64, Timestamp) {
        (self.partitions.get(partition).start, self.floor)
    }

    /// Records that no sequence from `first` up to [`Versions::void_end`] has a record here.
    pub(crate) fn note_void(&mut self, partition: PartitionId, first: u64) {
        self.partitions.get_mut(partition).void_start = NonZeroU64::new(first);
    }

    /// That sequence, once the gap of this boot epoch has been declared void.
    pub(crate) fn void_start(&self, partition: PartitionId) -> Option<u64> {
        self.partitions.get(partition).void_start.map(NonZeroU64::get)
    }

    /// Records that nobody has any write of this origin up to [`Versions::void_end`].
    pub(crate) fn note_unused(&mut self, partition: PartitionId) {
        self.partitions.get_mut(partition).is_unused = true;
    }

    /// Whether nobody has any write of this origin up to [`Versions::void_end`].
    pub(crate) fn is_unused(&self, partition: PartitionId) -> bool {
        self.partitions.get(partition).is_unused
    }

    /// Ignores what is missing in a partition.
    pub(crate) fn forget_gap(&mut self, partition: PartitionId) {
        self.forgotten.insert(partition);
    }

    /// Whether what is missing in a partition is ignored.
    pub(crate) fn is_forgotten(&self, partition: PartitionId) -> bool {
        self.forgotten.contains(partition)
    }

    /// The partition generation under which the partition's writes are logged.
    #[inline]
    pub(crate) fn incarnation(&self, partition: PartitionId) -> u32 {
        self.partitions.get(partition).incarnation
    }

    /// Starts a new partition generation.
    pub(crate) fn begin(&mut self, partition: PartitionId, incarnation: u32) {
        let entry = self.partitions.get_mut(partition);
        *entry = Sequences::after(entry.last, incarnation);
        self.forgotten.remove(partition);
    }

    /// Splits each partition; both halves continue from the same numbers.
    pub(crate) fn split(&mut self) {
        self.partitions.split(self.partition_bits);
        self.forgotten.split();
        self.partition_bits += 1;
    }

    /// The last sequence issued for a partition.
    pub(crate) fn last_sequence(&self, partition: PartitionId) -> u64 {
        self.partitions.get(partition).last
    }

    /// The control record that must precede a write with this timestamp and sequence, if any; once
    /// the log has accepted it, call [`Versions::reserved`].
    #[inline]
    pub(crate) fn ceiling_to_reserve(
        &self,
        stamp: Timestamp,
        sequence: u64,
        wall: WallMicros,
    ) -> Option<Control<'static>> {
        let is_low = sequence > self.low_sequence;
        if stamp <= self.ceiling_stamp && !is_low {
            return None;
        }
        // Relative to the wall clock, not to the timestamp: each restart begins at the last
        // ceiling, and a shard that restarts repeatedly must not run further and further ahead.
        let ahead = wall.0 + STAMP_RESERVE_US;
        let least = stamp.wall().0 + STAMP_RESERVE_MIN_US;
        let timestamp = Timestamp::new(WallMicros(ahead.max(least)), 0).max(self.ceiling_stamp);
        let sequence = if is_low {
            let wanted = SEQUENCE_RESERVE << self.reserved.len().min(SEQUENCE_DOUBLINGS_MAX);
            let room = wall.0.saturating_sub(sequence).max(SEQUENCE_RESERVE_MIN);
            sequence + wanted.min(room)
        } else {
            self.ceiling_sequence
        };
        Some(Control::Ceiling { timestamp, sequence })
    }

    /// Call when the log has accepted this ceiling, as this record. Returns whether it reserves
    /// more sequences.
    pub(crate) fn reserved(&mut self, ceiling: Control<'_>, at: Lsn) -> bool {
        let Control::Ceiling { timestamp, sequence } = ceiling else { return false };
        let more = sequence.saturating_sub(self.ceiling_sequence);
        if more > 0 {
            self.low_sequence = sequence - more / 2;
        }
        self.ceiling_stamp = timestamp;
        self.ceiling_sequence = sequence;
        self.reserved.push_back((at, timestamp, sequence));
        more > 0
    }

    /// Updates the durable ceilings: the log is durable up to this record.
    #[inline]
    pub(crate) fn settle(&mut self, durable: Lsn) {
        while let Some((at, stamp, sequence)) = self.reserved.front()
            && *at <= durable
        {
            self.durable = (*stamp, *sequence);
            self.reserved.pop_front();
        }
    }

    /// After any crash, own timestamps and sequences are above these.
    pub(crate) fn durable_ceilings(&self) -> (Timestamp, u64) {
        self.durable
    }

    /// The greatest sequence used in any partition.
    pub(crate) fn greatest_sequence(&self) -> u64 {
        let stored = self.partitions.all_stored(self.partition_bits).map(|(_, entry)| entry.last);
        stored.fold(self.partitions.blank().last, u64::max)
    }

    /// Raises the ceilings above those of another instance of the shard.
    pub(crate) fn raise(&mut self, stamp: Timestamp, sequence: u64) {
        let stamp = stamp.max(self.ceiling_stamp);
        let sequence = sequence.max(self.ceiling_sequence);
        let fresh = Versions::starting_above(stamp, sequence, self.partition_bits);
        self.partitions = std::mem::replace(self, fresh).partitions;
        self.skip_to(sequence);
    }

    /// Continues all partitions after this sequence, which is at or above every used one.
    pub(crate) fn skip_to(&mut self, sequence: u64) {
        self.partitions.change_all(|entry| *entry = Sequences::after(sequence, entry.incarnation));
    }

    /// The current ceiling, to be written again before the log drops the record that set it.
    pub(crate) fn ceiling(&self) -> Control<'static> {
        Control::Ceiling { timestamp: self.ceiling_stamp, sequence: self.ceiling_sequence }
    }
}

/// Writes that are logged but not visible, and when each token was last written. Tokens are those of
/// [`Token::for_key`], so that the items of a group do not wait for each other.
#[derive(Debug)]
pub(crate) struct Unsettled {
    /// The latest writes without a gap, so a write's number gives its position.
    waiting: VecDeque<UnsettledWrite>,
    /// Those with a timestamp of this shard, in the order of their timestamps.
    own: VecDeque<(Lsn, Timestamp)>,
    /// Number of writes so far.
    count: u64,
    /// The number of the latest write: `count`, wrapped around.
    number: u32,
    /// The number of the latest write to each slot of remixed tokens.
    latest: Box<[u32; 1 << SLOT_BITS]>,
}

#[derive(Debug)]
struct UnsettledWrite {
    lsn: Lsn,
    token: Token,
    namespace: NamespaceId,
    /// The number of the previous write to the same slot.
    previous: u32,
}

const SLOT_BITS: u32 = 10;

impl Unsettled {
    pub(crate) fn new() -> Unsettled {
        Unsettled {
            waiting: VecDeque::new(),
            own: VecDeque::new(),
            count: 0,
            number: 0,
            latest: Box::new([0; 1 << SLOT_BITS]),
        }
    }

    /// Records an append, of an own or a received write; removes those that are visible.
    #[inline]
    pub(crate) fn push(&mut self, lsn: Lsn, record: &RecordRef<'_>, is_own: bool, visible: Lsn) {
        let token = record.token.for_key(record.namespace, record.key);
        self.count += 1;
        self.number = self.number.wrapping_add(1);
        let previous = std::mem::replace(&mut self.latest[token.slot(SLOT_BITS)], self.number);
        self.settle(visible);
        debug_assert!(lsn > visible || self.waiting.is_empty(), "writes become visible in order");
        if lsn > visible {
            self.waiting.push_back(UnsettledWrite {
                lsn,
                token,
                namespace: record.namespace,
                previous,
            });
            if is_own {
                self.own.push_back((lsn, record.timestamp));
            }
        }
    }

    #[inline]
    fn settle(&mut self, visible: Lsn) {
        // `own` is a part of `waiting`.
        if self.waiting.front().is_some_and(|oldest| oldest.lsn <= visible) {
            self.waiting.drain(..self.waiting.partition_point(|write| write.lsn <= visible));
            self.own.drain(..self.own.partition_point(|(lsn, _)| *lsn <= visible));
        }
    }

    /// Number of writes since the shard was opened.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// The timestamp of the oldest own write that is not visible.
    #[inline]
    pub(crate) fn oldest(&mut self, visible: Lsn) -> Option<Timestamp> {
        self.settle(visible);
        self.own.front().map(|(_, timestamp)| *timestamp)
    }

    /// The last write of the token that may not be visible, in one namespace or in any.
    #[inline]
    pub(crate) fn last_of(&self, token: Token, namespace: Option<NamespaceId>) -> Option<Lsn> {
        let (mut number, mut end) = (self.writes_of(token), self.waiting.len());
        loop {
            let age = self.number.wrapping_sub(number) as usize;
            // A number from before a wrap-around may point anywhere, so the search only moves backwards.
            end = self.waiting.len().checked_sub(age + 1).filter(|at| *at < end)?;
            let write = &self.waiting[end];
            if write.token == token && namespace.is_none_or(|it| it == write.namespace) {
                return Some(write.lsn);
            }
            number = write.previous;
        }
    }

    /// Whether a write of a matching token is not visible.
    pub(crate) fn has(&self, visible: Lsn, mut is_wanted: impl FnMut(Token) -> bool) -> bool {
        self.waiting.iter().any(|write| write.lsn > visible && is_wanted(write.token))
    }

    /// A number that changes with each write of the token (and of a few others).
    #[inline]
    pub(crate) fn writes_of(&self, token: Token) -> u32 {
        self.latest[token.slot(SLOT_BITS)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Dot, Kind, Value};

    #[test]
    fn ceiling_is_reserved_once_before_it_is_reached() {
        let mut versions = Versions::starting_above(Timestamp::ZERO, 0, 4);
        let stamp = versions.clock.tick(WallMicros(1000));
        let sequence = versions.next_sequence(PartitionId(3));
        versions.issue(PartitionId(3), sequence);
        let ceiling = versions
            .ceiling_to_reserve(stamp, sequence, WallMicros(1000))
            .expect("the first write");
        let Control::Ceiling { timestamp, sequence: reserved } = ceiling else {
            panic!("a ceiling, not {ceiling:?}");
        };
        assert!(timestamp > stamp && reserved > sequence);
        versions.reserved(ceiling, Lsn(7));
        let stamp = versions.clock.tick(WallMicros(1001));
        let sequence = versions.next_sequence(PartitionId(3));
        assert_eq!(versions.ceiling_to_reserve(stamp, sequence, WallMicros(1001)), None);
        versions.settle(Lsn(6));
        assert_eq!(versions.durable_ceilings(), (Timestamp::ZERO, 0));
        versions.settle(Lsn(7));
        assert_eq!(versions.durable_ceilings(), (timestamp, reserved));
        let half = reserved / 2 + 2;
        assert!(versions.ceiling_to_reserve(stamp, half, WallMicros(1001)).is_some());

        let mut restarted = Versions::starting_above(timestamp, reserved, 4);
        assert!(restarted.clock.tick(WallMicros(0)) > timestamp);
        assert_eq!(restarted.next_sequence(PartitionId(5)), reserved + 1);
    }

    #[test]
    fn repeated_restarts_do_not_push_the_clock_ahead() {
        let (mut floor, mut sequence) = (Timestamp::ZERO, 0);
        let wall = WallMicros(7_000_000);
        for _ in 0..20 {
            let mut versions = Versions::starting_above(floor, sequence, 4);
            let stamp = versions.clock.tick(wall);
            let next = versions.next_sequence(PartitionId(0));
            let ceiling = versions.ceiling_to_reserve(stamp, next, wall).expect("a new life");
            versions.reserved(ceiling, Lsn(1));
            (floor, sequence) = (versions.ceiling_stamp, versions.ceiling_sequence);
        }
        assert!(floor.wall().0 <= wall.0 + STAMP_RESERVE_US + 20 * STAMP_RESERVE_MIN_US);
    }

    fn record(token: u64, stamp: u64) -> RecordRef<'static> {
        RecordRef {
            token: Token(token),
            namespace: NamespaceId(0),
            incarnation: 1,
            kind: Kind::Put,
            dot: Dot::default(),
            timestamp: Timestamp(stamp),
            expiry_ms: 0,
            key: b"k",
            value: Value::EMPTY,
        }
    }

    #[test]
    fn pending_writes_are_tracked_until_visible() {
        let mut unsettled = Unsettled::new();
        let before = unsettled.writes_of(Token(7));
        unsettled.push(Lsn(1), &record(7, 10), true, Lsn(0));
        unsettled.push(Lsn(2), &record(9, 4), false, Lsn(0));
        assert_eq!(unsettled.oldest(Lsn(0)), Some(Timestamp(10)));
        let namespace = record(7, 10).namespace;
        assert_eq!(unsettled.last_of(Token(7), Some(namespace)), Some(Lsn(1)));
        assert_eq!(unsettled.last_of(Token(7), Some(NamespaceId(namespace.0 + 8))), None);
        assert_ne!(unsettled.writes_of(Token(7)), before);
        unsettled.push(Lsn(3), &record(9, 12), true, Lsn(2));
        assert_eq!(unsettled.oldest(Lsn(2)), Some(Timestamp(12)));
        assert_eq!(unsettled.last_of(Token(7), None), None);
        assert_eq!(unsettled.last_of(Token(9), None), Some(Lsn(3)));
    }

    #[test]
    fn last_write_is_found_among_more_writes_than_slots_and_across_a_wrap_around() {
        const TOKENS: u64 = 3000;
        const WAITING: u64 = 2500;
        let mut unsettled = Unsettled { number: u32::MAX - 5000, ..Unsettled::new() };
        let mut last = vec![0; 3000];
        for lsn in 1..=6000u64 {
            let token = lsn * lsn % 7919 % TOKENS;
            unsettled.push(Lsn(lsn), &record(token, lsn), false, Lsn(lsn.saturating_sub(WAITING)));
            last[usize::try_from(token).unwrap()] = lsn;
        }
        for (token, lsn) in (0..).zip(last) {
            let expected = (lsn > 6000 - WAITING).then_some(Lsn(lsn));
            assert_eq!(unsettled.last_of(Token(token), None), expected, "token {token}");
        }
    }
}
