//! Entry points of the event loop for connections of the native protocol.

use std::net::IpAddr;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::OriginId;
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Arrival, Received, Replies, ServerConnection};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::request::Request;

use crate::delivery::answer::ConnectionKey;
use crate::event_loop::ShardServer;
use crate::frontend::{Verdict, Wires};
use crate::native::connections::Connections;
use crate::native::sessions::Session;

/// A lightly loaded shard has fewer reads in flight, even on a slow disk.
const MANY_DISK_READS: usize = 32;

impl<D: Disk, R: Runtime> ShardServer<D, R> {
    /// Adds an accepted connection.
    pub fn accepted(&mut self, connection: ConnectionKey) {
        let mut wire = ServerConnection::new(
            self.cx.now,
            &self.cx.server_info,
            self.connections.budget.clone(),
        );
        if self.draining.is_some() {
            // It has not sent HELLO, so there is nothing to send yet.
            wire.drain(&mut Vec::new());
        }
        wire.set_node_ips(self.connections.node_ips.clone());
        wire.set_hedge_delay_nanos(self.cx.first_hedge_nanos());
        let session = Session::new(wire, self.connections.budget.clone());
        self.connections.sessions.insert(connection, session);
        self.cx.metrics.borrow_mut().counters.connections_accepted += 1;
    }

    /// Sets the IP addresses of the other nodes, which clients can request.
    #[doc(hidden)]
    pub fn set_node_ips(&self, ips: impl Iterator<Item = (NodeId, IpAddr)>) {
        self.connections.node_ips.set(ips.map(|(node, ip)| (OriginId(node.0), ip)));
    }

    /// Records where the client of a new connection is.
    pub fn note_address(&mut self, connection: ConnectionKey, from: IpAddr) {
        if let Some(session) = self.connections.sessions.get_mut(connection) {
            session.wire.caller().from = Some(from.to_canonical());
        }
    }

    /// Records the fingerprint of the certificate that a client has shown, before its first bytes.
    pub fn note_key(&mut self, connection: ConnectionKey, key: [u8; 32]) {
        if let Some(session) = self.connections.sessions.get_mut(connection) {
            session.wire.caller().key = Some(Box::new(key));
        }
    }

    /// Records the shard to which a connection is moving.
    pub fn note_target(&mut self, connection: ConnectionKey, shard: u32) {
        self.connections.moving.insert(connection, shard);
    }

    /// Removes and returns the shard to which a connection is moving.
    pub fn take_target(&mut self, connection: ConnectionKey) -> Option<u32> {
        self.connections.moving.remove(&connection)
    }

    /// Removes a closed connection. Its requests in flight continue; their answers are dropped.
    pub fn closed(&mut self, connection: ConnectionKey) {
        self.connections.close(connection);
        self.redis.close(connection);
    }

