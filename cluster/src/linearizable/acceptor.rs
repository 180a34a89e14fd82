//! The promises of a shard as a replica of keys.
//!
//! Invariant: once a ballot is promised for a key, no record below it is merged, except those known to
//! be chosen. Promises are in memory and lost in a crash: they are sent only when a ceiling on disk is
//! not below them, and a restart begins with that ceiling as the [floor](Promises::new). Where there
//! are too many, the oldest are merged into the floor of their partition; that is never wrong, only
//! stricter. What a key holds on disk is not known here: the caller reads it between [`Promises::prepare`]
//! and [`Promises::grant`].
//!
//! An ACCEPT may request the next promise with it: all ballots up to some timestamp are then reserved
//! for its proposer, which needs no ASK for its next writes. Those writes do not extend that limit: a
//! proposer that is refused because of it knows which ballot will succeed.

use std::collections::BTreeSet;

use annulus_engine::model::partition_table::PartitionTable;
use annulus_engine::model::{PartitionId, RecordRef, Timestamp, Token, TokenRange};

use super::key_token::KeyToken;
use super::latest::Latest;
use super::offer::RetryWindow;
use crate::member::NodeId;

/// Most promises of a shard that are kept individually.
pub const PROMISES_MAX: usize = 16 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Promise {
    /// Nothing up to it is accepted from other proposers.
    ballot: Timestamp,
    /// The proposer that it was made to.
    proposer: NodeId,
    /// The least ballot that is accepted from the proposer: the promised one, or any after its last write.
    from: Timestamp,
    /// The proposer was sent what the key holds: ACCEPT may follow.
    is_granted: bool,
}

impl Promise {
    fn accepts(&self, ballot: Timestamp, proposer: NodeId) -> bool {
        let is_promised = (self.from..=self.ballot).contains(&ballot);
        self.is_granted && self.proposer == proposer && is_promised
    }

    /// The greatest ballot that is refused to this proposer.
    fn against(&self, proposer: NodeId) -> Timestamp {
        let is_kept = self.is_granted && self.from < self.ballot;
        if is_kept && self.proposer == proposer { Timestamp(self.from.0 - 1) } else { self.ballot }
    }
}

/// The floors of one partition.
#[derive(Clone, Copy, Debug, Default)]
struct Floors {
    promised: Timestamp,
    purged: Timestamp,
}

/// The ballots that a shard has promised for its keys.
#[derive(Clone, Debug)]
pub struct Promises {
    partition_bits: u32,
    floor: Timestamp,
    floors: PartitionTable<Floors>,
    /// The greatest promised floor of any partition. Most ballots are above it, and need no look at `floors`.
    floor_max: Timestamp,
    /// The same for the purge floors.
    purged_max: Timestamp,
    /// No further ballot up to this is promised. Unlike the floors, it does not hold back late records.
    retired: Timestamp,
    held: Latest<Promise>,
    /// The range that is being rebuilt, and the keys in it that were granted since it was fenced.
    watch: Option<(TokenRange, BTreeSet<KeyToken>)>,
    retry_window: RetryWindow,
}

impl Promises {
    /// After a start: everything up to `floor` may have been promised before it.
    #[must_use]
    pub fn new(partition_bits: u32, floor: Timestamp) -> Promises {
        Promises {
            partition_bits,
            floor,
            floors: PartitionTable::default(),
            floor_max: floor,
            purged_max: Timestamp::ZERO,
            retired: Timestamp::ZERO,
            held: Latest::new(PROMISES_MAX),
            watch: None,
            retry_window: RetryWindow::new(floor),
        }
    }

    /// Splits each partition in two: both halves inherit its floors.
    pub fn split(&mut self) {
        self.floors.split(self.partition_bits);
        self.partition_bits += 1;
    }

    /// The same, empty, with another limit on the promises that are kept.
    #[must_use]
    pub fn with_most(self, most: usize) -> Promises {
        Promises { held: Latest::new(most), ..self }
    }

