//! Delay of messages to other data centres, as if those were far away: for tests where all nodes are on one
//! machine (`serve --wan-delay`).
//!
//! Invariant: messages are sent in the order in which they arrived, and delayed bytes are bounded as those
//! that wait for a link are. Without the option nothing is ever delayed.

use std::collections::{BTreeSet, VecDeque};

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_engine::model::Instant;
use annulus_node::Lane;

/// A delayed message.
#[derive(Debug)]
pub(super) struct Held {
    /// `None` until the end of the loop iteration in which it arrived.
    due: Option<Instant>,
    pub(super) to: PeerShard,
    pub(super) lane: Lane,
    pub(super) message: Vec<u8>,
}

/// The messages that are held back, and their release times.
#[derive(Debug, Default)]
pub(super) struct Delay {
    nanos: u64,
    far: BTreeSet<NodeId>,
    held: VecDeque<Held>,
    bytes: usize,
}

impl Delay {
    /// Sets the nodes to which messages are delayed, and for how long.
    pub(super) fn set(&mut self, far: BTreeSet<NodeId>, nanos: u64) {
        (self.far, self.nanos) = (far, nanos);
    }

    /// Whether messages to a node are delayed.
    pub(super) fn is_for(&self, node: NodeId) -> bool {
        self.nanos > 0 && self.far.contains(&node)
    }

    /// Adds a message. Returns false if that would exceed `bytes_max`.
    pub(super) fn hold(
        &mut self,
        to: PeerShard,
        lane: Lane,
        message: &[u8],
        bytes_max: usize,
    ) -> bool {
        if self.bytes > 0 && self.bytes + message.len() > bytes_max {
            return false;
        }
        self.bytes += message.len();
        self.held.push_back(Held { due: None, to, lane, message: message.to_vec() });
        true
    }

    /// Ends a loop iteration: the delay of its messages begins.
    pub(super) fn begin_waiting(&mut self, now: Instant) {
        let due = now.after_nanos(self.nanos);
        for held in self.held.iter_mut().rev().take_while(|held| held.due.is_none()) {
            held.due = Some(due);
        }
    }

    /// Removes the next message that is due.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Held> {
        let held = self.held.pop_front_if(|held| held.due.is_some_and(|due| due <= now))?;
        self.bytes -= held.message.len();
        Some(held)
    }

    /// When the next message is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.held.front().and_then(|held| held.due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delayed_messages_are_ordered_punctual_and_bounded() {
        let to = |node| PeerShard { node: NodeId(node), shard: 0 };
        let mut delay = Delay::default();
        delay.set(BTreeSet::from([NodeId(4)]), 10);
        assert!(delay.is_for(NodeId(4)) && !delay.is_for(NodeId(1)));
        for (now, message) in [(1, b"a"), (5, b"b")] {
            assert!(delay.hold(to(4), Lane::Foreground, message, 2));
            delay.begin_waiting(Instant(now));
        }
        assert!(!delay.hold(to(4), Lane::Foreground, b"c", 2));
        assert_eq!(delay.next_due(), Some(Instant(11)));
        assert!(delay.pop_due(Instant(10)).is_none());
        assert_eq!(delay.pop_due(Instant(14)).unwrap().message, b"a");
        assert!(delay.pop_due(Instant(14)).is_none());
        assert_eq!(delay.pop_due(Instant(15)).unwrap().message, b"b");
        assert!(delay.hold(to(4), Lane::Foreground, b"longer", 2), "one alone may be longer");
    }
}
