//! Routing of answers to the connections, shards, nodes and tasks that wait for them.
//!
//! A request comes from a connection, from a batch, or from another shard; its answer goes back the same way.
//! Invariant: an [`Origin`] is consumed by exactly one answer.

use annulus_cluster::anti_entropy::PeerShard;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Dot, Pieces, Timestamp, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Replies, Ticket};
use annulus_net::wire::fields::Version;
use annulus_net::wire::frame::{FRAME_BODY_MAX, Opcode};
use annulus_net::wire::response::{
    self, BatchResults, Failure, Page, ReadFacts, ValueRef, WriteFacts,
};
use annulus_net::wire::status::Status;
use futures_channel::oneshot;

use crate::shard::admission::Admission;
use crate::shard::connections::Connections;
use crate::shard::context::Context;
use crate::shard::execute::results_too_big;
use crate::shard::redis::session::{Moment, Place};
use crate::shard::{BATCH_RESULT_BYTES_MAX, Message, Wires};

/// Identifies a connection of this shard; never reused while answers to it may be under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionKey(pub u64);

/// Where an answer goes.
#[derive(Debug)]
pub enum Origin {
    /// A request of a connection.
    Connection(ConnectionKey, Ticket),
    /// One operation of a batch.
    Batch {
        /// The batch, in the shard server's table.
        batch: usize,
        /// The index of the operation.
        index: u32,
        /// Its opcode.
        verb: Opcode,
        /// Its queue among the unfinished operations of the connection.
        place: u32,
    },
    /// A request that another shard forwarded.
    Shard {
        /// That shard.
        shard: u32,
        /// Its id for the request.
        id: u64,
    },
    /// A write of a coordinator on another node, to be merged here.
    Replica {
        /// The coordinator.
        from: PeerShard,
        /// Its id for the write.
        id: u64,
    },
    /// A client's request that another node forwarded.
    Forward {
        /// The shard of that node.
        from: PeerShard,
        /// Its id for the request.
        id: u64,
    },
    /// An operation of a connection that speaks the Redis protocol.
    Redis(ConnectionKey, Place),
    /// A task of this shard that sent a request to another node.
    Task(oneshot::Sender<(Status, Vec<u8>)>),
}

impl Origin {
    /// Whether it is a client's request, which is counted here and nowhere else.
    pub(crate) fn is_client(&self) -> bool {
        match self {
            Origin::Connection(..)
            | Origin::Batch { .. }
            | Origin::Shard { .. }
            | Origin::Redis(..)
            | Origin::Forward { .. } => true,
            Origin::Replica { .. } | Origin::Task(_) => false,
        }
    }
}

