//! Ordering of a connection's operations on the same key: see `order.rs`, which decides.
//!
//! Invariant: a held operation was not begun; it is begun or answered in the loop iteration in which no
//! earlier one blocks it any more, or refused as not started when its deadline passes.

use std::rc::Rc;

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Timestamp, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Replies, Ticket};
use annulus_net::wire::fields::Condition;
use annulus_net::wire::frame::{HEADER_SIZE, Opcode};
use annulus_net::wire::operation::{Delete, Operation, Put};
use annulus_net::wire::response::{BatchResults, Failure};
use annulus_net::wire::status::Status;

use crate::accounting::timing::{Label, TrackingId};
use crate::delivery::answer::{Answer, ConnectionKey, Origin, QueueNumber};
use crate::delivery::mesh::with_operation;
use crate::delivery::reply::Target;
use crate::frontend::Wires;
use crate::frontend::entry::operation_account;
use crate::metadata::namespaces::Mode;
use crate::metrics::Stage;
use crate::native::RequestHandler;
use crate::native::connections::Connections;
use crate::native::order::{Access, Held, OperationTiming};
use crate::native::pages::begin_pages;
use crate::native::sessions::Session;
use crate::native::work::{SessionWork, refusal_of_batch_read};

/// The request that an operation belongs to.
pub(crate) enum ParentRequest<'a> {
    /// A request with this operation only.
    Single(Ticket),
    /// A batch: its results, its id, and the index of the operation.
    Batch(&'a mut BatchResults, usize, u32),
}

/// Why an operation is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    /// An earlier request is still arriving, and may be on the same key.
    LongRequest,
    /// There is no memory for the reply.
    Memory,
    EarlierOperation,
}

