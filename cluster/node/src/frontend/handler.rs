//! Handles a decoded request: checks permissions, and selects the shard and the service that executes it.
//!
//! Invariant: a request is refused before anything is done, or it gets exactly one answer. The
//! common cases (a read from memory or cache, a blind write) neither allocate nor start a task.

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Pieces};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Arrival, Replies, Ticket};
use annulus_net::wire::batch::Batch;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::request::{Admin, Refusal, Request};
use annulus_net::wire::response::{BatchResults, Failure};
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::context::answer::{Answer, ConnectionKey, Origin};
use crate::context::mesh::{overloaded, with_operation};
use crate::context::reply::Target;
use crate::frontend::BATCH_RESULT_BYTES_MAX;
use crate::frontend::access::{self, note_command, refusal};
use crate::frontend::native::connections::{BatchInProgress, Connections};
use crate::frontend::native::in_order::{Asker, Moment};
use crate::frontend::native::order::KeyOrder;
use crate::replication::Replication;
use crate::replication::coordinator::scan::{route_scan, start_scan};

/// Executes requests, with the shard, its replication, and the connections, whose earlier requests may have
/// to finish first.
pub(crate) struct RequestHandler<'a, D: Disk, R: Runtime> {
    pub(crate) cx: &'a mut Context<D, R>,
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

/// The earlier results of the batch have reached the size limit.
pub(crate) fn results_too_big() -> Failure<'static> {
    let what = "the results of the batch are too long: read this key by itself";
    Failure::new(Status::TOO_BIG, what).detail(BATCH_RESULT_BYTES_MAX as u64)
}
