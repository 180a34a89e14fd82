//! Runs the first attempt of many writes at once, for keys whose majority is this replica and one other.
//!
//! ```text
//! two rounds: preparing -> another replica has promised -------------> accepting -> two replicas have accepted: chosen
//! one round:  preparing -> offered -> another replica has accepted --> accepting -> two replicas have accepted: chosen
//! ```
//! A write is *accepting* once it is in the own log. It fails when two replicas are lost, and continues as a [`KeyOp`] with
//! a new ballot.
//!
//! Two rounds are those of a `KeyOp` whose own record turns out to be the greatest, so the proposal can be built in advance.
//! If the own record is on disk, it is read while the promises are on their way. One round sends that proposal as an
//! [offer](super::offer) instead, and counts its acceptance as the promise.
//!
//! The keys may have different replicas. Each node is sent those writes that it is a replica of, and has a vote only on them.
//!
//! Invariant: a write is in one phase, and leaves it once. It enters the own log only when another replica has promised its
//! ballot and has no newer record. A replica that is lost for a write has no further vote on it. A batch of `n` writes
//! owns `3n` IDs: one for each write, and then one for each set of offers or proposals.

use annulus_engine::model::{Instant, RecordRef, Timestamp, Token, WallMicros};
use annulus_net::wire::status::Status;

use super::{Contents, Goal, KeyOp, Memory, Step, Version};
use crate::clock::Moment;
use crate::member::NodeId;
use crate::message::{KeyResult, WriteResult};

/// A set of writes of one batch: bit `i` stands for the write at position `i`.
pub type WriteSet = u128;

/// A batch owns this many IDs for each of its writes.
pub const IDS_PER_WRITE: usize = 3;
/// After one replica has declined an offer, the other one has as much time again, and this many nanoseconds for its sync.
const SYNC_WAIT_NANOS: u64 = 2_000_000;

/// The number of round trips in which a batch writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Rounds {
    /// It sends offers.
    One,
    /// It requests promises, and then sends proposals.
    #[default]
    Two,
}

/// Where the record of a failed write may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Nowhere: the caller voids its version.
    Unstored,
    /// On other replicas, but not in the own log: its version must stay reserved.
    Offered,
    /// In the own log, and perhaps on other replicas.
    Logged,
}

/// The positions of the writes in a set, in ascending order.
#[inline]
pub fn positions(mut set: WriteSet) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let at = (set != 0).then(|| set.trailing_zeros() as usize)?;
        set &= set - 1;
        Some(at)
    })
}

/// The writes at these offsets of a message that has one element for each write in `sent`.
#[inline]
fn at_offsets(sent: WriteSet, offsets: u128) -> WriteSet {
    if sent & sent.wrapping_add(1) == 0 {
        return offsets & sent;
    }
    positions(sent).enumerate().fold(0, |set, (offset, at)| set | (offsets >> offset & 1) << at)
}

/// Whether a batch may replace `own`, this replica's latest record, which is durable. Only a [`KeyOp`] can decide that a
/// value has expired, so a write that `reads_value` needs a `clock` by which it is live. `clock` returns `None` while the
/// own clock is unchecked. The replica that promises the write must then confirm that clock.
#[inline]
#[must_use]
pub fn may_batch(
    goal: &Goal,
    reads_value: bool,
    own: &Contents,
    clock: impl FnOnce() -> Option<WallMicros>,
) -> bool {
    let head = own.accepted.head.as_ref();
    let with_ttl = head.filter(|it| reads_value && it.has_ttl());
    with_ttl.is_none_or(|head| clock().is_some_and(|wall| head.is_live(wall)))
        && goal.may_replace(head, &own.memory, WallMicros(0))
}

/// One write of a batch.
#[derive(Debug)]
pub struct BatchedWrite<P> {
    /// The token of its key.
    pub token: Token,
    /// The write fails at this time.
    pub deadline: Instant,
    /// The ballot and dot of its record.
    pub version: Version,
    /// Those of the record that it replaces; zero if there is none. Until the own record is known, those of the newest
    /// record that another replica has returned.
    pub stored: Version,
    /// The version that clients see of that record.
    pub base: Option<Version>,
    /// Set with the offer or proposal: replicas promise this proposer's ballots up to this timestamp.
    pub until: Option<Timestamp>,
    /// The write fails at this time unless it is in the own log.
    patience: Instant,
    /// The caller's state.
    pub payload: P,
}

