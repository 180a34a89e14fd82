//! Announcements, both sides: snapshots that wait for the log, cumulative messages, their replies.
//!
//! A message has all changes after `base_version` up to `version`. The receiver applies it if it has that
//! base, and always replies with the version that it has, so a sender with a wrong base starts again from
//! there. Clock and promise are sent only with the last message of a round, and belong to its version. The
//! sender does not wait for replies between messages.

use std::ops::Bound;
use std::rc::Rc;

use annulus_engine::model::internal::PartitionSet;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Instant, PartitionId, Timestamp};

use super::handover::{Handover, Round, Signal};
use super::succession::{LOST, Succession};
use super::{Announced, BadTrack, Entry, Options, Peer, PeerShard, Replica, Tracking, origin_of};
use crate::message::{PeerMessage, TrackEntry};

/// A version is a boot epoch and, in this many bits, a count of the changes in it.
const BOOT_EPOCH_SHIFT: u32 = u64::BITS;
/// Bytes of an entry and of a message beside the sets.
const ENTRY_SIZE: usize = 16;
/// Partitions that are checked between two polls, and lines of a message: some 100 us of work on
/// either side, which a request may have to wait for. A round takes as many polls as it needs.
const PARTITIONS_AT_ONCE: usize = 64;
/// Changes that are checked for one message. A node that has just joined is the recipient of none of them.
const CHECKED_AT_ONCE: usize = 512;
/// Partitions whose state is copied into a snapshot between two polls, some 100 us as well.
const TAKEN_AT_ONCE: usize = 512;
/// Floors slow down with rounds once these are this many times less frequent than at light load.
const SLOW_ROUNDS_FACTOR: u64 = 3;
/// Rounds are up to this many times more frequent while a feed waits for a majority. It needs two rounds, and while a
/// node is down, each of them may check all partitions.
const AWAITED_ROUNDS_FACTOR: u64 = 4;

pub(super) fn first_version(boot_epoch: u64) -> u128 {
    (u128::from(boot_epoch) << BOOT_EPOCH_SHIFT) + 1
}

pub(super) fn boot_epoch_of(version: u128) -> u64 {
    u64::try_from(version >> BOOT_EPOCH_SHIFT).expect("half of the bits")
}

/// Prefetches what the peer has announced for these partitions. Each set is several cache misses away, which overlap
/// only in a loop that does nothing else.
fn prefetch_entries<T>(peer: &Peer, lines: &[(PartitionId, T)]) {
    let entries = lines.iter().filter_map(|(partition, _)| peer.entries.get(partition));
    entries.for_each(|entry| entry.seen.prefetch());
}

/// The data of a round beside its lines.
#[derive(Clone, Copy)]
pub(super) struct RoundHeader {
    /// The lines contain all that was accepted before this moment.
    pub(super) clock: Timestamp,
    /// The lines contain all own writes stamped at or below this.
    pub(super) promise: Timestamp,
    /// The lines contain all that was accepted before this topology generation was confirmed.
    pub(super) epoch: u32,
    /// The handover that this shard makes with the round, or vouches for.
    pub(super) handover: Option<Handover>,
}

/// The state at one moment, and perhaps some later writes: what a partition has seen only grows. It may be
/// announced once the log is durable up to `position`.
pub(super) struct Snapshot {
    round_header: RoundHeader,
    /// Partitions that may have changed, whose state is still to be copied.
    untaken: Vec<PartitionId>,
    /// Partitions whose state is still to be checked.
    candidates: Vec<(PartitionId, Rc<SeenSet>)>,
    /// Those that were marked as lost when the snapshot began.
    lost: PartitionSet,
    position: u64,
    has_begun: bool,
}

impl Snapshot {
    /// Copies the state of some more partitions.
    fn take_states(&mut self, replica: &impl Replica) {
        if !self.untaken.is_empty() {
            let rest = self.untaken.len().saturating_sub(TAKEN_AT_ONCE);
            let taken = self.untaken.drain(rest..);
            self.candidates.extend(taken.map(|partition| (partition, replica.seen(partition))));
            self.position = replica.visible();
        }
    }
}

