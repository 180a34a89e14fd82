//! Ballots: the order in which proposals of a register overrule one another.
//!
//! Invariant: a ballot is used for one state only. The counter alone cannot ensure that: a clock
//! may be set back between two starts of a node. So a proposer is a node and a *session*, a number
//! that is durable before it is used and never used again; and within a session counters grow.
//!
//! Counters are readings of the hybrid clock (`engine/model/src/timestamp.rs`), or one more than
//! the greatest seen: so the first ballot of a new proposer is not refused by every acceptor.

use std::fmt;

use annulus_engine::model::{Timestamp, WallMicros};

use crate::member::NodeId;

/// The number of a proposal for a register. Ordered by counter, then node, then session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot {
    /// A reading of the hybrid clock, or one more than the greatest counter seen.
    pub counter: u64,
    /// The node of the proposer.
    pub node: NodeId,
    /// The session of the proposer, unique over all starts of the node.
    pub session: u64,
}

impl Ballot {
    /// Less than the ballot of any proposal.
    pub const ZERO: Ballot = Ballot { counter: 0, node: NodeId(0), session: 0 };
    /// Bytes of a ballot on the wire and on disk: counter, session, node.
    pub const SIZE: usize = 20;
}

impl fmt::Debug for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.counter, self.node, self.session)
    }
}

/// Generates the ballots of one proposer.
#[derive(Clone, Debug)]
pub struct BallotSource {
    node: NodeId,
    session: u64,
    last: u64,
}

impl BallotSource {
    /// Ballots of a session of a node, which must never have used `session` before.
    #[must_use]
    pub fn new(node: NodeId, session: u64) -> BallotSource {
        BallotSource { node, session, last: 0 }
    }

    /// The node of the proposer.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// A ballot above all that were generated or observed, and not below the clock.
    pub fn next(&mut self, wall: WallMicros) -> Ballot {
        self.last = (self.last + 1).max(Timestamp::new(wall, 0).0);
        self.ballot()
    }

    /// The ballot right after the last, without reading the clock.
    pub fn following(&mut self) -> Ballot {
        self.last += 1;
        self.ballot()
    }

    /// Makes later ballots exceed this one.
    pub fn observe(&mut self, ballot: Ballot) {
        self.last = self.last.max(ballot.counter);
    }

    fn ballot(&self) -> Ballot {
        Ballot { counter: self.last, node: self.node, session: self.session }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ballots_increase_and_exceed_those_seen_with_any_clock() {
        let mut source = BallotSource::new(NodeId(2), 7);
        let mut last = Ballot::ZERO;
        for wall in [5, 5, 3, 9, 0] {
            let ballot = source.next(WallMicros(wall));
            assert!(ballot > last && (ballot.node, ballot.session) == (NodeId(2), 7));
            last = source.following();
            assert!(last > ballot);
        }
        let other = Ballot { counter: u64::MAX >> 1, node: NodeId(9), session: 1 };
        source.observe(other);
        assert!(source.next(WallMicros(1)) > other);
    }
}
