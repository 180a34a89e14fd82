//! The native connections of a shard server: received bytes, output that waits for the socket, and timeouts.
//!
//! Invariant: a connection whose output must be watched is listed once. Answers to a closed connection are
//! dropped.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Pieces, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{MemoryBudget, NodeIps, Ticket};
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::{BatchResults, Failure};
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::memory::NO_MEMORY;
use crate::delivery::answer::{ConnectionKey, Origin};
use crate::frontend::Wires;
use crate::frontend::access::Authenticator;
use crate::frontend::closed::ClosedConnections;
use crate::frontend::sessions::Sessions;
use crate::native::order::OperationTiming;
use crate::native::sessions::Session;
use crate::native::waiting_pages::Reservations;
use crate::native::watches::Watches;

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
    /// Bytes of the results of its reads.
    pub(crate) read_bytes: usize,
    pub(crate) timing: OperationTiming,
    pub(crate) reads: BatchReads,
}

/// The reads of an unfinished batch, so that one whose answer finds no memory can be repeated.
#[derive(Debug, Default)]
pub(crate) struct BatchReads {
    encoded: Vec<u8>,
    /// The index of each read in the batch, its key, and its part of `encoded`.
    entries: Vec<(u32, Token, Range<usize>)>,
}

impl BatchReads {
    pub(crate) fn push(&mut self, index: u32, read: &Operation<'_>) {
        let start = self.encoded.len();
        read.encode(&mut self.encoded);
        self.entries.push((index, read.key_token(), start..self.encoded.len()));
    }

    /// The key and the body of a read that was pushed.
    pub(crate) fn get(&self, index: u32) -> Option<(Token, Pieces)> {
        let at = self.entries.binary_search_by_key(&index, |it| it.0).ok()?;
        let (_, token, range) = &self.entries[at];
        Some((*token, self.encoded[range.clone()].to_vec().into()))
    }
}

/// The connections of a shard, and their state between two loop iterations.
pub(crate) struct Connections {
    pub(crate) sessions: Sessions<Session>,
    /// Connections that are moving to another shard.
    pub(crate) moving: BTreeMap<ConnectionKey, u32>,
    /// Connections whose output must be watched.
    pub(crate) attention: Vec<ConnectionKey>,
    /// Connections with operations that wait for earlier ones on their keys.
    pub(crate) holding: Vec<ConnectionKey>,
    /// Connections with held operations that may be able to begin.
    pub(crate) unblocked: Vec<ConnectionKey>,
    /// Connections whose deferred input may be decoded.
    pub(crate) undeferred: Vec<ConnectionKey>,
    pub(crate) budget: MemoryBudget,
    pub(crate) node_ips: NodeIps,
    pub(crate) reservations: Reservations,
    pub(crate) closed: ClosedConnections,
    pub(crate) batches: BTreeMap<usize, BatchInProgress>,
    pub(crate) next_batch: usize,
    /// Who may connect.
    pub(crate) gate: Rc<Authenticator>,
    /// Whether operations of a connection on one key take effect in their order.
    pub(crate) keeps_order: bool,
    /// `None` unless keys are watched.
    pub(crate) watches: Option<Box<Watches>>,
}

impl Connections {
    pub(crate) fn new(budget: MemoryBudget, gate: Rc<Authenticator>) -> Connections {
        Connections {
            sessions: Sessions::default(),
            moving: BTreeMap::new(),
            attention: Vec::new(),
            holding: Vec::new(),
            unblocked: Vec::new(),
            undeferred: Vec::new(),
            budget,
            node_ips: NodeIps::default(),
            reservations: Reservations::default(),
            closed: ClosedConnections::default(),
            batches: BTreeMap::new(),
            next_batch: 0,
            gate,
            keeps_order: true,
            watches: None,
        }
    }

    /// Lists a connection if its output must be watched.
    #[inline]
    pub(crate) fn watch_output(
        attention: &mut Vec<ConnectionKey>,
        connection: ConnectionKey,
        session: &mut Session,
    ) {
        if !session.attended && session.needs_attention() {
            debug_assert!(!attention.contains(&connection), "a connection is listed once");
            session.attended = true;
            attention.push(connection);
        }
    }

