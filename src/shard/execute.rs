//! Execution of requests: selects the shard and the path, and builds the answer.
//!
//! Invariant: a request is refused before anything is done, or it gets exactly one answer. The
//! common cases (a read from memory or cache, a blind write) neither allocate nor start a task.

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::{BoundContext, Context, ContextSecret, KeyState};
use annulus_engine::model::context::{VERSION_CONTEXT_SIZE, version_context};
use annulus_engine::model::{
    Instant, Kind, NamespaceId, Pieces, RecordRef, Timestamp, Token, Value, VersionVector,
    WallMicros,
};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Arrival, Replies, Ticket};
use annulus_net::wire::batch::Batch;
use annulus_net::wire::fields::{OperationFlags, Version};
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::request::{Admin, Refusal, Request};
use annulus_net::wire::response::{BatchResults, Failure, ValueRef};
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;

use crate::replication::Replication;
use crate::replication::coordinator::scan::{route_scan, start_scan};
use crate::shard::access::{self, note_command, refusal};
use crate::shard::connections::{BatchInProgress, Connections};
use crate::shard::context::Context as ShardContext;
use crate::shard::forward::{overloaded, with_operation};
use crate::shard::in_order::{Asker, Moment};
use crate::shard::order::{KeyOrder, QueueNumber};
use crate::shard::redis::session::Place;
use crate::shard::{Answer, BATCH_RESULT_BYTES_MAX, ConnectionKey, Message, Origin};

/// State of a request while a task works on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pending {
    pub(crate) namespace: NamespaceId,
    pub(crate) token: Token,
    pub(crate) flags: OperationFlags,
    pub(crate) as_of: Timestamp,
    pub(crate) bytes: usize,
    pub(crate) is_put: bool,
}