impl<P> BatchedWrite<P> {
    /// Passes a failed write to a new operation, which is the first in the queue of its key.
    pub fn continue_as(
        &self,
        fate: Fate,
        operation: &mut KeyOp,
        moment: Moment,
        out: &mut Vec<Step>,
    ) {
        if fate == Fate::Offered {
            operation.note_offered(self.version);
        }
        let sent = (fate != Fate::Unstored).then_some(self.version);
        operation.continue_write(moment, sent, self.base, out);
    }
}

/// The votes of one replica.
#[derive(Clone, Copy, Debug)]
struct Tally {
    node: NodeId,
    /// The writes that it is a replica of. The other sets count only within this one.
    writes: WriteSet,
    promised: WriteSet,
    accepted: WriteSet,
    lost: WriteSet,
    /// It was sent these offers, and has not declined them.
    offered: WriteSet,
}

impl Tally {
    fn new(node: NodeId) -> Tally {
        Tally { node, writes: 0, promised: 0, accepted: 0, lost: 0, offered: 0 }
    }
}

#[derive(Debug, Default)]
struct Votes {
    preparing: WriteSet,
    /// Their own records are not known yet.
    reading: WriteSet,
    /// These are in the own log.
    accepting: WriteSet,
    chosen: WriteSet,
    /// These two include the writes that have ended.
    offered: WriteSet,
    logged: WriteSet,
    /// This replica is the first.
    tallies: Vec<Tally>,
}

impl Votes {
    #[inline]
    fn tally(&mut self, node: NodeId) -> Option<&mut Tally> {
        self.tallies.iter_mut().find(|it| it.node == node)
    }

    /// The writes for which two replicas have this vote.
    #[inline]
    fn majority(&self, vote: impl Fn(&Tally) -> WriteSet) -> WriteSet {
        let votes = self.tallies.iter().map(|it| vote(it) & it.writes);
        votes.fold((0, 0), |(once, twice), vote| (once | vote, twice | once & vote)).1
    }

    fn promised(&self) -> WriteSet {
        self.preparing & !self.reading & self.majority(|it| it.promised & !it.lost)
    }

    fn offerable(&self) -> WriteSet {
        self.preparing & !self.reading & !self.offered & self.majority(|it| !it.lost)
    }

    #[inline]
    fn accept(&mut self, node: NodeId, writes: WriteSet) {
        let logged = self.logged;
        let Some(tally) = self.tally(node) else { return };
        tally.accepted |= writes & (logged | tally.offered) & !tally.lost;
        tally.promised |= tally.accepted;
        self.count_acceptances();
    }

    #[inline]
    fn count_acceptances(&mut self) {
        self.chosen |= self.accepting & self.majority(|it| it.accepted);
        self.accepting &= !self.chosen;
    }

    fn abandon(&mut self, writes: WriteSet) {
        self.tallies.iter_mut().for_each(|it| it.lost |= writes);
    }
}

/// The CASPaxos proposer of a batch of writes to different keys.
#[derive(Debug)]
pub struct BatchProposer<P> {
    /// The first of its IDs. The caller sets it before it requests the promises.
    pub id: u64,
    /// No remaining write has an earlier deadline.
    pub deadline: Instant,
    /// In the order in which they were [added](Self::push), including those that have ended.
    pub writes: Vec<BatchedWrite<P>>,
    rounds: Rounds,
    /// The sets of offers and proposals, in the order of their IDs.
    sets: Vec<WriteSet>,
    votes: Votes,
}

impl<P> Default for BatchProposer<P> {
    fn default() -> BatchProposer<P> {
        let (id, deadline, writes, rounds, sets, votes) = Default::default();
        BatchProposer { id, deadline, writes, rounds, sets, votes }
    }
}

impl<P> BatchProposer<P> {
    /// Begins an empty batch of the replica `me`.
    pub fn reset(&mut self, me: NodeId, rounds: Rounds) {
        assert_eq!(self.remaining(), 0, "every write of the previous batch has ended");
        self.writes.clear();
        self.sets.clear();
        self.votes.tallies.clear();
        self.votes.tallies.push(Tally {
            writes: WriteSet::MAX,
            promised: WriteSet::MAX,
            ..Tally::new(me)
        });
        (self.rounds, self.deadline) = (rounds, Instant(u64::MAX));
        (self.votes.reading, self.votes.offered, self.votes.logged) = (0, 0, 0);
    }

