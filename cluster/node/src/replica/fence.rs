//! Refuses requests that were begun under an older topology, and sends their senders the present one.
//!
//! Invariant: a refused request has had no effect. The first request of an older topology makes this node
//! send the present one to the sender, which soon retries with it.

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::message::PeerMessage;
use annulus_engine::disk::Disk;
use annulus_engine::model::Token;
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::metadata::upgrade::Feature;
use crate::peers::links::Lane;
use crate::timeouts::CORRECTION_NANOS;

impl<D: Disk, R: Runtime> Context<D, R> {
    /// Whether a request of this topology generation is too old for the token, or this node may serve none.
    #[inline]
    pub(crate) fn is_fenced(&self, epoch: u32, token: Token) -> bool {
        let (fence, topology) = (&self.network.fence, &self.network.topology);
        fence.last_request.set(Some(self.now));
        if !fence.is_on {
            return false;
        }
        epoch < fence.confirmed
            || topology.is_replaced()
            // A new owner refuses writes of coordinators that do not yet write to it as an owner.
            || fence
                .written_since(token.partition(self.map.partition_bits()))
                .is_some_and(|since| epoch < since)
    }

    /// Sends the present schema to a node with an old topology, at a limited rate.
    pub(crate) fn correct(&mut self, node: PeerShard) {
        if self.now >= self.network.fence.next_broadcast {
            self.network.fence.next_broadcast = self.now.after_nanos(CORRECTION_NANOS);
            let shard = self.map.own().min(node.shard);
            self.send_settings(PeerShard { shard, ..node }, &self.schema.encode());
        }
    }

    /// Sends a node the schema and this node's addresses. In the foreground lane, whose link state is
    /// known: a node that has just started serves nothing until it has this message.
    fn send_settings(&mut self, to: PeerShard, schema: &[u8]) {
        let (client, peer) = (self.services.client_address(), self.services.new_peer_address());
        let settings = PeerMessage::Settings {
            client: client.as_bytes(),
            peer: peer.as_bytes(),
            generation: self.schema.generation(),
            schema,
        };
        self.network.post(to, Lane::Foreground, &settings);
    }

    /// Sends the schema's generation to every reachable node, and the schema itself to those that `needs_schema`
    /// selects. Below [`Feature::SchemaNotices`], all receive the schema.
    pub(crate) fn broadcast_settings(&mut self, needs_schema: impl Fn(NodeId) -> bool) {
        let may_omit = self.schema.has(Feature::SchemaNotices);
        let mut encoded = None;
        for (node, count) in self.network.peers.links().collect::<Vec<_>>() {
            let schema: &[u8] = match may_omit && !needs_schema(node) {
                true => &[],
                false => encoded.get_or_insert_with(|| self.schema.encode()),
            };
            self.send_settings_to_node(node, count, schema);
        }
    }

    /// Sends the schema to this shard's share of a node's shards. Each of them receives it from one shard of
    /// this node, also if the other node has more shards.
    pub(crate) fn send_settings_to_node(&mut self, node: NodeId, shard_count: u32, schema: &[u8]) {
        for shard in (self.map.own()..shard_count).step_by(self.map.count() as usize) {
            self.send_settings(PeerShard { node, shard }, schema);
        }
    }
}