/// The destination of an answer that may be given at once.
pub(crate) enum Target<'r, 's> {
    /// A request of the connection whose bytes are being processed.
    Connection(&'r mut Replies<'s>, ConnectionKey, Ticket),
    /// One operation of the batch that is being started.
    Batch(&'r mut BatchResults, usize, u32, Opcode, QueueNumber),
    /// Another shard, through the outbox.
    Shard(&'r mut Vec<(u32, Message)>, u32, u64),
    /// An operation of a connection that speaks the Redis protocol, whose answer this takes.
    Redis(&'r mut dyn FnMut(&Answer<'_>), ConnectionKey, Place),
    /// Another node, which forwarded the request.
    Forward(&'r mut Vec<(PeerShard, u64, Status, Vec<u8>)>, PeerShard, u64),
    /// A request that was held during a truncation; the caller delivers the answer.
    Held(&'r mut Option<(Origin, Status, Pieces)>, Origin),
}

impl Target<'_, '_> {
    /// The node on which a shard has already chosen the ID of the request's namespace, if one has.
    pub(crate) fn forwarder(&self, own: NodeId) -> Option<NodeId> {
        match self {
            Target::Forward(_, from, _) => Some(from.node),
            Target::Shard(..) | Target::Held(..) => Some(own),
            Target::Connection(..) | Target::Batch(..) | Target::Redis(..) => None,
        }
    }

    pub(crate) fn answer(self, answer: &Answer<'_>) {
        match self {
            Target::Forward(answers, from, id) => {
                let (status, body) = answer.to_bytes();
                answers.push((from, id, status, body));
            }
            Target::Connection(replies, _, ticket) => answer.to_connection(replies, ticket),
            Target::Redis(take, ..) => take(answer),
            Target::Held(slot, origin) => {
                let (status, body) = answer.to_pieces();
                *slot = Some((origin, status, body));
            }
            Target::Batch(results, _, index, verb, _) => answer.to_batch(results, index, verb),
            Target::Shard(outbox, shard, id) => {
                let (status, body) = answer.to_pieces();
                outbox.push((shard, Message::Answer { id, status, body }));
            }
        }
    }

    pub(crate) fn defer(self) -> Origin {
        match self {
            Target::Held(_, origin) => origin,
            Target::Forward(_, from, id) => Origin::Forward { from, id },
            Target::Connection(_, connection, ticket) => Origin::Connection(connection, ticket),
            Target::Redis(_, connection, place) => Origin::Redis(connection, place),
            Target::Batch(_, batch, index, verb, place) => {
                Origin::Batch { batch, index, verb, place }
            }
            Target::Shard(_, shard, id) => Origin::Shard { shard, id },
        }
    }
}

/// An error as clients are told: the places of files are for the log.
pub(crate) fn told(error: &Error) -> String {
    match error {
        Error::Io { source, .. } => format!("the disk of this shard fails: {source}"),
        Error::Corrupt { what, .. } => format!("data of this shard is damaged: {what}"),
        Error::Mismatch { what, .. } => format!("files of this shard do not fit: {what}"),
        _ => error.to_string(),
    }
}

/// Converts an engine error to a failure of the protocol.
pub(crate) fn failure_of<'a>(error: &Error, message: &'a str) -> Failure<'a> {
    let status = match error {
        Error::Busy { .. } => Status::BUSY,
        Error::Full { .. } => Status::FULL,
        Error::Invalid { .. } => Status::BAD_REQUEST,
        Error::ClockSkew(_) => Status::CLOCK_SKEW,
        Error::TooManySiblings(_) => Status::SIBLINGS_FULL,
        Error::Corrupt { .. } => Status::CORRUPT,
        Error::Poisoned { .. } | Error::Mismatch { .. } | Error::Io { .. } => Status::UNAVAILABLE,
    };
    let failure = Failure::new(status, message);
    match error {
        Error::Busy { .. } => failure.retry_after(2),
        // The shard is being reopened.
        Error::Poisoned { .. } => failure.retry_after(100),
        _ => failure,
    }
}

/// The context of a client that has read this state: all writes in the state, and all in `base`, which was
/// taken before the state was read. States are stored without the writes that `base` covers.
pub(crate) fn context_of(state: &KeyState<'_>, base: &VersionVector) -> Context {
    let mut state = state.clone();
    state.fill(base);
    state.context()
}

/// The key that was read, and the secret that signs its context.
#[derive(Clone, Copy)]
pub(crate) struct ReadKey {
    pub(crate) secret: ContextSecret,
    pub(crate) namespace: NamespaceId,
    pub(crate) token: Token,
    pub(crate) flags: OperationFlags,
}

impl ReadKey {
    /// The context of an answer with this version, or with a deletion at this version.
    pub(crate) fn context_of(self, version: Timestamp) -> [u8; VERSION_CONTEXT_SIZE] {
        version_context(self.secret, self.namespace, self.token, version)
    }