    /// The ballot up to which everything counts as promised in the token's partition.
    #[must_use]
    pub fn floor_of(&self, token: Token) -> Timestamp {
        self.floor.max(self.floors_of(token).promised)
    }

    /// The proposer to which the key's ballots are promised beyond this timestamp.
    #[doc(hidden)]
    #[must_use]
    pub fn reserved_for(&self, key: KeyToken, after: Timestamp) -> Option<NodeId> {
        self.held.get(key).filter(|it| it.ballot > after).map(|it| it.proposer)
    }

    /// Refuses ballots of a partition up to `floor` from here on.
    pub fn raise(&mut self, partition: PartitionId, floor: Timestamp) {
        self.floor_max = self.floor_max.max(floor);
        let floors = self.floors.get_mut(partition);
        floors.promised = floors.promised.max(floor);
    }

    /// Promises no further ballot up to `last`, for any key.
    #[doc(hidden)]
    pub fn retire(&mut self, last: Timestamp) {
        self.retired = self.retired.max(last);
    }

    /// Raises the purge floor of a partition: dead records at or below it may be removed.
    pub fn purge(&mut self, partition: PartitionId, floor: Timestamp) {
        self.purged_max = self.purged_max.max(floor);
        let floors = self.floors.get_mut(partition);
        floors.purged = floors.purged.max(floor);
    }

    /// The purge floor of the token's partition: dead records at or below it may be gone.
    #[must_use]
    pub fn purged_of(&self, token: Token) -> Timestamp {
        self.floors_of(token).purged
    }

    /// Reserves a ballot: nothing below it is merged from here on. To be granted when what the key holds has
    /// been read.
    ///
    /// # Errors
    /// The ballot that was promised; nothing changed.
    pub fn prepare(
        &mut self,
        key: KeyToken,
        ballot: Timestamp,
        proposer: NodeId,
    ) -> Result<(), Timestamp> {
        self.check_new(key, ballot, proposer)?;
        self.put(key, Promise { ballot, proposer, from: ballot, is_granted: false });
        Ok(())
    }

    /// Checks that an offer may be promised and accepted in one step. The caller then either appends the record at once and
    /// calls [`Promises::accepted_record`], or [prepares](Promises::prepare) the ballot while it reads the key.
    ///
    /// # Errors
    /// A ballot that the offer had to exceed.
    #[doc(hidden)]
    #[inline]
    pub fn admit_offer(
        &mut self,
        key: KeyToken,
        ballot: Timestamp,
        proposer: NodeId,
    ) -> Result<(), Timestamp> {
        self.check_new(key, ballot, proposer)?;
        // A delayed offer would bring back a key whose later tombstone is purged.
        if ballot <= self.purged_max && ballot <= self.purged_of(key.in_partition()) {
            return Err(self.purged_of(key.in_partition()));
        }
        if self.watch.is_some() {
            self.note_watched(key);
        }
        Ok(())
    }

    /// As [`Promises::accepted`]. It also notes the record's idempotency keys, which blind offers must keep.
    #[doc(hidden)]
    #[inline]
    pub fn accepted_record(&mut self, record: &RecordRef<'_>, proposer: NodeId, until: Timestamp) {
        self.accepted(KeyToken::of(record), record.timestamp, proposer, until);
        self.retry_window.note(record);
    }

    /// The same for [`Promises::merged`].
    #[doc(hidden)]
    #[inline]
    pub fn merged_record(&mut self, record: &RecordRef<'_>) {
        self.merged(KeyToken::of(record), record.timestamp);
        self.retry_window.note(record);
    }

    /// A single node has added an idempotency key with this number to a record, without a promise.
    #[doc(hidden)]
    #[inline]
    pub fn note_number(&mut self, number: u64, timestamp: Timestamp) {
        self.retry_window.note_number(number, timestamp);
    }