    /// Whether received bytes may have waited through a pause of the shard.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_reading_backlog(&self) -> bool {
        self.cx.pauses().backlog_nanos(self.cx.now) > 0
    }

    /// Records that a client of either protocol has closed its connection before its bytes in that backlog are read.
    #[doc(hidden)]
    pub fn note_hangup(&mut self, connection: ConnectionKey) {
        if let Some(session) = self.connections.sessions.get_mut(connection) {
            session.wire.note_hangup();
        } else if let Some(session) = self.redis.sessions.get_mut(connection) {
            session.lateness.note_hangup();
        }
    }

    /// Records that this loop iteration has found no work, so that no socket holds a backlog.
    #[doc(hidden)]
    #[inline]
    pub fn note_idle(&self) {
        self.cx.pauses().note_idle();
    }

    /// Whether so many requests wait for the disk that fewer sends matter more than the time of a single reply.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn has_many_disk_reads(&self) -> bool {
        self.cx.tasks.read_waits() >= MANY_DISK_READS
    }

    /// Whether a read of this connection is under way.
    #[doc(hidden)]
    #[inline]
    pub fn is_reading_for(&mut self, connection: ConnectionKey) -> bool {
        self.connections.sessions.get_mut(connection).is_some_and(|it| it.work.order.reads() > 0)
    }

    /// Samples hot keys as after a long time with this many requests per second, for measurements that are too short
    /// to reach that state.
    #[doc(hidden)]
    pub fn assume_request_rate(&mut self, per_second: u64) {
        self.cx.watched.hot.assume_rate(self.cx.now, per_second);
    }

    /// A number that changes with each native request that no quota applies to.
    #[inline]
    fn unlimited_requests(&self) -> u32 {
        self.cx.admission.taken().wrapping_sub(self.cx.watched.quotas.checked)
    }

    /// Processes received bytes: each complete request is executed, or begun.
    pub fn received(
        &mut self,
        connection: ConnectionKey,
        bytes: &[u8],
        out: &mut Vec<u8>,
        unsent: usize,
    ) -> Verdict {
        self.cx.metrics.borrow_mut().counters.received_bytes += bytes.len() as u64;
        self.decode(connection, bytes, out, unsent)
    }

    /// Continues the connections whose input has waited for memory. Returns whether there were any.
    #[inline(never)]
    pub(super) fn receive_deferred(&mut self, wires: &mut dyn Wires) -> bool {
        let undeferred = std::mem::take(&mut self.connections.undeferred);
        for &connection in &undeferred {
            let Some(session) = self.connections.sessions.get_mut(connection) else { continue };
            let unsent = wires.unsent(connection);
            let Some(out) = wires.out(connection) else { continue };
            let bytes = session.wire.take_deferred(self.cx.now);
            // A socket that is paused stays so until the next check of its output.
            if self.decode(connection, &bytes, out, unsent) == Verdict::Close {
                wires.close(connection);
            }
        }
        !undeferred.is_empty()
    }

    #[inline]
    fn decode(
        &mut self,
        connection: ConnectionKey,
        bytes: &[u8],
        out: &mut Vec<u8>,
        unsent: usize,
    ) -> Verdict {
        // The session is taken out for the call, so that the handler may use the rest of `self`. There is none
        // if the connection was closed here.
        let Some(mut session) = self.connections.sessions.take(connection) else {
            return Verdict::Close;
        };
        let now = self.cx.now;
        let info = Rc::clone(&self.cx.server_info);
        let window = self.cx.admission.window(&mut session.activity);
        session.wire.set_window(window);
        if session.wire.in_flight() + 1 >= window {
            self.cx.timings.note_full_window(window);
        }
        session.wire.set_backlog_nanos(self.cx.pauses().backlog_nanos(now));
        let others_before = self.unlimited_requests();
        let (is_limited, mut has_written) = (self.cx.admission.limit().is_some(), false);
        let Session { wire, work, .. } = &mut *session;
        work.socket_bytes = unsent.saturating_sub(out.len());
        let mut requests = self.requests();
        if work.waiting_batch.is_some() {
            requests.begin_waiting_batch(connection, work, &mut wire.replies(out));
        }
        // Another connection may have taken the memory since this one was listed.
        if !work.may_decode() {
            wire.replies(out).defer_input();
        }
        let mut handler = |replies: &mut Replies<'_>, arrival: Arrival, request: Request<'_>| {
            has_written |= match &request {
                Request::Put(_) | Request::Delete(_) => true,
                Request::Batch(batch) if is_limited => {
                    batch.iter().any(|it| it.opcode() != Opcode::Get)
                }
                _ => false,
            };
            requests.handle(connection, work, replies, arrival, request);
        };
        let received = wire.receive(now, bytes, &info, out, &mut handler);
        drop(info);
        work.order.recheck_longs();
        work.settle_requests(&mut wire.replies(out));
        work.settle_replies(&wire.replies(out));
        if has_written {
            self.cx.admission.note_write(&mut session.activity);
            session.wire.set_window(self.cx.admission.window(&mut session.activity));
        }
        if session.has_held() {
            if session.work.order.has_ready() {
                self.connections.unblocked.push(connection);
            }
            Connections::note_held(&mut self.connections.holding, connection, &mut session);
        }
        if self.unlimited_requests() != others_before {
            session.refusal_streak.exempt(now);
        }
        let is_throttled = self.cx.watched.quotas.refusals != 0 && {
            let count = std::mem::take(&mut self.cx.watched.quotas.refusals);
            let streak = &mut session.refusal_streak;
            self.cx.watched.throttle.refused_native(now, connection, streak, count)
        };
        let verdict = match received {
            Ok(Received::Continue)
                if session.wants_pause(&self.cx.server_info, unsent + out.len()) =>
            {
                session.paused = true;
                Verdict::Pause
            }
            Ok(Received::Continue) if is_throttled => Verdict::Pause,
            Ok(Received::Continue) => Verdict::Keep,
            Ok(Received::HandOver { shard, bytes }) => return Verdict::HandOver { shard, bytes },
            Err(close) => {
                tracing::debug!(connection = connection.0, %close, "connection closed");
                self.cx.metrics.borrow_mut().counters.connections_shed += 1;
                // No event reports the end of a connection that is closed here; answers to it are dropped.
                self.connections.forget(connection, *session);
                return Verdict::Close;
            }
        };
        Connections::watch_output(&mut self.connections.attention, connection, &mut session);
        self.connections.sessions.insert(connection, session);
        verdict
    }
}