impl<D: Disk, R: Runtime> RequestHandler<'_, D, R> {
    /// Executes an operation, or holds it until earlier ones on its key are answered.
    #[inline(always)]
    pub(crate) fn execute_in_order(
        &mut self,
        connection: ConnectionKey,
        work: &mut SessionWork,
        replies: &mut Replies<'_>,
        parent: ParentRequest<'_>,
        moment: OperationTiming,
        operation: &Operation<'_>,
    ) {
        let (token, mut number) = (queue_token(replies, &parent, operation), 0);
        if self.connections.keeps_order {
            number = work.order.find(token);
            let is_crowded = operation.opcode() == Opcode::Get && !work.try_read(replies);
            let obstacle = if replies.is_behind_long(moment.longs_before, token) {
                Some(Obstacle::LongRequest)
            } else if is_crowded {
                Some(Obstacle::Memory)
            } else {
                let is_next = work.order.is_free(number, token)
                    || work.order.admits(
                        number,
                        token,
                        self.access_of(operation),
                        moment.longs_before,
                    );
                (!is_next).then_some(Obstacle::EarlierOperation)
            };
            if let Some(obstacle) = obstacle {
                return self.hold((connection, work), replies, parent, moment, operation, obstacle);
            }
        }
        let last_write = self.cx.earlier_writes.last;
        if self.begin((connection, work), replies, parent, number, moment.deadline, operation)
            && number != 0
        {
            work.order.enter(
                number,
                token,
                self.access_after_begin(operation.opcode(), last_write),
            );
        }
    }

    #[inline(never)]
    fn hold(
        &mut self,
        (connection, work): (ConnectionKey, &mut SessionWork),
        replies: &mut Replies<'_>,
        parent: ParentRequest<'_>,
        moment: OperationTiming,
        operation: &Operation<'_>,
        obstacle: Obstacle,
    ) {
        let (token, is_behind_long) =
            (queue_token(replies, &parent, operation), obstacle == Obstacle::LongRequest);
        let number = work.order.find(token);
        let is_full = work.order.is_full() && (is_behind_long || work.order.waits_for_longs());
        if is_full {
            let what = "too many requests are queued behind a large request that is still arriving";
            let failure = Failure::new(Status::BUSY, what).retry_after(5);
            return answer_at_once(replies, parent, operation, &Answer::Failure(failure));
        }
        let verb = operation.opcode();
        let origin = match parent {
            ParentRequest::Single(ticket) => Origin::Connection(connection, ticket),
            ParentRequest::Batch(_, batch, index) => Origin::Batch { batch, index, verb, place: 0 },
        };
        self.cx.timings.track(&origin, Stage::Queue, Label::of(operation));
        let held = Held {
            origin,
            deadline: moment.deadline,
            access: self.access_of(operation),
            longs_before: moment.longs_before,
            opcode: verb,
            body: operation.to_pieces(),
        };
        work.order.hold(number, token, held);
        match obstacle {
            Obstacle::LongRequest => work.order.note_behind_long(number),
            Obstacle::Memory => work.order.note_crowded(number),
            Obstacle::EarlierOperation => {}
        }
        work.settle_requests(replies);
    }

    /// Begins an operation. Returns whether it is under way; if not, it was answered.
    #[inline(always)]
    fn begin(
        &mut self,
        (connection, work): (ConnectionKey, &mut SessionWork),
        replies: &mut Replies<'_>,
        parent: ParentRequest<'_>,
        number: QueueNumber,
        deadline: Instant,
        operation: &Operation<'_>,
    ) -> bool {
        match parent {
            ParentRequest::Single(mut ticket) => {
                ticket.set_tag(number);
                let before = replies.in_flight();
                let charged =
                    (ticket.account() != 0).then(|| (ticket.account(), replies.output_size()));
                self.router().route(
                    Target::Connection(replies, connection, ticket),
                    deadline,
                    operation,
                );
                if let Some((account, size)) = charged {
                    let response_size = (replies.output_size() - size).saturating_sub(HEADER_SIZE);
                    self.cx.watched.quotas.charge_response(account, response_size);
                }
                replies.in_flight() == before
            }
            ParentRequest::Batch(results, batch, index) => {
                let (before, size) = (results.remaining(), results.size());
                let verb = operation.opcode();
                let target = Target::Batch(&mut *results, batch, index, verb, number);
                self.router().route(target, deadline, operation);
                if verb == Opcode::Get && results.remaining() != before {
                    replies.note_read(results.size() - size);
                    work.batch_bytes += results.size() - size;
                    if let Some(account) = operation_account(self.cx, replies, operation) {
                        account.charge_response(results.size() - size);
                    }
                }
                results.remaining() == before
            }
        }
    }

    /// The access that an operation needs to begin.
    #[inline(never)]
    fn access_of(&self, operation: &Operation<'_>) -> Access {
        match operation {
            Operation::Get(_) => Access::Read,
            Operation::Put(Put { options, namespace, .. })
            | Operation::Delete(Delete { options, namespace, .. }) => {
                let mode = self.cx.schema.resolve(*namespace).map(|namespace| namespace.mode);
                match mode == Some(Mode::Lww) && options.condition == Condition::Always {
                    true => Access::Append,
                    false => Access::Exclusive,
                }
            }
        }
    }

    /// The access of an operation that has just begun. `last_write` is that of the shard before it began. A write that
    /// got no timestamp was forwarded or is waiting, so a later one could overtake it.
    #[inline]
    fn access_after_begin(&self, opcode: Opcode, last_write: Timestamp) -> Access {
        match opcode {
            Opcode::Get => Access::Read,
            _ if self.cx.earlier_writes.last == last_write => Access::Exclusive,
            _ => Access::Append,
        }
    }

    /// Begins the held operations that no earlier one blocks any more.
    #[inline]
    pub(crate) fn resume(&mut self, wires: &mut dyn Wires) -> bool {
        !self.connections.unblocked.is_empty() && self.resume_unblocked(wires)
    }

    #[inline(never)]
    fn resume_unblocked(&mut self, wires: &mut dyn Wires) -> bool {
        let mut worked = false;
        for connection in std::mem::take(&mut self.connections.unblocked) {
            // The connection may have been closed since it was listed.
            let Some(mut session) = self.connections.sessions.take(connection) else { continue };
            // The socket may be closed already; received operations may be executed all the same.
            let mut nowhere = Vec::new();
            let unsent = wires.unsent(connection);
            let out = wires.out(connection).unwrap_or(&mut nowhere);
            let Session { wire, work, .. } = &mut *session;
            work.socket_bytes = unsent.saturating_sub(out.len());
            let replies = &mut wire.replies(out);
            worked |= begin_pages(self, connection, work, replies);
            while let Some(number) = work.order.next_ready() {
                worked |= self.resume_key(connection, work, replies, number);
            }
            while work.order.has_crowded()
                && work.try_read(replies)
                && let Some(number) = work.order.next_crowded()
            {
                worked |= self.resume_key(connection, work, replies, number);
            }
            work.settle_answered(replies);
            Connections::watch_output(&mut self.connections.attention, connection, &mut session);
            self.connections.sessions.insert(connection, session);
        }
        worked
    }

    /// The same for one key. Returns whether anything was begun.
    fn resume_key(
        &mut self,
        connection: ConnectionKey,
        work: &mut SessionWork,
        replies: &mut Replies<'_>,
        number: QueueNumber,
    ) -> bool {
        let mut worked = false;
        while let Some((token, held)) = work.order.first(number) {
            if replies.is_behind_long(held.longs_before, token) {
                work.order.note_behind_long(number);
                break;
            }
            let (opcode, access) = (held.opcode, held.access);
            if opcode == Opcode::Get && !work.try_read(replies) {
                work.order.note_crowded(number);
                break;
            }
            // An earlier operation on the key still blocks it.
            let Some(held) = work.order.take(number, access) else { break };
            worked = true;
            let (timings, id) = (Rc::clone(&self.cx.timings), TrackingId::of(&held.origin));
            timings.release(id);
            let last_write = self.cx.earlier_writes.last;
            let is_under_way =
                timings.within_tracked(|| self.begin_held(connection, work, replies, number, held));
            if !is_under_way {
                timings.finish(id, None);
            }
            work.order
                .began(number, is_under_way.then(|| self.access_after_begin(opcode, last_write)));
        }
        worked
    }

    fn begin_held(
        &mut self,
        connection: ConnectionKey,
        work: &mut SessionWork,
        replies: &mut Replies<'_>,
        number: QueueNumber,
        held: Held,
    ) -> bool {
        let Held { origin, deadline, opcode, body, .. } = held;
        let context = self.cx.server_info.decode_context();
        with_operation(opcode, &body, &context, |operation| {
            let operation = operation.expect("it was decoded before");
            match origin {
                Origin::Batch { batch, index, .. } => {
                    // `Connections::forget` removes a batch only together with its held operations.
                    let waiting = self.connections.batches.remove(&batch);
                    let mut waiting = waiting.expect("a batch outlives its held operations");
                    let before = work.batch_bytes;
                    let refusal = refusal_of_batch_read(&waiting.results, work, self.cx.memory());
                    let parent = ParentRequest::Batch(&mut waiting.results, batch, index);
                    let is_under_way = match refusal.filter(|_| opcode == Opcode::Get) {
                        Some(failure) => {
                            answer_at_once(replies, parent, &operation, &Answer::Failure(failure));
                            false
                        }
                        None => self.begin(
                            (connection, work),
                            replies,
                            parent,
                            number,
                            deadline,
                            &operation,
                        ),
                    };
                    waiting.read_bytes += work.batch_bytes - before;
                    if !waiting.results.is_complete() {
                        self.connections.batches.insert(batch, waiting);
                    } else if let Some(ticket) = waiting.ticket {
                        self.cx.admission.answered();
                        work.end_batch(waiting.read_bytes);
                        replies.batch(ticket, waiting.results);
                    }
                    is_under_way
                }
                Origin::Connection(_, ticket) => {
                    let parent = ParentRequest::Single(ticket);
                    self.begin((connection, work), replies, parent, number, deadline, &operation)
                }
                _ => unreachable!("only requests of connections are held"),
            }
        })
    }
}

/// A client with shares orders each caller's operations itself. Its single reads have a queue of their own, so that they
/// and the writes of other callers do not wait for each other.
#[inline(always)]
fn queue_token(
    replies: &Replies<'_>,
    parent: &ParentRequest<'_>,
    operation: &Operation<'_>,
) -> Token {
    let token = operation.key_token();
    match (parent, operation) {
        (ParentRequest::Single(_), Operation::Get(_)) if replies.has_shares() => Token(!token.0),
        _ => token,
    }
}

fn answer_at_once(
    replies: &mut Replies<'_>,
    parent: ParentRequest<'_>,
    operation: &Operation<'_>,
    answer: &Answer<'_>,
) {
    match parent {
        ParentRequest::Single(ticket) => answer.to_connection(replies, ticket),
        ParentRequest::Batch(results, _, index) => {
            answer.to_batch(results, index, operation.opcode())
        }
    }
}
