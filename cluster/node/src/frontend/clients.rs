//! Routes answers to the connections, shards, nodes and tasks that wait for them.
//!
//! A request comes from a connection, from a batch, or from another shard; its answer goes back the same way.

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::response::{Failure, Page};
use annulus_net::wire::status::Status;

use crate::commands::error::AdminError;
use crate::context::Context;
use crate::context::admission::Admission;
use crate::context::answer::{Answer, Origin, Responder};
use crate::context::mesh::Message;
use crate::frontend::handler::results_too_big;
use crate::frontend::native::connections::Connections;
use crate::frontend::redis::change::ReplyContext;
use crate::frontend::redis::route::receive_from_node;
use crate::frontend::{BATCH_RESULT_BYTES_MAX, Wires};

/// The connections and their sockets, which are both needed to answer.
pub(crate) struct Clients<'a> {
    pub(crate) connections: &'a mut Connections,
    pub(crate) wires: &'a mut dyn Wires,
}

impl Responder for Clients<'_> {
    fn answer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        answer: &Answer<'_>,
    ) {
        if origin.is_client() {
            cx.count_failure(answer);
        }
        match origin {
            Origin::Connection(connection, ticket) => {
                cx.admission.answered();
                if ticket.account() != 0 {
                    cx.watched.quotas.charge_response(ticket.account(), answer.read_size());
                }
                // The connection may have been closed since the request began.
                let Some(session) = self.connections.sessions.get_mut(connection) else { return };
                if session.order.finish(ticket.tag()) {
                    self.connections.unblocked.push(connection);
                }
                if let Some(out) = self.wires.out(connection) {
                    answer.to_connection(&mut session.wire.replies(out), ticket);
                    Connections::watch_output(&mut self.connections.attention, connection, session);
                }
            }
            Origin::Batch { batch, index, verb, place } => {
                // Closing a connection removes its batches that have held operations.
                let Some(waiting) = self.connections.batches.get_mut(&batch) else { return };
                if let Some(session) = self.connections.sessions.get_mut(waiting.connection)
                    && session.order.finish(place)
                {
                    self.connections.unblocked.push(waiting.connection);
                }
                if let Ok(at) = waiting.charged_reads.binary_search_by_key(&index, |it| it.0) {
                    cx.watched
                        .quotas
                        .charge_response(waiting.charged_reads[at].1, answer.read_size());
                }
                let size = waiting.results.size();
                match verb == Opcode::Get && size > BATCH_RESULT_BYTES_MAX {
                    true => waiting.results.failure(index, verb, &results_too_big()),
                    false => answer.to_batch(&mut waiting.results, index, verb),
                }
                if verb == Opcode::Get
                    && let Some(session) = self.connections.sessions.get_mut(waiting.connection)
                {
                    session.wire.note_read(waiting.results.size() - size);
                }
                if waiting.results.is_complete() {
                    self.finish_batch(&mut cx.admission, batch);
                }
            }
            Origin::Shard { shard, id } => {
                let (status, body) = answer.to_pieces();
                cx.mesh.outbox.push((shard, Message::Answer { id, status, body }));
            }
            Origin::Replica { from, id } => cx.answer_replica(from, id, answer),
            Origin::Forward { from, id } => {
                let (status, body) = answer.to_bytes();
                cx.answer_forwarded(from, id, status, &body);
            }
            Origin::Redis(connection, place) => {
                cx.admission.answered();
                self.answer_redis(ReplyContext::of(cx), connection, place, answer);
            }
            // The task may have ended.
            Origin::Task(sender) => drop(sender.send(answer.to_bytes())),
        }
    }

    fn queue_redis_change<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        body: &[u8],
    ) {
        let redis = &mut self.connections.redis;
        if let Err((origin, failure)) = receive_from_node(cx, redis, origin, deadline, body) {
            self.answer(cx, origin, &Answer::Failure(failure));
        }
    }

    fn answer_page<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        page: Page,
        next: Option<(Token, &[u8])>,
    ) {
        match origin {
            Origin::Connection(connection, ticket) if ticket.account() == 0 => {
                cx.admission.answered();
                if let Some(session) = self.connections.sessions.get_mut(connection)
                    && let Some(out) = self.wires.out(connection)
                {
                    session.wire.replies(out).page(ticket, page, next);
                    Connections::watch_output(&mut self.connections.attention, connection, session);
                }
            }
            origin => {
                let body = page.into_body(next);
                self.answer(cx, origin, &Answer::Raw(Status::OK, Value::Whole(&body)));
            }
        }
    }
}

impl Clients<'_> {
    fn finish_batch(&mut self, admission: &mut Admission, batch: usize) {
        let mut done =
            self.connections.batches.remove(&batch).expect("it just got its last result");
        admission.answered();
        if let Some(ticket) = done.ticket.take()
            && let Some(session) = self.connections.sessions.get_mut(done.connection)
            && let Some(out) = self.wires.out(done.connection)
        {
            session.wire.replies(out).batch(ticket, done.results);
            Connections::watch_output(&mut self.connections.attention, done.connection, session);
        }
    }

    pub(crate) fn answer_admin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        reply: Result<Vec<u8>, AdminError>,
    ) {
        match (reply, origin) {
            (Ok(json), Origin::Connection(connection, ticket)) => {
                if let Some(session) = self.connections.sessions.get_mut(connection)
                    && let Some(out) = self.wires.out(connection)
                {
                    session.wire.replies(out).json(ticket, json);
                    Connections::watch_output(&mut self.connections.attention, connection, session);
                }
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
}
