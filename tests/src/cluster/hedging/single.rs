//! Single attempts, whose flags and order a test chooses.
//!
//! Invariant: they are in no history, so they must not use the keys of other clients.

use annulus_net::client_connection::{ClientConnection, Event};
use annulus_net::wire::hello::{FEATURE_HEDGE, FEATURE_ONCE, Hello};
use annulus_net::wire::operation::Operation;
use annulus_net::wire::request::Outgoing;

use super::{AttemptReply, MS};
use crate::cluster::SimCluster;
use crate::cluster::client::GRACE_NANOS;
use crate::cluster::scripted::Protocol;

impl SimCluster {
    /// Sends the operation to a random shard of the node, with a timeout of one second, and waits for the reply.
    ///
    /// # Panics
    /// When the node lacks the feature `HEDGE`, or does not reply.
    pub fn send_attempt(&mut self, node: u32, operation: Operation<'_>) -> AttemptReply {
        self.send_request(node, &Outgoing::Operation(operation))
    }

    /// As [`SimCluster::send_attempt`], for any request.
    ///
    /// # Panics
    /// In the same cases.
    pub fn send_request(&mut self, node: u32, request: &Outgoing<'_>) -> AttemptReply {
        let (scripted, deadline) = (self.scripted(), self.now().after_nanos(1_000 * MS));
        let exchange = async {
            let (socket, mut out) = (scripted.connect(node, Protocol::Native), Vec::new());
            let hello = Hello { features: FEATURE_ONCE | FEATURE_HEDGE, ..Hello::default() };
            let mut wire = ClientConnection::new(&hello, deadline, &mut out);
            loop {
                socket.send(std::mem::take(&mut out));
                let bytes = socket.receive(deadline.after_nanos(GRACE_NANOS)).await;
                let (mut features, mut reply) = (None, None);
                let mut visit = |event: Event<'_>| match event {
                    Event::Welcome(it) => features = Some(it.features),
                    Event::Reply(it) => {
                        reply = Some(AttemptReply { status: it.status, body: it.body.to_vec() })
                    }
                    Event::Goodbye { .. } | Event::OldMap { .. } | Event::TimedOut { .. } => {}
                };
                wire.receive(&bytes.expect("the node replies"), &mut visit).expect("a valid reply");
                if let Some(reply) = reply {
                    return reply;
                }
                if let Some(features) = features {
                    assert!(features & FEATURE_HEDGE != 0, "node {node} does not offer HEDGE");
                    wire.send(scripted.now(), deadline, 0, request, &mut out)
                        .expect("the window has room");
                    wire.fill_output(&mut out, usize::MAX);
                }
            }
        };
        self.run_scripted(vec![Box::pin(exchange)]).remove(0)
    }
}