    /// How it writes.
    #[inline]
    pub fn rounds(&self) -> Rounds {
        self.rounds
    }

    /// Adds a write whose ballot this replica has promised, below its durable ceiling. `others` are its other replicas
    /// that can be reached. Returns its position.
    #[inline]
    pub fn push(
        &mut self,
        token: Token,
        others: [Option<NodeId>; 2],
        version: Version,
        deadline: Instant,
        payload: P,
    ) -> usize {
        let (at, (stored, base, until)) = (self.writes.len(), Default::default());
        for node in others.into_iter().flatten() {
            match self.votes.tally(node) {
                Some(tally) => tally.writes |= 1 << at,
                None => self.votes.tallies.push(Tally { writes: 1 << at, ..Tally::new(node) }),
            }
        }
        self.votes.preparing |= 1 << at;
        self.votes.reading |= 1 << at;
        self.deadline = self.deadline.min(deadline);
        let patience = deadline;
        self.writes.push(BatchedWrite {
            token,
            deadline,
            version,
            stored,
            base,
            until,
            patience,
            payload,
        });
        at
    }

    /// Takes the record that this replica had when it promised the ballot, and that the batch [may replace](may_batch).
    /// `sum` is the result of an increment. Returns what the new record must remember, or `None` if the write has failed.
    #[inline]
    pub fn take_own<'a>(
        &mut self,
        at: usize,
        goal: &Goal,
        sum: Option<i64>,
        own: &'a mut Contents,
    ) -> Option<&'a Memory> {
        let (write, head) = (&mut self.writes[at], own.accepted.head.as_ref());
        let (stored, base) = head.map(|it| (it.stored, Some(it.version))).unwrap_or_default();
        if self.votes.preparing & self.votes.reading & 1 << at == 0
            || stored < write.stored
            || stored.0 >= write.version.0
            || !goal.allows_ballot(write.version.0)
        {
            self.withdraw(1 << at);
            return None;
        }
        (write.stored, write.base) = (stored, base);
        self.votes.reading ^= 1 << at;
        match goal.once().zip(sum) {
            Some((id, sum)) => own.memory.add_sum(id, write.version, sum),
            None => own.memory.add(goal.once(), write.version),
        }
        Some(&own.memory)
    }

    /// The writes that have not been [taken](Self::take_ended).
    pub fn remaining(&self) -> WriteSet {
        self.votes.preparing | self.votes.accepting | self.votes.chosen
    }

    /// The offset of an ID that the batch owns. For the ID of a write, that is its position.
    pub fn position(&self, id: u64) -> Option<usize> {
        let at = usize::try_from(id.checked_sub(self.id)?).ok();
        at.filter(|at| *at < IDS_PER_WRITE * self.writes.len())
    }

    /// The writes that a node is a replica of. Its request for promises lists all of them, in order.
    #[inline]
    pub fn writes_of(&self, node: NodeId) -> WriteSet {
        self.votes.tallies.iter().find(|it| it.node == node).map_or(0, |it| it.writes)
    }

    /// A replica has promised the ballots at these offsets of its request, and has no newer records than this one.
    pub fn promised(&mut self, from: NodeId, offsets: u128) {
        if let (Rounds::Two, Some(tally)) = (self.rounds, self.votes.tally(from)) {
            tally.promised |= at_offsets(tally.writes, offsets);
        }
    }

    /// A replica has declined the offer at this position. After a conflict, the base or the ballot is probably outdated,
    /// so the write does not wait long for the other replica. `began` is when the batch was opened.
    pub fn declined(
        &mut self,
        from: NodeId,
        at: usize,
        is_conflict: bool,
        began: Instant,
        now: Instant,
    ) {
        let Some((write, tally)) = self.writes.get_mut(at).zip(self.votes.tally(from)) else {
            return;
        };
        let declined = 1 << at & tally.offered & !tally.accepted;
        (tally.offered, tally.lost) = (tally.offered ^ declined, tally.lost | declined);
        if is_conflict && declined != 0 {
            let until = now.after_nanos(now.nanos_since(began) + SYNC_WAIT_NANOS);
            write.patience = write.patience.min(until);
            self.deadline = self.deadline.min(until);
        }
    }

    /// A replica has replied to the element at this offset of its request for promises. Returns whether that has
    /// overruled the write.
    pub fn handle_reply(
        &mut self,
        from: NodeId,
        offset: usize,
        ballot: Timestamp,
        result: &KeyResult<'_>,
    ) -> bool {
        assert_eq!(self.rounds, Rounds::Two, "offers are only accepted or declined");
        let Some(at) = positions(self.writes_of(from)).nth(offset) else { return false };
        let is_reading = at < self.writes.len() && self.votes.reading & 1 << at != 0;
        let write = self.writes.get_mut(at).filter(|it| it.version.0 == ballot);
        let Some((write, tally)) = write.zip(self.votes.tally(from)) else { return false };
        if is_reading && let KeyResult::Shown { record: Some(it), .. } = result {
            write.stored = write.stored.max(it.version());
        }
        let is_newer = |it: &RecordRef<'_>| it.token != write.token || it.version() > write.stored;
        match result {
            KeyResult::Shown { record: Some(it), .. } if is_newer(it) => {
                return self.withdraw(1 << at);
            }
            KeyResult::Shown { .. } | &KeyResult::NOTHING_NEW => tally.promised |= 1 << at,
            KeyResult::Conflict(_) | KeyResult::Refused(_) => {
                tally.lost |= 1 << at & !tally.accepted
            }
        }
        matches!(result, KeyResult::Conflict(_)) && self.withdraw(1 << at)
    }

    /// A replica has replied to one offer or proposal, or to a set. Returns the ballot to send again later, if the replica is busy.
    pub fn accepted(&mut self, from: NodeId, at: usize, result: WriteResult) -> Option<Timestamp> {
        let is_busy = matches!(result, WriteResult::Refused(it, _) if it == Status::BUSY.0);
        let writes = match at.checked_sub(self.writes.len()) {
            None if is_busy && self.rounds == Rounds::Two => {
                return self.awaited_from(from, at).map(|it| it.version.0);
            }
            None => 1 << at,
            Some(set) => *self.sets.get(set)?,
        };
        match result {
            WriteResult::Durable => self.votes.accept(from, writes),
            _ => {
                let tally = self.votes.tally(from)?;
                tally.lost |= writes & !tally.accepted;
            }
        }
        None
    }

    /// A replica has synced the offers at these offsets of its share of a set. It replies to each other offer separately.
    pub fn took_offers(&mut self, from: NodeId, at: usize, offsets: u128) {
        let set = at.checked_sub(self.writes.len()).and_then(|set| self.sets.get(set));
        if let (Rounds::One, Some(set)) = (self.rounds, set) {
            self.votes.accept(from, at_offsets(set & self.writes_of(from), offsets));
        }
    }

    /// The write at a position, if it is proposed and still lacks the vote of the replica.
    pub fn awaited_from(&mut self, node: NodeId, at: usize) -> Option<&BatchedWrite<P>> {
        let Tally { writes, accepted, lost, .. } = *self.votes.tally(node)?;
        self.writes
            .get(at)
            .filter(|_| self.votes.accepting & writes & !(accepted | lost) & 1 << at != 0)
    }

    /// A replica cannot be reached or has restarted: its earlier votes no longer count, nor do later ones.
    pub fn replica_lost(&mut self, node: NodeId) {
        if let Some(tally) = self.votes.tally(node) {
            (tally.promised, tally.accepted, tally.lost) = (0, 0, WriteSet::MAX);
        }
    }

    /// Fails those of the writes that are neither offered nor proposed. Returns whether there are any.
    pub fn withdraw(&mut self, writes: WriteSet) -> bool {
        let unsent = writes & self.votes.preparing & !self.votes.offered;
        self.votes.abandon(unsent);
        unsent != 0
    }

    /// Fails the write at a position unless it is chosen, without waiting for a replica that may be silent.
    pub fn abandon(&mut self, at: usize) {
        self.votes.abandon(1 << at);
    }

    /// Fails the writes whose time has passed.
    #[inline]
    pub fn expire(&mut self, now: Instant) {
        if self.deadline <= now {
            self.deadline = Instant(u64::MAX);
            let awaited = self.votes.preparing & !self.votes.promised();
            for at in positions(self.remaining()) {
                let BatchedWrite { deadline, patience, .. } = self.writes[at];
                match if awaited & 1 << at == 0 { deadline } else { patience } {
                    deadline if deadline <= now => self.votes.abandon(1 << at),
                    deadline => self.deadline = self.deadline.min(deadline),
                }
            }
        }
    }

    /// The ID of the next set of offers or proposals.
    #[inline]
    pub fn next_set_id(&self) -> u64 {
        self.id + (self.writes.len() + self.sets.len()) as u64
    }

    /// The writes to offer now.
    #[inline]
    pub fn offerable(&self) -> WriteSet {
        if self.rounds == Rounds::One { self.votes.offerable() } else { 0 }
    }

    /// Offers those writes. `encode` gets one write and its ID, and returns [`BatchedWrite::until`]. Send each offer once to
    /// both its other replicas, unless they are lost.
    #[inline]
    pub fn offer(&mut self, mut encode: impl FnMut(u64, &BatchedWrite<P>) -> Timestamp) {
        let offered = self.offerable();
        for at in positions(offered) {
            self.writes[at].until = Some(encode(self.id + at as u64, &self.writes[at]));
        }
        self.votes.offered |= offered;
        for tally in &mut self.votes.tallies[1..] {
            tally.offered |= offered & tally.writes & !tally.lost;
        }
        self.add_set(offered);
    }

    /// The writes to propose now.
    #[inline]
    pub fn proposable(&self) -> WriteSet {
        self.votes.promised()
    }

    /// Proposes those writes. `append` is [`Step::ProposeOwn`] for one write and its ID. It returns
    /// [`BatchedWrite::until`], or `None` if the write is not in the own log. Returns the others: unless they were offered,
    /// send each to both its other replicas.
    #[inline]
    pub fn propose(
        &mut self,
        mut append: impl FnMut(u64, &BatchedWrite<P>) -> Option<Timestamp>,
    ) -> WriteSet {
        let mut proposed = self.proposable();
        assert_eq!(proposed & self.votes.logged, 0, "a write is proposed once");
        for at in positions(proposed) {
            let write = &mut self.writes[at];
            match append(self.id + at as u64, write) {
                Some(until) => write.until = Some(until),
                None => {
                    proposed ^= 1 << at;
                    self.votes.abandon(1 << at);
                }
            }
        }
        self.votes.preparing &= !proposed;
        self.votes.accepting |= proposed;
        self.votes.logged |= proposed;
        // Both other replicas may have accepted an offer.
        self.votes.count_acceptances();
        self.add_set(proposed);
        proposed
    }

    #[inline]
    fn add_set(&mut self, writes: WriteSet) {
        self.sets.extend((writes != 0).then_some(writes));
        assert!(self.sets.len() <= (IDS_PER_WRITE - 1) * self.writes.len(), "each set has an ID");
    }

    /// Where the record of a failed write may be.
    pub fn fate(&self, at: usize) -> Fate {
        if self.votes.logged & 1 << at != 0 {
            Fate::Logged
        } else if self.votes.tallies.iter().any(|it| it.offered & 1 << at != 0) {
            Fate::Offered
        } else {
            Fate::Unstored
        }
    }

    /// Removes and returns the writes that a majority has accepted, and those that have failed.
    pub fn take_ended(&mut self) -> (WriteSet, WriteSet) {
        let Votes { preparing, accepting, chosen, .. } = self.votes;
        assert_eq!(preparing & accepting | (preparing | accepting) & chosen, 0, "one phase each");
        let failed = (preparing | accepting) & !self.votes.majority(|it| !it.lost);
        (self.votes.preparing, self.votes.accepting) = (preparing & !failed, accepting & !failed);
        (std::mem::take(&mut self.votes.chosen), failed)
    }

    /// The number of replicas that have accepted a chosen write.
    #[inline]
    pub fn acks(&self, at: usize) -> u8 {
        let accepted =
            self.votes.tallies.iter().filter(|it| it.accepted & it.writes & 1 << at != 0);
        2 + u8::from(accepted.count() > 2)
    }
}

#[cfg(test)]
mod tests;