    /// Removes a closed connection. Its held operations are never begun.
    pub(crate) fn close(&mut self, connection: ConnectionKey) {
        self.moving.remove(&connection);
        if let Some(session) = self.sessions.take(connection) {
            self.forget(connection, *session);
        }
    }

    /// Drops what a closed connection was waiting for.
    pub(crate) fn forget(&mut self, connection: ConnectionKey, session: Session) {
        if session.work.batches > 0 {
            self.batches.retain(|_, batch| batch.connection != connection);
        }
        if let Some(watches) = &mut self.watches {
            watches.forget(connection);
        }
        let reads = session.work.order.reads();
        self.closed.keep_charged(connection, session.work.replies, reads);
    }

    /// Lists a connection if some of its operations are held.
    pub(crate) fn note_held(
        holding: &mut Vec<ConnectionKey>,
        connection: ConnectionKey,
        session: &mut Session,
    ) {
        if session.has_held() && !std::mem::replace(&mut session.is_holding, true) {
            holding.push(connection);
        }
    }

    /// Removes held operations whose deadline has passed, and returns their failures.
    pub(crate) fn expire_held(&mut self, now: Instant) -> Vec<(Origin, Failure<'static>)> {
        let (mut expired, mut starved) = (Vec::new(), Vec::new());
        let (sessions, unblocked) = (&mut self.sessions, &mut self.unblocked);
        self.holding.retain(|connection| {
            let Some(session) = sessions.get_mut(*connection) else { return false };
            expired.extend(session.work.order.expire(now));
            if session.work.order.has_ready() {
                unblocked.push(*connection);
            }
            let work = &mut session.work;
            if work.pages.iter().any(|page| page.deadline <= now) {
                let pages = std::mem::take(&mut work.pages).into_iter();
                let (late, pages) = pages.partition::<VecDeque<_>, _>(|page| page.deadline <= now);
                work.pages = pages;
                if work.pages.is_empty() {
                    work.replies.stop_waiting();
                }
                starved.extend(
                    late.into_iter().map(|page| Origin::Connection(*connection, page.ticket)),
                );
            }
            let batch = work.waiting_batch.take_if(|batch| batch.timing.deadline <= now);
            starved.extend(batch.map(|batch| Origin::Connection(*connection, batch.ticket)));
            session.is_holding = session.has_held();
            session.is_holding
        });
        let what =
            "the deadline passed while the request waited for earlier requests or for memory";
        let failure = Failure::new(Status::EXPIRED, what);
        let starved = starved.into_iter().map(|it| (it, Failure::new(Status::EXPIRED, NO_MEMORY)));
        expired.into_iter().map(|origin| (origin, failure)).chain(starved).collect()
    }

    /// Serves connections whose output could not be sent at once: splits long answers into frames as the
    /// socket accepts them, and resumes paused connections.
    #[inline(never)]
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
                    // The output buffer is counted with the socket here.
                    session.work.socket_bytes = session.unsent;
                    if session.work.check(&mut session.wire.replies(&mut Vec::new())) {
                        self.unblocked.push(connection);
                    }
                    if session.wire.defers_input() {
                        let work = &session.work;
                        let may_continue = (work.waiting_batch.as_ref())
                            .map_or_else(|| work.may_decode(), |it| work.admits_batch(it.count));
                        self.undeferred.extend(may_continue.then_some(connection));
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
                    session.attended = session.needs_attention();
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
    #[cold]
    pub(crate) fn sweep<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        wires: &mut dyn Wires,
    ) -> bool {
        let mut worked = false;
        cx.metrics.borrow_mut().counters.logins_refused = self.gate.refused();
        self.closed.note_sweep();
        let mut ending = Vec::new();
        for (connection, session) in self.sessions.iter_mut() {
            session.wire.note_use(cx.now);
            session.work.order.shrink();
            // First reads reserve the largest value. Those that hang must not keep new connections waiting.
            if session.work.order.reads() > 0
                && session.wire.replies(&mut Vec::new()).read_estimate().is_unknown()
            {
                session.wire.note_read(0);
            }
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
