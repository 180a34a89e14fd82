//! Recovers the acceptor state of a replica that has none, before it votes.
//!
//! A new directory may be that of a new cluster, or replace a lost disk; its node cannot tell which. What
//! it promised and accepted is lost, and majorities that it was part of may rely on it. So it does not
//! vote until it knows what every such majority knows:
//!
//! ```text
//! PREPARE b -> the other replicas: enough promise b -> it starts with b promised, and with the state
//!                                                      that was accepted last
//!              one without acceptor state refuses, and reports that it has seen no ballot
//! ```
//!
//! Invariant: of every majority that it was part of, at least one other has promised `b`, or all
//! others have replied. So it receives what such a majority has accepted, and what one has promised
//! but not accepted never will be: `b` is above it, if clocks agree within `AHEAD_US`.

use std::collections::BTreeMap;

use annulus_engine::model::WallMicros;

use super::acceptor::{Acceptor, PrepareResult};
use super::ballot::{Ballot, BallotSource};
use super::state::State;
use crate::member::NodeId;
use crate::member::majority;

/// How far the ballot is ahead of the clock, in microseconds: more than clocks differ, so that
/// nothing that was promised before the disk was lost is above it.
const AHEAD_US: u64 = 60_000_000;

/// One replica's attempt to recover its acceptor state from the other replicas.
#[derive(Clone, Debug)]
pub struct Recall {
    groups: Vec<Vec<NodeId>>,
    source: BallotSource,
    ballot: Ballot,
    /// Replies to `ballot`; `None` from a replica that has no acceptor state either.
    answers: BTreeMap<NodeId, Option<(Ballot, State)>>,
}

impl Recall {
    /// For a node without acceptor state, with ballots of its own. It may be a replica itself.
    #[must_use]
    pub fn new(source: BallotSource) -> Recall {
        let (groups, answers) = (Vec::new(), BTreeMap::new());
        Recall { groups, source, ballot: Ballot::ZERO, answers }
    }

    /// The ballot to send, and the nodes to send it to: all that have not promised, in these groups.
    pub fn prepare(&mut self, wall: WallMicros, groups: Vec<Vec<NodeId>>) -> (Ballot, Vec<NodeId>) {
        if self.ballot == Ballot::ZERO || groups != self.groups {
            self.ballot = self.source.next(WallMicros(wall.0.saturating_add(AHEAD_US)));
            self.groups = groups;
            self.answers.clear();
        }
        let own = self.source.node();
        let has_promised = |node: &NodeId| matches!(self.answers.get(node), Some(Some(_)));
        let mut recipients: Vec<NodeId> = self.groups.iter().flatten().copied().collect();
        recipients.retain(|node| *node != own && !has_promised(node));
        recipients.sort_unstable();
        recipients.dedup();
        (self.ballot, recipients)
    }

    /// The current ballot.
    #[must_use]
    pub fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// Another replica has replied to the current ballot.
    pub fn handle(&mut self, from: NodeId, result: PrepareResult) {
        let answer = match result {
            PrepareResult::Promised(accepted, state) => Some((accepted, state)),
            PrepareResult::Conflict(Ballot::ZERO) => None,
            PrepareResult::Conflict(seen) => {
                // All are sent a greater one.
                self.source.observe(seen);
                self.ballot = Ballot::ZERO;
                return;
            }
        };
        self.answers.insert(from, answer);
    }

    /// Whether enough replicas have replied.
    #[must_use]
    pub fn is_answered(&self) -> bool {
        self.ballot > Ballot::ZERO && self.groups.iter().all(|group| self.is_enough(group))
    }

    /// The acceptor state to start with, when enough have replied. `known`: the state that the node has
    /// without the other replicas.
    #[must_use]
    pub fn word(&self, known: State) -> Option<Acceptor> {
        if !self.is_answered() {
            return None;
        }
        let words = self.answers.values().flatten().cloned().chain([(Ballot::ZERO, known)]);
        let (accepted, state) = words.max_by_key(|(ballot, state)| (*ballot, state.version))?;
        Some(Acceptor { promised: self.ballot, accepted, state })
    }

    fn is_enough(&self, group: &[NodeId]) -> bool {
        let own = self.source.node();
        let others = group.iter().filter(|node| **node != own);
        let answers: Vec<_> = others.clone().filter_map(|node| self.answers.get(node)).collect();
        let promised = answers.iter().filter(|answer| answer.is_some()).count();
        let needed = match group.contains(&own) {
            // One more than the nodes outside a majority that it was part of.
            true => group.len() + 1 - majority(group.len()),
            false => majority(group.len()),
        };
        promised >= needed || answers.len() == others.count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: NodeId = NodeId(1);

    fn recall(holders: u32) -> Recall {
        let mut recall = Recall::new(BallotSource::new(OWN, 9));
        let group: Vec<NodeId> = (1..=holders).map(NodeId).collect();
        let (ballot, recipients) = recall.prepare(WallMicros(5), vec![group.clone()]);
        assert_eq!((ballot, recipients.as_slice()), (recall.ballot(), &group[1..]));
        recall
    }

    fn state(version: u64) -> State {
        State { version, ..State::default() }
    }

    fn promised(counter: u64) -> PrepareResult {
        let accepted = Ballot { counter, node: NodeId(2), session: 1 };
        PrepareResult::Promised(accepted, state(counter))
    }

    #[test]
    fn recall_after_disk_loss_intersects_every_majority() {
        for (holders, needed) in [(1, 0), (2, 1), (3, 2), (5, 3), (7, 4)] {
            let mut recall = recall(holders);
            for (from, counter) in (2..).map(NodeId).zip(1..=needed) {
                assert_eq!(recall.word(state(0)), None, "{counter} of {holders}");
                recall.handle(from, promised(counter));
            }
            let word = recall.word(state(0)).unwrap();
            assert_eq!((word.promised, &word.state), (recall.ballot(), &state(needed)));
            assert_eq!(word.accepted.counter, needed);
        }
    }

    #[test]
    fn new_cluster_starts_when_all_metadata_nodes_have_replied() {
        let mut recall = recall(3);
        let none = || PrepareResult::Conflict(Ballot::ZERO);
        // A repeated reply counts once.
        for from in [2, 2, 3].map(NodeId) {
            assert_eq!(recall.word(state(1)), None);
            recall.handle(from, none());
        }
        let word = recall.word(state(1)).unwrap();
        assert_eq!((word.accepted, word.state), (Ballot::ZERO, state(1)));
    }

    #[test]
    fn higher_promise_restarts_recall_with_a_greater_ballot() {
        let mut recall = recall(3);
        let seen = Ballot { counter: recall.ballot().counter + 7, ..recall.ballot() };
        recall.handle(NodeId(3), promised(1));
        recall.handle(NodeId(2), PrepareResult::Conflict(seen));
        let (second, recipients) =
            recall.prepare(WallMicros(5), vec![(1..=3).map(NodeId).collect()]);
        assert!(second > seen && recipients.len() == 2);
        recall.handle(NodeId(2), promised(1));
        assert_eq!(recall.word(state(0)), None);
    }
}