    /// Passes that context to `show`, or an empty one if the client wants none.
    fn with_context<T>(self, version: Timestamp, show: impl FnOnce(&[u8]) -> T) -> T {
        match self.flags.has(OperationFlags::NO_CONTEXT) {
            true => show(&[]),
            false => show(&self.context_of(version)),
        }
    }
}

/// Passes the live values of a record and the encoded context to `show`, or a failure if they cannot be read.
/// `context` encodes that of siblings.
pub(crate) fn with_values<T>(
    key: ReadKey,
    record: Option<&RecordRef<'_>>,
    wall: WallMicros,
    context: impl FnOnce(&KeyState<'_>) -> Vec<u8>,
    show: impl FnOnce(Result<(&[ValueRef<'_>], &[u8]), Failure<'static>>) -> T,
) -> T {
    let version_only = key.flags.has(OperationFlags::VERSION_ONLY);
    match record {
        None => key.with_context(Timestamp::ZERO, |context| show(Ok((&[], context)))),
        Some(record) if record.kind == Kind::Siblings => {
            // The checksum of its block is correct, so this is a bug. An empty answer would look like data
            // loss.
            let Ok(state) = KeyState::of_record(record) else {
                let what = "the siblings of the key cannot be read; please report it";
                return show(Err(Failure::new(Status::CORRUPT, what)));
            };
            let values: Vec<ValueRef<'_>> = state
                .live(wall)
                .map(|sibling| ValueRef {
                    version: Version { timestamp: sibling.timestamp, dot: sibling.dot },
                    expiry_ms: sibling.expiry_ms,
                    value: if version_only { Value::EMPTY } else { sibling.value },
                })
                .collect();
            let no_context = key.flags.has(OperationFlags::NO_CONTEXT);
            let context = if no_context { Vec::new() } else { context(&state) };
            show(Ok((&values, &context)))
        }
        Some(record) if record.is_live(wall) => {
            let mut value = ValueRef::from(record);
            if version_only {
                value.value = Value::EMPTY;
            }
            key.with_context(record.timestamp, |context| show(Ok((&[value], context))))
        }
        // Deleted or expired: the next write must be newer than that, too.
        Some(record) => key.with_context(record.timestamp, |context| show(Ok((&[], context)))),
    }
}

/// Executes requests, with the shard, its replication, and the connections, whose earlier requests may have
/// to finish first.
pub(crate) struct RequestHandler<'a, D: Disk, R: Runtime> {
    pub(crate) cx: &'a mut ShardContext<D, R>,
    pub(crate) replication: &'a mut Replication,
    pub(crate) connections: &'a mut Connections,
}

impl<D: Disk, R: Runtime> RequestHandler<'_, D, R> {
    /// Handles one request of a connection.
    pub(crate) fn handle(
        &mut self,
        connection: ConnectionKey,
        order: &mut KeyOrder,
        replies: &mut Replies<'_>,
        arrival: Arrival,
        request: Request<'_>,
    ) {
        let Arrival { ticket, deadline, longs_before } = arrival;
        self.cx.admission.took();
        if let Some(refusal) = refusal(&self.cx.schema, replies.user(), &request) {
            if let (Some(gate), Some(user)) = (&self.cx.facts.gate, replies.user()) {
                gate.note_denied(user, access::name_of(&request), self.cx.wall.0);
            }
            return replies.failure(ticket, &refusal);
        }
        let moment = Moment { deadline, longs_before };
        let operation = match request {
            Request::Get(get) => Operation::Get(get),
            Request::Put(put) => Operation::Put(put),
            Request::Delete(delete) => Operation::Delete(delete),
            Request::Batch(batch) => {
                return self.begin_batch(connection, order, replies, ticket, moment, &batch);
            }
            Request::Scan(scan) => {
                let origin = Origin::Connection(connection, ticket);
                let Replication { operations, forwards, .. } = &mut *self.replication;
                let health = operations.health();
                return route_scan(self.cx, health, forwards, origin, deadline, &scan);
            }
            Request::Stats => {
                let origin = Origin::Connection(connection, ticket);
                return self.replication.commands().begin(self.cx, origin, deadline, "stats", "{}");
            }
            Request::Admin(admin) => {
                note_command(replies.user(), admin.command, admin.json);
                let origin = Origin::Connection(connection, ticket);
                return self.replication.commands().begin(
                    self.cx,
                    origin,
                    deadline,
                    admin.command,
                    admin.json,
                );
            }
            // The connection answers these itself.
            Request::Hello(_) | Request::Ping(_) => {
                let failure = Failure::new(Status::UNSUPPORTED, "not expected here");
                return replies.failure(ticket, &failure);
            }
        };
        let asker = Asker::Single(ticket);
        self.carry_out_in_order(connection, order, replies, asker, moment, &operation);
    }

    /// Handles a request that another shard forwarded.
    pub(crate) fn handle_from_shard(
        &mut self,
        (shard, id): (u32, u64),
        deadline: Instant,
        opcode: Opcode,
        body: &Pieces,
    ) {
        let context = self.cx.facts.decode_context();
        let origin = Origin::Shard { shard, id };
        let taken = match opcode {
            Opcode::Admin => {
                match Request::decode(opcode.request(), &body.value().side_by_side(), &context) {
                    Ok(Request::Admin(Admin { command, json })) => {
                        self.replication.commands().begin(self.cx, origin, deadline, command, json);
                        Ok(())
                    }
                    Ok(_) => Err(Refusal::new(Status::BAD_REQUEST, "no command")),
                    Err(refusal) => Err(refusal),
                }
            }
            Opcode::Scan => Scan::decode(&body.value().side_by_side()).map(|scan| {
                let Replication { operations, forwards, .. } = &mut *self.replication;
                let health = operations.health();
                start_scan(self.cx, health, forwards, origin, deadline, 0, &scan)
            }),
            _ => with_operation(opcode, body, &context, |operation| {
                let mut outbox = std::mem::take(&mut self.cx.mesh.outbox);
                let target = Target::Shard(&mut outbox, shard, id);
                let taken = operation.map(|operation| self.execute(target, deadline, &operation));
                outbox.append(&mut self.cx.mesh.outbox);
                self.cx.mesh.outbox = outbox;
                taken
            }),
        };
        if let Err(refusal) = taken {
            let answer = Answer::Failure(refusal.into());
            self.cx.watched.usage.get_mut().leave();
            self.cx.count_failure(&answer);
            Target::Shard(&mut self.cx.mesh.outbox, shard, id).answer(&answer);
        }
    }

    pub(crate) fn route(
        &mut self,
        target: Target<'_, '_>,
        deadline: Instant,
        operation: &Operation<'_>,
    ) {
        let shard = self.cx.map.shard_of(operation.token());
        if shard == self.cx.map.own() {
            return self.execute(target, deadline, operation);
        }
        // The other shard may not have the newest schema yet: the ID tells it to wait for that.
        let Some(namespace) = self.cx.schema.resolve(operation.namespace()) else {
            return self.execute(target, deadline, operation);
        };
        if self.cx.mesh.can_forward() {
            let body = operation.with_namespace(namespace.id).to_pieces();
            let forwarded =
                self.cx.forward(shard, operation.opcode(), body, deadline, target.defer());
            debug_assert!(forwarded.is_ok(), "checked just above");
        } else {
            target.answer(&Answer::Failure(overloaded()));
        }
    }

    /// Executes an operation on a key of this shard.
    fn execute(&mut self, target: Target<'_, '_>, deadline: Instant, operation: &Operation<'_>) {
        if deadline <= self.cx.now {
            let failure = Failure::new(Status::EXPIRED, "the deadline had passed");
            self.cx.watched.usage.get_mut().leave();
            self.cx.count_failure(&Answer::Failure(failure));
            return target.answer(&Answer::Failure(failure));
        }
        self.replication.coordinate(self.cx, target, deadline, 0, operation);
    }

    fn begin_batch(
        &mut self,
        connection: ConnectionKey,
        order: &mut KeyOrder,
        replies: &mut Replies<'_>,
        ticket: Ticket,
        moment: Moment,
        batch: &Batch<'_>,
    ) {
        self.cx.metrics.borrow_mut().counters.batches += 1;
        let id = self.connections.next_batch;
        self.connections.next_batch += 1;
        let mut results = BatchResults::new(batch.count());
        for (index, operation) in (0u32..).zip(batch.iter()) {
            let verb = operation.opcode();
            if verb == Opcode::Get && results.size() > BATCH_RESULT_BYTES_MAX {
                results.failure(index, verb, &results_too_big());
                continue;
            }
            let asker = Asker::Batch(&mut results, id, index);
            self.carry_out_in_order(connection, order, replies, asker, moment, &operation);
        }
        if results.is_complete() {
            self.cx.admission.answered();
            replies.batch(ticket, results);
        } else {
            let waiting = BatchInProgress { connection, ticket: Some(ticket), results };
            self.connections.batches.insert(id, waiting);
        }
    }
}

/// The request would wait beyond its deadline.
pub(crate) fn in_vain() -> Failure<'static> {
    Failure::new(Status::BUSY, "too much waits to come to it before its deadline").retry_after(5)
}

/// The earlier results of the batch have reached the size limit.
pub(crate) fn results_too_big() -> Failure<'static> {
    let what = "the results of the batch are too long: read this key by itself";
    Failure::new(Status::TOO_BIG, what).detail(BATCH_RESULT_BYTES_MAX as u64)
}

pub(crate) fn sign(
    context: Context,
    secret: annulus_engine::model::causality::ContextSecret,
    namespace: NamespaceId,
    token: Token,
) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(48);
    BoundContext { context, epoch: 1 }.encode(secret, namespace, token, &mut bytes);
    bytes
}
