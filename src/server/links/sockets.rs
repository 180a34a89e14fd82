//! Both directions of a shard's connections with other nodes, as its event loop uses them.
//!
//! Invariant: the receiver of a message may reply at once, over the links.

use annulus_engine::model::Instant;
use annulus_net::driver::{ConnId, Connections, Detached, Event, ListenerKind};
use annulus_net::wire::peer::PeerHello;

use crate::links::{IncomingSet, LinkSet};

/// The outgoing links and the incoming connections of a shard.
#[derive(Debug)]
pub(crate) struct PeerSockets {
    pub(crate) links: LinkSet,
    pub(crate) incoming: IncomingSet,
    /// When all connections end, to be made again.
    renewal: Option<Instant>,
}

impl PeerSockets {
    pub(crate) fn new(links: LinkSet, incoming: IncomingSet) -> PeerSockets {
        PeerSockets { links, incoming, renewal: None }
    }

    /// Ends all connections at this time: they have to be made again by the certificates of then.
    pub(crate) fn renew_at(&mut self, when: Instant) {
        self.renewal = Some(when);
    }

    /// Whether there is no other node.
    pub(crate) fn is_empty(&self) -> bool {
        self.links.is_empty()
    }

    /// Handles an event of these connections. Returns it if it belongs to a client's connection.
    pub(crate) fn event<'e>(
        &mut self,
        now: Instant,
        connections: &mut Connections,
        event: Event<'e>,
        receive: &mut impl FnMut(&mut LinkSet, &PeerHello, &[u8]),
        hand_over: &mut impl FnMut(u32, Detached),
    ) -> Option<Event<'e>> {
        let (links, incoming) = (&mut self.links, &mut self.incoming);
        match event {
            Event::Opened(id, ListenerKind::Peers) => incoming.opened(now, id, connections),
            Event::Connected(id) => links.connected(id),
            Event::Received(id, bytes) if links.owns(id) => {
                if let Some(target) = links.greeted(id) {
                    links.learn_boots(incoming.boots_about(target.node, target.shard));
                }
                links.received(id, bytes, connections);
            }
            Event::Received(id, bytes) if incoming.owns(id) => {
                incoming.received(id, bytes, connections, &mut |from, message| {
                    receive(links, from, message);
                });
                for (node, from) in incoming.take_sources() {
                    links.note_source(node, from, connections);
                }
                for (node, boot_epoch) in incoming.take_arrived() {
                    links.arrived(node, boot_epoch);
                }
            }
            Event::Closed(id, by) if links.owns(id) => links.closed(id, by),
            Event::Closed(id, by) if incoming.owns(id) || incoming.is_moving(id) => {
                incoming.closed(id, by, connections);
            }
            Event::Detached(id, detached) if detached.door == ListenerKind::Peers => {
                if let Some(shard) = incoming.take_target(id) {
                    hand_over(shard, detached);
                }
            }
            // The links check by themselves what is unsent.
            Event::Drained(id) if links.owns(id) || incoming.owns(id) => {}
            Event::Opened(..)
            | Event::Received(..)
            | Event::Drained(_)
            | Event::Closed(..)
            | Event::Detached(..) => return Some(event),
        }
        None
    }

    /// Adds a connection that was moved here from another shard.
    pub(crate) fn adopted(&mut self, now: Instant, id: ConnId, connections: &mut Connections) {
        self.incoming.opened(now, id, connections);
    }

    /// Dials, sends and closes what is due. Returns whether there was any work. Called once per loop
    /// iteration, before the sockets' flush.
    pub(crate) fn turn(&mut self, now: Instant, connections: &mut Connections) -> bool {
        if self.renewal.take_if(|when| *when <= now).is_some() {
            self.incoming.end_all(connections);
            self.links.end_all(connections);
        }
        let mut worked = self.incoming.turn(now, connections);
        for node in self.incoming.take_interrupted() {
            self.links.interrupted(node);
            worked = true;
        }
        self.links.turn(now, connections) | worked
    }

    /// When [`PeerSockets::turn`] must be called even if nothing arrives.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        if self.is_empty() {
            return None;
        }
        let timeouts = [self.links.next_timeout(), self.incoming.next_timeout(), self.renewal];
        timeouts.into_iter().flatten().min()
    }
}
