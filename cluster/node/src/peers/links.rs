//! The interface between the shard server and the shards of other nodes.
//!
//! Invariant: a message is sent once and never retransmitted; it arrives complete or not at all. Over one
//! lane messages arrive in the order of sending, except that a short one may overtake one longer than a
//! frame. Messages that are under way when a link breaks are lost.

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;

/// Priority of a message. Messages of one lane never wait for those of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// A request waits for it: reads, writes, forwarded client requests, probes.
    Foreground,
    /// No request waits for it: catch-up, repair, tracking.
    Background,
}

impl Lane {
    /// Both lanes.
    pub const ALL: [Lane; 2] = [Lane::Foreground, Lane::Background];

    /// Its number in the handshake between nodes.
    #[must_use]
    pub fn as_u8(self) -> u8 {
        match self {
            Lane::Foreground => 0,
            Lane::Background => 1,
        }
    }

    /// The lane with this number.
    #[must_use]
    pub fn from_u8(byte: u8) -> Option<Lane> {
        match byte {
            0 => Some(Lane::Foreground),
            1 => Some(Lane::Background),
            _ => None,
        }
    }
}

/// The message was not sent and will not be: the node is unreachable, or too many bytes wait for it already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the link to the node is down")]
pub struct LinkDown;

/// The links to shards of other nodes. Implemented by the sockets and by the simulated network.
pub trait Links {
    /// Sends an encoded message to a shard of another node.
    ///
    /// # Errors
    /// [`LinkDown`]: it was dropped.
    fn send(&mut self, to: PeerShard, lane: Lane, message: &[u8]) -> Result<(), LinkDown>;

    /// Whether a foreground link to the node is up.
    fn is_up(&self, node: NodeId) -> bool;
}

/// The links of a node without peers.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoLinks;

impl Links for NoLinks {
    fn send(&mut self, _: PeerShard, _: Lane, _: &[u8]) -> Result<(), LinkDown> {
        Err(LinkDown)
    }

    fn is_up(&self, _: NodeId) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lane_number_round_trips() {
        assert_eq!(Lane::ALL.map(|lane| Lane::from_u8(lane.as_u8())), Lane::ALL.map(Some));
        assert_eq!(Lane::from_u8(2), None);
    }
}
