//! A node's connections with the other nodes: production's framing and checksums, over buffers instead of sockets.
//!
//! Invariant: a message is copied as often as in `src/server/links.rs`, and the buffers are reused.

use std::ops::Range;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_engine::identity::Identity;
use annulus_engine::model::{Instant, OriginId};
use annulus_net::peer_connection::{
    LocalPeerInfo, PeerDialer, PeerListener, PeerMember, PeerOptions, PeerTarget,
};
use annulus_net::wire::boots::BootInfo;
use annulus_net::wire::peer::PeerHello;
use annulus_node::{Lane, LinkDown, Links};

/// The boot epoch of every node.
pub(super) const BOOT_EPOCH: u64 = 1;

struct Outgoing {
    dialer: PeerDialer,
    out: Vec<u8>,
}

struct Incoming {
    from: OriginId,
    lane: u8,
    listener: PeerListener,
    input: Vec<u8>,
}

/// The messages that a loop iteration has received.
#[derive(Default)]
pub(super) struct Envelopes {
    pub(super) bytes: Vec<u8>,
    pub(super) senders: Vec<(PeerShard, Range<usize>)>,
}

pub(super) struct FramedLinks {
    info: LocalPeerInfo,
    outgoing: Vec<Outgoing>,
    incoming: Vec<Incoming>,
    /// The record up to which this node's log is durable.
    pub(super) log_end: u64,
    pub(super) sent_messages: u64,
    pub(super) sent_bytes: u64,
}

impl FramedLinks {
    pub(super) fn new(identity: &Identity, node_count: u32) -> FramedLinks {
        let others = (1..=node_count).map(OriginId).filter(|node| *node != identity.node);
        FramedLinks {
            info: LocalPeerInfo {
                cluster: identity.cluster,
                hash_seed: identity.hash_seed,
                partition_bits: u8::try_from(identity.partition_bits).expect("at most 19"),
                members_digest: 1,
                members: others.map(|node| PeerMember { node, life: 0 }).collect(),
                next_node: node_count + 1,
                node: identity.node,
                shard: 0,
                shard_count: identity.shard_count,
                life: BOOT_EPOCH,
                boots: BootInfo::default(),
                options: PeerOptions::default(),
            },
            outgoing: Vec::new(),
            incoming: Vec::new(),
            log_end: 0,
            sent_messages: 0,
            sent_bytes: 0,
        }
    }

    /// Opens a connection to the other node for each lane.
    pub(super) fn dial(&mut self, other: &mut FramedLinks, now: Instant) {
        for lane in Lane::ALL.map(Lane::as_u8) {
            let target = PeerTarget { node: other.info.node, shard: 0, lane };
            let (mut hello, mut welcome, mut out) = (Vec::new(), Vec::new(), Vec::new());
            let mut dialer = PeerDialer::new(now, &self.info, target, &mut hello);
            let mut listener = PeerListener::new(now, &other.info, 1);
            let greeted = listener.receive(now, &hello, &other.info, &mut welcome, &mut |_, _| {});
            greeted.expect("the dialer is a member");
            assert_eq!(dialer.receive(&welcome, &self.info, &mut out), Ok(true));
            dialer.set_packing(true);
            self.outgoing.push(Outgoing { dialer, out });
            let from = self.info.node;
            other.incoming.push(Incoming { from, lane, listener, input: Vec::new() });
        }
    }

    /// Turns the messages of a loop iteration into frames.
    pub(super) fn flush(&mut self) {
        for Outgoing { dialer, out } in &mut self.outgoing {
            if dialer.queued_bytes() > 0 {
                dialer.fill_output(out, usize::MAX);
            }
        }
    }

    /// The position of a node for which there are bytes.
    pub(super) fn next_receiver(&self) -> Option<usize> {
        let link = self.outgoing.iter().find(|it| !it.out.is_empty())?;
        Some(link.dialer.target().node.0 as usize - 1)
    }

    /// Does the work of the network: moves the bytes for the other node to its input.
    pub(super) fn deliver(&mut self, other: &mut FramedLinks) {
        for Outgoing { dialer, out } in &mut self.outgoing {
            let target = dialer.target();
            if target.node == other.info.node {
                let is_end =
                    |it: &&mut Incoming| (it.from, it.lane) == (self.info.node, target.lane);
                let end = other.incoming.iter_mut().find(is_end).expect("both ends exist");
                self.sent_bytes += out.len() as u64;
                end.input.append(out);
            }
        }
    }

    pub(super) fn has_input(&self) -> bool {
        self.incoming.iter().any(|it| !it.input.is_empty())
    }

    /// Decodes all input.
    pub(super) fn receive(&mut self, now: Instant, envelopes: &mut Envelopes) {
        let mut push = |from: &PeerHello, message: &[u8]| {
            let begin = envelopes.bytes.len();
            envelopes.bytes.extend_from_slice(message);
            let sender = PeerShard { node: NodeId::from(from.node), shard: from.shard };
            envelopes.senders.push((sender, begin..envelopes.bytes.len()));
        };
        for Incoming { listener, input, .. } in &mut self.incoming {
            if !input.is_empty() {
                let received = listener.receive(now, input, &self.info, &mut Vec::new(), &mut push);
                received.expect("the frames are intact");
                input.clear();
            }
        }
    }
}

impl Links for FramedLinks {
    fn send(&mut self, to: PeerShard, lane: Lane, message: &[u8]) -> Result<(), LinkDown> {
        let target = PeerTarget { node: OriginId(to.node.0), shard: to.shard, lane: lane.as_u8() };
        let link = self.outgoing.iter_mut().find(|it| it.dialer.target() == target);
        let Outgoing { dialer, out } = link.ok_or(LinkDown)?;
        dialer.set_log_end(self.log_end);
        dialer.send(message, out);
        self.sent_messages += 1;
        Ok(())
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.outgoing.iter().any(|it| it.dialer.target().node.0 == node.0)
    }
}
