//! Writes answers to the native connections and the batches that wait for them.

use annulus_engine::disk::Disk;
use annulus_engine::model::Token;
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Replies, Ticket};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::response::Page;

use crate::accounting::timing::{ClientLabel, Timings, TrackingId};
use crate::context::Context;
use crate::delivery::answer::{Answer, ConnectionKey, Origin, QueueNumber};
use crate::frontend::Wires;
use crate::frontend::access::Action;
use crate::frontend::audit::Port;
use crate::frontend::entry::authorize;
use crate::frontend::shards::answer_remote;
use crate::native::connections::{BatchInProgress, Connections};
use crate::native::order::{Access, Held, OperationTiming};
use crate::native::sessions::Session;
use crate::native::work::refusal_of_batch_read;

/// The connections and their sockets, which are both needed to answer.
pub(crate) struct NativeClients<'a> {
    pub(crate) connections: &'a mut Connections,
    pub(crate) wires: &'a mut dyn Wires,
}

impl NativeClients<'_> {
    /// Sends an answer to any origin except a connection of another protocol.
    #[inline(always)]
    pub(crate) fn answer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        answer: &Answer<'_>,
    ) {
        if origin.is_client() {
            cx.count_failure(answer);
            if cx.timings.finish_and_check(TrackingId::of(&origin), Some(answer)) {
                self.name_slow_client(&cx.timings, &origin);
            }
        }
        match origin {
            Origin::Connection(connection, ticket) => {
                cx.admission.answered();
                if ticket.account() != 0 && !ticket.is_costly_hedge(answer.read_size()) {
                    cx.watched.quotas.charge_response(ticket.account(), answer.read_size());
                }
                let denial;
                let answer = if matches!(ticket.opcode(), Some(Opcode::Scan | Opcode::Changes))
                    && !ticket.is_watch()
                {
                    let size = answer.read_size();
                    denial = self.feed_denial(cx, connection, &ticket).filter(|_| size > 0);
                    self.end_page(connection, &ticket, size);
                    denial.as_ref().unwrap_or(answer)
                } else {
                    answer
                };
                // The connection may have been closed since the request began.
                let Some(session) = self.connections.sessions.get_mut(connection) else {
                    return self.connections.closed.note_abandoned(connection);
                };
                if session.work.order.finish(ticket.tag()) {
                    self.connections.unblocked.push(connection);
                }
                let write = |replies: &mut Replies<'_>| answer.to_connection(replies, ticket);
                reply_in(session, connection, &mut self.connections.attention, self.wires, write);
            }
            Origin::Batch { batch, index, verb, place } => {
                self.answer_in_batch(cx, batch, (index, verb, place), answer);
            }
            origin => answer_remote(cx, origin, answer),
        }
    }

    /// Sends a page of a scan that is charged to no quota.
    pub(crate) fn answer_page<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        connection: ConnectionKey,
        ticket: Ticket,
        page: Page,
        next: Option<(Token, &[u8])>,
    ) {
        cx.admission.answered();
        self.end_page(connection, &ticket, page.size());
        self.reply(connection, |replies| replies.page(ticket, page, next));
    }

    /// Records who has sent the slow request that has just finished.
    #[cold]
    fn name_slow_client(&mut self, timings: &Timings, origin: &Origin) {
        if let Origin::Connection(connection, _) = origin
            && let Some(session) = self.connections.sessions.get_mut(*connection)
        {
            timings.name_last(ClientLabel::new(session.wire.caller().from, ""), None);
        }
    }

    /// Writes a reply to a native connection, unless that is closed, and charges it.
    #[inline]
    pub(crate) fn reply(
        &mut self,
        connection: ConnectionKey,
        write: impl FnOnce(&mut Replies<'_>),
    ) {
        let Some(session) = self.connections.sessions.get_mut(connection) else { return };
        reply_in(session, connection, &mut self.connections.attention, self.wires, write);
    }

    /// A request for a page is about to be answered. `size` is 0 if it has failed.
    fn end_page(&mut self, connection: ConnectionKey, ticket: &Ticket, size: usize) {
        self.connections.reservations.release(connection, ticket);
        if let Some(session) = self.connections.sessions.get_mut(connection).filter(|_| size > 0) {
            session.work.page_size = Some(size);
        }
    }

    /// The answer that replaces the page of a feed, if its user has lost the permission while it waited for a change.
    fn feed_denial<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        connection: ConnectionKey,
        ticket: &Ticket,
    ) -> Option<Answer<'static>> {
        let user = self.connections.sessions.get_mut(connection)?.wire.user();
        let mut feeds = self.connections.reservations.feeds(connection, ticket);
        let denial =
            feeds.find_map(|it| authorize(cx, Port::Native, user, Action::Changes(it)).err())?;
        Some(Answer::Failure(denial.failure()))
    }

    #[inline(never)]
    fn answer_in_batch<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        batch: usize,
        (index, verb, place): (u32, Opcode, QueueNumber),
        answer: &Answer<'_>,
    ) {
        // Closing a connection removes its batches.
        let Some(waiting) = self.connections.batches.get_mut(&batch) else { return };
        let connection = waiting.connection;
        let Some(session) = self.connections.sessions.get_mut(connection) else { return };
        let (work, size) = (&mut session.work, waiting.results.size());
        if work.order.finish(place) {
            self.connections.unblocked.push(connection);
        }
        let mut nowhere = Vec::new();
        let replies = &mut session.wire.replies(&mut nowhere);
        if verb != Opcode::Get {
            answer.to_batch(&mut waiting.results, index, verb);
        } else if let Some(failure) = refusal_of_batch_read(&waiting.results, work, cx.memory()) {
            waiting.results.failure(index, verb, &failure);
        } else if !work.keeps_result(replies, answer.read_size())
            && let Some((token, body)) = waiting.reads.get(index)
        {
            replies.note_read(answer.read_size());
            let OperationTiming { deadline, longs_before } = waiting.timing;
            let origin = Origin::Batch { batch, index, verb, place: 0 };
            let held =
                Held { origin, deadline, access: Access::Read, longs_before, opcode: verb, body };
            work.order.hold_again(token, held);
            self.connections.unblocked.push(connection);
            return Connections::note_held(&mut self.connections.holding, connection, session);
        } else {
            if let Ok(at) = waiting.charged_reads.binary_search_by_key(&index, |it| it.0) {
                cx.watched.quotas.charge_response(waiting.charged_reads[at].1, answer.read_size());
            }
            answer.to_batch(&mut waiting.results, index, verb);
            let added = waiting.results.size() - size;
            replies.note_read(added);
            waiting.read_bytes += added;
            work.batch_bytes += added;
        }
        if !waiting.results.is_complete() {
            work.settle_replies(replies);
            return Connections::watch_output(&mut self.connections.attention, connection, session);
        }
        work.end_batch(waiting.read_bytes);
        cx.admission.answered();
        if let Some(BatchInProgress { ticket: Some(ticket), results, .. }) =
            self.connections.batches.remove(&batch)
        {
            self.reply(connection, |replies| replies.batch(ticket, results));
        }
    }
}

/// Writes a reply to an open native connection, and charges it.
#[inline(always)]
fn reply_in(
    session: &mut Session,
    connection: ConnectionKey,
    attention: &mut Vec<ConnectionKey>,
    wires: &mut dyn Wires,
    write: impl FnOnce(&mut Replies<'_>),
) {
    let unsent = session.attended.then(|| wires.unsent(connection));
    let Some(out) = wires.out(connection) else { return };
    session.work.socket_bytes = unsent.map_or(0, |unsent| unsent.saturating_sub(out.len()));
    let replies = &mut session.wire.replies(out);
    write(replies);
    session.work.settle_answered(replies);
    Connections::watch_output(attention, connection, session);
}
