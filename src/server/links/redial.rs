//! Dials a node early when the members change, when its address changes, or when it has dialled this shard.
//!
//! Invariant: a link that is up is left alone.

use std::net::IpAddr;

use annulus_cluster::NodeId;
use annulus_net::driver::Connections;
use annulus_net::peer_connection::PeerMember;
use annulus_node::Lane;

use crate::links::candidates::Candidates;
use crate::links::link::{Ended, State};
use crate::links::{LinkSet, Peer, PeerAddress};

impl LinkSet {
    /// Applies a change of the members. Links to new ones are dialled; those to removed ones are not dialled
    /// again.
    pub(crate) fn set_peers(
        &mut self,
        members: &[PeerMember],
        peers: &[PeerAddress],
        connections: &mut Connections,
    ) {
        self.peer_info.set_members(members);
        for wanted in peers {
            if let Some(known) = self.peer(wanted.node) {
                let (peer, addresses) = (&self.peers[known], &wanted.addresses);
                if !addresses.is_empty() && !peer.addresses.is_same(addresses) {
                    if !peer.target().is_some_and(|target| addresses.contains(&target)) {
                        self.abort_attempts(known, connections);
                    }
                    self.peers[known].addresses = Candidates::new(addresses);
                    self.peers[known].source.prefer(false);
                    self.dial_soon(known);
                }
                continue;
            }
            self.peers.push(Peer::new(wanted, &self.options));
            let own = self.peer_info.shard;
            self.add(self.peers.len() - 1, own, Lane::Foreground);
        }
        for peer in &mut self.peers {
            peer.is_removed = !peers.iter().any(|it| it.node == peer.node);
        }
    }

    /// A node has dialled: it is up, and waits for replies, which are sent over the links to it. So those
    /// that sleep are dialled at once. Early only once per boot epoch, until they have been up for a while:
    /// two nodes whose links always break would wake each other for ever.
    #[cold]
    pub(crate) fn arrived(&mut self, node: NodeId, boot_epoch: u64) {
        let Some(peer) = self.peer(node) else { return };
        let is_new = boot_epoch > self.peers[peer].boot_epoch;
        self.peers[peer].boot_epoch = boot_epoch.max(self.peers[peer].boot_epoch);
        if self.is_held {
            return;
        }
        for index in 0..self.links.len() {
            let link = &mut self.links[index];
            if link.peer != peer {
                continue;
            }
            link.hastened &= !is_new;
            if matches!(link.state, State::Asleep(_)) && !link.hastened {
                link.hastened = true;
                self.begin(index);
            }
        }
    }

    /// A node has dialled from this address. If it has moved there, attempts to reach the old address end. So do attempts
    /// at the other addresses of its name, which may last until their timeout.
    #[cold]
    pub(crate) fn note_source(
        &mut self,
        node: NodeId,
        from: IpAddr,
        connections: &mut Connections,
    ) {
        let Some(peer) = self.peer(node) else { return };
        let Peer { addresses, source, .. } = &mut self.peers[peer];
        let has_returned = addresses.return_to_proven();
        let has_moved = source.note(from, addresses.current());
        if !has_moved && !has_returned {
            return;
        }
        self.abort_attempts(peer, connections);
        self.peers[peer].source.prefer(has_moved);
        self.dial_soon(peer);
    }

    /// The present address of each node to which a link is up.
    pub(crate) fn reached_ips(&self) -> impl Iterator<Item = (NodeId, IpAddr)> {
        let up = self.links.iter().filter(|link| matches!(link.state, State::Up(..)));
        up.map(|link| &self.peers[link.peer]).filter_map(|it| Some((it.node, it.target()?.ip())))
    }

    /// Ends the attempts to reach a node at an address that it has left. They would last until their timeout.
    fn abort_attempts(&mut self, peer: usize, connections: &mut Connections) {
        for index in 0..self.links.len() {
            let link = &self.links[index];
            if let (State::Dialling(id) | State::Greeting(id), true) =
                (link.state, link.peer == peer)
            {
                connections.abort(id);
                self.end(index, Ended::Outdated);
            }
        }
    }

    /// Dials the node's sleeping links in the next loop iteration.
    pub(super) fn dial_soon(&mut self, peer: usize) {
        for index in 0..self.links.len() {
            if self.links[index].peer == peer && matches!(self.links[index].state, State::Asleep(_))
            {
                self.wait(index, self.now);
            }
        }
    }
}
