//! The client connections of a shard server: received bytes, output that waits for the socket, and timeouts.
//!
//! Invariant: a connection whose output must be watched is listed once. Answers to a closed connection are
//! dropped.

use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{MemoryBudget, Ticket};
use annulus_net::wire::response::{BatchResults, Failure};
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::answer::{ConnectionKey, Origin};
use crate::frontend::Wires;
use crate::frontend::access::Authenticator;
use crate::frontend::native::sessions::{Session, Sessions};
use crate::frontend::redis::RedisConnections;
use crate::frontend::throttle::Throttle;

/// Most bytes of long answers in the output buffers of all connections together.
const OUTPUT_BYTES: usize = 16 << 20;
/// Minimum share of one connection: a frame.
const OUTPUT_BYTES_MIN: usize = 32 << 10;

/// A batch with unfinished operations.
#[derive(Debug)]
pub(crate) struct BatchInProgress {
    pub(crate) connection: ConnectionKey,
    pub(crate) ticket: Option<Ticket>,
    pub(crate) results: BatchResults,
    /// The index and the account number of each read of a limited namespace, by index.
    pub(crate) charged_reads: Vec<(u32, u16)>,
}

/// The connections of a shard, and their state between two loop iterations.
pub(crate) struct Connections {
    pub(crate) sessions: Sessions,
    /// Connections that are moving to another shard.
    pub(crate) moving: BTreeMap<ConnectionKey, u32>,
    /// Connections whose output must be watched.
    pub(crate) attention: Vec<ConnectionKey>,
    /// Connections with operations that wait for earlier ones on their keys.
    pub(crate) holding: Vec<ConnectionKey>,
    /// Connections with held operations that may be able to begin.
    pub(crate) unblocked: Vec<ConnectionKey>,
    pub(crate) budget: MemoryBudget,
    pub(crate) batches: BTreeMap<usize, BatchInProgress>,
    pub(crate) next_batch: usize,
    /// Who may connect.
    pub(crate) gate: Rc<Authenticator>,
    /// Whether operations of a connection on one key take effect in their order.
    pub(crate) keeps_order: bool,
    /// Connections that speak the Redis protocol.
    pub(crate) redis: RedisConnections,
    /// Connections of both protocols that are paused because quotas refuse their requests.
    pub(crate) throttle: Throttle,
}

impl Connections {
    /// `message_memory`: for long messages of all connections, in bytes.
    pub(crate) fn new(message_memory: usize, gate: Rc<Authenticator>) -> Connections {
        Connections {
            sessions: Sessions::default(),
            moving: BTreeMap::new(),
            attention: Vec::new(),
            holding: Vec::new(),
            unblocked: Vec::new(),
            budget: MemoryBudget::new(message_memory),
            batches: BTreeMap::new(),
            next_batch: 0,
            gate,
            keeps_order: true,
            redis: RedisConnections::new(message_memory),
            throttle: Throttle::default(),
        }
    }

    /// Lets a connection continue after its pause in [`Throttle`].
    pub(crate) fn end_throttling(&mut self, connection: ConnectionKey, wires: &mut dyn Wires) {
        match self.sessions.get_mut(connection) {
            // It is resumed when its answers have been sent.
            Some(session) if session.paused => {}
            Some(_) => wires.resume(connection),
            None => self.redis.unblocked.push(connection),
        }
    }

    /// Lists a connection if its output must be watched.
    #[inline]
    pub(crate) fn watch_output(
        attention: &mut Vec<ConnectionKey>,
        connection: ConnectionKey,
        session: &mut Session,
    ) {
        if !session.attended && (session.paused || session.wire.has_queued()) {
            debug_assert!(!attention.contains(&connection), "a connection is listed once");
            session.attended = true;
            attention.push(connection);
        }
    }

    /// Removes a closed connection. Its held operations are never begun.
    pub(crate) fn close(&mut self, connection: ConnectionKey) {
        self.moving.remove(&connection);
        if let Some(session) = self.sessions.take(connection) {
            self.forget(*session);
        } else {
            self.redis.sessions.take(connection);
        }
    }

    pub(crate) fn forget(&mut self, session: Session) {
        for held in session.order.into_held() {
            if let Origin::Batch { batch, .. } = held.origin {
                self.batches.remove(&batch);
            }
        }
    }

    /// Lists a connection if some of its operations are held.
    pub(crate) fn note_held(&mut self, connection: ConnectionKey, session: &mut Session) {
        if session.order.held() > 0 && !std::mem::replace(&mut session.is_holding, true) {
            self.holding.push(connection);
        }
    }