impl Tracking {
    /// Does what is due, or a part of it; calls `out` for each message, which returns whether it was sent.
    /// Call it every few milliseconds, sooner while a round [is under way](Tracking::is_under_way), and
    /// seldom while it [is at rest](Tracking::is_at_rest); costs little while nothing is due.
    pub fn poll(
        &mut self,
        now: Instant,
        replica: &mut impl Replica,
        out: &mut impl FnMut(PeerShard, &PeerMessage<'_>) -> bool,
    ) {
        self.check_log_visibility(replica);
        self.extend_promise(replica);
        // A new replica waits for the announcement of a confirmed topology, so that one is not delayed.
        let is_epoch_new = self.round_header.is_some_and(|last| last.epoch < self.visible_epoch);
        let promise = self.own_promise(replica);
        let pause = self.pause_before_round(promise);
        let has_paused = self.snapshot_at.is_none_or(|at| now.nanos_since(at) >= pause);
        let handover = self.handover_to_announce(promise);
        let is_handover_new =
            handover.is_some() && self.round_header.is_some_and(|last| last.handover != handover);
        if self.snapshot.is_none() && (has_paused || is_epoch_new || is_handover_new) {
            self.begin_snapshot(replica);
            self.snapshot_at = Some(now);
        }
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.take_states(replica);
        }
        let is_ready = |s: &mut Snapshot| s.untaken.is_empty() && s.position <= replica.durable();
        if let Some(snapshot) = self.snapshot.take_if(is_ready) {
            self.release(snapshot);
        }
        let peers: Vec<PeerShard> = self.peers.keys().copied().collect();
        for peer in peers {
            self.announce_to(peer, now, out);
        }
    }

    /// The least time between the last round and the next one.
    pub(super) fn pause_before_round(&self, promise: Timestamp) -> u64 {
        if self.is_start_waiting(promise) {
            self.options.announce_every
        } else if self.peers.values().any(|peer| peer.awaits_round_after.is_some()) {
            (self.announce_pause / AWAITED_ROUNDS_FACTOR).max(self.options.announce_every)
        } else {
            self.announce_pause
        }
    }

    /// Whether the recovery of a node that has started waits for the next round. A start makes all partitions look
    /// changed, so each of its steps would otherwise wait for the longest pause.
    fn is_start_waiting(&self, promise: Timestamp) -> bool {
        self.round_header.is_some_and(|last| {
            // A peer closes its gaps only with a round from after the first reply to it.
            (last.clock..self.visible).contains(&self.first_reply_at)
                || (last.promise == Timestamp::ZERO && promise > Timestamp::ZERO)
        })
    }

    /// A write that was accepted but is not visible is in no snapshot, so the snapshot's clock must be from
    /// before it was accepted.
    fn check_log_visibility(&mut self, replica: &impl Replica) {
        if self.succession == Succession::Unconfirmed {
            return;
        }
        let visible = replica.visible();
        if let Some((_, clock, epoch)) = self.mark.take_if(|mark| mark.0 <= visible) {
            (self.visible, self.visible_epoch) = (clock, epoch);
        }
        let appended = replica.appended();
        let clock = replica.clock();
        match self.mark {
            None if appended <= visible => {
                (self.visible, self.visible_epoch) = (clock, self.epoch);
            }
            None => self.mark = Some((appended, clock, self.epoch)),
            Some(_) => {}
        }
    }

    /// Every own write stamped at or below this is visible, and no later write will have such a timestamp.
    pub(super) fn own_promise(&self, replica: &impl Replica) -> Timestamp {
        replica.lost_after().map_or(self.visible, |lost_after| lost_after.min(self.visible))
    }

    fn begin_snapshot(&mut self, replica: &mut impl Replica) {
        let promise = self.own_promise(replica);
        let mut untaken = replica.take_changed();
        self.dirty.extend(untaken.drain(..).chain(self.unsettled.iter()));
        untaken.extend(std::iter::from_fn(|| self.dirty.pop_first()));
        let lines = u64::try_from(untaken.len()).expect("at most 2^19");
        let Options { announce_every, announce_line, announce_every_max, .. } = self.options;
        self.announce_pause = announce_every.max((announce_line * lines).min(announce_every_max));
        let handover = self.handover_to_announce(promise);
        let round_header =
            RoundHeader { clock: self.visible, promise, epoch: self.visible_epoch, handover };
        let candidates = Vec::with_capacity(untaken.len());
        let mut lost = PartitionSet::default();
        if self.succession != Succession::None {
            lost.extend(untaken.iter().copied().filter(|it| self.has_lost(self.own, *it, replica)));
        }
        let position = replica.visible();
        self.snapshot =
            Some(Snapshot { round_header, untaken, candidates, lost, position, has_begun: false });
    }

