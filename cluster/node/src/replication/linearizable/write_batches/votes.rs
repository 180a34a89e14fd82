//! Counts the votes on all writes of a batch at once, with one bit for each write.
//!
//! ```text
//! preparing -> another replica has promised -> proposed -> two replicas have accepted: chosen
//!           -> both others are lost: failed             -> two replicas are lost: failed
//! ```
//! This replica and one other are a majority. Where the key has only one other replica, the second counts as lost.
//!
//! Invariant: a write is in one phase, and leaves it once. A replica that is lost for a write has no further vote on it.

/// A set of writes of one batch: bit `i` stands for the write at position `i`.
pub(super) type WriteSet = u128;

/// The position of this replica. The two others come first.
pub(super) const OWN: usize = 2;

/// The positions of the writes in a set, in ascending order.
#[inline]
pub(super) fn positions(mut set: WriteSet) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let at = (set != 0).then(|| set.trailing_zeros() as usize)?;
        set &= set - 1;
        Some(at)
    })
}

/// The votes of one replica.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    promised: WriteSet,
    accepted: WriteSet,
    /// It has refused these writes, cannot be reached, or has restarted.
    lost: WriteSet,
}

/// The phase of each write of a batch, and the votes on it.
#[derive(Debug, Default)]
pub(super) struct Votes {
    preparing: WriteSet,
    /// These are in the own log.
    accepting: WriteSet,
    chosen: WriteSet,
    tallies: [Tally; 3],
}

/// The writes that are in two of the sets.
fn majority([first, second, third]: [WriteSet; 3]) -> WriteSet {
    (first & second) | (first & third) | (second & third)
}

impl Votes {
    /// This replica has promised the ballot of a further write.
    #[inline]
    pub(super) fn add(&mut self, at: usize) {
        self.preparing |= 1 << at;
    }

    /// The writes that have not been taken as chosen or as failed.
    #[inline]
    pub(super) fn remaining(&self) -> WriteSet {
        self.preparing | self.accepting | self.chosen
    }

    /// The proposed writes that the replica may still accept.
    pub(super) fn awaited_from(&self, replica: usize) -> WriteSet {
        self.accepting & !(self.tallies[replica].accepted | self.tallies[replica].lost)
    }

    /// The number of replicas that have accepted a chosen write.
    #[inline]
    pub(super) fn acks(&self, at: usize) -> u8 {
        2 + u8::from(self.tallies.iter().all(|it| it.accepted & 1 << at != 0))
    }

    /// Another replica has promised these ballots, and has no newer records than this one.
    pub(super) fn promised(&mut self, replica: usize, writes: WriteSet) {
        self.tallies[replica].promised |= writes;
    }

    /// Another replica has a greater ballot or a newer record. Returns the writes that fail because of it: those that
    /// are not proposed yet.
    pub(super) fn overruled(&mut self, writes: WriteSet) -> WriteSet {
        let failed = writes & self.preparing;
        self.tallies.iter_mut().for_each(|it| it.lost |= failed);
        failed
    }

    /// A replica has these proposals on its disk.
    pub(super) fn accepted(&mut self, replica: usize, writes: WriteSet) {
        let tally = &mut self.tallies[replica];
        tally.accepted |= writes & (self.accepting | self.chosen) & !tally.lost;
        self.chosen |= self.accepting & majority(self.tallies.map(|it| it.accepted));
        self.accepting &= !self.chosen;
    }

    /// A replica does not vote on these writes, unless it has accepted them already.
    pub(super) fn refused(&mut self, replica: usize, writes: WriteSet) {
        let tally = &mut self.tallies[replica];
        tally.lost |= writes & !tally.accepted;
    }

    /// A replica cannot be reached or has restarted: its earlier votes no longer count.
    pub(super) fn replica_lost(&mut self, replica: usize) {
        self.tallies[replica] = Tally { promised: 0, accepted: 0, lost: WriteSet::MAX };
    }

    /// The writes whose ballots a majority has promised. The caller must propose them, or take them as failed.
    pub(super) fn proposable(&self) -> WriteSet {
        let [first, second, _] = self.tallies.map(|it| it.promised & !it.lost);
        self.preparing & (first | second)
    }

    /// These writes are in the own log.
    pub(super) fn proposed(&mut self, writes: WriteSet) {
        assert_eq!(writes & !self.proposable(), 0, "a proposal needs the promise of a majority");
        self.preparing &= !writes;
        self.accepting |= writes;
    }

    /// Removes and returns the writes that a majority has accepted.
    pub(super) fn take_chosen(&mut self) -> WriteSet {
        std::mem::take(&mut self.chosen)
    }

    /// Removes and returns the undecided writes that can no longer get a majority, or are among `abandoned`.
    pub(super) fn take_failed(&mut self, abandoned: WriteSet) -> WriteSet {
        let outvoted = majority(self.tallies.map(|it| it.lost));
        let failed = (self.preparing | self.accepting) & (abandoned | outvoted);
        self.preparing &= !failed;
        self.accepting &= !failed;
        failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn votes(count: usize) -> Votes {
        let mut votes = Votes::default();
        (0..count).for_each(|at| votes.add(at));
        votes
    }

    #[test]
    fn write_is_chosen_by_any_two_replicas_after_its_proposal() {
        let mut votes = votes(4);
        votes.accepted(0, 0b1000);
        votes.promised(1, 0b1111);
        votes.proposed(0b1111);
        votes.accepted(0, 0b0011);
        votes.accepted(0, 0b0011);
        assert_eq!((votes.take_chosen(), votes.awaited_from(0)), (0, 0b1100));
        votes.accepted(1, 0b0101);
        votes.accepted(OWN, 0b1111);
        assert_eq!([0, 1, 2].map(|at| votes.acks(at)), [3, 2, 2]);
        assert_eq!((votes.take_chosen(), votes.take_chosen()), (0b0111, 0));
        assert_eq!((votes.take_failed(0), votes.remaining()), (0, 0b1000));
    }

    #[test]
    fn lost_replica_has_no_earlier_or_later_vote() {
        let mut votes = votes(2);
        votes.promised(0, 0b11);
        votes.proposed(0b01);
        votes.accepted(0, 0b01);
        votes.replica_lost(0);
        votes.promised(0, 0b11);
        votes.accepted(0, 0b01);
        votes.accepted(OWN, 0b01);
        assert_eq!((votes.proposable(), votes.take_chosen(), votes.take_failed(0)), (0, 0, 0));
        votes.refused(1, 0b11);
        assert_eq!((votes.take_failed(0), votes.remaining()), (0b11, 0));
    }

    #[test]
    fn overruled_write_fails_only_before_its_proposal() {
        let mut votes = votes(128);
        votes.promised(0, 0b11);
        votes.proposed(0b01);
        assert_eq!((votes.overruled(0b11), votes.proposable()), (0b10, 0));
        let failed = votes.take_failed(1 << 127);
        assert_eq!(positions(failed).collect::<Vec<_>>(), [1, 127]);
    }
}
