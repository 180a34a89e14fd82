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
use crate::cluster::scripted::{Protocol, Socket};

const TIMEOUT_NANOS: u64 = 1_000 * MS;

struct Connection {
    socket: Socket,
    wire: ClientConnection,
}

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
        let mut connection = self.open_connection(node);
        self.submit(&mut connection, request);
        self.await_reply(connection)
    }

    /// As [`SimCluster::send_request`], at the end of a pause in which the clocks of the node stand still. The node reads
    /// the request before it can compare its clocks.
    ///
    /// # Panics
    /// In the same cases.
    pub fn send_to_paused(
        &mut self,
        node: u32,
        nanos: u64,
        request: &Outgoing<'_>,
    ) -> AttemptReply {
        let mut connection = self.open_connection(node);
        self.pause(node);
        self.drive(nanos);
        self.submit(&mut connection, request);
        self.drive(5 * MS);
        self.resume_with_clocks(node);
        self.await_reply(connection)
    }

    fn open_connection(&mut self, node: u32) -> Connection {
        let (socket, mut out) = (self.scripted().connect(node, Protocol::Native), Vec::new());
        let hello = Hello { features: FEATURE_ONCE | FEATURE_HEDGE, ..Hello::default() };
        let wire = ClientConnection::new(&hello, self.now().after_nanos(TIMEOUT_NANOS), &mut out);
        socket.send(out);
        let mut connection = Connection { socket, wire };
        let features = self.await_event(&mut connection, |event| match event {
            Event::Welcome(it) => Some(it.features),
            _ => None,
        });
        assert!(features & FEATURE_HEDGE != 0, "node {node} does not offer HEDGE");
        connection
    }

    fn submit(&mut self, Connection { socket, wire }: &mut Connection, request: &Outgoing<'_>) {
        let (now, mut out) = (self.now(), Vec::new());
        wire.send(now, now.after_nanos(TIMEOUT_NANOS), 0, request, &mut out)
            .expect("the window has room");
        wire.fill_output(&mut out, usize::MAX);
        self.run_scripted(vec![Box::pin(async { socket.send(out) })]);
    }

    fn await_reply(&mut self, mut connection: Connection) -> AttemptReply {
        let reply = self.await_event(&mut connection, |event| match event {
            Event::Reply(it) => Some(AttemptReply { status: it.status, body: it.body.to_vec() }),
            _ => None,
        });
        self.run_scripted(vec![Box::pin(async { drop(connection) })]);
        reply
    }

    fn await_event<T>(
        &mut self,
        Connection { socket, wire }: &mut Connection,
        take: impl Fn(Event<'_>) -> Option<T>,
    ) -> T {
        let deadline = self.now().after_nanos(TIMEOUT_NANOS + GRACE_NANOS);
        let wait = async {
            let mut taken = None;
            loop {
                let bytes = socket.receive(deadline).await.expect("the node replies");
                let mut visit = |event: Event<'_>| taken = taken.take().or(take(event));
                wire.receive(&bytes, &mut visit).expect("a valid reply");
                if let Some(taken) = taken {
                    return taken;
                }
            }
        };
        self.run_scripted(vec![Box::pin(wait)]).remove(0)
    }
}
