//! Spreads information: broadcasts, sent a limited number of times, and a window over all members.
//!
//! Invariants: a broadcast is added to the next messages that have space and is sent a bounded number of
//! times, least often sent first and the newest of those; there are at most as many broadcasts of a
//! member as it may have reporters, and two more. The size of a message does not depend on how
//! many members there are: a whole list would.
//!
//! SWIM, section 4.1: what every member passes on `c x log(n)` times reaches every member with
//! high probability. What a broadcast misses, the window delivers later.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::suspicion::log10_milli;
use crate::member::NodeId;
use crate::message::{Claim, ClaimedStatus};

/// How many times a broadcast is sent: `4 x log10(members + 1)`, rounded up.
pub(super) fn times_sent(members: usize) -> u32 {
    let milli = 4 * log10_milli(members + 1);
    u32::try_from(milli.div_ceil(1000)).expect("a logarithm is small").max(1)
}

/// Subject of a broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Topic {
    /// The member is alive, or down.
    State,
    /// A suspicion by this reporter.
    Suspected(NodeId),
    /// The member's report has a greater epoch or another disk level than before.
    Epochs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Broadcast {
    Claim(Claim),
    /// The member's newest report.
    Report(NodeId),
}

/// Least often sent first, then the newest.
type BroadcastPriority = (u32, Reverse<u64>);

/// The news about members that remains to be gossiped.
#[derive(Clone, Debug, Default)]
pub(super) struct Broadcasts {
    queue: BTreeMap<BroadcastPriority, (NodeId, Topic, Broadcast)>,
    places: BTreeMap<(NodeId, Topic), BroadcastPriority>,
    count: u64,
}

impl Broadcasts {
    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Adds a claim. Unless it is a further suspicion it replaces the earlier ones of the member.
    pub(super) fn claim(&mut self, claim: Claim) {
        let topic = match claim.said {
            ClaimedStatus::Suspect { reporter } => Topic::Suspected(reporter),
            ClaimedStatus::Alive | ClaimedStatus::Down { .. } => {
                self.forget_suspicions(claim.node);
                Topic::State
            }
        };
        self.add(claim.node, topic, Broadcast::Claim(claim));
    }

    /// Removes suspicions and status of an earlier incarnation.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.forget_suspicions(node);
        self.remove(node, Topic::State);
    }

    /// The member's epochs have grown, or its disk level has changed.
    pub(super) fn epochs(&mut self, node: NodeId) {
        self.add(node, Topic::Epochs, Broadcast::Report(node));
    }

    fn forget_suspicions(&mut self, node: NodeId) {
        let range = (node, Topic::Suspected(NodeId(0)))..(node, Topic::Epochs);
        let topics: Vec<Topic> = self.places.range(range).map(|(key, _)| key.1).collect();
        topics.into_iter().for_each(|topic| self.remove(node, topic));
    }

    fn remove(&mut self, node: NodeId, topic: Topic) {
        if let Some(place) = self.places.remove(&(node, topic)) {
            self.queue.remove(&place);
        }
    }

    fn add(&mut self, node: NodeId, topic: Topic, broadcast: Broadcast) {
        self.remove(node, topic);
        self.count += 1;
        self.put((0, Reverse(self.count)), (node, topic, broadcast));
    }

    fn put(&mut self, place: BroadcastPriority, entry: (NodeId, Topic, Broadcast)) {
        self.places.insert((entry.0, entry.1), place);
        self.queue.insert(place, entry);
    }

    /// Passes broadcasts to `take` until it returns `false` because it has no space, or there are no more.
    /// Those that it took count as sent once more, and are removed after `times`.
    pub(super) fn send(&mut self, times: u32, mut take: impl FnMut(Broadcast) -> bool) {
        let mut sent = Vec::new();
        for (place, (_, _, broadcast)) in &self.queue {
            if !take(*broadcast) {
                break;
            }
            sent.push(*place);
        }
        for place in sent {
            let entry = self.queue.remove(&place).expect("just seen");
            let next = (place.0 + 1, place.1);
            if next.0 < times {
                self.put(next, entry);
            } else {
                self.places.remove(&(entry.0, entry.1));
            }
        }
    }
}

/// Iterates over all members in turn, a few at a time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cursor(usize);

impl Cursor {
    /// The next index below `len`.
    pub(super) fn next(&mut self, len: usize) -> usize {
        let at = self.0 % len.max(1);
        self.0 = at + 1;
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alive(node: u32, incarnation: u64) -> Claim {
        Claim { node: NodeId(node), incarnation, said: ClaimedStatus::Alive }
    }

    fn suspected(node: u32, reporter: u32) -> Claim {
        let claimed = ClaimedStatus::Suspect { reporter: NodeId(reporter) };
        Claim { node: NodeId(node), incarnation: 1, said: claimed }
    }

    /// Sends a message with space for so many broadcasts.
    fn send(broadcasts: &mut Broadcasts, times: u32, room: usize) -> Vec<Broadcast> {
        let mut sent = Vec::new();
        broadcasts.send(times, |broadcast| {
            let fits = sent.len() < room;
            if fits {
                sent.push(broadcast);
            }
            fits
        });
        sent
    }

    #[test]
    fn retransmit_count_grows_logarithmically() {
        assert_eq!([1, 3, 10, 99, 999].map(times_sent), [2, 3, 5, 8, 12]);
    }

    #[test]
    fn broadcasts_are_sent_newest_first_a_bounded_number_of_times() {
        let mut broadcasts = Broadcasts::default();
        broadcasts.claim(alive(1, 1));
        broadcasts.claim(alive(2, 1));
        let sent: Vec<Broadcast> = (0..6).flat_map(|_| send(&mut broadcasts, 3, 1)).collect();
        assert_eq!(sent[0], Broadcast::Claim(alive(2, 1)));
        assert_eq!(sent[1], Broadcast::Claim(alive(1, 1)));
        for node in [1, 2] {
            let count = sent.iter().filter(|it| **it == Broadcast::Claim(alive(node, 1))).count();
            assert_eq!(count, 3);
        }
        assert!(send(&mut broadcasts, 3, 1).is_empty() && broadcasts.len() == 0);
    }

    #[test]
    fn suspicions_coexist_per_reporter_until_refuted() {
        let mut broadcasts = Broadcasts::default();
        broadcasts.claim(suspected(1, 2));
        broadcasts.claim(suspected(1, 3));
        broadcasts.claim(suspected(4, 3));
        broadcasts.epochs(NodeId(1));
        assert_eq!(broadcasts.len(), 4);
        broadcasts.claim(alive(1, 2));
        let left = send(&mut broadcasts, 9, 9);
        assert_eq!(
            left,
            [
                Broadcast::Claim(alive(1, 2)),
                Broadcast::Report(NodeId(1)),
                Broadcast::Claim(suspected(4, 3))
            ]
        );
        broadcasts.forget(NodeId(1));
        assert_eq!(broadcasts.len(), 2);
    }
}
