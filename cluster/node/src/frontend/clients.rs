//! Routes answers to the connections, shards, nodes and tasks that wait for them.
//!
//! A request comes from a connection, from a batch, or from another shard; its answer goes back the same way.

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Replies, Ticket};
use annulus_net::wire::fields::Version;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::{Failure, Page};
use annulus_net::wire::status::Status;

use crate::accounting::timing::{TrackingId, error_of};
use crate::commands::error::AdminError;
use crate::commands::redis::{ScriptRequest, SharedScript};
use crate::context::Context;
use crate::context::responder::{Responder, StoredValue};
use crate::delivery::answer::{
    Answer, ConnectionKey, Origin, PeerRequest, QueueNumber, RedisOperationId,
};
use crate::frontend::Wires;
use crate::frontend::access::Action;
use crate::frontend::audit::Port;
use crate::frontend::entry::authorize;
use crate::frontend::handler::refusal_of_batch_read;
use crate::frontend::native::connections::{BatchInProgress, Connections};
use crate::frontend::native::in_order::OperationTiming;
use crate::frontend::native::order::{Access, Held};
use crate::frontend::native::sessions::Session;
use crate::frontend::redis::change::ReplyContext;
use crate::frontend::redis::route::receive_from_node;
use crate::frontend::redis::script_sharing;
use crate::frontend::redis::slow_client::name_client;
use crate::metrics::Stage;

/// The connections and their sockets, which are both needed to answer.
pub(crate) struct Clients<'a> {
    pub(crate) connections: &'a mut Connections,
    pub(crate) wires: &'a mut dyn Wires,
}

impl Clients<'_> {
    #[cold]
    fn is_retried_after(&mut self, origin: &Origin, status: Status) -> bool {
        let Origin::Redis(connection, place) = origin else { return false };
        let session = self.connections.redis.sessions.get_mut(*connection);
        session.is_some_and(|it| it.is_retried_after(*place, status))
    }

    /// Whether the origin is a Redis command that reads pages, and has not ended.
    fn reads_pages(&mut self, origin: &Origin) -> bool {
        let Origin::Redis(connection, place) = origin else { return false };
        self.connections.redis.sessions.get_mut(*connection).is_some_and(|it| it.is_walking(*place))
    }
}

impl Responder for Clients<'_> {
    fn answer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        answer: &Answer<'_>,
    ) {
        let is_page = matches!(answer, Answer::Raw(Status::OK, _)) && self.reads_pages(&origin);
        if origin.is_client() {
            cx.count_failure(answer);
            let is_retried = error_of(answer).is_some_and(|it| self.is_retried_after(&origin, it));
            let mut is_slow = false;
            match self.connections.redis.queues.clients_of(&origin) {
                Some(clients) => cx.timings.finish_for(&origin, clients),
                // The client sees one request, which lasts until the end of the second attempt or the last page.
                None if is_retried || is_page => cx.timings.enter(Some(&origin), Stage::Queue),
                None => {
                    is_slow = cx.timings.finish_and_check(TrackingId::of(&origin), Some(answer))
                }
            }
            if is_slow {
                name_client(self.connections, &cx.timings, &origin);
            }
        }
        match origin {
            Origin::Connection(connection, ticket) => {
                cx.admission.answered();
                if ticket.account() != 0 {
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
                    return self.connections.note_abandoned(connection);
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
            Origin::Shard { shard, id } => cx.mesh.outbox.answer(shard, id, answer),
            Origin::Replica { from, id } => cx.answer_replica(from, id, answer),
            Origin::Forward { from, id } => {
                let mut body = cx.network.buffers.take();
                let status = answer.encode(&mut body);
                cx.answer_forwarded(from, id, status, &body);
                cx.network.buffers.recycle(body);
            }
            Origin::Redis(connection, place) => {
                cx.admission.answered();
                self.answer_redis(ReplyContext::of(cx), connection, place, answer);
                if is_page
                    && !self.reads_pages(&origin)
                    && cx.timings.finish_and_check(TrackingId::of(&origin), None)
                {
                    name_client(self.connections, &cx.timings, &origin);
                }
            }
            // The task may have ended.
            Origin::Task(sender) => drop(sender.send(answer.to_bytes())),
        }
    }

    fn receive_redis_write<'a, D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        PeerRequest { from, id }: PeerRequest,
        deadline: Instant,
        body: &'a [u8],
        has_proposals: impl FnOnce(Token) -> bool,
    ) -> Option<Operation<'a>> {
        let (redis, origin) = (&mut self.connections.redis, || Origin::Forward { from, id });
        receive_from_node(cx, redis, origin(), deadline, body, has_proposals).unwrap_or_else(
            |failure| {
                self.answer(cx, origin(), &Answer::Failure(failure));
                None
            },
        )
    }

    fn reapply_redis_changes<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        queue: RedisOperationId,
        base: StoredValue<'_>,
        version: Version,
    ) -> Option<StoredValue<'_>> {
        self.connections.redis.queues.reapply(cx, queue, base, version)
    }

    fn serve_script_request(&mut self, request: &ScriptRequest) -> Option<SharedScript> {
        script_sharing::serve(self.connections.redis.scripts.as_mut()?, request)
    }

    fn answer_admin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        reply: Result<Vec<u8>, AdminError>,
    ) {
        match (reply, origin) {
            (Ok(json), Origin::Connection(connection, ticket)) => {
                self.reply(connection, |replies| replies.json(ticket, json));
            }
            (Ok(json), origin) => {
                self.answer(cx, origin, &Answer::Raw(Status::OK, Value::Whole(&json)))
            }
            (Err(error), origin) => {
                let message = error.to_string();
                let failure = Failure::new(error.status(), &message);
                self.answer(cx, origin, &Answer::Failure(failure));
            }
        }
    }

    fn answer_page<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        page: Page,
        next: Option<(Token, &[u8])>,
    ) {
        let id = TrackingId::of(&origin);
        match origin {
            Origin::Connection(connection, ticket) if ticket.account() == 0 => {
                cx.timings.finish(id, None);
                cx.admission.answered();
                self.end_page(connection, &ticket, page.size());
                self.reply(connection, |replies| replies.page(ticket, page, next));
            }
            origin => {
                let body = page.into_body(next);
                self.answer(cx, origin, &Answer::Raw(Status::OK, Value::Whole(&body)));
            }
        }
    }
}

impl Clients<'_> {
    /// Writes a reply to a native connection, unless that is closed, and charges it.
    #[inline]
    fn reply(&mut self, connection: ConnectionKey, write: impl FnOnce(&mut Replies<'_>)) {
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