    /// Releases a snapshot for announcement, a part in each poll. Lines without the clock that belongs to
    /// them are true: they only contain more than the last round.
    fn release(&mut self, mut snapshot: Snapshot) {
        let rest = snapshot.candidates.len().saturating_sub(PARTITIONS_AT_ONCE);
        let candidates = &snapshot.candidates[rest..];
        candidates.iter().for_each(|(_, seen)| seen.prefetch());
        self.peers.values().for_each(|peer| prefetch_entries(peer, candidates));
        for (partition, seen) in snapshot.candidates.drain(rest..) {
            let is_lost = snapshot.lost.contains(partition);
            self.note_change(partition, seen, snapshot.round_header.promise, is_lost);
        }
        match rest {
            0 => self.round_header = Some(snapshot.round_header),
            _ => self.snapshot = Some(Snapshot { has_begun: true, ..snapshot }),
        }
    }

    /// Records a change of a partition, as seen at the moment of the promise, if there is one.
    fn note_change(
        &mut self,
        partition: PartitionId,
        seen: Rc<SeenSet>,
        promise: Timestamp,
        is_lost: bool,
    ) {
        let Some(at) = self.index_of(partition) else { return };
        if self.locals[at].holders.is_empty() {
            // Not announced until a namespace with records there is known.
            return;
        }
        let complete = self.completeness(partition, &seen, promise);
        let local = &mut self.locals[at];
        // The hints of a fallback replica may be dropped, so its completeness may decrease.
        let is_holder = local.holders.contains(&self.own);
        local.complete = if is_holder { local.complete.max(complete) } else { complete };
        let (complete, before) = (local.complete, &local.announced);
        let has_new_writes = !Rc::ptr_eq(&seen, &before.seen) && seen != before.seen;
        // An idle replica sends nothing once it is complete beyond its newest write: no tombstone of any
        // replica waits for more, unless it is of a write that will be new here.
        let is_complete_further = complete > before.complete && before.complete < seen.newest();
        if !has_new_writes && !is_complete_further && is_lost == before.is_lost {
            return;
        }
        match complete < seen.newest() {
            true => self.unsettled.insert(partition),
            false => self.unsettled.remove(partition),
        }
        let version = self.next_version(partition);
        self.locals[at].announced = Announced { version, seen, complete, is_lost };
        self.note_fallback(partition);
        self.moved.insert(partition);
    }

    /// The interval between updates of the floors. While writes change thousands of partitions in every round, all
    /// floors change too, and computing them after each round would cost a third as much as the round.
    pub(super) fn floors_pause(&self) -> u64 {
        let slow_pause = self.options.announce_every.saturating_mul(SLOW_ROUNDS_FACTOR);
        let factor = self.announce_pause.checked_div(slow_pause).unwrap_or(1).max(1);
        self.options.floors_every.saturating_mul(factor)
    }