    /// A blind offer of this ballot may replace the records up to the result without reading them.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn forgotten_at(&self, ballot: Timestamp) -> Timestamp {
        self.retry_window.start(ballot)
    }

    /// Grants a ballot: what the key holds, including everything that the log had accepted, is below it and
    /// is sent with the promise. `false` if a greater one was requested meanwhile.
    #[must_use]
    pub fn grant(&mut self, key: KeyToken, ballot: Timestamp) -> bool {
        match self.held.get_mut(key) {
            Some(promise) if promise.ballot == ballot && promise.from == ballot => {
                promise.is_granted = true;
                if self.watch.is_some() {
                    self.note_watched(key);
                }
                true
            }
            _ => false,
        }
    }

    /// Whether to accept a record with this ballot from the proposer. Once the log has it, call
    /// [`Promises::accepted`].
    #[must_use]
    pub fn accepts(&self, key: KeyToken, ballot: Timestamp, proposer: NodeId) -> bool {
        self.held.get(key).is_some_and(|promise| promise.accepts(ballot, proposer))
    }

    /// Whether a record that is not known to be chosen may be merged into the replica. One that is promised
    /// to its proposer is a late ACCEPT.
    #[must_use]
    pub fn may_merge(&self, key: KeyToken, timestamp: Timestamp, proposer: NodeId) -> bool {
        self.check_above(key, timestamp, proposer).is_ok() || self.accepts(key, timestamp, proposer)
    }

    /// The log has an accepted record. Promises further ballots up to `until` to its proposer; none if that
    /// is not above it.
    pub fn accepted(
        &mut self,
        key: KeyToken,
        ballot: Timestamp,
        proposer: NodeId,
        until: Timestamp,
    ) {
        if until > ballot {
            let from = Timestamp(ballot.0 + 1);
            self.put(key, Promise { ballot: until, proposer, from, is_granted: true });
        } else {
            self.merged(key, ballot);
        }
    }

    /// The log has a record: ballots up to it are no longer accepted, which ends a promise that is not above
    /// it.
    pub fn merged(&mut self, key: KeyToken, timestamp: Timestamp) {
        let Some(promise) = self.held.get_mut(key) else { return };
        promise.from = promise.from.max(Timestamp(timestamp.0.saturating_add(1)));
        if promise.from > promise.ballot {
            self.held.take(key);
        }
    }

    /// Voids all promises: no ACCEPT for them is taken any more, and what is below them stays refused.
    pub fn bar(&mut self) {
        self.held.values_mut().for_each(|promise| promise.is_granted = false);
    }

    /// Refuses the ballots up to `floor` in a range of one partition, even those that were promised. An item is in the
    /// range if its group is.
    #[doc(hidden)]
    pub fn fence(&mut self, range: TokenRange, floor: Timestamp) {
        self.raise(range.first.partition(self.partition_bits), floor);
        for promise in self.held.values_in(range) {
            promise.from = promise.from.max(Timestamp(floor.0.saturating_add(1)));
        }
    }

    /// Fences every ballot that this replica has promised in the range, and returns the greatest. Once all replicas
    /// have fenced it, a record that relies on those promises is either on one of their disks, or will never exist.
    #[doc(hidden)]
    pub fn begin_watch(&mut self, range: TokenRange) -> Timestamp {
        let floor = self.floor_of(range.first);
        let floor = self.held.values_in(range).map(|it| it.ballot).fold(floor, Timestamp::max);
        self.fence(range, floor);
        self.watch = Some((range, BTreeSet::new()));
        floor
    }

    /// Whether no ballot of the key was granted since [`Promises::begin_watch`]. If so, a ballot that is only prepared
    /// will not be granted either, because its read may miss the record that the caller now stores.
    #[doc(hidden)]
    #[must_use]
    pub fn keep_unpromised(&mut self, token: Token, key: KeyToken) -> bool {
        let is_unpromised = self
            .watch
            .as_ref()
            .is_some_and(|(range, granted)| range.contains(token) && !granted.contains(&key));
        if is_unpromised && let Some(ballot) = self.held.get(key).map(|it| it.ballot) {
            self.held.take(key);
            self.raise(token.partition(self.partition_bits), ballot);
        }
        is_unpromised
    }

    /// From now on, any key counts as promised.
    #[doc(hidden)]
    pub fn end_watch(&mut self) {
        self.watch = None;
    }

    #[cold]
    fn note_watched(&mut self, key: KeyToken) {
        if let Some((_, granted)) = self.watch.as_mut().filter(|it| key.may_be_in(it.0)) {
            granted.insert(key);
        }
        self.watch.take_if(|it| it.1.len() > PROMISES_MAX);
    }

    /// Number of promises that are kept individually.
    #[must_use]
    pub fn len(&self) -> usize {
        self.held.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.held.len() == 0
    }

    /// Fails with the greatest ballot that is refused to the proposer, unless `ballot` is above it.
    fn check_above(
        &self,
        key: KeyToken,
        ballot: Timestamp,
        proposer: NodeId,
    ) -> Result<(), Timestamp> {
        let held = self.held.get(key);
        let held = held.map_or(Timestamp::ZERO, |promise| promise.against(proposer));
        if ballot > held.max(self.floor_max) {
            return Ok(());
        }
        let promised = self.floor_of(key.in_partition()).max(held);
        if ballot > promised { Ok(()) } else { Err(promised) }
    }

    #[inline]
    fn check_new(
        &self,
        key: KeyToken,
        ballot: Timestamp,
        proposer: NodeId,
    ) -> Result<(), Timestamp> {
        self.check_above(key, ballot, proposer)?;
        if ballot > self.retired { Ok(()) } else { Err(self.retired) }
    }

    fn put(&mut self, key: KeyToken, promise: Promise) {
        let (place, evicted) = self.held.put(key, || promise);
        let before = std::mem::replace(place, promise);
        if let Some(oldest) = evicted {
            self.raise(oldest.in_partition().partition(self.partition_bits), before.ballot);
        }
    }

    fn floors_of(&self, token: Token) -> Floors {
        *self.floors.get(token.partition(self.partition_bits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linearizable::key_token::tests::twins;

    const TOKEN: Token = Token(7);
    const T: KeyToken = KeyToken::raw(TOKEN.0);
    const P: NodeId = NodeId(1);
    const Q: NodeId = NodeId(2);

    fn promises() -> Promises {
        Promises::new(3, Timestamp(10))
    }

    #[test]
    fn acceptor_accepts_only_the_last_granted_ballot_once() {
        let mut promises = promises();
        assert_eq!(promises.prepare(T, Timestamp(10), P), Err(Timestamp(10)));
        assert_eq!(promises.prepare(T, Timestamp(11), P), Ok(()));
        assert!(!promises.accepts(T, Timestamp(11), P), "what the key holds was not told yet");
        assert!(promises.grant(T, Timestamp(11)));
        assert_eq!(promises.prepare(T, Timestamp(11), P), Err(Timestamp(11)));
        assert_eq!(promises.prepare(T, Timestamp(13), P), Ok(()));
        assert!(!promises.grant(T, Timestamp(11)) && !promises.accepts(T, Timestamp(11), P));
        assert!(promises.grant(T, Timestamp(13)) && promises.accepts(T, Timestamp(13), P));
        promises.merged(T, Timestamp(13));
        assert!(!promises.accepts(T, Timestamp(13), P) && promises.is_empty());
    }

    #[test]
    fn record_stored_behind_the_fence_voids_a_ballot_that_is_only_prepared() {
        let (mut promises, other) = (promises(), KeyToken::raw(8));
        promises.begin_watch(TokenRange { first: TOKEN, last: Token(8) });
        promises.prepare(T, Timestamp(20), P).unwrap();
        promises.prepare(other, Timestamp(21), P).unwrap();
        assert!(promises.grant(other, Timestamp(21)) && !promises.keep_unpromised(Token(8), other));
        assert!(promises.keep_unpromised(TOKEN, T) && !promises.grant(T, Timestamp(20)));
        assert_eq!(promises.prepare(T, Timestamp(20), P), Err(Timestamp(20)));
        assert!(promises.accepts(other, Timestamp(21), P));
    }

    #[test]
    fn promise_blocks_lower_merges_and_ends_at_a_higher_one() {
        let mut promises = promises();
        assert!(
            !promises.may_merge(T, Timestamp(10), Q) && promises.may_merge(T, Timestamp(11), Q)
        );
        promises.prepare(T, Timestamp(20), P).unwrap();
        assert!(
            !promises.may_merge(T, Timestamp(19), Q) && promises.may_merge(T, Timestamp(21), Q)
        );
        assert!(promises.grant(T, Timestamp(20)));
        promises.merged(T, Timestamp(21));
        assert!(!promises.accepts(T, Timestamp(20), P));
    }

    #[test]
    fn offer_must_exceed_promises_and_the_purge_floor_and_ends_lower_promises() {
        let mut promises = promises();
        promises.purge(TOKEN.partition(3), Timestamp(15));
        assert_eq!(promises.admit_offer(T, Timestamp(15), P), Err(Timestamp(15)));
        assert_eq!(promises.admit_offer(KeyToken::raw(u64::MAX), Timestamp(15), P), Ok(()));
        promises.begin_watch(TokenRange { first: TOKEN, last: TOKEN });
        promises.prepare(T, Timestamp(20), Q).unwrap();
        assert_eq!(promises.admit_offer(T, Timestamp(19), P), Err(Timestamp(20)));
        assert_eq!(promises.admit_offer(T, Timestamp(21), P), Ok(()));
        promises.accepted(T, Timestamp(21), P, Timestamp(21));
        assert!(!promises.grant(T, Timestamp(20)) && !promises.keep_unpromised(TOKEN, T));
    }

    #[test]
    fn promise_outlasts_the_writes_of_another_key_with_its_token() {
        for (_, [key, twin]) in twins() {
            let mut promises = promises();
            promises.prepare(key, Timestamp(20), P).unwrap();
            assert!(promises.grant(key, Timestamp(20)));
            promises.admit_offer(twin, Timestamp(30), Q).unwrap();
            promises.accepted(twin, Timestamp(30), Q, Timestamp(30));
            assert_eq!(promises.admit_offer(key, Timestamp(15), Q), Err(Timestamp(20)));
            assert!(promises.accepts(key, Timestamp(20), P));
        }
    }

    #[test]
    fn fence_covers_every_key_of_a_token_and_the_watch_tells_them_apart() {
        for (token, keys) in twins() {
            let mut promises = promises();
            for (key, ballot) in keys.into_iter().zip([Timestamp(20), Timestamp(21)]) {
                promises.prepare(key, ballot, P).unwrap();
                assert!(promises.grant(key, ballot));
            }
            let floor = promises.begin_watch(TokenRange { first: token, last: token });
            assert_eq!(floor, Timestamp(21));
            assert!(!promises.accepts(keys[0], Timestamp(20), P));
            assert!(!promises.accepts(keys[1], Timestamp(21), P));
            promises.admit_offer(keys[0], Timestamp(30), Q).unwrap();
            assert_eq!(keys.map(|key| promises.keep_unpromised(token, key)), [false, true]);
        }
    }

    #[test]
    fn barred_promise_still_blocks_lower_ballots() {
        let mut promises = promises();
        promises.prepare(T, Timestamp(20), P).unwrap();
        assert!(promises.grant(T, Timestamp(20)));
        promises.bar();
        assert!(!promises.accepts(T, Timestamp(20), P) && !promises.may_merge(T, Timestamp(19), Q));
    }

    #[test]
    fn promises_and_purge_floors_survive_a_split() {
        let mut promises = promises();
        let whole = Token(u64::MAX).partition(3);
        promises.raise(whole, Timestamp(30));
        promises.purge(whole, Timestamp(20));
        promises.prepare(T, Timestamp(40), P).unwrap();
        promises.split();
        for token in [whole.range(3).first, whole.range(3).last] {
            let floors = (promises.floor_of(token), promises.purged_of(token));
            assert_eq!(floors, (Timestamp(30), Timestamp(20)));
        }
        assert_eq!(promises.floor_of(TOKEN), Timestamp(10));
        assert!(promises.grant(T, Timestamp(40)));
    }

    #[test]
    fn evicted_promises_stay_in_force() {
        let mut promises = promises().with_most(2);
        for (token, ballot) in [(1, 20), (2, 30), (3, 40)] {
            promises.prepare(KeyToken::raw(token), Timestamp(ballot), P).unwrap();
        }
        assert_eq!((promises.len(), promises.floor_of(Token(1))), (2, Timestamp(20)));
        assert!(!promises.grant(KeyToken::raw(1), Timestamp(20)));
        assert_eq!(promises.prepare(KeyToken::raw(1), Timestamp(20), P), Err(Timestamp(20)));
        // Another partition is not affected.
        assert_eq!(promises.floor_of(Token(u64::MAX)), Timestamp(10));
        assert_eq!(promises.prepare(KeyToken::raw(u64::MAX), Timestamp(11), P), Ok(()));
    }

    #[test]
    fn promise_made_on_accept_is_reserved_and_not_extended() {
        let mut promises = promises();
        promises.prepare(T, Timestamp(20), P).unwrap();
        assert!(promises.grant(T, Timestamp(20)));
        promises.accepted(T, Timestamp(20), P, Timestamp(50));
        assert!(promises.accepts(T, Timestamp(30), P) && !promises.accepts(T, Timestamp(30), Q));
        assert!(
            promises.may_merge(T, Timestamp(30), P) && !promises.may_merge(T, Timestamp(30), Q)
        );
        assert_eq!(promises.prepare(T, Timestamp(40), Q), Err(Timestamp(50)));
        promises.accepted(T, Timestamp(30), P, Timestamp(50));
        assert!(!promises.accepts(T, Timestamp(30), P) && promises.accepts(T, Timestamp(50), P));
        assert!(!promises.accepts(T, Timestamp(51), P));
        // Its proposer may use a ballot below it, others only one above it.
        let mut other = promises.clone();
        assert_eq!(other.prepare(T, Timestamp(31), P), Ok(()));
        assert!(!other.accepts(T, Timestamp(40), P));
        assert_eq!(promises.prepare(T, Timestamp(51), Q), Ok(()));
        assert!(!promises.accepts(T, Timestamp(40), P));
    }

    #[test]
    fn barred_promise_is_unusable_by_its_proposer() {
        let mut promises = promises();
        promises.prepare(T, Timestamp(20), P).unwrap();
        assert!(promises.grant(T, Timestamp(20)));
        promises.accepted(T, Timestamp(20), P, Timestamp(50));
        promises.bar();
        assert!(!promises.accepts(T, Timestamp(30), P) && !promises.may_merge(T, Timestamp(30), P));
        assert_eq!(promises.prepare(T, Timestamp(30), P), Err(Timestamp(50)));
    }

    #[test]
    fn fence_voids_the_promises_of_its_range_and_the_watch_notices_later_ones() {
        let (mut promises, range) =
            (Promises::new(0, Timestamp(10)), TokenRange { first: TOKEN, last: TOKEN });
        let (outside, late) = (KeyToken::raw(1 << 45), Timestamp(30));
        for token in [T, outside] {
            promises.prepare(token, Timestamp(20), P).unwrap();
            assert!(promises.grant(token, Timestamp(20)));
        }
        assert_eq!(promises.begin_watch(range), Timestamp(20));
        assert!(!promises.accepts(T, Timestamp(20), P) && !promises.grant(T, Timestamp(20)));
        assert!(
            promises.accepts(outside, Timestamp(20), P)
                && !promises.keep_unpromised(Token(1 << 45), outside)
        );
        promises.prepare(T, late, Q).unwrap();
        assert!(promises.grant(T, late) && !promises.keep_unpromised(TOKEN, T));
    }
}