/// An answer to a request.
#[derive(Debug)]
pub enum Answer<'a> {
    /// The values of a key; none if it is absent.
    Read(ReadFacts<'a>, &'a [ValueRef<'a>]),
    /// The write was applied.
    Written(WriteFacts<'a>),
    /// The condition was false; the version is that of the live value.
    ConditionFalse(WriteFacts<'a>),
    /// The request failed.
    Failure(Failure<'a>),
    /// An encoded answer, for example that of another shard.
    Raw(Status, Value<'a>),
}

impl Answer<'_> {
    /// The write was not applied, because of the version found, if the key is live.
    pub(crate) fn condition_false(found: Option<(Timestamp, Dot)>) -> Answer<'static> {
        let (timestamp, dot) = found.unwrap_or_default();
        let version = Version { timestamp, dot };
        Answer::ConditionFalse(WriteFacts { version, ..WriteFacts::default() })
    }

    /// Answers a request of a connection.
    pub(crate) fn to_connection(&self, replies: &mut Replies<'_>, ticket: Ticket) {
        match self {
            Answer::Read(facts, values) => replies.read(ticket, facts, values),
            Answer::Written(facts) => replies.written(ticket, facts),
            Answer::ConditionFalse(facts) => replies.condition_false(ticket, facts),
            Answer::Failure(failure) => replies.failure(ticket, failure),
            Answer::Raw(status, body) => replies.raw(ticket, *status, *body),
        }
    }

    /// Adds the result to those of a batch.
    pub(crate) fn to_batch(&self, results: &mut BatchResults, index: u32, verb: Opcode) {
        match self {
            Answer::Read(facts, values) => results.read(index, facts, values),
            Answer::Written(facts) => results.write(index, verb, Status::OK, facts),
            Answer::ConditionFalse(facts) => {
                results.write(index, verb, Status::CONDITION_FALSE, facts);
            }
            Answer::Failure(failure) => results.failure(index, verb, failure),
            Answer::Raw(status, body) => {
                results.raw(index, verb, *status, &body.side_by_side());
            }
        }
    }

    /// Status and body, for another shard to forward. The pieces of a long value are shared, not copied.
    pub(crate) fn to_pieces(&self) -> (Status, Pieces) {
        match self {
            Answer::Read(facts, values) if response::read_size(facts, values) > FRAME_BODY_MAX => {
                (response::read_status(values), response::read_in_pieces(facts, values))
            }
            _ => {
                let (status, body) = self.to_bytes();
                (status, body.into())
            }
        }
    }

    /// Status and body, for another node to forward.
    pub(crate) fn to_bytes(&self) -> (Status, Vec<u8>) {
        let mut body = Vec::new();
        let status = match self {
            Answer::Read(facts, values) => {
                response::encode_read(&mut body, facts, values);
                response::read_status(values)
            }
            Answer::Written(facts) => {
                response::encode_write(&mut body, facts);
                Status::OK
            }
            Answer::ConditionFalse(facts) => {
                response::encode_write(&mut body, facts);
                Status::CONDITION_FALSE
            }
            Answer::Failure(failure) => {
                response::encode_failure(&mut body, failure);
                failure.status
            }
            Answer::Raw(status, bytes) => {
                bytes.copy_to(&mut body);
                *status
            }
        };
        (status, body)
    }
}

/// The connections and their sockets, which are both needed to answer.
pub(crate) struct Clients<'a> {
    pub(crate) connections: &'a mut Connections,
    pub(crate) wires: &'a mut dyn Wires,
}

impl Clients<'_> {
    /// Sends an answer to its origin.
    pub(crate) fn answer<D: Disk, R: Runtime>(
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
                let Some(session) = self.connections.sessions.get_mut(connection) else { return };
                if session.order.finish(ticket.place()) {
                    self.connections.unblocked.push(connection);
                }
                if let Some(out) = self.wires.out(connection) {
                    answer.to_connection(&mut session.wire.replies(out), ticket);
                    Connections::attend(&mut self.connections.attention, connection, session);
                }
            }
            Origin::Batch { batch, index, verb, place } => {
                let Some(waiting) = self.connections.batches.get_mut(&batch) else { return };
                if let Some(session) = self.connections.sessions.get_mut(waiting.connection)
                    && session.order.finish(place)
                {
                    self.connections.unblocked.push(waiting.connection);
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
                self.answer_redis(Moment::of(cx), (connection, place), answer);
            }
            // The task may have ended.
            Origin::Task(tell) => drop(tell.send(answer.to_bytes())),
        }
    }

    fn finish_batch(&mut self, admission: &mut Admission, batch: usize) {
        let Some(mut done) = self.connections.batches.remove(&batch) else { return };
        admission.answered();
        if let Some(ticket) = done.ticket.take()
            && let Some(session) = self.connections.sessions.get_mut(done.connection)
            && let Some(out) = self.wires.out(done.connection)
        {
            session.wire.replies(out).batch(ticket, done.results);
            Connections::attend(&mut self.connections.attention, done.connection, session);
        }
    }

    pub(crate) fn answer_admin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        reply: Result<Vec<u8>, (Status, String)>,
    ) {
        match (reply, origin) {
            (Ok(json), Origin::Connection(connection, ticket)) => {
                if let Some(session) = self.connections.sessions.get_mut(connection)
                    && let Some(out) = self.wires.out(connection)
                {
                    session.wire.replies(out).json(ticket, json);
                    Connections::attend(&mut self.connections.attention, connection, session);
                }
            }
            (Ok(json), origin) => {
                self.answer(cx, origin, &Answer::Raw(Status::OK, Value::Whole(&json)))
            }
            (Err((status, message)), origin) => {
                let failure = Failure::new(status, &message);
                self.answer(cx, origin, &Answer::Failure(failure));
            }
        }
    }

    pub(crate) fn answer_page<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        page: Page,
        next: Option<(Token, &[u8])>,
    ) {
        if let Origin::Connection(connection, ticket) = origin {
            cx.admission.answered();
            if let Some(session) = self.connections.sessions.get_mut(connection)
                && let Some(out) = self.wires.out(connection)
            {
                session.wire.replies(out).page(ticket, page, next);
                Connections::attend(&mut self.connections.attention, connection, session);
            }
        } else {
            let body = page.into_body(next);
            self.answer(cx, origin, &Answer::Raw(Status::OK, Value::Whole(&body)));
        }
    }
}