    /// Removes held operations whose deadline has passed, and returns their failures.
    pub(crate) fn expire_held(&mut self, now: Instant) -> Vec<(Origin, Failure<'static>)> {
        let mut expired = Vec::new();
        let (sessions, unblocked) = (&mut self.sessions, &mut self.unblocked);
        self.holding.retain(|connection| {
            let Some(session) = sessions.get_mut(*connection) else { return false };
            expired.extend(session.order.expire(now));
            if session.order.has_ready() {
                unblocked.push(*connection);
            }
            session.is_holding = session.order.held() > 0;
            session.is_holding
        });
        let what = "the deadline passed while the request waited for earlier requests";
        let failure = Failure::new(Status::EXPIRED, what);
        expired.into_iter().map(|origin| (origin, failure)).collect()
    }

    /// Serves connections whose output could not be sent at once: splits long answers into frames as the
    /// socket accepts them, and resumes paused connections.
    pub(crate) fn serve_output<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        wires: &mut dyn Wires,
    ) -> bool {
        let mut worked = false;
        let mut index = 0;
        // Hundreds of clients that read long values share the memory for outgoing frames.
        let each = OUTPUT_BYTES / self.attention.len().max(1);
        let until = each.max(OUTPUT_BYTES_MIN).min(cx.server_info.options.pause_bytes);
        while index < self.attention.len() {
            let connection = self.attention[index];
            let waits = match self.sessions.get_mut(connection) {
                None => false,
                Some(session) => {
                    let unsent = wires.unsent(connection);
                    let moved = session.unsent.saturating_sub(unsent);
                    worked |= moved > 0;
                    session.wire.sent(cx.now, moved, unsent);
                    session.unsent = unsent;
                    if session.wire.has_queued()
                        && unsent < until
                        && let Some(out) = wires.out(connection)
                    {
                        worked = true;
                        session.wire.fill_output(out, until);
                        session.unsent = wires.unsent(connection);
                    }
                    if session.order.has_ready() {
                        self.unblocked.push(connection);
                    }
                    if session.paused
                        && let Some(out) = wires.out(connection)
                    {
                        session.wire.claim_memory(cx.now, &cx.server_info, out);
                    }
                    if session.paused && !session.wants_pause(&cx.server_info, session.unsent) {
                        session.paused = false;
                        worked = true;
                        wires.resume(connection);
                    }
                    session.attended = session.paused || session.wire.has_queued();
                    session.attended
                }
            };
            if waits {
                index += 1;
            } else {
                self.attention.swap_remove(index);
            }
        }
        worked
    }

    /// Handles the connections' own timeouts.
    pub(crate) fn sweep<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        wires: &mut dyn Wires,
    ) -> bool {
        let mut worked = false;
        cx.metrics.borrow_mut().counters.logins_refused = self.gate.refused();
        let mut ending = Vec::new();
        for (connection, session) in self.sessions.iter_mut() {
            session.wire.note_use(cx.now);
            if session.wire.waits_for_client() {
                // The last of the output may have been sent since the last check.
                let unsent = wires.unsent(connection);
                session.wire.sent(cx.now, session.unsent.saturating_sub(unsent), unsent);
                session.unsent = unsent;
                if let Some(at) = wires.taken_at(connection) {
                    session.wire.note_send_progress(at);
                }
            }
            if session.wire.is_greeted()
                && let Some(why) = self.gate.has_ended(session.wire.user(), cx.wall)
                && let Some(out) = wires.out(connection)
            {
                // Requests that were admitted still get their replies. One of them may have ended this login, and
                // its reply is then the only copy of a new secret.
                if session.wire.in_flight() > 0 {
                    session.wire.drain(out);
                    continue;
                }
                session.wire.end_login(out, why);
                ending.push(connection);
                continue;
            }
            if session.wire.next_timeout(&cx.server_info).is_none_or(|when| when > cx.now) {
                continue;
            }
            // The socket is closed, and the event that reports it follows.
            let Some(out) = wires.out(connection) else { continue };
            if session.wire.handle_timeout(cx.now, &cx.server_info, out).is_err() {
                ending.push(connection);
            }
        }
        for connection in ending {
            worked = true;
            cx.metrics.borrow_mut().counters.connections_shed += 1;
            wires.close(connection);
            // No event reports the end of a connection that is closed here.
            self.close(connection);
        }
        worked
    }
}