    /// Whether a round has begun that the next poll continues, or catch-ups are about to end.
    #[must_use]
    pub fn is_under_way(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|s| s.has_begun || !s.untaken.is_empty())
            || (self.floors_at.is_none() && !self.moved.is_empty())
            || self.peers.values().any(|peer| peer.has_more)
            || self.catch_up.expects_empty_ones()
    }

    /// Whether it waits for nothing but changes: neither for the log nor for a catch-up. Then it need not be
    /// polled more often than it makes announcements.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.snapshot.is_none() && self.mark.is_none() && self.syncs() == 0
    }

    /// Assigns a version to the next change of a partition, and forgets its last one.
    fn next_version(&mut self, partition: PartitionId) -> u128 {
        if let Some(local) = self.local(partition) {
            let before = local.announced.version;
            self.changes.remove(&before);
        }
        self.version += 1;
        self.changes.insert(self.version, partition);
        self.version
    }

    /// Announces a partition again to all nodes: one of them is new.
    pub(super) fn repeat(&mut self, partition: PartitionId) {
        if self.local(partition).is_some_and(|local| local.announced.version > 0) {
            let version = self.next_version(partition);
            self.local_mut(partition).expect("just seen").announced.version = version;
        }
    }

    /// Whether the partition is announced to the node: to its replicas, to every node that coordinated a write in it, so
    /// that it finds out which were not lost, and to every node that has announced it here. A fallback replica thus learns
    /// what the replicas have, and which of its hints their coordinator still has.
    fn is_recipient(&self, to: PeerShard, partition: PartitionId) -> bool {
        let Some(local) = self.local(partition) else { return false };
        self.peer_shard(to.node, partition) == Some(to)
            && (local.holders.contains(&to.node)
                || self.entry(to.node, partition).is_some()
                || local.announced.seen.last(origin_of(to.node)) > 0)
    }

    fn announce_to(
        &mut self,
        to: PeerShard,
        now: Instant,
        out: &mut impl FnMut(PeerShard, &PeerMessage<'_>) -> bool,
    ) {
        let (options, is_return_due) = (self.options, self.is_return_due(to, now));
        let heartbeat_interval = self.heartbeat_interval(to, now);
        let Some(peer) = self.peers.get_mut(&to) else { return };
        let quiet = peer.sent_at.map_or(u64::MAX, |at| now.nanos_since(at));
        if peer.acked == peer.sent {
            peer.waiting_since = now;
        } else if now.nanos_since(peer.waiting_since) >= options.repeat_after {
            (peer.sent, peer.waiting_since) = (peer.acked, now);
        }
        // Changes are announced at once, when the round is complete.
        let is_complete = self.snapshot.as_ref().is_none_or(|snapshot| !snapshot.has_begun);
        let is_epoch_new = self.round_header.is_some_and(|last| last.epoch > peer.sent_epoch);
        let handover = self.round_header.and_then(|last| last.handover);
        let is_passed = |at: &mut Timestamp| self.round_header.is_some_and(|it| it.clock > *at);
        let is_awaited = peer.awaits_round_after.take_if(is_passed).is_some();
        let is_due = std::mem::take(&mut peer.has_more)
            || is_awaited
            || is_return_due
            || (handover.is_some() && handover != peer.signals.sent)
            || is_epoch_new
            || quiet >= heartbeat_interval
            || (is_complete
                && peer.sent != self.version
                && quiet >= options.announce_every.min(options.repeat_after));
        let (true, Some(round_header)) = (is_due, self.round_header) else { return };
        (peer.sent_at, peer.sent_epoch) = (Some(now), round_header.epoch);
        peer.signals.sent = handover;
        let base_version = peer.sent;
        let mut sets = Vec::new();
        let mut lines: Vec<(PartitionId, Timestamp, usize, usize)> = Vec::new();
        let mut version = self.version;
        let mut is_last = true;
        let after = (Bound::Excluded(base_version), Bound::Unbounded);
        for (checked, (number, partition)) in self.changes.range(after).enumerate() {
            if checked == CHECKED_AT_ONCE {
                (version, is_last) = (number - 1, false);
                break;
            }
            if !self.is_recipient(to, *partition) {
                continue;
            }
            let announced = &self.local(*partition).expect("of this shard").announced;
            let begin = sets.len();
            announced.seen.encode_within(&mut sets, options.message_size_max / 2);
            let size = sets.len() + (lines.len() + 4) * ENTRY_SIZE;
            let is_full = size > options.message_size_max && !lines.is_empty();
            if is_full || lines.len() >= PARTITIONS_AT_ONCE {
                sets.truncate(begin);
                // All before this one; the next message continues with it.
                (version, is_last) = (number - 1, false);
                break;
            }
            let complete = if announced.is_lost { LOST } else { announced.complete };
            lines.push((*partition, complete, begin, sets.len()));
        }
        let line = |line: &(PartitionId, Timestamp, usize, usize)| TrackEntry {
            partition: line.0,
            as_of: line.1,
            seen: &sets[line.2..line.3],
        };
        let of_round = |stamp| if is_last { stamp } else { Timestamp::ZERO };
        let signals = self.signals_for(&self.peers[&to], handover.filter(|_| is_last));
        let signals: Vec<Vec<u8>> = signals.into_iter().map(Signal::encode).collect();
        let message = PeerMessage::Track {
            base_version,
            version,
            hlc: of_round(round_header.clock),
            hint_floor: of_round(round_header.promise),
            epoch: if is_last { round_header.epoch } else { 0 },
            entries: lines
                .iter()
                .map(line)
                .chain(signals.iter().map(|it| Signal::entry(it)))
                .collect(),
            full: base_version == 0,
        };
        if out(to, &message)
            && let Some(peer) = self.peers.get_mut(&to)
        {
            (peer.sent, peer.has_more) = (version, !is_last);
        }
    }

    /// Applies a `Track` or `TrackDone`; ignores other messages.
    ///
    /// # Errors
    /// [`BadTrack`]; the message was not applied, and is not answered.
    pub fn handle(
        &mut self,
        now: Instant,
        from: PeerShard,
        message: &PeerMessage<'_>,
        replica: &impl Replica,
        out: &mut impl FnMut(PeerShard, &PeerMessage<'_>) -> bool,
    ) -> Result<(), BadTrack> {
        if !self.peers.contains_key(&from) {
            return Err(BadTrack::Stranger(from));
        }
        match message {
            PeerMessage::Track { base_version, version, hlc, hint_floor, epoch, entries, full } => {
                let lines = self.read_entries(from, entries)?;
                let is_first = self.peers[&from].version < first_version(boot_epoch_of(*version));
                let base = if *full { 0 } else { *base_version };
                let Some(has) = self.take_round(now, from, base, *version, lines, replica) else {
                    return Ok(());
                };
                let peer = self.peers.get_mut(&from).ok_or(BadTrack::Stranger(from))?;
                if has == *version {
                    // A first promise shows that the peer is complete, which it need not have been at its targets.
                    let is_first_promise =
                        peer.promise == Timestamp::ZERO && *hint_floor > Timestamp::ZERO;
                    if is_first_promise || *epoch > peer.epoch {
                        peer.targets.clear();
                    }
                    // Zero in all but the last message of a round.
                    peer.clock = peer.clock.max(*hlc);
                    peer.promise = peer.promise.max(*hint_floor);
                    if *epoch > peer.epoch {
                        peer.epoch = *epoch;
                        // Completeness may depend on it.
                        self.dirty.extend(self.unsettled.iter());
                    }
                }
                let round = (has == *version).then_some(Round { clock: *hlc, epoch: *epoch });
                self.take_signals(from, entries, round);
                let hlc = replica.clock();
                if is_first && let Some(peer) = self.peers.get_mut(&from) {
                    (self.first_reply_at, peer.awaits_round_after) = (hlc, Some(hlc));
                }
                out(from, &PeerMessage::TrackDone { version: has, hlc });
            }
            PeerMessage::TrackDone { version, hlc } => {
                let boot_epoch = boot_epoch_of(self.version);
                let peer = self.peers.get_mut(&from).ok_or(BadTrack::Stranger(from))?;
                peer.has_replied_on_link = true;
                // Zero is a peer that has nothing of this boot epoch. A reply from before a later one only
                // causes some of it to be sent again.
                if *version == 0
                    || (boot_epoch_of(*version) == boot_epoch && *version <= self.version)
                {
                    if *version < peer.acked {
                        peer.sent = *version;
                    }
                    if *version > peer.acked {
                        peer.waiting_since = now;
                    }
                    peer.acked = *version;
                    peer.sent = peer.sent.max(*version);
                }
                if boot_epoch_of(*version) == boot_epoch && *version > 0 {
                    peer.knows_us_since.get_or_insert(*hlc);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn read_entries(
        &self,
        from: PeerShard,
        entries: &[TrackEntry<'_>],
    ) -> Result<Vec<(PartitionId, Entry)>, BadTrack> {
        let read = |entry: &TrackEntry<'_>| {
            if self.peer_shard(from.node, entry.partition) != Some(from)
                || self.index_of(entry.partition).is_none()
            {
                return Err(BadTrack::Partition(entry.partition));
            }
            let seen = Rc::new(SeenSet::decode(entry.seen)?);
            Ok((
                entry.partition,
                Entry { received: self.received + 1, complete: entry.as_of, seen },
            ))
        };
        entries.iter().filter(|entry| Signal::of(entry).is_none()).map(read).collect()
    }

    /// Whether the message is the first of a new boot epoch of the peer: it may have forgotten what it
    /// announced before.
    #[must_use]
    pub fn begins_boot_epoch(&self, from: PeerShard, message: &PeerMessage<'_>) -> bool {
        let PeerMessage::Track { version, .. } = message else { return false };
        self.peers.get(&from).is_some_and(|peer| boot_epoch_of(*version) > peer.boot_epoch)
    }

    /// Whether a later boot epoch of the peer is known here. Then messages of this one must be refused: the
    /// peer has received the list of its writes that are here, and may have declared the rest void.
    #[must_use]
    pub fn knows_later_boot_epoch(&self, from: PeerShard, boot_epoch: u64) -> bool {
        self.peers.get(&from).is_some_and(|peer| peer.boot_epoch > boot_epoch)
    }

    /// Applies the lines if they continue the state that is here. Returns the version that is here after it,
    /// or `None` if the message is from before the peer's last start.
    fn take_round(
        &mut self,
        now: Instant,
        from: PeerShard,
        base_version: u128,
        version: u128,
        entries: Vec<(PartitionId, Entry)>,
        replica: &impl Replica,
    ) -> Option<u128> {
        self.received += 1;
        let peer = self.peers.get_mut(&from)?;
        if boot_epoch_of(version) < peer.boot_epoch {
            return None;
        }
        if boot_epoch_of(version) > peer.boot_epoch {
            // The peer has restarted: it has forgotten what was sent to it, and may have to announce
            // less than before.
            let forgotten = std::mem::take(peer);
            peer.boot_epoch = boot_epoch_of(version);
            peer.signals.may_be_welcomed = self.handovers.is_established;
            self.moved.extend(forgotten.entries.keys());
            self.known_since = self.received;
        }
        if base_version > peer.version {
            return Some(peer.version);
        }
        if version > peer.version {
            peer.version = version;
            prefetch_entries(peer, &entries);
            for (partition, entry) in entries {
                self.take_entry(now, from, partition, entry, replica);
            }
        }
        self.peers.get(&from).map(|peer| peer.version)
    }

    fn take_entry(
        &mut self,
        now: Instant,
        from: PeerShard,
        partition: PartitionId,
        mut entry: Entry,
        replica: &impl Replica,
    ) {
        if let Some(at) = self.index_of(partition) {
            self.known[at].take();
        }
        let Some(peer) = self.peers.get_mut(&from) else { return };
        self.moved.insert(partition);
        // Completeness may depend on it.
        self.dirty.insert(partition);
        if entry.complete == LOST {
            entry.complete = Timestamp::ZERO;
            peer.lost.insert(partition);
        } else {
            peer.lost.remove(partition);
        }
        if entry.seen.is_empty() {
            // A fallback replica that has handed over all its hints.
            peer.entries.remove(&partition);
            return;
        }
        let seen = Rc::clone(&entry.seen);
        let is_new = peer.entries.insert(partition, entry).is_none();
        let is_holder = self.local(partition).is_some_and(|l| l.holders.contains(&from.node));
        if is_new && !is_holder {
            self.repeat(partition);
        }
        self.note_behind(now, partition, &seen, replica);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Boot epochs of a new directory begin at the second in which it is made, and a start has several. When
    /// versions lost their upper bits, peers continued with what a lost disk had announced.
    #[test]
    fn later_boot_epoch_always_has_greater_versions() {
        let seconds = [0, 1, 93_000_000, 93_000_001, 93_262_144, 1 << 33];
        let boot_epochs = seconds.map(|second: u64| second * 64);
        assert!(boot_epochs.is_sorted_by_key(|boot_epoch| first_version(*boot_epoch)));
        assert_eq!(
            boot_epochs.map(|boot_epoch| boot_epoch_of(first_version(boot_epoch))),
            boot_epochs
        );
    }
}
